//! The choice of a cluster's timestamp servers. The coordinator makes it, and all nodes read it from their replicas of
//! the cluster metadata.
//!
//! The first choice is made as soon as there are [`MIN_FAULT_TOLERANT_SERVERS`] voters, or earlier if a client requests
//! a timestamp. It is replaced by the next *generation* when one of its servers has lost its store or its vote,
//! or when more voters allow more servers. The coordinator first *seals* a majority of the old servers: each
//! durably stops replying and reports its clock. The new generation starts above those clocks, at its *floor*.
//!
//! Invariant: timestamps stay unique and ordered across generations. Every completed client session of the old
//! generation received replies at or above its result from a majority of servers. That majority includes a sealed
//! server, so the result is below the new generation's floor. An old-generation session that starts after the seal
//! cannot reach a majority.

use super::{Generation, ServerList, TimestampContext, TimestampRequest};
use crate::consensus::{Consensus, Registry};
use crate::wire;
use atoll_model::{Error, ErrorKind, NodeId, Result, Timestamp};
use atoll_ports::site::BranchOptions;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The smallest number of servers that tolerates one failure.
pub(super) const MIN_FAULT_TOLERANT_SERVERS: usize = 3;

/// If a majority of the old servers is lost, their clocks are unknown. The new generation then starts this many
/// microseconds above both the remaining clocks and the wall clock.
const LOST_GENERATION_GAP: u64 = 60_000_000;

/// The metadata key of the first generation's [`ServerSet`].
const FIRST_GENERATION_KEY: &[u8] = b"timestamps";

/// The metadata key of the current [`ServerChoice`], once the first generation has been replaced.
const CURRENT_GENERATION_KEY: &[u8] = b"timestamps/generation";

/// A set of servers. A server is identified by its node and its store ID, because a replaced store does not contain the
/// server's clock.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ServerSet {
    pub(super) server_list: ServerList,
    /// The random store IDs of all nodes that responded.
    pub(super) stores: BTreeMap<NodeId, u64>,
}

/// The servers of one generation.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ServerChoice {
    pub(super) generation: Generation,
    pub(super) servers: ServerSet,
}

impl ServerChoice {
    pub(super) fn first(servers: ServerSet) -> ServerChoice {
        ServerChoice { generation: Generation::FIRST, servers }
    }

    /// Reads the current choice from the cluster metadata.
    pub(super) fn read(value: impl Fn(&[u8]) -> Result<Option<Vec<u8>>>) -> Result<Option<ServerChoice>> {
        match value(CURRENT_GENERATION_KEY)? {
            Some(encoded) => wire::decode(&encoded).map(Some),
            None => value(FIRST_GENERATION_KEY)?.map(|first| wire::decode(&first).map(ServerChoice::first)).transpose(),
        }
    }

    fn key_and_value(&self) -> Result<(&'static [u8], Vec<u8>)> {
        Ok(match self.generation == Generation::FIRST {
            true => (FIRST_GENERATION_KEY, wire::encode(&self.servers)?.to_vec()),
            false => (CURRENT_GENERATION_KEY, wire::encode(self)?.to_vec()),
        })
    }

    /// Returns true if the cluster's membership requires a different set of servers.
    pub(super) fn is_outdated(&self, consensus: &Consensus) -> bool {
        let server_list = &self.servers.server_list.0;
        let voters = consensus.voters();
        let has_enough_voters = voters.len() >= MIN_FAULT_TOLERANT_SERVERS;
        server_list
            .iter()
            .any(|node| (has_enough_voters && !voters.contains(node)) || consensus.address(*node).is_none())
    }

    /// Returns true if this many voters could tolerate more failures than the servers do.
    pub(super) fn can_grow_to(&self, voters: usize) -> bool {
        voters >= self.servers.server_list.0.len() + 2
    }
}

/// The reason for choosing servers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Occasion {
    /// The cluster has enough voters for its first choice.
    Formed,
    /// A client waits for the first choice, so even one server will do.
    Demand,
    /// This generation must be replaced.
    Replace(u64),
    /// This generation is replaced if more servers respond than it has.
    Grow(u64),
}

/// Sends a request to a node, which may be this node.
pub(super) trait NodeCaller {
    async fn call_node<T: DeserializeOwned>(&self, node: NodeId, request: TimestampRequest) -> Result<T>;
}

/// Chooses the servers on the coordinator. Only one choice may be in progress at a time.
pub(super) struct ServerChooser<'a, N> {
    pub(super) context: &'a TimestampContext,
    pub(super) nodes: &'a N,
}

