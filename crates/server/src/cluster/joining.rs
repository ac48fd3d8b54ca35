//! The ways in which a node becomes a cluster member: it founds (creates) a cluster, joins one, rejoins its former
//! cluster, or is already a member.
//!
//! Invariant: a node with a join list founds a cluster only at the request of `atoll init`. A node without a join list
//! first waits briefly, in case a cluster that it already belongs to contacts it.

use std::sync::Arc;
use std::time::Duration;

use atoll_front::Availability;
use atoll_model::{ClusterId, Error, NodeId, Result};
use atoll_node::membership;
use atoll_peers::bootstrap::Bootstrap;
use atoll_peers::consensus::Consensus;
use atoll_peers::marks::{CONTACT_WAIT, FormerCluster, HighWaterMarks, Phase};
use atoll_ports::site::Site;
use tokio::sync::watch;
use tokio::time::Instant;

use super::healing::DataDirectory;
use super::waiting;
use crate::config::ServeConfig;

/// How long a step of joining may take before the node reports that it is waiting.
const WAIT_REPORT_DELAY: Duration = Duration::from_secs(1);

/// The context that a node needs to become a cluster member.
pub(super) struct ClusterJoiner<'a> {
    pub(super) config: &'a ServeConfig,
    pub(super) me: NodeId,
    pub(super) address: &'a str,
    /// An embedded site, used to access the node-local values that are stored outside Raft.
    pub(super) local_site: Arc<dyn Site>,
    pub(super) marks: &'a HighWaterMarks,
    pub(super) bootstrap: &'a Bootstrap,
    /// Publishes the reason why the node does not serve clients yet.
    pub(super) availability: &'a watch::Sender<Availability>,
    /// Sets the transport's cluster ID, so that it rejects requests from other clusters.
    pub(super) set_cluster: &'a (dyn Fn(ClusterId) + Send + Sync),
}

