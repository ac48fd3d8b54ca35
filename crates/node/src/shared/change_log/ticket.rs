//! A logged commit in progress.
//!
//! A one-phase commit with an unknown outcome could take effect after a drain. The seal has the commit's own key, so
//! only one of the two can insert it. Until then, the site counts as unreadable.
//!
//! Invariant: a ticket is returned only when the commit is visible, decided, or unable to take effect. If its outcome
//! is unknown or the caller is cancelled, its stamp is first sealed in the outboxes.
//! Checked in `audit::check_not_drained`, `audit::check_page`.
//! Test: `matches_the_rows_after_paused_cancelled_and_crashed_commits`.

use crate::audit::{self, CommitRecords};
use crate::metadata::outbox::Outbox;
use crate::shared::context::NodeContext;
use atoll_model::{CommitTime, ErrorKind, Outcome, Result, probes};
use atoll_ports::change_log::Stamp;
use atoll_ports::task::{TaskScope, delay_point};
use atoll_ports::work;
use futures::future::try_join;
use std::sync::{Arc, Weak};
use std::time::Duration;

const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Keeps the archiver from passing a commit's stamp.
pub(crate) struct CommitTicket {
    node: Arc<NodeContext>,
    number: u64,
    pub(crate) stamp: Stamp,
    /// The commit's floor, if it was obtained together with the stamp.
    pub(crate) floor: Option<CommitTime>,
    /// The outboxes at which the commit may take effect without this node learning of it.
    pub(crate) outboxes: Vec<Outbox>,
}

impl CommitTicket {
    /// Waits until commits may begin, and obtains a stamp. The transaction must hold all its locks.
    ///
    /// With `needs_floor`, a node that must ask the coordinator requests the floor meanwhile. An earlier floor could
    /// put the commit into the snapshot of a backup that its stamp follows.
    pub(crate) async fn acquire(node: &Arc<NodeContext>, needs_floor: bool) -> Result<CommitTicket> {
        let lock = node.commits.lock_shared().await?;
        let number = node.commits.begin();
        drop(lock);
        let mut ticket =
            CommitTicket { node: node.clone(), number, stamp: Stamp::default(), floor: None, outboxes: vec![] };
        delay_point("capture: between ticket and stamp").await;
        match node.role.follower_term().filter(|_| needs_floor) {
            Some(term) => {
                let (stamp, floor) = try_join(work::fork(node.commits.commit_stamp()), work::fork(term.now())).await?;
                ticket.stamp = stamp;
                ticket.floor = Some(floor);
            }
            None => ticket.stamp = node.commits.commit_stamp().await?,
        }
        delay_point("capture: after the stamp of a commit").await;
        Ok(ticket)
    }

    /// Tells the audit that a transaction of this node has written its commit records.
    pub(crate) fn report_to_audit(&self, transaction: u64) {
        audit::report(|audit| {
            let outboxes = self.outboxes.iter().map(|outbox| outbox.replica.fragment).collect();
            audit.record_logged(self.node.coordinator.me(), transaction, CommitRecords { stamp: self.stamp, outboxes });
        });
    }

    /// Returns the ticket of a commit whose outcome is known.
    pub(crate) fn finish(mut self) {
        // A drain does not wait for a node that has left the term.
        if self.node.role.term.as_ref().is_none_or(|term| term.check_lease().is_ok()) {
            audit::report(|audit| audit.check_not_drained(self.stamp));
        }
        self.outboxes.clear();
    }

    /// Returns the ticket after a one-phase commit.
    pub(crate) fn finish_with<T>(self, outcome: &Result<T>) {
        match outcome {
            Err(error) if error.outcome() == Outcome::Indeterminate || error.kind() == ErrorKind::SiteUnavailable => {}
            _ => self.finish(),
        }
    }
}

impl Drop for CommitTicket {
    fn drop(&mut self) {
        let outboxes = std::mem::take(&mut self.outboxes);
        if outboxes.is_empty() {
            return self.node.commits.end(self.number);
        }
        probes::rare("capture: a logged commit has an unknown outcome");
        self.node.commits.mark_unknown(self.number, outboxes.iter().map(Outbox::site).collect());
        if let Some(tasks) = TaskScope::try_current() {
            tasks.spawn(seal(Arc::downgrade(&self.node), self.number, self.stamp, outboxes));
        }
    }
}

async fn seal(node: Weak<NodeContext>, ticket: u64, stamp: Stamp, mut outboxes: Vec<Outbox>) {
    delay_point("capture: before a stamp is sealed").await;
    while let Some(node) = node.upgrade().filter(|node| !node.coordinator.has_ended()) {
        let Some(outbox) = outboxes.last().cloned() else { return node.commits.end(ticket) };
        let sealed = async { outbox.seal(&*node.sites.get(outbox.site())?.site, stamp).await };
        if !outbox.is_in(&node.catalog.latest()) || sealed.await.is_ok() {
            outboxes.pop();
        } else {
            probes::rare("capture: a seal is retried");
            drop(node);
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}
