//! Applies a replica group's committed log entries to a member's rows. A member with a node log does the work itself,
//! and is only told how far to go. The entries of a log table are replayed from here.
//!
//! A *commit marker* is a row that a transaction writes on the leader, so it exists there only if the transaction has
//! committed. An entry that the member executed as leader is therefore already applied if its marker exists, and then
//! only the marker is deleted. For the current leader, that is the only work. A deposed leader uses the markers to
//! determine which of its local commits succeeded.
//!
//! Invariant: rows, markers and the applied index change in one transaction, so each entry is applied exactly once.
//! Checked in `apply`. Test: `survives_crash_at_any_step_with_embedded_members`.

use super::probe::no_response_error;
use crate::sites::groups::embedded::node_log::NodeLog;
use crate::sites::groups::log::entry::{Batch, CommitMarker, Entry, Op};
use crate::sites::groups::log::log_store::AppliedPosition;
use crate::sites::groups::replication::driver::{Driver, DriverState};
use crate::sites::groups::replication::member::{Member, REQUEST_TIMEOUT};
use crate::sites::groups::replication::replay::{MemberReplicas, Replay};
use atoll_model::{Cause, Error, ErrorKind, Result, invariant, probes};
use atoll_ports::group::LogCommand;
use atoll_ports::site::Branch;
use atoll_ports::task::delay_point;
use atoll_protocol::group::Progress;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Time for which batches accumulate while no caller waits for them. Each apply transaction costs the member one flush.
const ACCUMULATE_DELAY: Duration = Duration::from_millis(40);
/// Time that appends have to deliver the commit index to a node log, before a separate request does.
const COMMIT_NOTICE_DELAY: Duration = Duration::from_millis(100);
/// Delay before retrying after an error.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Delay before retrying on a node that is short of memory, and the number of such attempts before the member is rebuilt.
const SHORTAGE_DELAY: Duration = Duration::from_secs(1);
const MAX_SHORTAGE_ATTEMPTS: u32 = 30;
/// Interval between checkpoint reports to the state machine. Each report triggers a log trim.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);

