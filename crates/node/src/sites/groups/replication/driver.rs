//! State shared by the tasks of a replica group's *driver*, which orders the group's log and replicates it to the
//! members. A driver runs for one epoch. The state consists of the protocol state machine, the batches and the status
//! of the members.
//!
//! Invariant: every change that a task may wait for wakes that task.
//! Test: `open_transaction_survives_changes_of_members`.

pub(crate) use super::driver_state::{DriverState, LeaderState, MemberState};

use super::continuation::Continuation;
use super::epochs::Epochs;
use super::member::Member;
use super::outcome_log::OutcomeLog;
use super::part_gate::PartGate;
use super::rollback::RollbackDetector;
use super::roster::Watermarks;
use super::setup::DriverSetup;
use super::stalls::{LEADER_STALL, StallLog};
use crate::audit;
use crate::sites::groups::errors::{unavailable, unknown_outcome};
use crate::sites::groups::log::entry::{self, CommitMarker, Entry, LogPin};
use atoll_model::{Error, Result, SiteId, costly_invariant, invariant, probes};
use atoll_ports::{scheduler, task, work};
use atoll_protocol::group::{self, Epoch, Index};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// Time that the outcome of a parallel commit waits to share the batch of another entry.
const OUTCOME_DELAY: Duration = Duration::from_millis(10);

/// The driver of a replica group for one epoch.
pub(crate) struct Driver {
    /// The configuration with which the driver started. Only its members can change afterwards.
    pub(crate) setup: Arc<DriverSetup>,
    latest_setup: Mutex<Arc<DriverSetup>>,
    /// True if the members are embedded sites of the nodes of a cluster.
    pub(crate) is_on_nodes: bool,
    /// True if the members of the group's definition are embedded sites.
    is_embedded: bool,
    /// True if the members keep the log in their node logs, and false if in tables.
    pub(crate) uses_node_log: bool,
    pub(crate) epoch: Epoch,
    /// Cancelled when the driver stops.
    pub(crate) stopped: CancellationToken,
    pub(crate) epochs: Arc<Epochs>,
    pub(crate) rollbacks: RollbackDetector,
    pub(crate) stalls: StallLog,
    state: Mutex<DriverState>,
    changed: Notify,
    /// Like `changed`, but only during a conflict or a joint phase, so that commits do not wake its waiters.
    roster_outdated: Notify,
    outcome_queued: Notify,
    /// Like `changed`, but also when the leader has finished a batch, which concerns only the appliers.
    apply_limit_changed: Notify,
    marker_counter: AtomicU64,
    part_gate: PartGate,
}

/// A committed entry. Members do not apply its batch until this is dropped.
pub(crate) struct LoggedEntry<'a> {
    driver: &'a Driver,
    pub(crate) index: Index,
}

impl Driver {
    pub(crate) fn new(
        setup: Arc<DriverSetup>,
        log: group::Driver,
        members: Vec<Arc<Member>>,
        stopped: CancellationToken,
        epochs: Arc<Epochs>,
        rollbacks: RollbackDetector,
    ) -> Arc<Self> {
        let is_embedded = setup.catalog.sites().is_stored_embedded(setup.group.id);
        let is_on_nodes = setup.is_in_cluster() && is_embedded;
        let epoch = log.epoch();
        let state = DriverState::new(log, members, &stopped);
        Arc::new(Driver {
            latest_setup: Mutex::new(setup.clone()),
            is_on_nodes,
            is_embedded,
            uses_node_log: state.uses_node_log,
            setup,
            epoch,
            stopped,
            epochs,
            rollbacks,
            stalls: StallLog::default(),
            state: Mutex::new(state),
            changed: Notify::new(),
            roster_outdated: Notify::new(),
            outcome_queued: Notify::new(),
            apply_limit_changed: Notify::new(),
            marker_counter: AtomicU64::new(0),
            part_gate: PartGate::new(),
        })
    }

    /// Returns the group's name.
    pub(crate) fn name(&self) -> &str {
        &self.setup.group.name
    }

    /// Returns true if the driver only runs the [upgrade](crate::sites::groups::upgrade), and elects no leader.
    pub(crate) fn is_upgrading(&self) -> bool {
        self.is_embedded && !self.uses_node_log
    }

