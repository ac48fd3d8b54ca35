//! The messages of the bootstrap service, with which a node finds out who listens at an address, and in which state.

use std::time::Duration;

use atoll_model::{ClusterId, NodeId, Result};
use atoll_ports::transport::{Service, Transport};
use serde::{Deserialize, Serialize};

use crate::wire;

const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Serialize, Deserialize)]
pub(crate) enum Request {
    /// The response is a [`Status`].
    Status,
    /// Creates the cluster. The response is the result of `request_cluster_creation`.
    CreateCluster,
}

/// A node's bootstrap status.
#[derive(Serialize, Deserialize)]
pub(crate) struct Status {
    pub(crate) node: NodeId,
    /// The node's advertised address.
    pub(crate) address: String,
    pub(crate) state: State,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum State {
    /// The node belongs to no cluster but is not waiting for `atoll init`: it is starting, is creating a cluster, or is
    /// a spare that waits for `ADD NODE`.
    Busy,
    /// The node has no consensus state, and waits for `atoll init`.
    Blank,
    /// The node belongs to this cluster, but does not serve clients yet.
    Joining(ClusterId),
    /// The node has served clients as a member of this cluster.
    Ready(ClusterId),
}

/// Requests the status of the node at `address`.
pub(crate) async fn status(transport: &dyn Transport, address: &str) -> Result<Status> {
    let request = wire::encode(&Request::Status)?;
    wire::decode(&transport.call(address, Service::Bootstrap, request, STATUS_TIMEOUT).await?)
}
