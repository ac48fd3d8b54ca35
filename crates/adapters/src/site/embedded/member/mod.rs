//! An embedded site as a member of a replica group. It stores the group's batches in the node log, and applies them.
//!
//! Invariant: a command takes effect before a later seal, or never. A write to the log checks its fence on the log's
//! thread, which also performs seals. A write to the store holds a lock that seals need, even if its caller is
//! cancelled. Test: `seal_fences_earlier_sessions`.

mod applier;
mod builds;
mod copy;
mod import;
mod observer;
mod progress;
mod promise;
mod rebuild;
mod registry;
mod step;
#[cfg(test)]
mod tests;

use self::progress::Progress;
use self::promise::Promise;
pub(super) use self::registry::Members;
use super::member_keys::MemberKeys;
use super::storage::SiteStorage;
use atoll_model::{Error, ErrorKind, Result, probes};
use atoll_ports::group::{
    Applied, Blob, CommitMarker, Fence, LogCommand, LogState, MemberId, Pieces, TRANSFER_BYTES, UNSURE_BIT,
};
use atoll_ports::task::{self, Task, TaskError, TaskScope};
use atoll_storage::kv::Priority;
use atoll_storage::log::{LogChange, LogId, StoredLog};
use atoll_storage::{Store, Txn, TxnOptions};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashSet};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Mutex as AsyncMutex, watch};

/// How long [`LogCommand::Apply`] waits for the applier.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// The epoch of a write that the member's own fence protects. The store never rejects it.
const ANY_EPOCH: u64 = 0;

/// What the applier keeps between steps.
#[derive(Default)]
struct Applier {
    /// The markers that existed at the first step. A member that was copied from a leader has some of its markers.
    inherited_markers: Option<HashSet<CommitMarker>>,
}

/// A large commit that is built before its entry arrives. Dropping it abandons the work, which can block the thread.
struct Build {
    pieces: Pieces,
    /// Yields the transaction that has the writes, without a time and a marker.
    task: Task<Result<Arc<Txn>>>,
    /// Set once the applier waits for the task, which until then gives way to short work.
    is_awaited: Arc<AtomicBool>,
}

struct Member {
    store: Arc<Store>,
    id: LogId,
    keys: MemberKeys,
    progress: watch::Sender<Progress>,
    /// See [`MemberPosition::revision`](atoll_ports::group::MemberPosition::revision).
    revision: AtomicU64,
    /// Held by seals, and by the commands that write to the store.
    seal_lock: AsyncMutex<()>,
    /// Held while the applied position or the start of the log changes. It is taken after `seal_lock`.
    applier: AsyncMutex<Applier>,
    /// The pieces of a copy since its last checkpoint.
    staged: Mutex<Option<Txn>>,
    /// By the index of their first parts.
    builds: Mutex<BTreeMap<u64, Build>>,
    workers: TaskScope,
}

impl Member {
    fn log(&self) -> StoredLog {
        self.store.log().state(self.id).unwrap_or_default()
    }

    fn is_unused(self: &Arc<Self>) -> bool {
        Arc::strong_count(self) == 1 && self.progress.borrow().fence.is_none()
    }

    /// Begins a transaction that is not flushed, and that neither an epoch nor a read set rejects.
    fn begin(&self) -> Txn {
        let txn = self.store.begin(TxnOptions { synchronous_commit: false, ..TxnOptions::default() });
        txn.defer_sync();
        txn.protect_commit();
        txn
    }

    /// Blocks the calling thread.
    fn inspect(&self, storage: &SiteStorage) -> Result<LogState> {
        // A member that is sure must be reported with the log that made it so.
        let unsure_bit = self.store.log().unsure(self.id).map_or(0, |_| UNSURE_BIT);
        // The applier and appends may be running. In this order, the position lies between the two ends of the log.
        let released = self.progress.borrow().released;
        let trimmed = self.log().trimmed.max(released);
        let txn = self.store.begin(TxnOptions::default());
        let log = self.log();
        let Promise { epoch, metadata } = Promise::of(&log);
        let lower = self.id.group.to_be_bytes();
        let upper = self.id.group.saturating_add(1).to_be_bytes();
        let mut table = txn.scan(&self.keys.space, Bound::Included(&lower[..]), Bound::Excluded(&upper[..]), false);
        Ok(LogState {
            epoch,
            metadata: metadata.to_vec().into(),
            trimmed: trimmed.min(log.last),
            last: log.last,
            applied: self.keys.complete_position(&txn)?,
            restore_count: storage.restore_count(&txn)?.map_or(0, i64::unsigned_abs) | unsure_bit,
            has_table: table.next().transpose()?.is_some(),
        })
    }