impl ClusterJoiner<'_> {
    /// Detects whether a node whose store has no cluster is a member of one, and if so prepares the store for
    /// rejoining. Raft must not be running yet.
    pub(super) async fn detect_former_cluster(&self, has_peers: bool) -> Result<()> {
        if self.marks.phase() == Phase::Joining {
            return Ok(());
        }
        let would_found = !has_peers && self.config.join.is_empty() && !self.config.spare;
        // The data directory knows its cluster even if its store was set aside.
        let recorded = || DataDirectory::new(&self.config.data).cluster(self.me);
        let former = match self.marks.rejoining_cluster().or_else(recorded) {
            None if would_found => tokio::time::timeout(CONTACT_WAIT, self.marks.wait_for_cluster_contact()).await.ok(),
            interrupted => interrupted,
        };
        let Some(former) = former else { return Ok(()) };
        // The store may be a backup of the founding node's database from before the cluster existed. Any other store
        // must be empty, because joining would hide its data.
        if self.marks.rejoining_cluster().is_none() && self.bootstrap_state().await?.cluster != former.id {
            membership::check_fresh(&*self.local_site).await?;
        }
        tracing::warn!(cluster = %former.id, "this node is a member of a cluster but has lost its data; rejoining");
        (self.set_cluster)(former.id);
        self.marks.begin_rejoining(Some(former)).await
    }

    /// Founds, joins or rejoins a cluster as necessary. Returns once the node is a member.
    pub(super) async fn become_member(&self, consensus: &Consensus) -> Result<ClusterId> {
        let members = consensus.members();
        let member_addresses =
            members.iter().filter(|member| member.node != self.me).map(|member| member.address.clone());
        let join_addresses = self.config.join.iter().filter(|address| *address != self.address).cloned();
        let mut seeds: Vec<String> = member_addresses.chain(join_addresses).collect();
        let admission_wait_reason = || waiting::for_admission(self.me, self.marks);
        if let Some(former) = self.marks.rejoining_cluster() {
            seeds.extend(self.addresses_of(former));
            return self.with_wait_reason(admission_wait_reason, self.join(consensus, &seeds)).await;
        }
        let has_entered = membership::has_joined(&*self.local_site).await?;
        if let Some(cluster) = consensus.cluster() {
            if members.iter().any(|member| member.node == self.me && member.address != self.address) {
                tracing::info!(address = self.address, "announcing this node's new address to the cluster");
                self.with_wait_reason(waiting::for_new_address, self.join(consensus, &seeds)).await?;
            } else if !has_entered {
                self.with_wait_reason(admission_wait_reason, self.join(consensus, &seeds)).await?;
            }
            return Ok(cluster);
        }
        // A joining node records that it is not yet a member before it receives a log. A founder never records that.
        let was_founding = has_entered && members.len() == 1 && members[0].node == self.me;
        if was_founding || (seeds.is_empty() && self.config.join.is_empty() && !self.config.spare) {
            return self.found_cluster(consensus).await;
        }
        membership::check_fresh(&*self.local_site).await?;
        if seeds.is_empty() && self.config.spare {
            seeds = self.wait_for_invitation(consensus).await;
        }
        let awaits_init = members.is_empty() && !self.config.spare;
        let cluster_wait_reason =
            || if awaits_init { waiting::for_cluster(self.me, self.marks) } else { admission_wait_reason() };
        let cluster = tokio::select! {
            biased;
            cluster = self.with_wait_reason(cluster_wait_reason, consensus.cluster_of(&seeds)) => cluster?,
            () = self.bootstrap.wait_for_init(), if awaits_init => return self.found_cluster(consensus).await,
        };
        membership::mark_as_member(&*self.local_site, false).await?;
        tracing::info!(through = ?seeds, "joining a cluster");
        // Set the cluster ID early, because another cluster that once had a node at this address may still send
        // requests.
        (self.set_cluster)(cluster);
        self.marks.begin_joining(cluster).await?;
        self.with_wait_reason(admission_wait_reason, self.join(consensus, &seeds)).await
    }

    async fn bootstrap_state(&self) -> Result<membership::BootstrapState> {
        membership::bootstrap_state(&*self.local_site, self.me, self.config.default_replication).await
    }

    /// Founds a cluster, or completes a founding that a crash has interrupted.
    async fn found_cluster(&self, consensus: &Consensus) -> Result<ClusterId> {
        let founding = self.bootstrap_state().await?;
        membership::mark_as_member(&*self.local_site, true).await?;
        self.marks.begin_cluster_creation(founding.cluster).await?;
        let values = founding.values.into_iter().chain(Consensus::initial_version_records()).collect();
        let founded = consensus.create_cluster(founding.cluster, values).await;
        // The log may hold the command of an interrupted attempt, which has a different cluster ID and takes effect
        // first.
        let cluster = match consensus.cluster() {
            Some(cluster) => cluster,
            None => founded.map(|()| founding.cluster)?,
        };
        tracing::info!(%cluster, "founded a cluster");
        Ok(cluster)
    }

    async fn join(&self, consensus: &Consensus, seeds: &[String]) -> Result<ClusterId> {
        let cluster = consensus.join(seeds).await?;
        membership::mark_as_member(&*self.local_site, true).await?;
        Ok(cluster)
    }

    /// Awaits `work`. If that takes longer than `WAIT_REPORT_DELAY`, reports `reason` to clients in the meantime.
    pub(super) async fn with_wait_reason<T>(&self, reason: impl Fn() -> Error, work: impl Future<Output = T>) -> T {
        waiting::report_reason_while(self.availability, Instant::now() + WAIT_REPORT_DELAY, reason, work).await
    }

    /// Waits for `ADD NODE`, or for a cluster that added this node before its disk was replaced.
    async fn wait_for_invitation(&self, consensus: &Consensus) -> Vec<String> {
        let invited = consensus.wait_for_invitation();
        let seeds = async {
            tokio::select! {
                seeds = invited => seeds,
                former = self.marks.wait_for_cluster_contact() => self.addresses_of(former).collect::<Vec<String>>(),
            }
        };
        waiting::report_reason_while(self.availability, Instant::now(), || waiting::for_invitation(self.address), seeds)
            .await
    }

    fn addresses_of(&self, former: FormerCluster) -> impl Iterator<Item = String> {
        former.roster.addresses.into_iter().filter(|(node, _)| *node != self.me).map(|(_, address)| address)
    }
}
