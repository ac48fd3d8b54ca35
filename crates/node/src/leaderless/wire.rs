//! What nodes say to each other about leaderless tables, as `postcard` writes it. Nothing here changes once it is released: what is new is another variant behind the others.

use super::{CopyId, Replicator, unavailable};
use atoll_model::leaderless::{Asked, Clock, Head, Piece, RequestRecord, Standing};
use atoll_model::{Error, ErrorKind, FragmentId, NodeId, RelationId, Result, SiteId};
use atoll_ports::transport::{Conversation, Service};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Behind each, what it is answered by.
#[derive(Serialize, Deserialize)]
pub(super) enum Question {
    /// `i64`: what the clock there shows. How far copies of the node that asks are.
    Tell(Vec<(CopyId, Standing)>),
    /// [`Standing`], of a copy that is whole.
    Standing(CopyId),
    /// [`Standing`], once it is so.
    Reach(Reach),
    /// `Vec<CopyInfo>`
    Copies,
    /// `Vec<LostUpdate>`: the next of a table's that a site knows, after so many. None: there are no more.
    Losses(RelationId, SiteId, usize),
    /// `()`, once the replica has collected the rows of these stale replicas and serves again.
    Salvage(CopyId, Vec<(SiteId, Standing)>),
    /// `Vec<RequestRecord>`: the next records of a replica after a key. Empty at the end.
    Requests(CopyId, Vec<u8>),
    /// `()`, once the site has stored these records of a fragment for one of its heirs.
    InheritRequests(CopyId, FragmentId, Vec<RequestRecord>),
    /// `()`, once the replica is stale, so that it is rebuilt from the others.
    Invalidate(CopyId),
}

/// A copy is to have something.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Reach {
    pub(super) copy: CopyId,
    pub(super) need: Clock,
    /// Sites that have it, together.
    pub(super) sources: Vec<SiteId>,
    /// Whether it is meant to be a stand-in.
    pub(super) stands_in: bool,
}

/// How a conversation begins. It is answered by [`First`], and then by [`Piece`]s.
#[derive(Serialize, Deserialize)]
pub(super) enum Opening {
    Transfer(CopyId, Asked),
    /// All rows of a replica, although it is stale.
    StaleRows(CopyId),
}

/// `None`: whoever asks has to begin anew.
pub(super) type First = Option<(Head, Piece)>;

pub(super) fn encode(message: &impl Serialize) -> Result<Bytes> {
    postcard::to_extend(message, Vec::new()).map(Bytes::from).map_err(|error| Error::internal(error.to_string()))
}

pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    let unknown =
        |_| Error::new(ErrorKind::NotSupported, "a message about leaderless tables that this version does not know");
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
        found.ok_or_else(|| unavailable(format!("node {node} is no member of the cluster")))
    }
}