    /// Returns at least one batch. Blocks the calling thread.
    fn read(&self, first: u64, last: u64) -> Result<Vec<Bytes>> {
        self.read_up_to(first, last, TRANSFER_BYTES)
    }

    /// Like [`Member::read`], but ends at about `max_bytes`.
    fn read_up_to(&self, first: u64, last: u64, max_bytes: usize) -> Result<Vec<Bytes>> {
        let max_bytes = probes::threshold("member: bytes of a read from the log", 64, max_bytes);
        let batches = self.store.log().read(self.id, first, last, max_bytes);
        let batches = batches.map_err(|error| self.store.report_damage(error))?;
        if batches.is_empty() { Err(mismatch_error(&format!("batch {first} is missing"))) } else { Ok(batches) }
    }

    async fn seal(&self, fence: Fence) -> Result<()> {
        let _guard = self.seal_lock.lock().await;
        let store = self.store.clone();
        let is_first = self.progress.borrow().fence.is_none();
        blocking(move || {
            // The member stays out of its group for as long as appends would fail.
            store.write_error().map_or(Ok(()), Err)?;
            if store.is_disk_full() {
                store.check_free_space(0)?;
            }
            if is_first { store.raise_format() } else { Ok(()) }
        })
        .await?;
        let progress = self.progress.clone();
        let sealed = self.store.log().write(self.id, move |log| {
            let log = log.cloned().unwrap_or_default();
            let promise = Promise::of(&log);
            promise.check_not_later(fence)?;
            progress.send_modify(|progress| progress.begin_session(fence));
            Ok(LogChange::Set(StoredLog { metadata: Promise { epoch: fence.epoch, ..promise }.encode(), ..log }))
        });
        sealed.await?;
        *self.staged.lock() = None;
        Ok(())
    }

    async fn execute(self: &Arc<Self>, fence: Fence, command: LogCommand) -> Result<Applied> {
        let outcome = match command {
            LogCommand::Probe => self.check_fence(fence),
            LogCommand::Append { first, batches, committed } => {
                self.append(fence, first, batches).await?;
                self.update_progress(fence, |progress, log| progress.commit(committed.min(log.last)))
            }
            LogCommand::Apply { committed, sync } => return self.apply(fence, committed, sync).await,
            LogCommand::Update { metadata, keep } => self.update(fence, metadata, keep).await,
            LogCommand::Trim(index) => {
                self.update_progress(fence, |progress, log| progress.release(index.min(log.last)))
            }
            LogCommand::Invalidate => self.exclusively(fence, self.clone().invalidate()).await,
            LogCommand::Load(piece) => self.exclusively(fence, self.clone().load(piece)).await,
            LogCommand::Restart { applied, definitions, metadata } => {
                self.exclusively(fence, self.clone().restart(fence, applied, definitions, metadata)).await
            }
            LogCommand::DropTable => self.exclusively(fence, self.clone().drop_table()).await,
            LogCommand::Confirm => self.write_log(fence, |_, _| Ok(LogChange::Confirm)).await,
            LogCommand::Purge(fragment) => {
                let member = self.clone();
                self.exclusively(fence, async move { member.purge_rows(fragment.0, Priority::default()).await }).await
            }
            LogCommand::Build(pieces) => Box::pin(self.build(fence, pieces)).await,
            LogCommand::CheckSpace(bytes) => {
                let store = self.store.clone();
                blocking(move || store.check_free_space(bytes)).await
            }
            LogCommand::Remove => {
                let member = self.clone();
                self.exclusively(fence, async move { member.remove_contents(ANY_EPOCH).await }).await
            }
            LogCommand::BeginCopy { fragments, checkpoint } => {
                self.exclusively(fence, self.clone().begin_copy(fragments, checkpoint)).await
            }
            LogCommand::Stage(piece) => self.exclusively(fence, self.clone().stage(piece)).await,
            LogCommand::SaveCopy(checkpoint) => self.exclusively(fence, self.clone().save_copy(checkpoint)).await,
            LogCommand::EndCopy => self.exclusively(fence, self.clone().end_copy()).await,
        };
        outcome.map(|()| self.progress.borrow().position())
    }

