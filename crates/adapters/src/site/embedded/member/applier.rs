//! The background tasks of a member, which apply its committed batches and delete the released ones. They hold the
//! member only while they work, so they end with the engine.
//!
//! Invariants:
//! - Rows are committed together with their marker or the applied position, so each entry is applied once.
//!   Tests: `leader_skips_only_the_entries_that_it_has_committed`,
//!   `store_that_lost_unflushed_writes_applies_them_again`.
//! - A batch is deleted only after the store has synced a position that does not need it. Checked in `trim`.

use super::progress::Progress;
use super::step::Step;
use super::{Applier, Member, blocking, mismatch_error};
use atoll_model::{Result, costly_invariant, invariant, probes};
use atoll_ports::group::{Applied, LoggedCommit, PART_BYTES, Pieces};
use atoll_ports::task::delay_point;
use atoll_storage::Txn;
use atoll_storage::kv::{Priority, Timing};
use atoll_storage::log::{LogChange, StoredLog};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::sync::watch::Receiver;
use tokio::time::{sleep, timeout};

/// The time for which batches accumulate while no caller waits for them.
const ACCUMULATE_DELAY: Duration = Duration::from_millis(50);
/// The time for which released batches accumulate. Deleting them costs a flush of the store and one of the log.
const TRIM_DELAY: Duration = Duration::from_secs(5);
/// The longest times for which a load and a purge may rest for statements. They delay reads from this member meanwhile.
const MAX_LOAD_DELAY: Duration = Duration::from_secs(4);
const MAX_PURGE_DELAY: Duration = Duration::from_secs(30);
/// The size from which a commit is applied only if the disk has room for it.
const MIN_CHECKED_BYTES: u64 = 128 << 20;

pub(super) fn spawn(member: &Arc<Member>) {
    let tasks = member.workers.clone().essential();
    tasks.spawn(apply_continually(Arc::downgrade(member), member.progress.subscribe()));
    tasks.spawn(trim_continually(Arc::downgrade(member), member.progress.subscribe()));
}

async fn apply_continually(member: Weak<Member>, mut receiver: Receiver<Progress>) {
    while receiver.wait_for(Progress::can_apply).await.is_ok() {
        let is_requested = |progress: &Progress| progress.position().index < progress.requested;
        let _ = timeout(ACCUMULATE_DELAY, receiver.wait_for(is_requested)).await;
        let Some(member) = member.upgrade() else { return };
        let mut applier = member.applier.lock().await;
        let progress = receiver.borrow().clone();
        if !progress.can_apply() {
            continue;
        }
        costly_invariant!(progress.committed <= member.log().last, "a member keeps its committed batches");
        let outcome = applier.apply(&member, progress.position(), progress.committed).await;
        delay_point("member: after a step is applied").await;
        let last_logged = if progress.is_catching_up { member.log().last } else { u64::MAX };
        member.progress.send_modify(|current| match outcome {
            Ok(applied) => {
                current.applied = Some(applied);
                current.is_catching_up &= applied.index < last_logged;
                // The rest of a backlog follows without delay.
                current.requested = current.requested.max(progress.committed).min(current.committed);
            }
            Err(_) if current.is_stopped => {}
            Err(error) => {
                probes::rare("member: a step of the applier fails");
                current.error = Some(error);
            }
        });
    }
}

impl Applier {
    /// Applies at least one batch after `from`, and returns the new position.
    async fn apply(&mut self, member: &Arc<Member>, from: Applied, last: u64) -> Result<Applied> {
        let keys = &member.keys;
        let reader = member.clone();
        let Step { commits, purge, end } = blocking(move || Step::read(&reader, from.index + 1, last)).await?;
        invariant!(from.index < end.index && end.index <= last, "batch {} is committed and not applied", end.index);
        costly_invariant!(from.epoch <= end.epoch, "the epochs of a log ascend, from {from:?} to {end:?}");
        delay_point("member: before batches are applied").await;
        if let Some(fragment) = purge {
            Box::pin(member.purge_rows(fragment.0, priority_of(member, end.index, MAX_PURGE_DELAY))).await?;
        }
        let is_large = commits.iter().any(|(_, pieces)| !pieces.parts.is_empty());
        let txn = Arc::new(member.begin());
        if keys.applied(&txn)? != Some(from) {
            return Err(mismatch_error(&format!("its rows are no longer at batch {}", from.index)));
        }
        if self.inherited_markers.is_none() {
            self.inherited_markers = Some(keys.markers(&txn)?.into_iter().collect());
        }
        // A full disk must not keep the log from being applied and trimmed.
        txn.use_reserve();
        if is_large {
            let priority = priority_of(member, end.index, MAX_LOAD_DELAY);
            Box::pin(commit_separately(member, &txn, commits, &priority)).await?;
        } else {
            self.import_together(member, &txn, commits).await?;
        }
        if let Some(fragment) = purge {
            keys.set_definition(&txn, fragment, None)?;
            // The site may get a new replica of the fragment, onto which these batches must never be applied again.
            txn.require_durable();
        }
        keys.set_applied(&txn, Some(end))?;
        delay_point("member: before a step commits").await;
        txn.commit().await.map(|_| end)
    }