/// Applies batches as they are committed. Never returns.
pub(crate) async fn run(driver: Arc<Driver>, member: Arc<Member>) -> Error {
    let mut failed_at = None;
    let mut shortages = 0;
    loop {
        let Err(error) = match &member.node_log {
            Some(log) => announce_commits(&driver, &member, log).await,
            None => apply_loop(&driver, &member).await,
        };
        if error.kind() == ErrorKind::SiteUnavailable {
            member.probe_requested.notify_one();
        }
        // The applier has reached the outcome of a parallel commit that the leader's busy store has yet to write.
        if error.kind() == ErrorKind::LockTimeout && driver.uses_node_log && driver.setup.leader.is_led_by(member.id())
        {
            probes::rare("groups: the leader's applier has waited for a local commit");
            sleep(RETRY_DELAY).await;
            continue;
        }
        // These errors can occur once if an in-flight transaction of an earlier leader or applier has just committed,
        // so they are reported only if they repeat.
        let may_be_transient = matches!(error.kind(), ErrorKind::SerializationFailure | ErrorKind::UniqueViolation);
        let applied = driver.with_state(|state| state.members[&member.id()].applied);
        let is_repeated = failed_at.replace(applied) == Some(applied);
        shortages = if is_repeated { shortages } else { 0 };
        if error.cause() == Cause::MemoryShortage && shortages < MAX_SHORTAGE_ATTEMPTS {
            shortages += 1;
            sleep(SHORTAGE_DELAY).await;
            continue;
        }
        if is_repeated || !may_be_transient {
            driver.update_state(|state| record_apply_error(&driver, state, &member, error));
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Records why a member cannot apply batches. If its rows conflict with the log and another member has applied those
/// batches, the member is rebuilt. So is an embedded member whose memory limit is too low for a transaction.
fn record_apply_error(driver: &Driver, state: &mut DriverState, member: &Member, error: Error) {
    let has_diverged = matches!(
        error.kind(),
        ErrorKind::DataCorrupted | ErrorKind::StoreDamaged | ErrorKind::UndefinedTable | ErrorKind::UndefinedColumn
    ) || (error.kind() == ErrorKind::OutOfMemory && member.is_embedded());
    if error.kind() == ErrorKind::DataCorrupted {
        probes::rare("unexpected: groups: the rows of a member do not match the log");
    }
    // The replication task reports a node that is down.
    let is_node_down = driver.is_on_nodes && error.kind() == ErrorKind::SiteUnavailable;
    if state.member_mut(member.id()).problem.replace(error.clone()).is_none() && !is_node_down {
        tracing::warn!(group = driver.name(), member = member.name, %error, "could not apply the log on a member");
    }
    let applied = state.members[&member.id()].applied;
    let has_donor =
        state.members_where(Progress::votes).any(|other| other.problem.is_none() && other.applied > applied);
    if has_diverged && has_donor {
        state.log.mark_diverged(member.id());
    }
}

/// Sends the commit index to a member if a caller waits for it, or if appends have not made it apply its log.
async fn announce_commits(driver: &Driver, member: &Member, log: &NodeLog) -> Result<!> {
    let id = member.id();
    let limit = |state: &DriverState| state.apply_limit().min(state.log.progress(id).map_or(0, |p| p.matched));
    let is_behind = |state: &DriverState, index: u64| {
        let member_state = &state.members[&id];
        member_state.applied < index || member_state.problem.is_some()
    };
    loop {
        let due = driver.wait_to_apply(|state| Some(limit(state)).filter(|index| is_behind(state, *index))).await;
        let is_requested = timeout(COMMIT_NOTICE_DELAY, member.apply_requested.notified()).await.is_ok();
        if !is_requested && !driver.with_state(|state| is_behind(state, due)) {
            continue;
        }
        let committed = driver.with_state(limit);
        delay_point("groups: before a commit notice").await;
        let request = log.execute(driver.epoch, LogCommand::Apply { committed, sync: false });
        let position = timeout(REQUEST_TIMEOUT, request).await.map_err(|_| no_response_error(REQUEST_TIMEOUT))??;
        driver.update_state(|state| {
            let member_state = state.member_mut(id);
            if position.index >= committed || position.index > member_state.applied {
                member_state.problem = None;
            }
            member_state.advance(position);
        });
    }
}

async fn apply_loop(driver: &Driver, member: &Member) -> Result<!> {
    let id = member.id();
    abort_leftover_prepared(driver, member).await?;
    let mut applier = Applier::read(member).await?;
    let mut last_report = Instant::now();
    driver.update_state(|state| state.member_mut(id).applied = applier.applied.index);
    loop {
        let AppliedPosition { index, checkpoint } = applier.applied;
        let last_applicable = |state: &DriverState| {
            Some(state.apply_limit().min(state.log.progress(id)?.matched)).filter(|last| *last > index)
        };
        let last = timeout(CHECKPOINT_INTERVAL, driver.wait_to_apply(last_applicable)).await;
        if last_report.elapsed() >= CHECKPOINT_INTERVAL {
            driver.update_state(|state| state.log.record_checkpoint(id, checkpoint));
            last_report = Instant::now();
        }
        if let Ok(last) = last {
            let batches = match driver.with_state(|state| state.recent_batches(index + 1, last)) {
                Some(batches) => batches,
                None => member.store.batches(index + 1, last).await?,
            };
            Box::pin(applier.apply(driver, &batches)).await?;
        }
        driver.update_state(|state| {
            let member_state = state.member_mut(id);
            (member_state.applied, member_state.problem) = (applier.applied.index, None);
        });
        if last.is_ok_and(|last| last == applier.applied.index) {
            let _ = timeout(ACCUMULATE_DELAY, member.apply_requested.notified()).await;
        }
    }
}

/// Rolls back the transactions that earlier leaders left prepared on a member. This is safe because the log contains
/// every committed transaction.
pub(crate) async fn abort_leftover_prepared(driver: &Driver, member: &Member) -> Result<()> {
    let prefix = member.prepared_name_prefix();
    let prepared = member.site.in_doubt().await?;
    // Check this after listing. A serving leader has already done this cleanup, so the prepared transactions are its
    // own.
    if driver.setup.leader.is_led_by(member.id()) {
        return Ok(());
    }
    for name in prepared.iter().filter(|name| name.as_str().starts_with(&prefix)) {
        member.site.finish(name, false).await?;
    }
    Ok(())
}

/// Returns true if an entry at most writes rows and definitions, which an embedded member does transactionally.
fn only_writes_and_defines(entry: &Entry) -> bool {
    let Entry::Commit { ops, .. } = entry else { return true };
    ops.iter().all(|op| matches!(op, Op::Write(..) | Op::Define { .. }))
}

/// A member's apply state, which is reloaded after any error.
struct Applier<'a> {
    member: &'a Member,
    applied: AppliedPosition,
    replicas: MemberReplicas,
    /// True if the member has executed DDL as the leader since `replicas` was read.
    has_stale_replicas: bool,
    /// Commit markers present at startup. A member that was rebuilt from a leader inherits some of that leader's
    /// markers.
    markers: HashSet<CommitMarker>,
}

impl<'a> Applier<'a> {
    async fn read(member: &'a Member) -> Result<Self> {
        let store = &member.store;
        let branch = member.store.begin_read_only().await?;
        let applied = store.applied(&*branch).await?;
        let markers = store.markers(&*branch).await?;
        Ok(Applier {
            member,
            applied,
            replicas: MemberReplicas::read(member, &*branch).await?,
            has_stale_replicas: false,
            markers: markers.into_iter().collect(),
        })
    }

    /// Applies a non-empty prefix of `batches` in one transaction.
    async fn apply(&mut self, driver: &Driver, batches: &[Batch]) -> Result<()> {
        let mut entries = Vec::<Entry>::new();
        let mut new_applied = self.applied;
        let mut is_closed = false;
        let limit = driver.with_state(DriverState::apply_limit);
        for batch in batches {
            invariant!(batch.index == new_applied.index + 1, "batch {} is applied once and in order", batch.index);
            invariant!(batch.index <= limit, "batch {} is committed on the leader before it is applied", batch.index);
            if is_closed {
                break;
            }
            let header = batch.header()?;
            let batch_entries = batch.entries()?;
            let needs_own_transaction =
                header.has_ddl && !(self.member.is_embedded() && batch_entries.iter().all(only_writes_and_defines));
            if needs_own_transaction && new_applied != self.applied {
                break;
            }
            entries.extend(batch_entries);
            new_applied = AppliedPosition { index: batch.index, checkpoint: header.checkpoint };
            is_closed = needs_own_transaction;
        }
        let member = self.member;
        let branch = self.member.store.begin().await?;
        member.store.advance_applied(&*branch, self.applied, new_applied).await?;
        let already_applied = self.take_applied_markers(&*branch, &entries).await?;
        let mut unapplied = vec![];
        for entry in &entries {
            match entry {
                Entry::Commit { marker, ops, .. } if !already_applied.contains(marker) => unapplied.push(ops),
                _ => self.has_stale_replicas |= entry.has_ddl(),
            }
        }
        if self.has_stale_replicas && !unapplied.is_empty() {
            // A new snapshot includes every transaction whose marker was found.
            branch.begin_statement();
            self.replicas = MemberReplicas::read(member, &*branch).await?;
            self.has_stale_replicas = false;
        }
        let mut replay = Replay::new(driver, member, &*branch, &mut self.replicas);
        for ops in unapplied {
            replay.replay_commit(ops).await?;
        }
        replay.flush().await?;
        branch.commit().await?;
        self.applied = new_applied;
        Ok(())
    }

    /// Returns and deletes the markers of the entries that are already applied. Afterwards, the original transactions
    /// of the other entries can no longer commit.
    async fn take_applied_markers(&self, branch: &dyn Branch, entries: &[Entry]) -> Result<HashSet<CommitMarker>> {
        let store = &self.member.store;
        let candidates = entries.iter().filter_map(|entry| match entry {
            Entry::Commit { marker, origin, .. } if *origin == self.member.id() || self.markers.contains(marker) => {
                Some(*marker)
            }
            _ => None,
        });
        let mut markers: Vec<CommitMarker> = candidates.collect();
        let already_applied: HashSet<CommitMarker> =
            store.delete_markers(branch, &markers).await?.into_iter().collect();
        markers.retain(|marker| !already_applied.contains(marker));
        if !markers.is_empty() {
            // Inserting a marker waits for the original transaction if it is still in flight, because that transaction
            // has written the same row.
            store.insert_markers(branch, &markers).await?;
            store.delete_markers(branch, &markers).await?;
        }
        Ok(already_applied)
    }
}
