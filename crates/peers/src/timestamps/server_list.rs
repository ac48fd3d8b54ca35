//! The nodes that serve timestamps, and the generation that identifies each such list.

use atoll_model::{Error, ErrorKind, NodeId, Result, Timestamp};
use atoll_protocol::timestamp::{ServerCount, ServerId};
use serde::{Deserialize, Serialize};

/// The nodes that act as timestamp servers, in server ID order. The set is fixed for a generation.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ServerList(pub(super) Vec<NodeId>);

impl ServerList {
    /// Chooses the servers from the given nodes. It uses an odd number, because one more server would require one more
    /// response and tolerate no more failures.
    ///
    /// # Errors
    /// Returns `InvalidParameterValue` if there are no nodes.
    pub fn choose_from(candidates: impl IntoIterator<Item = NodeId>) -> Result<ServerList> {
        let mut nodes: Vec<NodeId> = candidates.into_iter().collect();
        nodes.sort_unstable();
        nodes.dedup();
        nodes.truncate(usize::from(ServerCount::MAX));
        if nodes.len().is_multiple_of(2) {
            nodes.pop();
        }
        let server_list = ServerList(nodes);
        server_list.server_count().map(|_| server_list)
    }

    pub(super) fn server_count(&self) -> Result<ServerCount> {
        let number = u8::try_from(self.0.len()).unwrap_or(u8::MAX);
        ServerCount::new(number).map_err(|error| Error::new(ErrorKind::InvalidParameterValue, error.to_string()))
    }

    pub(super) fn server_id(&self, node: NodeId) -> Option<ServerId> {
        (0..).map(ServerId).zip(&self.0).find(|(_, server)| **server == node).map(|(id, _)| id)
    }

    pub(super) fn node(&self, server: ServerId) -> Option<NodeId> {
        self.0.get(usize::from(server.0)).copied()
    }
}

/// One instance of the protocol, with its own servers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Generation {
    pub(super) number: u64,
    /// All timestamps of this generation are greater than this value, and none of an earlier generation is.
    pub(super) floor: Timestamp,
}

impl Generation {
    pub(super) const FIRST: Generation = Generation { number: 0, floor: Timestamp(0) };
}
