//! Watches the store of a running node. Reports damage, and ends a reset once the node is rebuilt.
//!
//! Invariant: a node stops for a reset only if the cluster has just found that it could do without the node.

use std::sync::Arc;
use std::time::Duration;

use atoll_model::{ClusterId, Error, ErrorKind, NodeId, Result, probes};
use atoll_peers::consensus::Consensus;
use atoll_peers::marks::{FormerCluster, Phase, Roster};
use atoll_peers::resets::{NodeIdentity, Reporter};
use atoll_ports::ticks;
use atoll_ports::transport::Transport;
use atoll_protocol::reset::{Obstacle, ResetState, Situation, Verdict};
use atoll_storage::Store;
use tokio::time::sleep;

use super::directory::{DataDirectory, Plan};
use crate::cluster::process::ThisNode;

/// Interval between checks, and between reports that were not accepted.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between the reports of a node that needs an operator.
const BLOCKED_INTERVAL: Duration = Duration::from_secs(5);
/// Time for which a node serves after it has stopped in vain.
const POSTPONEMENT: Duration = Duration::from_secs(60);

/// Heals the store of a running node.
pub(in crate::cluster) struct Healer {
    pub(in crate::cluster) directory: DataDirectory,
    pub(in crate::cluster) store: Arc<Store>,
    pub(in crate::cluster) process: Arc<ThisNode>,
    pub(in crate::cluster) transport: Arc<dyn Transport>,
}

impl Healer {
    /// Returns when the process must start again in order to reset.
    pub(in crate::cluster) async fn run(self) {
        let damage = tokio::select! {
            damage = self.wait_for_damage() => damage,
            never = self.finish_reset() => match never {},
        };
        tracing::error!(error = %damage, "the store of this node is damaged; statements now use other replicas");
        let marker = self.directory.marker();
        if marker.is_none()
            && let Err(error) = self.write_marker(&damage, Plan::Serve).await
        {
            tracing::warn!(%error, "could not record the damage in the data directory");
        }
        let mut reporter = Reporter::new(self.process.me, self.transport.clone(), &damage);
        self.report_until_accepted(&mut reporter, Situation::Found, &damage).await;
        if marker.is_some_and(|marker| marker.plan == Plan::Postpone) {
            sleep(POSTPONEMENT).await;
        }
        loop {
            self.report_until_accepted(&mut reporter, Situation::Serving, &damage).await;
            let Err(error) = self.prepare_to_leave(&damage).await else { return };
            tracing::warn!(%error, "could not begin to rebuild this node; retrying");
            // This gives up the node's turn.
            self.report_until_accepted(&mut reporter, Situation::Found, &damage).await;
            sleep(POSTPONEMENT).await;
        }
    }

    async fn wait_for_damage(&self) -> Error {
        loop {
            if let Some(damage) = self.store.damage() {
                return damage;
            }
            tokio::select! {
                () = self.store.wait_for_damage() => {}
                () = ticks::pause(POLL_INTERVAL) => {}
            }
        }
    }

    async fn report_until_accepted(&self, reporter: &mut Reporter, situation: Situation, damage: &Error) {
        let mut logged = None;
        loop {
            let answer = reporter.send(&self.process.marks.roster(), situation).await;
            let needs_operator = matches!(answer, Ok(Verdict::Refused(Obstacle::OnlyCopy(_))));
            let reason = match answer {
                Ok(Verdict::Accepted) => return,
                Ok(Verdict::Refused(obstacle)) => Some(obstacle.to_string()),
                Ok(Verdict::Outdated) => None,
                Err(error) => Some(error.message().to_owned()),
            };
            if let Some(reason) = reason.filter(|reason| logged.as_ref() != Some(reason)) {
                let hint = needs_operator.then_some(
                    "Move that data to other nodes, or back it up and drop it. This node then rebuilds itself.",
                );
                tracing::warn!(error = %damage, hint, "this node cannot be rebuilt now because {reason}");
                logged = Some(reason);
            }
            sleep(if needs_operator { BLOCKED_INTERVAL } else { POLL_INTERVAL }).await;
        }
    }

    async fn write_marker(&self, damage: &Error, plan: Plan) -> Result<()> {
        let damage = damage.clone();
        self.directory.run(move |directory| directory.write_marker(&damage, plan)).await
    }

    async fn prepare_to_leave(&self, damage: &Error) -> Result<()> {
        let ThisNode { me, marks, .. } = &*self.process;
        let no_cluster = || Error::new(ErrorKind::NotInPrerequisiteState, "this node has not joined its cluster yet");
        // The file may be damaged too.
        write_identity(&self.directory, *me, marks.cluster().ok_or_else(no_cluster)?, marks.roster()).await?;
        self.write_marker(damage, Plan::Leave).await
    }

    /// Deletes the old store and closes the record of this node's reset, once it is rebuilt.
    async fn finish_reset(&self) -> ! {
        loop {
            ticks::pause(POLL_INTERVAL).await;
            match self.try_to_finish_reset().await {
                Ok(true) => std::future::pending().await,
                Ok(false) => {}
                Err(error) => tracing::debug!(%error, "could not finish the reset of this node yet"),
            }
        }
    }

    /// Returns true if no reset is in progress any more.
    async fn try_to_finish_reset(&self) -> Result<bool> {
        let me = self.process.me;
        let Some((terms, current)) = self.process.terms.get().zip(self.process.current()) else { return Ok(false) };
        if terms.consensus.resets().is_damaged(me) {
            // An operator has replaced the disk or the files. Stale replicas catch up only once the record is closed.
            terms.consensus.close_reset(me, ResetState::Healed).await?;
            tracing::info!("the store of this node is no longer damaged");
        }
        if terms.consensus.resets().open_reset(me).is_none() && !self.directory.old_store().exists() {
            return Ok(true);
        }
        if terms.marks.phase() != Phase::Trusted || !current.node().is_rebuilt(me).await {
            return Ok(false);
        }
        if let Err(error) = self.directory.run(DataDirectory::delete_old_store).await {
            tracing::warn!(%error, "could not delete the damaged store, which is no longer needed");
        }
        terms.consensus.close_reset(me, ResetState::Healed).await?;
        probes::rare("healing: a node is rebuilt");
        tracing::info!("this node is rebuilt; its damaged data was deleted");
        Ok(true)
    }
}

async fn write_identity(directory: &DataDirectory, node: NodeId, id: ClusterId, roster: Roster) -> Result<()> {
    let identity = NodeIdentity { node, cluster: FormerCluster { id, roster } };
    directory.run(move |directory| directory.write_identity(&identity)).await
}

/// Writes the node's identity to its data directory, and returns a future that keeps the members there current. That
/// future never completes.
pub(in crate::cluster) async fn keep_identity(
    directory: DataDirectory,
    me: NodeId,
    cluster: ClusterId,
    consensus: &Consensus,
) -> impl Future<Output = ()> + use<> {
    let mut members = consensus.watch_members();
    let roster = Roster::of(&members.borrow_and_update());
    update_identity(&directory, me, cluster, roster).await;
    async move {
        while members.changed().await.is_ok() {
            let roster = Roster::of(&members.borrow_and_update());
            update_identity(&directory, me, cluster, roster).await;
        }
        std::future::pending().await
    }
}

async fn update_identity(directory: &DataDirectory, me: NodeId, cluster: ClusterId, roster: Roster) {
    // The members are unknown for a moment after Raft has started.
    if roster.addresses.contains_key(&me)
        && let Err(error) = write_identity(directory, me, cluster, roster).await
    {
        tracing::warn!(%error, "could not record the cluster of this node in its data directory");
    }
}