    /// Returns the configuration that has the current members.
    pub(crate) fn latest_setup(&self) -> Arc<DriverSetup> {
        self.latest_setup.lock().clone()
    }

    pub(crate) fn set_latest_setup(&self, setup: Arc<DriverSetup>) {
        *self.latest_setup.lock() = setup;
    }

    /// See [`MemberHandle::is_resident`](super::member_handle::MemberHandle::is_resident).
    pub(crate) fn is_resident(&self, member: SiteId) -> bool {
        self.is_on_nodes && self.latest_setup().is_local(member)
    }

    /// Opens dedicated connections to a member.
    pub(crate) fn open_member(&self, member: SiteId) -> Result<Arc<Member>> {
        self.latest_setup().open_member_with_log(member, self.uses_node_log)
    }

    /// Adds the state of a joining member.
    pub(crate) fn add_member(&self, state: &mut DriverState, member: Arc<Member>) {
        state.members.insert(member.id(), MemberState::new(member, &self.stopped));
    }

    /// Keeps all future batches in the members' logs until the result is dropped.
    pub(crate) fn pin_log(&self) -> LogPin {
        self.state.lock().pin_log()
    }

    /// Calls a function with read access to the state.
    pub(crate) fn with_state<T>(&self, read: impl FnOnce(&DriverState) -> T) -> T {
        read(&self.state.lock())
    }

    /// Modifies the outcomes, for which no task waits.
    pub(crate) fn with_outcomes<T>(&self, change: impl FnOnce(&mut OutcomeLog) -> T) -> T {
        change(&mut self.state.lock().outcomes)
    }

    /// Modifies the state and wakes all waiters.
    pub(crate) fn update_state<T>(&self, change: impl FnOnce(&mut DriverState) -> T) -> T {
        let mut state = self.state.lock();
        let outcome = change(&mut state);
        let committed = state.complete_committed();
        if state.log.is_terminated() {
            self.stopped.cancel();
        }
        let is_roster_outdated = state.conflict.is_some() || state.log.is_joint();
        drop(state);
        for waiter in committed {
            waiter.resume();
        }
        if is_roster_outdated {
            self.roster_outdated.notify_waiters();
        }
        self.changed.notify_waiters();
        self.apply_limit_changed.notify_waiters();
        outcome
    }

    /// Waits until `find` returns a value for the state.
    pub(crate) async fn wait_until<T>(&self, find: impl FnMut(&DriverState) -> Option<T>) -> T {
        self.wait_on(&self.changed, find).await
    }

    /// Like [`Driver::wait_until`], for a value that exists only during a conflict or a joint phase.
    pub(crate) async fn wait_for_roster_change<T>(&self, find: impl FnMut(&DriverState) -> Option<T>) -> T {
        self.wait_on(&self.roster_outdated, find).await
    }

    /// Like [`Driver::wait_until`], for a value that depends on [`DriverState::apply_limit`].
    pub(crate) async fn wait_to_apply<T>(&self, find: impl FnMut(&DriverState) -> Option<T>) -> T {
        self.wait_on(&self.apply_limit_changed, find).await
    }

    async fn wait_on<T>(&self, signal: &Notify, mut find: impl FnMut(&DriverState) -> Option<T>) -> T {
        // A task that calls this in a loop must yield even if it never has to wait, or it could not be aborted.
        tokio::task::coop::consume_budget().await;
        loop {
            let changed = signal.notified();
            if let Some(value) = self.with_state(&mut find) {
                return value;
            }
            changed.await;
        }
    }

    /// Waits until a member has applied the batch at `index`.
    ///
    /// # Errors
    /// The error that prevents the member from applying it soon.
    pub(crate) async fn wait_for_apply(&self, member: SiteId, index: Index) -> Result<()> {
        let outcome = |state: &DriverState| {
            let member_state = &state.members[&member];
            if member_state.applied >= index {
                return Some(Ok(()));
            }
            member_state.member.request_apply();
            member_state.problem.clone().map(Err)
        };
        self.stopped
            .run_until_cancelled(self.wait_until(outcome))
            .await
            .unwrap_or_else(|| Err(self.unavailable("its driver is restarting")))
    }

