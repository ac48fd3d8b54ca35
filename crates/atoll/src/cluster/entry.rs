//! How a node becomes a member of a cluster: it founds one, joins one, rejoins its own, or is a member already.
//!
//! Invariant: a node founds a cluster only after it has listened for a cluster that it already belongs to.

use std::sync::Arc;

use atoll_model::{ClusterId, NodeId, Result};
use atoll_node::membership;
use atoll_peers::consensus::Consensus;
use atoll_peers::marks::{FormerCluster, LISTEN_TIME, Marks, Phase};
use atoll_ports::site::Site;

use crate::config::ServeConfig;

/// What a node needs to enter a cluster.
pub(super) struct Entry<'a> {
    pub(super) config: &'a ServeConfig,
    pub(super) me: NodeId,
    pub(super) address: &'a str,
    /// An embedded site, for the values that the node keeps outside of Raft.
    pub(super) own: Arc<dyn Site>,
    pub(super) marks: &'a Marks,
    /// Makes the transport reject other clusters.
    pub(super) set_cluster: &'a (dyn Fn(ClusterId) + Send + Sync),
}

impl Entry<'_> {
    /// Prepares a store without a cluster for rejoining, if the node turns out to be a member of one. Raft must not
    /// run yet.
    pub(super) async fn look_for_former_cluster(&self, has_peers: bool) -> Result<()> {
        if self.marks.phase() == Phase::Joining {
            return Ok(());
        }
        let would_found = !has_peers && self.config.join.is_empty() && !self.config.spare;
        let former = match self.marks.rejoins() {
            None if would_found => tokio::time::timeout(LISTEN_TIME, self.marks.wait_for_caller()).await.ok(),
            interrupted => interrupted,
        };
        let Some(former) = former else { return Ok(()) };
        // The founder's own database from before the cluster is a restored copy. Any other would be hidden by joining.
        if self.marks.rejoins().is_none() && membership::founding(&*self.own, self.me).await?.cluster != former.id {
            membership::check_fresh(&*self.own).await?;
        }
        tracing::warn!(cluster = %former.id, "this node is a member of a cluster but has lost its data; rejoining");
        (self.set_cluster)(former.id);
        self.marks.begin_rejoining(Some(former)).await
    }

    /// Returns when the node is a voting member.
    pub(super) async fn enter(&self, consensus: &Consensus) -> Result<ClusterId> {
        let members = consensus.members();
        let known = members.iter().filter(|member| member.node != self.me).map(|member| member.address.clone());
        let mut seeds: Vec<String> = known.chain(self.config.join.iter().cloned()).collect();
        if let Some(former) = self.marks.rejoins() {
            seeds.extend(self.addresses_of(former));
            return self.join(consensus, &seeds).await;
        }
        if let Some(cluster) = consensus.cluster() {
            let has_moved = members.iter().any(|member| member.node == self.me && member.address != self.address);
            if has_moved {
                tracing::info!(address = self.address, "telling the others of this node's new address");
            }
            if has_moved || !membership::has_entered(&*self.own).await? {
                self.join(consensus, &seeds).await?;
            }
            return Ok(cluster);
        }
        if seeds.is_empty() && !self.config.spare {
            return self.found(consensus).await;
        }
        membership::check_fresh(&*self.own).await?;
        if seeds.is_empty() {
            seeds = self.wait_for_invitation(consensus).await;
        }
        membership::mark(&*self.own, false).await?;
        tracing::info!(through = ?seeds, "joining a cluster");
        // Another cluster, to which a node at this address has belonged, may still send it requests.
        let cluster = consensus.cluster_of(&seeds).await?;
        cluster.inspect(|cluster| (self.set_cluster)(*cluster));
        self.marks.begin_joining(cluster).await?;
        self.join(consensus, &seeds).await
    }

    async fn found(&self, consensus: &Consensus) -> Result<ClusterId> {
        let founding = membership::founding(&*self.own, self.me).await?;
        membership::mark(&*self.own, true).await?;
        self.marks.begin_founding(founding.cluster).await?;
        consensus.found(founding.cluster, founding.values).await?;
        tracing::info!(cluster = %founding.cluster, "founded a cluster");
        Ok(founding.cluster)
    }

    async fn join(&self, consensus: &Consensus, seeds: &[String]) -> Result<ClusterId> {
        let cluster = consensus.join(seeds).await?;
        membership::mark(&*self.own, true).await?;
        Ok(cluster)
    }

    /// Waits for `ADD NODE`, or for a cluster that added this node before its disk was replaced.
    async fn wait_for_invitation(&self, consensus: &Consensus) -> Vec<String> {
        let invited = consensus.invited();
        tracing::info!("waiting for a cluster to take this node in: ADD NODE '{}'", self.address);
        tokio::select! {
            seeds = invited => seeds,
            former = self.marks.wait_for_caller() => self.addresses_of(former).collect(),
        }
    }

    fn addresses_of(&self, former: FormerCluster) -> impl Iterator<Item = String> {
        former.roster.addresses.into_iter().filter(|(node, _)| *node != self.me).map(|(_, address)| address)
    }
}