    async fn append(&self, fence: Fence, first: u64, batches: Vec<Blob>) -> Result<()> {
        self.store.write_error().map_or(Ok(()), Err)?;
        let is_small = batches.iter().map(|batch| batch.0.len()).sum::<usize>() <= task::MAX_ASSISTED_BYTES;
        let append = move |log: &StoredLog, _: &Progress| {
            if first != log.last + 1 {
                probes::rare("unexpected: member: an append does not continue the log");
                return Err(mismatch_error(&format!("batch {first} does not follow batch {}", log.last)));
            }
            Ok(LogChange::Append(batches.into_iter().map(|batch| batch.0).collect()))
        };
        let written = self.write_log(fence, append);
        // The log's thread then sends the response itself, or completes the quorum and starts the next batch.
        if is_small { task::assisted(written).await } else { written.await }
    }

    async fn update(&self, fence: Fence, metadata: Blob, keep: Option<u64>) -> Result<()> {
        let update = move |log: &StoredLog, progress: &Progress| {
            let last = keep.unwrap_or(log.last);
            let needed = progress.committed.max(progress.released).max(log.trimmed);
            if last < needed || last > log.last {
                probes::rare("unexpected: member: an alignment would drop committed batches");
                let reason = format!("it is committed up to batch {needed} of {}, and cannot end at {last}", log.last);
                return Err(mismatch_error(&reason));
            }
            if last < log.last {
                probes::rare("member: uncommitted batches are removed");
            }
            let metadata = Promise { epoch: fence.epoch, metadata: &metadata.0 }.encode();
            Ok(LogChange::Set(StoredLog { trimmed: log.trimmed, last, metadata }))
        };
        let updated = self.write_log(fence, update).await;
        self.revision.fetch_add(1, Ordering::SeqCst);
        updated
    }

    async fn apply(&self, fence: Fence, committed: u64, sync: bool) -> Result<Applied> {
        let target = committed.min(self.log().last);
        self.update_progress(fence, |progress, log| progress.request(target.min(log.last)))?;
        let mut receiver = self.progress.subscribe();
        let has_ended = |progress: &Progress| progress.error.is_some() || progress.position().index >= target;
        let _ = tokio::time::timeout(APPLY_TIMEOUT, receiver.wait_for(has_ended)).await;
        let Progress { applied, error, .. } = receiver.borrow().clone();
        error.map_or(Ok(()), Err)?;
        if sync {
            self.store.sync().await?;
        }
        Ok(applied.unwrap_or_default())
    }

    fn check_fence(&self, fence: Fence) -> Result<()> {
        self.progress.borrow().check_fence(fence, &self.log())
    }

    /// Changes the log if the fence is still current when the write has its turn.
    async fn write_log<F>(&self, fence: Fence, decide: F) -> Result<()>
    where
        F: FnOnce(&StoredLog, &Progress) -> Result<LogChange> + Send + 'static,
    {
        // The closure must not own the store, which cannot be closed on the log's thread.
        let progress = self.progress.clone();
        let written = self.store.log().write(self.id, move |log| {
            let log = log.cloned().unwrap_or_default();
            let progress = progress.borrow();
            progress.check_fence(fence, &log)?;
            decide(&log, &progress)
        });
        written.await.map(drop)
    }

    /// Changes the progress if the fence is current. `change` returns true to wake the applier.
    fn update_progress(&self, fence: Fence, change: impl FnOnce(&mut Progress, &StoredLog) -> bool) -> Result<()> {
        let mut outcome = Ok(());
        self.progress.send_if_modified(|progress| {
            let log = self.log();
            outcome = progress.check_fence(fence, &log);
            outcome.is_ok() && !progress.is_stopped && change(progress, &log)
        });
        outcome
    }
}

fn log_id(member: MemberId) -> LogId {
    LogId { group: member.group.0, member: member.site.0 }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(|error| task_error(error.into()))?
}

fn task_error(error: TaskError) -> Error {
    let message = format!("a task of a replica group member has ended: {error}");
    if error.is_cancelled() { Error::new(ErrorKind::SiteUnavailable, message) } else { Error::panicked(message) }
}

fn mismatch_error(reason: &str) -> Error {
    Error::new(ErrorKind::DataCorrupted, format!("the log of a member does not match that of its group: {reason}"))
}
