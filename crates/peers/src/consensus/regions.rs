//! Replicates the regions of the nodes, as one value that is replaced as a whole.
//!
//! The node that adds the second region marks the cluster as *distant*, which lengthens its leases and timeouts.
//!
//! Invariants: the values are written only once all nodes run release 0.6.0, and only if a node has a region. A cluster
//! stays distant, so the durations in a node's applied state are at least those of any node that is behind it.

use super::Consensus;
use super::entry::Command;
use super::peer::unavailable;
use super::state::{DISTANT_KEY, State};
use crate::wire;
use atoll_model::{NodeId, NodeRegion, Regions, Result};
use atoll_ports::cluster::Release;
use atoll_ports::ticks;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

const KEY: &[u8] = b"node-regions";

/// Interval between attempts to record the region.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Maximum time that the recording of a region delays the start of a node.
const RECORDING_TIMEOUT: Duration = Duration::from_secs(10);

type StoredRegions = BTreeMap<NodeId, NodeRegion>;

/// How suitable a node is for a role of the cluster, from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Suitability {
    /// The node is in the primary region, or there is none.
    Preferred,
    /// The node is outside the primary region.
    OtherRegion,
    /// The node should only vote.
    Witness,
}

impl Consensus {
    /// Returns the regions of the members, from this node's applied state.
    pub fn regions(&self) -> Arc<Regions> {
        let applied_index = self.applied_index();
        {
            let cache = self.regions.read();
            if cache.applied_index >= applied_index {
                return cache.regions.clone();
            }
        }
        let mut cache = self.regions.write();
        let source = (self.value(KEY), self.peer.replica.membership_index());
        if source != cache.source {
            let mut nodes = decode(source.0.as_deref()).unwrap_or_default();
            let (_, membership) = self.peer.replica.applied_membership();
            nodes.retain(|node, _| membership.membership().get_node(&u64::from(node.0)).is_some());
            cache.regions = Arc::new(Regions::new(self.me, nodes));
            cache.source = source;
        }
        cache.applied_index = cache.applied_index.max(applied_index);
        cache.regions.clone()
    }

    /// Returns true if the cluster has ever had several regions.
    pub fn is_distant(&self) -> bool {
        self.peer.replica.read(State::is_distant)
    }

    /// Sets the region in which the roles of the cluster should be. It is a setting of the catalog.
    pub fn set_primary_region(&self, region: Option<String>) {
        *self.primary_region.lock() = region;
    }

    /// Returns true if a primary region is set.
    pub(crate) fn has_primary_region(&self) -> bool {
        self.primary_region.lock().is_some()
    }

    /// Returns true if `node` is in the primary region.
    pub(super) fn is_in_primary_region(&self, node: NodeId) -> bool {
        let primary = self.primary_region.lock().clone();
        primary.is_some_and(|primary| self.regions().of(node) == Some(primary.as_str()))
    }

    /// Returns how suitable a node is as the coordinator or the leader of the log.
    pub(super) fn suitability_of(&self, node: NodeId) -> Suitability {
        if self.regions().is_witness(node) {
            Suitability::Witness
        } else if self.has_primary_region() && !self.is_in_primary_region(node) {
            Suitability::OtherRegion
        } else {
            Suitability::Preferred
        }
    }

    fn recorded_region(&self) -> Option<NodeRegion> {
        decode(self.value(KEY).as_deref()).ok()?.remove(&self.me)
    }

    async fn write_region(&self, region: Option<&NodeRegion>) -> Result<()> {
        self.wait_until_caught_up().await?;
        while self.recorded_region().as_ref() != region {
            if !self.all_nodes_run(Release::V0_6) {
                return Err(unavailable("a node runs an earlier release"));
            }
            let stored = self.value(KEY);
            let mut nodes = decode(stored.as_deref())?;
            match region {
                Some(region) => nodes.insert(self.me, region.clone()),
                None => nodes.remove(&self.me),
            };
            let value = wire::encode(&nodes)?.to_vec().into();
            self.writes.write(Command::Replace { key: KEY.to_vec(), expected: stored.map(Into::into), value }).await?;
            self.wait_until_caught_up().await?;
        }
        if self.regions().are_several() && !self.is_distant() {
            let value = vec![1_u8].into();
            self.writes.write(Command::Replace { key: DISTANT_KEY.to_vec(), expected: None, value }).await?;
        }
        Ok(())
    }
}

fn decode(stored: Option<&[u8]>) -> Result<StoredRegions> {
    Ok(stored.map(wire::decode).transpose()?.unwrap_or_default())
}

/// Records this node's region in the background. If the region has changed, waits briefly for that, so that no replicas
/// are placed on a new node before its region is known.
pub async fn record_region(consensus: &Arc<Consensus>, region: Option<NodeRegion>) {
    if region.is_none() && consensus.value(KEY).is_none() {
        return;
    }
    let should_wait = consensus.recorded_region() != region && consensus.all_nodes_run(Release::V0_6);
    let this = consensus.clone();
    let recorded = consensus.peer.tasks.spawn(async move {
        while this.write_region(region.as_ref()).await.is_err() {
            ticks::pause(RETRY_DELAY).await;
        }
    });
    if should_wait && timeout(RECORDING_TIMEOUT, recorded).await.is_err() {
        tracing::info!("could not record this node's region yet; retrying");
    }
}
