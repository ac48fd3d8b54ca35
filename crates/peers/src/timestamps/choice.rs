//! The choice of a cluster's timestamp servers. The coordinator makes it, and all nodes read it from their replicas of
//! the cluster metadata.
//!
//! The first choice is made as soon as there are [`MIN_FAULT_TOLERANT_SERVERS`] voters, or earlier if a client requests
//! a timestamp. It is replaced by the next *generation* when one of its servers has lost its store or its vote, or is
//! about to leave, when more voters allow more servers, or when a second region calls for long leases. The coordinator
//! takes three steps:
//!
//! 1. It stores the new servers as the *plan*.
//! 2. It *seals* a majority of the old servers: each durably stops replying, waits for the end of any lease that it
//!    has granted, and reports its clock.
//! 3. It stores the new generation, which starts above those clocks, at its *floor*.
//!
//! If the change is interrupted, a sealed server asks the coordinator to repeat it. Too few voters may respond by then
//! for a new choice, so the coordinator can also follow the plan, which needs only a majority of its servers. The plan
//! does not affect the order of timestamps, because no node serves a generation before the last step.
//!
//! Invariant: timestamps stay unique and ordered across generations. Every completed client session of the old
//! generation received replies at or above its result from a majority of servers. That majority includes a sealed
//! server, so the result is below the new generation's floor. An old-generation session that starts after the seal
//! cannot reach a majority, and neither can the holder of a lease.

use super::router::TimestampRequest;
use super::server_list::{Generation, ServerList};
use crate::consensus::{Consensus, Registry};
use crate::coordinator::Coordination;
use crate::membership::Members;
use crate::wire;
use atoll_model::{Error, ErrorKind, NodeId, Result, Timestamp, probes};
use atoll_ports::site::{Branch, BranchOptions, Meta};
use atoll_ports::task::delay_point;
use atoll_ports::transport::Transport;
use atoll_protocol::timestamp::lease;
use atoll_storage::Store;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The smallest number of servers that tolerates one failure.
pub(super) const MIN_FAULT_TOLERANT_SERVERS: usize = 3;

/// If a majority of the old servers is lost, their clocks are unknown. The new generation then starts this many
/// microseconds above both the remaining clocks and the wall clock.
const LOST_GENERATION_GAP: u64 = 60_000_000;

/// The metadata key of the first generation's [`ServerSet`].
const FIRST_GENERATION_KEY: &[u8] = b"timestamps";

/// The metadata key of the current [`ServerChoice`], once the first generation has been replaced.
const CURRENT_GENERATION_KEY: &[u8] = b"timestamps/generation";

/// The metadata key of an unfinished change: the number of the next generation, and its planned [`ServerSet`].
const PLAN_KEY: &[u8] = b"timestamps/plan";

/// The metadata key of the number of the first generation with long leases. It is stored together with that generation.
const LONG_LEASES_KEY: &[u8] = b"timestamps/long-leases";

/// Returns the longest promise of a generation that this node has applied.
pub(super) fn max_lease(consensus: &Consensus, generation: Generation) -> Result<Duration> {
    let first: Option<u64> = consensus.value(LONG_LEASES_KEY).map(|stored| wire::decode(&stored)).transpose()?;
    Ok(if first.is_some_and(|first| first <= generation.number) { lease::LONG_DURATION } else { lease::MAX_DURATION })
}

fn lacks_long_leases(consensus: &Consensus) -> bool {
    consensus.is_distant() && consensus.value(LONG_LEASES_KEY).is_none()
}

/// The components of a node that the timestamp service uses.
pub struct TimestampContext {
    /// The node's store.
    pub store: Arc<Store>,
    /// The transport to other nodes.
    pub transport: Arc<dyn Transport>,
    /// The node's replica of the cluster state.
    pub consensus: Arc<Consensus>,
    /// The node's view of the cluster's members.
    pub members: Arc<Members>,
    /// The node's participation in the coordinator election.
    pub coordination: Arc<Coordination>,
}

/// A set of servers. A server is identified by its node and its store ID, because a replaced store does not contain the
/// server's clock.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ServerSet {
    pub(super) server_list: ServerList,
    /// The random store IDs of all nodes that responded.
    pub(super) stores: BTreeMap<NodeId, u64>,
}

