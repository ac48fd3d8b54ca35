//! Reports the progress of local leaderless replicas to another node. The responses show whether that node is
//! reachable, and give its clock offset.
//!
//! Invariant: the full state is resent every second, so correctness depends neither on any single message arriving nor
//! on the other node retaining earlier reports.

use super::Replicator;
use super::layout::{Layout, LeaderlessReplicaId, LinkState, PeerLink};
use super::wire::LeaderlessRequest;
use atoll_model::leaderless::{ReplicaProgress, ReplicaRole};
use atoll_model::{Error, ErrorKind, NodeId, Result, SiteId, clock};
use atoll_protocol::leaderless::AllocationStatus;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// Time for which further changes are batched. The first change is sent immediately.
pub(super) const BATCH_DELAY: Duration = Duration::from_millis(50);

/// Heartbeat interval when there are no changes.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(200);

/// Interval between reports of the full state.
const FULL_REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Time without a response after which a node is considered down.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum time by which a node's clock may be ahead of the others, in microseconds.
const MAX_CLOCK_SKEW_MICROS: i64 = 24 * 3600 * 1_000_000;

/// Sends progress reports to a node until the catalog lists no more sites on that node.
pub(super) async fn run(
    replicator: Weak<Replicator>,
    node: NodeId,
    link: Arc<PeerLink>,
    mut changed: watch::Receiver<()>,
) {
    let mut reported = HashMap::new();
    let mut last_full_report = None::<Instant>;
    loop {
        let Some(replicator) = replicator.upgrade() else { return };
        let layout = replicator.layout.load_full();
        if !layout.links.get(&node).is_some_and(|current| Arc::ptr_eq(current, &link)) {
            return;
        }
        changed.mark_unchanged();
        let is_full_report = last_full_report.is_none_or(|reported_at| reported_at.elapsed() > FULL_REPORT_INTERVAL);
        let current_progress: HashMap<LeaderlessReplicaId, ReplicaProgress> =
            replicator.progress_reports(&layout).collect();
        let report =
            current_progress.iter().filter(|(id, progress)| is_full_report || reported.get(*id) != Some(*progress));
        let report = LeaderlessRequest::ReportProgress(report.map(|(id, progress)| (*id, progress.clone())).collect());
        let response = replicator.call::<i64>(node, &report, REPORT_TIMEOUT).await;
        last_full_report =
            if is_full_report { Some(Instant::now()) } else { last_full_report }.filter(|_| response.is_ok());
        reported = current_progress;
        let clock_offset = response
            .as_ref()
            .ok()
            .map(|remote_time| remote_time.saturating_sub(clock::now()))
            .or(link.0.borrow().clock_offset);
        if link.0.send_replace(LinkState { is_up: Some(response.is_ok()), clock_offset }).is_up
            != Some(response.is_ok())
        {
            replicator.remote_changed.send_replace(());
        }
        drop(replicator);
        sleep(BATCH_DELAY).await;
        // Send the next report after either a change or the timeout.
        let _ = timeout(HEARTBEAT_INTERVAL, changed.changed()).await;
    }
}

impl Replicator {
    /// Returns the progress of each local replica and of each local site that could be a stand-in, which stores writes
    /// for an unavailable replica. Data left behind by a replica that has moved to another site is not reported.
    fn progress_reports(&self, layout: &Layout) -> impl Iterator<Item = (LeaderlessReplicaId, ReplicaProgress)> {
        layout.local_replicas.keys().filter_map(|id| {
            let (fragment_info, local) = layout.local(*id).ok()?;
            let progress = self.local_progress(fragment_info, local).ok()?;
            if fragment_info.allocation_status(id.1) != AllocationStatus::Unallocated
                || progress.role == ReplicaRole::StandIn
            {
                return Some((*id, progress));
            }
            fragment_info.options.sloppy_quorum.then(|| (*id, ReplicaProgress::default()))
        })
    }

    /// Records the progress that another node has reported for its replicas.
    pub(super) fn record_remote_progress(&self, reports: Vec<(LeaderlessReplicaId, ReplicaProgress)>) {
        let layout = self.layout.load();
        let mut remote_progress = self.remote_progress.write();
        let is_known =
            |(fragment, site): &LeaderlessReplicaId| layout.fragments.contains_key(fragment) && layout.has_site(*site);
        let mut has_changed = false;
        for (id, progress) in reports.into_iter().filter(|(id, _)| is_known(id)) {
            has_changed |= remote_progress.get(&id) != Some(&progress);
            remote_progress.insert(id, progress);
        }
        if has_changed {
            self.remote_changed.send_replace(());
        }
    }

    /// Rejects a write on a site whose clock is far ahead, because its writes would win every conflict until the other
    /// clocks catch up.
    ///
    /// # Errors
    /// `NotInPrerequisiteState` if the clock is too far ahead.
    pub(crate) async fn check_clock(&self, site: SiteId) -> Result<()> {
        let layout = self.layout.load_full();
        let mut offsets = vec![0];
        for link in layout.links.values() {
            if link.0.borrow().is_up.is_none() {
                // The link owns the sender, so this wait ends when the first request completes.
                let _ = timeout(REPORT_TIMEOUT, link.0.subscribe().wait_for(|state| state.is_up.is_some())).await;
            }
            offsets.extend(link.0.borrow().clock_offset);
        }
        offsets.sort_unstable();
        let site_offset = layout.link_to(site).and_then(|link| link.0.borrow().clock_offset).unwrap_or(0);
        let skew = site_offset.saturating_sub(offsets[(offsets.len() - 1) / 2]);
        if skew <= MAX_CLOCK_SKEW_MICROS {
            return Ok(());
        }
        let name = layout.name_of(site);
        let hours = skew / 3_600_000_000;
        let message = format!("the clock of site \"{name}\" is {hours} hours ahead of the other nodes");
        Err(Error::new(ErrorKind::NotInPrerequisiteState, message)
            .detail("Its writes to a leaderless table would win all conflicts until the other clocks catch up.")
            .hint("Correct the clock, or write through another node."))
    }
}
