//! Explicit bootstrap: nodes that start with a join list and an empty store wait until `atoll init` requests that one
//! of them create the cluster.
//!
//! The node that receives the request checks its own join list, because the caller's list may be shorter or its
//! information outdated. The node with the lowest ID, the *founder*, creates the cluster. Concurrent requests therefore
//! reach the same node, which accepts only the first.
//!
//! Invariant: a node creates a cluster on request only if it has been blank (without consensus state) since its process
//! started, and every node in its join list has reported during that time that it is blank too.
//!
//! The service is independent of Raft, because a member without a majority must still report that it belongs to a
//! cluster. An interrupted bootstrap completes at the next start if Raft has a log. Otherwise the node is blank again.

use crate::marks::HighWaterMarks;
use crate::node_status::{Request, State, Status, status};
use crate::wire;
use atoll_macros::dyn_async;
use atoll_model::{ClusterId, Error, ErrorKind, NodeId, Result};
use atoll_ports::join::join_all;
use atoll_ports::transport::{RpcHandler, Service, Transport};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// The timeout for a request to create a cluster. It allows for two rounds of status requests: one by the node that
/// receives the request, and another by the founder.
const CREATE_TIMEOUT: Duration = Duration::from_secs(10);

/// Asks the node at `address` to create a cluster. Returns `None` if creation has started. If a cluster already exists,
/// returns its ID and the address of one of its nodes.
///
/// # Errors
/// Returns transport errors, and the errors of [`Survey::founder`] for that node's join list. The request is safe to
/// retry.
pub async fn request_cluster_creation(transport: &dyn Transport, address: &str) -> Result<Option<(ClusterId, String)>> {
    let request = wire::encode(&Request::CreateCluster)?;
    wire::decode(&transport.call(address, Service::Bootstrap, request, CREATE_TIMEOUT).await?)
}

/// The response of each address in a join list.
pub struct Survey(Vec<(String, Result<Status>)>);

impl Survey {
    /// Requests the status of all addresses concurrently.
    pub async fn take(transport: &dyn Transport, addresses: &[String]) -> Survey {
        let responses = join_all(addresses.iter().map(|address| status(transport, address))).await;
        Survey(addresses.iter().cloned().zip(responses).collect())
    }

    /// Returns the cluster that one of the nodes belongs to, with that node's address.
    pub fn cluster(&self) -> Option<(ClusterId, &str)> {
        self.0.iter().find_map(|(address, status)| match status.as_ref().ok()?.state {
            State::Joining(cluster) | State::Ready(cluster) => Some((cluster, address.as_str())),
            State::Busy | State::Blank => None,
        })
    }

    /// Returns the ID and address of the node that must create the cluster.
    ///
    /// # Errors
    /// Fails if a node did not respond or is not blank, or if two addresses report the same node ID.
    pub fn founder(&self) -> Result<(NodeId, &str)> {
        let mut nodes = BTreeMap::new();
        for (address, status) in &self.0 {
            let status = status.as_ref().map_err(Error::clone)?;
            if status.state != State::Blank {
                return Err(not_waiting_error(status.node, address));
            }
            // Two addresses that report the same ID may also resolve to one process. The node that one of them was
            // meant to reach would then go unchecked, and it may have data.
            if let Some(other) = nodes.insert(status.node, address.as_str()) {
                let message = format!("both {other} and {address} respond as node {}", status.node);
                return Err(Error::new(ErrorKind::DuplicateObject, message)
                    .hint("Give each node its own --node-id, and list each node once in --join."));
            }
        }
        nodes.pop_first().ok_or_else(|| Error::new(ErrorKind::InvalidParameterValue, "the join list is empty"))
    }

    /// Returns true if one of the addresses resolved to the node that advertises `address`.
    fn has_reached(&self, node: NodeId, address: &str) -> bool {
        let mut statuses = self.0.iter().filter_map(|(_, status)| status.as_ref().ok());
        statuses.any(|status| status.node == node && status.address == address)
    }

    /// Checks that every node serves clients.
    ///
    /// # Errors
    /// Returns an error for the first node that does not.
    pub fn check_ready(&self) -> Result<()> {
        for (address, status) in &self.0 {
            let status = status.as_ref().map_err(Error::clone)?;
            if !matches!(status.state, State::Ready(_)) {
                let message = format!("node {} at {address} has not joined the cluster yet", status.node);
                return Err(Error::new(ErrorKind::CannotConnectNow, message)
                    .hint("Check the node's log for what it is waiting for."));
            }
        }
        Ok(())
    }
}

fn not_waiting_error(node: NodeId, address: &str) -> Error {
    Error::new(ErrorKind::NotInPrerequisiteState, format!("node {node} at {address} is not waiting for \"atoll init\""))
        .hint("It may still be starting. Every node needs the same --join list, and none may have --spare.")
}