impl ServerSet {
    /// Chooses servers from the voters that have reported their stores.
    fn choose(voters: &[NodeId], stores: &BTreeMap<NodeId, u64>, min_servers: usize) -> Result<ServerSet> {
        let responded: Vec<NodeId> = voters.iter().copied().filter(|node| stores.contains_key(node)).collect();
        let needed = voters.len().min(min_servers);
        if responded.len() < needed {
            let message = format!(
                "only {} of {} nodes responded, but {needed} are required as timestamp servers",
                responded.len(),
                voters.len()
            );
            return Err(Error::new(ErrorKind::SiteUnavailable, message).hint("Start the nodes that are down."));
        }
        Ok(ServerSet { server_list: ServerList::choose_from(responded)?, stores: stores.clone() })
    }

    /// Returns true if a majority of the servers have reported the stores with which they were chosen.
    fn has_majority(&self, stores: &BTreeMap<NodeId, u64>) -> bool {
        let servers = &self.server_list.0;
        let intact = servers.iter().filter(|&node| stores.get(node) == self.stores.get(node));
        2 * intact.count() > servers.len()
    }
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
        lacks_long_leases(consensus)
            || server_list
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
    /// This node is about to be removed. It is replaced if the other servers would tolerate no failure.
    Leave(NodeId),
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
        let values = || metadata(&*branch);
        let choice = match ServerChoice::read(|key| values()?.get(key))? {
            None => {
                let min_servers = if occasion == Occasion::Demand { 1 } else { MIN_FAULT_TOLERANT_SERVERS };
                let voters = self.candidates(occasion);
                let stores = self.poll_stores(&voters, &[]).await;
                ServerChoice::first(ServerSet::choose(&voters, &stores, min_servers)?)
            }
            Some(old) if self.must_replace(&old, occasion) => self.successor(&old, occasion, epoch).await?,
            Some(current) => return Ok(current),
        };
        let (key, value) = choice.key_and_value()?;
        values()?.put(key, Some(value));
        values()?.put(PLAN_KEY, None);
        // A node can learn of the first generation from the coordinator, before it has applied this commit.
        if choice.generation != Generation::FIRST && lacks_long_leases(consensus) {
            values()?.put(LONG_LEASES_KEY, Some(wire::encode(&choice.generation.number)?.to_vec()));
        }
        branch.commit().await?;
        let servers = &choice.servers.server_list.0;
        let generation = choice.generation.number;
        tracing::info!(?servers, generation, "chose the timestamp servers of this cluster");
        Ok(choice)
    }

    /// Returns the voters that may become servers.
    fn candidates(&self, occasion: Occasion) -> Vec<NodeId> {
        let mut voters = self.context.consensus.voters();
        voters.retain(|node| occasion != Occasion::Leave(*node));
        voters
    }

    fn must_replace(&self, old: &ServerChoice, occasion: Occasion) -> bool {
        let servers = &old.servers.server_list.0;
        match occasion {
            Occasion::Formed | Occasion::Demand => false,
            Occasion::Replace(generation) | Occasion::Grow(generation) => generation == old.generation.number,
            Occasion::Leave(node) => {
                servers.contains(&node)
                    && servers.len() <= MIN_FAULT_TOLERANT_SERVERS
                    && self.candidates(occasion).len() >= MIN_FAULT_TOLERANT_SERVERS
            }
        }
    }

    /// Returns the store IDs of the voters and the old servers that respond.
    async fn poll_stores(&self, voters: &[NodeId], old_servers: &[NodeId]) -> BTreeMap<NodeId, u64> {
        let mut nodes = old_servers.to_vec();
        nodes.retain(|node| !voters.contains(node) && self.context.consensus.address(*node).is_some());
        nodes.extend(voters);
        let store_of =
            async |node: &NodeId| Some((*node, self.nodes.call_node(*node, TimestampRequest::Store).await.ok()?));
        let stores: Vec<Option<(NodeId, u64)>> = join_all(nodes.iter().map(store_of)).await;
        stores.into_iter().flatten().collect()
    }

    async fn successor(&self, old: &ServerChoice, occasion: Occasion, epoch: u64) -> Result<ServerChoice> {
        let number = old.generation.number + 1;
        let old_servers = &old.servers.server_list.0;
        let voters = self.candidates(occasion);
        let stores = self.poll_stores(&voters, old_servers).await;
        let min_servers = match occasion {
            Occasion::Grow(_) => old_servers.len() + 2,
            _ => MIN_FAULT_TOLERANT_SERVERS,
        };
        let servers = match ServerSet::choose(&voters, &stores, min_servers) {
            Err(error) if matches!(occasion, Occasion::Replace(_)) => {
                self.read_plan(number)?.filter(|plan| plan.has_majority(&stores)).ok_or(error)?
            }
            chosen => chosen?,
        };
        let remaining = self.remaining_servers(&old.servers, &stores)?;
        self.store_plan(number, &servers, epoch).await?;
        delay_point("timestamps: after the plan is stored").await;
        let floor = self.seal(old, &remaining).await?;
        probes::rare("timestamps: a generation was sealed");
        delay_point("timestamps: after a generation is sealed").await;
        Ok(ServerChoice { generation: Generation { number, floor }, servers })
    }

    /// Returns the planned servers of a generation. Release 0.3.0 does not delete the plans of earlier ones.
    fn read_plan(&self, generation: u64) -> Result<Option<ServerSet>> {
        let Some(encoded) = self.context.consensus.value(PLAN_KEY) else { return Ok(None) };
        let (number, servers): (u64, ServerSet) = wire::decode(&encoded)?;
        Ok((number == generation).then_some(servers))
    }

    async fn store_plan(&self, generation: u64, servers: &ServerSet, epoch: u64) -> Result<()> {
        let consensus = &self.context.consensus;
        let plan = wire::encode(&(generation, servers))?.to_vec();
        if consensus.value(PLAN_KEY).is_some_and(|stored| stored == plan) {
            return Ok(());
        }
        let branch = consensus.coordinator_site(epoch).begin(BranchOptions::default()).await?;
        metadata(&*branch)?.put(PLAN_KEY, Some(plan));
        branch.commit().await.map(drop)
    }

    /// Returns the old servers that are still members and have their stores. Fails if too few of them have responded.
    fn remaining_servers(&self, old: &ServerSet, stores: &BTreeMap<NodeId, u64>) -> Result<Vec<NodeId>> {
        let is_gone = |node: &NodeId| {
            let has_other_store = stores.get(node).is_some_and(|store| old.stores.get(node) != Some(store));
            has_other_store || self.context.consensus.address(*node).is_none()
        };
        let remaining: Vec<NodeId> = old.server_list.0.iter().copied().filter(|node| !is_gone(node)).collect();
        let quorum = old.server_list.server_count()?.quorum();
        if remaining.iter().filter(|node| stores.contains_key(node)).count() < quorum.min(remaining.len()) {
            return Err(too_few_servers(&remaining, quorum));
        }
        Ok(remaining)
    }

    async fn seal_server(&self, node: NodeId, generation: u64) -> Option<(NodeId, Timestamp)> {
        Some((node, self.nodes.call_node(node, TimestampRequest::Seal { generation }).await.ok()?))
    }

    /// Ends a generation and returns an upper bound on its timestamps.
    async fn seal(&self, old: &ServerChoice, remaining: &[NodeId]) -> Result<Timestamp> {
        let server_list = &old.servers.server_list;
        let quorum = server_list.server_count()?.quorum();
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
            return Err(too_few_servers(remaining, quorum));
        }
        let highest = bounds.values().copied().fold(old.generation.floor, Timestamp::max);
        if bounds.len() >= quorum {
            return Ok(highest);
        }
        // The lost servers may have granted a lease.
        tokio::time::sleep(lease::max_wait(max_lease(&self.context.consensus, old.generation)?)).await;
        Ok(Timestamp(highest.0.max(self.context.members.cluster_time()).saturating_add(LOST_GENERATION_GAP)))
    }
}

fn metadata(branch: &dyn Branch) -> Result<&dyn Meta> {
    branch.meta().ok_or_else(|| Error::internal("cluster metadata is not available in this branch"))
}

fn too_few_servers(remaining: &[NodeId], quorum: usize) -> Error {
    let needed = quorum.min(remaining.len());
    let message = format!("cannot replace the timestamp servers unless {needed} of nodes {remaining:?} respond");
    Error::new(ErrorKind::SiteUnavailable, message).hint("Start the nodes that are down, or remove them.")
}