impl<N: NodeCaller> ServerChooser<'_, N> {
    /// Returns the current choice. Makes a new one first if there is none, or if the occasion calls for it.
    pub(super) async fn choose(&self, occasion: Occasion) -> Result<ServerChoice> {
        let TimestampContext { consensus, coordination, .. } = self.context;
        let epoch = coordination.held_epoch().ok_or_else(|| {
            let message = "timestamp servers have not been chosen yet, and this node is not the coordinator";
            Error::new(ErrorKind::SiteUnavailable, message).hint("Try again in a moment.")
        })?;
        let branch = consensus.coordinator_site(epoch).begin(BranchOptions::default()).await?;
        let values =
            || branch.meta().ok_or_else(|| Error::internal("cluster metadata is not available in this branch"));
        let choice = match ServerChoice::read(|key| values()?.get(key))? {
            None if occasion == Occasion::Demand => ServerChoice::first(self.candidates(&[], 1).await?),
            None => ServerChoice::first(self.candidates(&[], MIN_FAULT_TOLERANT_SERVERS).await?),
            Some(old) if occasion == Occasion::Replace(old.generation.number) => {
                self.successor(&old, MIN_FAULT_TOLERANT_SERVERS).await?
            }
            Some(old) if occasion == Occasion::Grow(old.generation.number) => {
                self.successor(&old, old.servers.server_list.0.len() + 2).await?
            }
            Some(current) => return Ok(current),
        };
        let (key, value) = choice.key_and_value()?;
        values()?.put(key, Some(value));
        branch.commit().await?;
        let (servers, generation) = (&choice.servers.server_list.0, choice.generation.number);
        tracing::info!(?servers, generation, "chose the timestamp servers of this cluster");
        Ok(choice)
    }

    /// Chooses servers from the voters that respond. The result also has the stores of the `old_servers` that respond.
    async fn candidates(&self, old_servers: &[NodeId], min_servers: usize) -> Result<ServerSet> {
        let voters = self.context.consensus.voters();
        let mut nodes = old_servers.to_vec();
        nodes.retain(|node| !voters.contains(node) && self.context.consensus.address(*node).is_some());
        nodes.extend(&voters);
        let store_of =
            async |node: &NodeId| Some((*node, self.nodes.call_node(*node, TimestampRequest::Store).await.ok()?));
        let stores: BTreeMap<NodeId, u64> = join_all(nodes.iter().map(store_of)).await.into_iter().flatten().collect();
        let responded = || stores.keys().copied().filter(|node| voters.contains(node));
        let needed = voters.len().min(min_servers);
        if responded().count() < needed {
            let message = format!(
                "only {} of {} nodes responded, but {needed} are required as timestamp servers",
                responded().count(),
                voters.len()
            );
            return Err(Error::new(ErrorKind::SiteUnavailable, message).hint("Start the nodes that are down."));
        }
        let server_list = ServerList::choose_from(responded())?;
        Ok(ServerSet { server_list, stores })
    }

    async fn successor(&self, old: &ServerChoice, min_servers: usize) -> Result<ServerChoice> {
        let servers = self.candidates(&old.servers.server_list.0, min_servers).await?;
        let floor = self.seal(old, &servers).await?;
        Ok(ServerChoice { generation: Generation { number: old.generation.number + 1, floor }, servers })
    }

    async fn seal_server(&self, node: NodeId, generation: u64) -> Option<(NodeId, Timestamp)> {
        Some((node, self.nodes.call_node(node, TimestampRequest::Seal { generation }).await.ok()?))
    }

    /// Ends a generation and returns an upper bound on its timestamps.
    async fn seal(&self, old: &ServerChoice, new: &ServerSet) -> Result<Timestamp> {
        let ServerSet { server_list, stores } = &old.servers;
        let is_gone = |node: &NodeId| {
            let has_other_store = new.stores.get(node).is_some_and(|store| stores.get(node) != Some(store));
            has_other_store || self.context.consensus.address(*node).is_none()
        };
        let remaining: Vec<NodeId> = server_list.0.iter().copied().filter(|node| !is_gone(node)).collect();
        let quorum = server_list.server_count()?.quorum();
        let needed = quorum.min(remaining.len());
        let too_few = || {
            let message =
                format!("cannot replace the timestamp servers unless {needed} of nodes {remaining:?} respond");
            Error::new(ErrorKind::SiteUnavailable, message).hint("Start the nodes that are down, or remove them.")
        };
        if remaining.iter().filter(|node| new.stores.contains_key(node)).count() < needed {
            return Err(too_few());
        }
        // Also seal a server that was removed but is still running. Its response is not required.
        let mut responses: FuturesUnordered<_> =
            server_list.0.iter().map(|node| self.seal_server(*node, old.generation.number)).collect();
        let mut bounds = BTreeMap::<NodeId, Timestamp>::new();
        // No timestamps are issued from now on, so do not wait for more servers than necessary.
        while bounds.len() < quorum {
            let Some(response) = responses.next().await else { break };
            if let Some((node, bound)) = response {
                bounds.insert(node, bound);
            }
        }
        if bounds.len() < quorum && !remaining.iter().all(|node| bounds.contains_key(node)) {
            return Err(too_few());
        }
        let highest = bounds.values().copied().fold(old.generation.floor, Timestamp::max);
        if bounds.len() >= quorum {
            return Ok(highest);
        }
        Ok(Timestamp(highest.0.max(self.context.members.cluster_time()).saturating_add(LOST_GENERATION_GAP)))
    }
}