    /// Adds commits without parts to the transaction of a step.
    async fn import_together(
        &self,
        member: &Arc<Member>,
        txn: &Arc<Txn>,
        commits: Vec<(LoggedCommit, Pieces)>,
    ) -> Result<()> {
        let is_single = commits.len() == 1;
        let mut pending = vec![];
        for (commit, pieces) in commits {
            let may_have_marker = commit.origin.0 == member.id.member
                || commit.origin == LoggedCommit::ANY_ORIGIN
                || self.inherited_markers.as_ref().is_some_and(|markers| markers.contains(&commit.marker));
            if may_have_marker && member.keys.take_marker(txn, commit.marker).await? {
                continue;
            }
            if is_single {
                set_time(txn, commit);
                return member.import_commit(txn, pieces).await;
            }
            pending.push((pieces.last, commit.timestamp));
        }
        if pending.is_empty() { Ok(()) } else { member.import(txn, pending, None).await }
    }
}

/// Returns the priority for the work of the batch `index`. It is low until `limit`, or until the batch is urgent.
fn priority_of(member: &Member, index: u64, limit: Duration) -> Priority {
    let progress = member.progress.subscribe();
    let deadline = Instant::now() + limit;
    Priority::low_unless(move || Instant::now() >= deadline || progress.borrow().is_urgent(index))
}

/// Gives each commit its own transaction, because a large one cannot share it with other timestamps. Each leaves its
/// marker, which the transaction of the step deletes.
async fn commit_separately(
    member: &Arc<Member>,
    step: &Txn,
    commits: Vec<(LoggedCommit, Pieces)>,
    priority: &Priority,
) -> Result<()> {
    let keys = &member.keys;
    if commits.len() > 1 {
        probes::rare("member: a batch has several commits, some with parts");
    }
    for (commit, pieces) in commits {
        let built = member.take_build(&pieces).await;
        let is_built = built.is_some();
        let (txn, missing) = built.unwrap_or_else(|| (Arc::new(member.begin()), pieces));
        if keys.take_marker(&txn, commit.marker).await? {
            txn.rollback();
        } else {
            if !is_built {
                check_room_for(member, &missing)?;
                txn.set_load_priority(priority.clone());
            }
            member.import_commit(&txn, missing).await?;
            set_time(&txn, commit);
            keys.mark(&txn, commit.marker).await?;
            txn.commit().await?;
            delay_point("member: between a large transaction and its step").await;
        }
        keys.take_marker(step, commit.marker).await?;
    }
    Ok(())
}

/// Fails if the spills and the SSTables of a huge commit would not fit. Each attempt to apply it would otherwise fill the
/// disk, and make the node's other writes fail.
fn check_room_for(member: &Member, pieces: &Pieces) -> Result<()> {
    let bytes = (pieces.parts.len() * PART_BYTES) as u64;
    if bytes < MIN_CHECKED_BYTES { Ok(()) } else { member.store.check_free_space(2 * bytes) }
}

fn set_time(txn: &Txn, commit: LoggedCommit) {
    if let Some(time) = commit.timestamp {
        txn.set_timing(Timing::At(time));
    }
}

async fn trim_continually(member: Weak<Member>, mut receiver: Receiver<Progress>) {
    while receiver.wait_for(|progress| progress.released > 0).await.is_ok() {
        sleep(probes::threshold("member: delay before a trim", Duration::from_millis(200), TRIM_DELAY)).await;
        let Some(member) = member.upgrade() else { return };
        // The store and the log report their own failures.
        if let Err(error) = trim(&member).await {
            tracing::debug!(group = member.id.group, %error, "could not trim the log of a member");
        }
    }
}

/// Deletes the released batches.
pub(super) async fn trim(member: &Member) -> Result<()> {
    let _applier = member.applier.lock().await;
    let Progress { released, applied, .. } = member.progress.borrow().clone();
    if released > member.log().trimmed {
        invariant!(applied.is_some_and(|at| released <= at.index), "batch {released} is applied");
        member.store.sync().await?;
        delay_point("member: before the log is trimmed").await;
        let trimmed = member.store.log().write(member.id, move |log| {
            let log = log.ok_or_else(|| mismatch_error("it is missing"))?;
            Ok(LogChange::Set(StoredLog { trimmed: released, ..log.clone() }))
        });
        trimmed.await?;
    }
    member.progress.send_modify(|progress| {
        if progress.released == released {
            progress.released = 0;
        }
    });
    Ok(())
}