    /// Raises the members' watermarks to the log positions that they have acknowledged, and returns the watermarks.
    /// They are used to detect a member that was restored from a backup.
    pub(crate) fn update_watermarks(&self) -> Watermarks {
        self.with_state(|state| self.rollbacks.update(&state.log, state.members.keys().copied()))
    }

    /// Records that a read of a member has met a damaged file.
    pub(crate) fn record_damage(&self, member: &Member, error: &Error) {
        if self.update_state(|state| state.member_mut(member.id()).damage.replace(error.clone())).is_none() {
            tracing::warn!(group = self.name(), member = member.name, %error, "a member is damaged");
        }
    }

    /// Allocates a unique commit marker.
    pub(crate) fn next_marker(&self) -> CommitMarker {
        CommitMarker { epoch: self.epoch, number: self.marker_counter.fetch_add(1, Ordering::Relaxed) }
    }

    /// Logs an entry, or an empty barrier if `entry` is `None`, after all earlier proposals. Waits until it is
    /// committed or the driver stops. The caller must not cancel the wait.
    ///
    /// # Errors
    /// `SerializationFailure` if `leadership` is already cancelled, or `StatementCompletionUnknown` if the driver
    /// stops.
    pub(crate) async fn log(&self, leadership: &CancellationToken, entry: Option<Entry>) -> Result<LoggedEntry<'_>> {
        let bytes = entry.as_ref().map(|entry| self.encode(entry)).transpose()?.unwrap_or_default();
        self.propose(leadership, entry, bytes, Box::pin(async {})).await.map(|(logged, ())| logged)
    }

    /// Like [`Driver::log`], and then runs `work`. The thread that completes the quorum starts it, so its first poll must
    /// be short.
    pub(crate) async fn log_then<T: Send + 'static>(
        &self,
        leadership: &CancellationToken,
        entry: Entry,
        work: BoxFuture<'static, T>,
    ) -> Result<(LoggedEntry<'_>, T)> {
        let bytes = self.encode(&entry)?;
        self.propose(leadership, Some(entry), bytes, work).await
    }

    /// Queues the outcome of a parallel commit after all earlier proposals, so that the leader may apply it now. Returns
    /// false during a pause, when the leader must not be ahead of the log.
    pub(crate) fn queue_outcome(&self, leadership: &CancellationToken, entry: &Entry) -> Result<bool> {
        let bytes = self.encode(entry)?;
        let mut state = self.state.lock();
        if leadership.is_cancelled() {
            probes::rare("groups: a deposed leader has tried to queue an outcome");
            return Err(self.leader_lost());
        }
        if state.pauses > 0 {
            return Ok(false);
        }
        state.enqueue_outcome(entry.clone(), bytes);
        drop(state);
        self.outcome_queued.notify_one();
        Ok(true)
    }

    /// Logs the queued outcomes that no other entry follows in time. Runs until the driver stops.
    pub(crate) async fn log_idle_outcomes(self: Arc<Self>) -> Result<()> {
        loop {
            let (last, is_queued) = self.with_state(|state| (state.log.last(), state.has_queued_outcomes()));
            if !is_queued {
                self.outcome_queued.notified().await;
                continue;
            }
            tokio::time::sleep(OUTCOME_DELAY).await;
            if self.with_state(|state| state.log.last()) == last && self.barrier().await.is_err() {
                return Ok(());
            }
        }
    }

    fn encode(&self, entry: &Entry) -> Result<Vec<u8>> {
        if !self.uses_node_log {
            return entry::encode_into(entry, vec![]);
        }
        // Only a later leader can have resolved the transaction.
        entry::encode_physical(entry, |name| {
            let prepared_in = self.with_state(|state| state.in_doubt.get(name).map(|(index, _)| *index));
            prepared_in.ok_or_else(|| self.leader_lost())
        })
    }

    /// Like [`Driver::log`], for a part of a transaction that has pinned the log. Returns the index of its batch.
    pub(crate) async fn log_part(&self, leadership: &CancellationToken, bytes: Vec<u8>) -> Result<Index> {
        let size = bytes.len();
        // Members could not apply the batch if its `LoggedEntry` were kept during the gate's pause.
        let logging =
            async { self.propose(leadership, None, bytes, Box::pin(async {})).await.map(|(part, ())| part.index) };
        // All groups share a node's log. The scheduler also sees the small commits of those that other nodes host.
        let has_small_commits = self.with_state(DriverState::has_small_commits)
            || (self.uses_node_log && scheduler::has_short_work(Instant::now()));
        let index = self.part_gate.pass(size, has_small_commits, logging).await?;
        invariant!(index <= self.with_state(|state| state.log.committed()), "the part in batch {index} is committed");
        Ok(index)
    }

    async fn propose<T: Send + 'static>(
        &self,
        leadership: &CancellationToken,
        entry: Option<Entry>,
        bytes: Vec<u8>,
        work: BoxFuture<'static, T>,
    ) -> Result<(LoggedEntry<'_>, T)> {
        let continuation = Continuation::new(work);
        let size = bytes.len();
        let is_collecting = {
            let mut state = self.state.lock();
            // Check under the lock, so that the next leader's first batch is ordered after this entry.
            if leadership.is_cancelled() {
                probes::rare("groups: a deposed leader has tried to log an entry");
                return Err(self.leader_lost());
            }
            state.enqueue(entry, bytes, continuation.clone());
            state.is_collecting()
        };
        // Otherwise the commit of the last batch wakes the members' tasks.
        if !is_collecting {
            self.send_batch(size);
        }
        let completion = pin!(self.complete(&continuation));
        // A barrier is not a commit, and can wait for a group that has yet to open.
        if size == 0 {
            return completion.await;
        }
        let cause = || {
            if continuation.is_committed() {
                LEADER_STALL.to_owned()
            } else {
                self.with_state(DriverState::describe_stall)
            }
        };
        self.stalls.watch(self.name(), completion, cause).await
    }

    /// Waits until a queued proposal is committed, and completes its work.
    async fn complete<T>(&self, continuation: &Continuation<T>) -> Result<(LoggedEntry<'_>, T)> {
        let Some(index) = self.stopped.run_until_cancelled(continuation.committed()).await else {
            probes::rare("groups: the driver has stopped with an entry in flight");
            continuation.abandon();
            return Err(self.unknown_outcome("its driver has stopped"));
        };
        costly_invariant!(index <= self.with_state(|state| state.log.committed()), "batch {index} is committed");
        audit::report(|audit| audit.record_batch(self.setup.group.id, self.epoch, index));
        let logged = LoggedEntry { driver: self, index };
        Ok((logged, continuation.finish().await))
    }

    /// Makes the members' tasks start a batch for an entry of this size. The calling thread sends a small one itself,
    /// unless the appends would count as requests of its statement.
    fn send_batch(&self, bytes: usize) {
        let wake = || self.changed.notify_waiters();
        if bytes <= task::MAX_ASSISTED_BYTES && !work::is_counted() { task::assist(wake) } else { wake() }
    }

    /// Waits until a batch ordered after all earlier proposals is committed.
    pub(crate) async fn barrier(self: &Arc<Self>) -> Result<Index> {
        let driver = self.clone();
        // Members would not apply the log while the caller is slow to poll.
        let logging = async move { driver.log(&driver.stopped, None).await.map(|logged| logged.index) };
        task::spawn_unboxed(logging).write_result().await
    }

    /// Returns the error for an unavailable group (08006).
    pub(crate) fn unavailable(&self, reason: impl std::fmt::Display) -> Error {
        unavailable(self.name(), reason)
    }

    /// Returns the error for a leader change (40001). Nothing of the transaction was logged.
    pub(crate) fn leader_lost(&self) -> Error {
        Error::leader_change(self.name()).hint("Retry the transaction.")
    }

    /// Returns the error for an unknown commit outcome (40003).
    pub(crate) fn unknown_outcome(&self, reason: &str) -> Error {
        unknown_outcome(self.name(), reason)
    }
}

/// Runs CPU-heavy work on a blocking thread.
pub(crate) async fn off_runtime<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(task::join_error)?
}

impl Drop for LoggedEntry<'_> {
    fn drop(&mut self) {
        if self.driver.state.lock().finish_on_leader(self.index) {
            self.driver.apply_limit_changed.notify_waiters();
        }
    }
}