/// A node's bootstrap handler. It must be registered for [`Service::Bootstrap`].
pub struct Bootstrap {
    node_id: NodeId,
    address: String,
    join: Vec<String>,
    transport: Arc<dyn Transport>,
    marks: Arc<HighWaterMarks>,
    is_ready: Box<dyn Fn() -> bool + Send + Sync>,
    /// The channel that wakes [`Bootstrap::wait_for_init`]. Open while that call is awaited.
    waiter: Mutex<Option<oneshot::Sender<()>>>,
}

impl Bootstrap {
    /// Creates the handler for the node that advertises `address`. `is_ready` returns true if the node serves clients.
    pub fn new(
        node_id: NodeId,
        address: String,
        join: Vec<String>,
        transport: Arc<dyn Transport>,
        marks: Arc<HighWaterMarks>,
        is_ready: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Arc<Bootstrap> {
        let waiter = Mutex::default();
        Arc::new(Bootstrap { node_id, address, join, transport, marks, is_ready: Box::new(is_ready), waiter })
    }

    /// Reports this node as blank, and returns when it must create the cluster. Call this only on a node without
    /// consensus state.
    pub async fn wait_for_init(&self) {
        let (sender, receiver) = oneshot::channel();
        *self.waiter.lock() = Some(sender);
        if receiver.await.is_err() {
            // A later call has replaced this one.
            std::future::pending::<()>().await;
        }
    }

    fn own_status(&self) -> Status {
        // If a cluster contacts this node as one of its members, that cluster exists, even if the join list has none of
        // its nodes.
        let cluster = self.marks.cluster().or_else(|| self.marks.contacting_cluster().map(|former| former.id));
        let is_waiting = self.waiter.lock().as_ref().is_some_and(|waiter| !waiter.is_closed());
        let state = match cluster {
            Some(cluster) if (self.is_ready)() => State::Ready(cluster),
            Some(cluster) => State::Joining(cluster),
            None if is_waiting => State::Blank,
            None => State::Busy,
        };
        Status { node: self.node_id, address: self.address.clone(), state }
    }

    /// Surveys the join list and this node, which the list may omit or contain under another name.
    async fn survey(&self) -> Survey {
        let others: Vec<String> = self.join.iter().filter(|address| **address != self.address).cloned().collect();
        let mut survey = Survey::take(&*self.transport, &others).await;
        if !survey.has_reached(self.node_id, &self.address) || self.join.contains(&self.address) {
            survey.0.push((self.address.clone(), Ok(self.own_status())));
        }
        survey
    }

    async fn handle_create_cluster(&self) -> Result<Option<(ClusterId, String)>> {
        let survey = self.survey().await;
        if let Some((cluster, address)) = survey.cluster() {
            return Ok(Some((cluster, address.to_owned())));
        }
        let (founder, address) = survey.founder()?;
        if founder != self.node_id {
            // Each forward goes to a lower ID, so the request cannot loop.
            return request_cluster_creation(&*self.transport, address).await;
        }
        let waiter = self.waiter.lock().take();
        match waiter.map(|waiter| waiter.send(())) {
            Some(Ok(())) => Ok(None),
            _ => Err(not_waiting_error(self.node_id, &self.address)),
        }
    }
}

#[dyn_async]
impl RpcHandler for Bootstrap {
    async fn handle_call(&self, _: NodeId, request: Bytes) -> Result<Bytes> {
        match wire::decode::<Request>(&request)? {
            Request::Status => wire::encode(&self.own_status()),
            Request::CreateCluster => wire::encode(&self.handle_create_cluster().await?),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a survey. `None` stands for a node that does not respond.
    fn survey(nodes: &[(u16, Option<State>)]) -> Survey {
        let entry = |(index, (node, state)): (usize, &(u16, Option<State>))| {
            let address = format!("host{index}:7433");
            let status = state.map(|state| Status { node: NodeId(*node), address: address.clone(), state });
            (address, status.ok_or_else(|| Error::new(ErrorKind::SiteUnavailable, "no response")))
        };
        Survey(nodes.iter().enumerate().map(entry).collect())
    }

    #[test]
    fn lowest_id_is_founder_if_all_nodes_are_blank_and_distinct() {
        let blank = Some(State::Blank);
        assert_eq!(survey(&[(5, blank), (2, blank), (9, blank)]).founder().ok(), Some((NodeId(2), "host1:7433")));
        for other in [(2, None), (2, Some(State::Busy)), (2, Some(State::Joining(ClusterId(7)))), (1, blank)] {
            assert!(survey(&[(1, blank), other]).founder().is_err());
        }
    }

    #[test]
    fn one_member_proves_that_a_cluster_exists() {
        let nodes = survey(&[(1, Some(State::Blank)), (2, None), (3, Some(State::Joining(ClusterId(7))))]);
        assert_eq!(nodes.cluster(), Some((ClusterId(7), "host2:7433")));
        assert!(nodes.check_ready().is_err());
    }
}
