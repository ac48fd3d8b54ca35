//! Messages between nodes about leaderless tables, encoded with `postcard`. Released messages must not change, and new
//! variants must be appended.

use super::{CopyId, Replicator, unavailable};
use atoll_model::leaderless::{Asked, Clock, Head, Piece, RequestRecord, Standing};
use atoll_model::{Error, ErrorKind, FragmentId, NodeId, RelationId, Result, SiteId};
use atoll_ports::transport::{Conversation, Service};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A request to another node. Each variant documents its response.
#[derive(Serialize, Deserialize)]
pub(super) enum Question {
    /// Reports the progress of the sender's replicas. Response: `i64`, the receiver's wall-clock time.
    Tell(Vec<(CopyId, Standing)>),
    /// Requests the progress of a complete replica. Response: [`Standing`].
    Standing(CopyId),
    /// Makes a replica catch up. Response: [`Standing`], once it has.
    Reach(Reach),
    /// Lists the node's replicas. Response: `Vec<CopyInfo>`.
    Copies,
    /// Requests a page of a table's lost updates on a site, from an offset. Response: `Vec<LostUpdate>`, empty at the
    /// end.
    Losses(RelationId, SiteId, usize),
    /// Makes a replica collect the rows of these stale replicas. Response: `()`, once it serves again.
    Salvage(CopyId, Vec<(SiteId, Standing)>),
    /// Requests a page of a replica's request records after a key. Response: `Vec<RequestRecord>`, empty at the end.
    Requests(CopyId, Vec<u8>),
    /// Stores a source fragment's request records for a target fragment. Response: `()`.
    InheritRequests(CopyId, FragmentId, Vec<RequestRecord>),
    /// Marks a replica stale, so that it is rebuilt from the others. Response: `()`.
    Invalidate(CopyId),
}

/// A request for a replica to catch up to a clock.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Reach {
    pub(super) copy: CopyId,
    pub(super) need: Clock,
    /// Sites that together have all the required changes.
    pub(super) sources: Vec<SiteId>,
    /// True if the site is to act as a stand-in.
    pub(super) stands_in: bool,
}

/// The first message of a transfer stream. The response is a [`FirstMessage`], followed by [`Piece`]s.
#[derive(Serialize, Deserialize)]
pub(super) enum Opening {
    Transfer(CopyId, Asked),
    /// Requests all rows of a replica, even though it is stale.
    StaleRows(CopyId),
}

/// The first response of a transfer. `None` if the requester must start again from an empty replica.
pub(super) type First = Option<(Head, Piece)>;

pub(super) fn encode(message: &impl Serialize) -> Result<Bytes> {
    postcard::to_extend(message, Vec::new()).map(Bytes::from).map_err(|error| Error::internal(error.to_string()))
}

pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    let unknown = |_| Error::new(ErrorKind::NotSupported, "unrecognized message about leaderless tables");
    postcard::from_bytes(bytes).map_err(unknown)
}

impl Replicator {
    pub(super) async fn ask<T: DeserializeOwned>(
        &self,
        node: NodeId,
        question: &Question,
        within: Duration,
    ) -> Result<T> {
        let (peers, address) = self.address(node)?;
        decode(&peers.transport.ask(&address, Service::Leaderless, encode(question)?, within).await?)
    }

    pub(super) async fn converse_with(&self, node: NodeId, opening: &Opening) -> Result<Conversation> {
        let (peers, address) = self.address(node)?;
        Ok(peers.transport.converse(&address, Service::Leaderless, encode(opening)?).await?)
    }

    fn address(&self, node: NodeId) -> Result<(&super::Peers, String)> {
        let found = self.peers.as_ref().and_then(|peers| Some((peers, (peers.address)(node)?)));
        found.ok_or_else(|| unavailable(format!("node {node} is not a member of the cluster")))
    }
}
