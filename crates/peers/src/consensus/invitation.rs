//! `ADD NODE`: a cluster invites a spare node (one started with `--spare`) to join.
//!
//! A spare node has no peer addresses. The invitation provides them, and the node then joins like any other (see
//! `members`).
//!
//! Invariant: only a waiting node accepts an invitation, and only once. A node that belongs to a cluster, or is
//! configured to join one, is never redirected.

use super::members::JOIN_REQUEST_TIMEOUT;
use super::message::{ConsensusRequest, INVITE_VERSION};
use super::{CLUSTER_REQUEST_TIMEOUT, Consensus, Member};
use crate::wire;
use atoll_model::{Error, ErrorKind, NodeId, Result};
use atoll_ports::transport::{RpcError, Service};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use tokio::sync::oneshot;
use tokio::time::timeout;

impl Consensus {
    /// Starts accepting an invitation, on a node that belongs to no cluster. The future resolves to the addresses of
    /// the inviting cluster's nodes.
    pub fn wait_for_invitation(&self) -> impl Future<Output = Vec<String>> + use<> {
        let (sender, receiver) = oneshot::channel();
        *self.invitation.lock() = Some(sender);
        async {
            match receiver.await {
                Ok(members) => members,
                // A later call has replaced this one.
                Err(_) => std::future::pending().await,
            }
        }
    }

    /// Accepts an invitation and returns this node's address.
    pub(super) fn accept_invitation(&self, members: Vec<String>) -> Result<&str> {
        let waiter = self.invitation.lock().take();
        if waiter.is_some_and(|waiter| waiter.send(members).is_ok()) {
            return Ok(&self.peer.address);
        }
        let message = format!(
            "node {} is not waiting to be added: it already belongs to a cluster or is joining one",
            self.peer.node_id
        );
        Err(Error::new(ErrorKind::NotInPrerequisiteState, message)
            .hint("Check the node's log. To add a node, start it with --spare and an empty data directory."))
    }

    /// Invites the spare node at `address` into the cluster, and returns when it is a member.
    ///
    /// # Errors
    /// Returns `DuplicateObject` if the cluster already has a node with its ID, and `NotInPrerequisiteState` if the
    /// node is not waiting for an invitation. Returns `SiteUnavailable` if it is unreachable or does not join in time,
    /// in which case it may still join.
    pub async fn invite(&self, address: &str) -> Result<NodeId> {
        let number: u64 = self.call_node(address, wire::encode(&ConsensusRequest::Identify)?).await?;
        let node = NodeId(u16::try_from(number).map_err(|_| Error::internal("node ID is greater than 65535"))?);
        let members = self.members();
        let has_joined = |member: &Member| member.node == node && (member.voter || self.peer.has_enough_voters());
        // Allow a node that was stopped while joining to be invited again.
        if let Some(existing) = members.iter().find(|member| has_joined(member)) {
            let message = format!("node {node} already exists in the cluster, at {}", existing.address);
            return Err(Error::new(ErrorKind::DuplicateObject, message)
                .hint("Start the new node with a different --node-id, or remove the old one first with REMOVE NODE."));
        }
        let members = members.into_iter().map(|member| member.address).collect();
        let invitation = wire::encode_since(INVITE_VERSION, &ConsensusRequest::Invite(members))?;
        // Match on the address too, because another node may be joining with the same ID.
        let advertised_address: String = self.call_node(address, invitation).await?;
        let mut changes = self.watch_members();
        let is_invited = |member: &Member| has_joined(member) && member.address == advertised_address;
        let joined = changes.wait_for(|all| all.iter().any(is_invited));
        match timeout(CLUSTER_REQUEST_TIMEOUT, joined).await {
            Ok(Ok(_)) => Ok(node),
            _ => Err(Error::new(ErrorKind::SiteUnavailable, format!("node {node} has not joined the cluster yet"))
                .hint("Check the node's log for the cause. The node appears in atoll.nodes once it has joined.")),
        }
    }

    async fn call_node<T: DeserializeOwned>(&self, address: &str, request: Bytes) -> Result<T> {
        let response = self.peer.transport.call(address, Service::Consensus, request, JOIN_REQUEST_TIMEOUT).await;
        wire::decode(&response.map_err(RpcError::error)?)
    }
}
