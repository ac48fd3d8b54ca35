//! The commit path on the leader of a replica group: a transaction is first written to the group's log, and then
//! committed on the leader.
//!
//! A prepared transaction stays open on the leader and keeps its locks. The log contains everything that a new leader
//! needs to recreate it. A member with a log table needs its own two-phase commit only for serializable transactions,
//! which it can reject at commit time.
//!
//! The prepares alone decide a parallel commit, so a resident leader applies its outcome as soon as that is queued for
//! the log. If the entry is lost, the next leader reuses the transaction's marker, so that no member applies it twice.
//!
//! Invariants:
//!
//! - Every step that the leader can reject runs before the entry is logged.
//!   Tests: `prevents_write_skew_across_nodes_and_groups`,
//!   `protected_commit_ignores_read_sets_and_keeps_locks_on_failure`.
//! - If the local commit fails, the leader is deposed before any client gets a response. The next leader applies the
//!   entry before it serves. Test: `no_lost_update_when_connection_loses_its_locks`.
//! - A logged entry is processed to completion, even if no caller waits for it. Test: `work_outlives_its_caller`.

use super::leader::{Leader, PreparedSlot};
use super::record::Record;
use super::staged::{Origin, StagedCommit};
use super::votes::sole_vote;
use crate::audit;
use crate::metadata::prepared_registry::{held_branch_of, is_held};
use crate::sites::groups::log::clock::{PendingCommit, Writes};
use crate::sites::groups::log::entry::{Ballot, CommitMarker, Entry, TransactionWork};
use crate::sites::groups::log::footprint::{Footprint, InFlightGuard, Rivals};
use crate::sites::groups::replication::driver::DriverState;
use crate::sites::groups::replication::member_handle::{BranchGuard, MemberHandle};
use crate::sites::groups::replication::replay::{MemberReplicas, Replay};
use crate::sites::groups::replication::stalls::LEADER_STALL;
use atoll_model::{CommitOutcome, CommitTime, Error, ErrorKind, Result, Timestamp, clock, costly_invariant, probes};
use atoll_ports::group::{LoggedCommit, Vote};
use atoll_ports::site::{BranchOptions, CommitTiming, FinishOutcome, Isolation, PreparedName};
use atoll_ports::task::{delay_point, run_to_completion};
use atoll_protocol::group::Index;
use atoll_protocol::parallel::VERDICT_DELAY;
use futures::future::BoxFuture;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use tokio_util::sync::DropGuard;

/// Like [`VERDICT_DELAY`], for a two-phase commit in a regional group. Its decision takes several distant round trips.
pub(crate) const REGIONAL_DECISION_DELAY: Duration = Duration::from_secs(2);

/// Time that a logged commit waits for a quorum before the client receives an error with an unknown outcome.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that a commit waits for a quorum to be available before it is rejected without being logged.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(2);

/// How a prepared transaction ends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Resolution {
    /// It commits at this timestamp, or else at a new one if the group needs one.
    Commit(Option<CommitTime>),
    Abort,
}

impl Leader {
    /// Commits in one phase.
    pub(crate) async fn commit(
        self: Arc<Self>,
        branch: BranchGuard,
        record: Record,
        options: BranchOptions,
    ) -> Result<Timestamp> {
        let vote = self.uses_timestamps().then(|| sole_vote(CommitTime::default()));
        let mut staged = self.stage(branch, record, options, None, vote).await?;
        let is_large = staged.work.first_part().is_some();
        let leader = self.clone();
        let at = staged.proposal();
        let commit = run_to_completion(async move {
            delay_point("groups: before a staged commit is logged").await;
            staged.commit(&leader, None, at, None).await
        });
        let result = self.handle.unless_stalled(is_large, commit).await;
        result.unwrap_or_else(|| Err(self.handle.driver.unknown_outcome("too few members responded")))
    }

    /// Prepares a transaction, and returns its proposal if it votes.
    pub(crate) async fn prepare(
        self: Arc<Self>,
        name: PreparedName,
        branch: BranchGuard,
        record: Record,
        options: BranchOptions,
        vote: Option<Vote>,
    ) -> Result<Option<CommitTime>> {
        let slot = PreparedSlot::default();
        let mut slot_guard = slot.clone().lock_owned().await;
        // From here on the transaction is listed as prepared, and a call to finish it waits for the slot.
        self.prepared.lock().insert(name.clone(), slot);
        run_to_completion(async move {
            let prepared = async {
                let staged = self.stage(branch, record, options, Some(&name), vote).await?;
                delay_point("groups: before a prepare is logged").await;
                self.handle.log(Entry::Prepare(name.clone(), staged.work.clone())).await?;
                delay_point("groups: after a prepare is logged").await;
                Ok::<_, Error>(slot_guard.insert(staged.prepared_as(&name)).proposal())
            };
            let prepared = prepared.await;
            if prepared.is_err() || self.handle.ended.is_cancelled() {
                self.prepared.lock().remove(&name);
            }
            prepared
        })
        .await
    }

    /// Makes the reads that wait for `work` include those of the rows that a held branch writes.
    fn add_held_writes(&self, held: &PreparedName, work: &mut TransactionWork) -> Result<()> {
        let held = self.handle.driver.with_state(|state| state.in_doubt.get(held).map(|(_, held)| held.writes.clone()));
        let held = held.ok_or_else(|| self.handle.driver.unavailable("it has lost the prepared transaction"))?;
        work.writes.fragments.extend(held.fragments);
        work.writes.rows = work.writes.rows.take().zip(held.rows).map(|(own, held)| [own, held].concat());
        Ok(())
    }

    /// Runs the second phase of a two-phase commit.
    ///
    /// # Errors
    /// `SerializationFailure` if the next leader must finish the transaction.
    pub(crate) async fn finish(self: Arc<Self>, name: PreparedName, resolution: Resolution) -> Result<FinishOutcome> {
        let slot = self.prepared.lock().get(&name).cloned();
        let driver = self.handle.driver.clone();
        let finish = async {
            let mut slot_guard = slot.unwrap_or_default().lock_owned().await;
            run_to_completion(async move {
                let Some(staged) = slot_guard.as_mut() else { return self.handle.check(Ok(FinishOutcome::Missing)) };
                costly_invariant!(
                    self.handle.driver.with_state(|state| state.in_doubt.contains_key(&name))
                        || self.handle.ended.is_cancelled(),
                    "the log resolves prepared transaction {name} once"
                );
                delay_point("groups: before a prepare is resolved").await;
                // Only accepted data loss can abort a transaction that a member has applied.
                if resolution == Resolution::Abort && staged.origin != Origin::Applied {
                    self.handle.log(Entry::Abort(name.clone())).await?;
                } else {
                    let at = match resolution {
                        // A transaction from before the cluster had timestamps is visible at all of them, because it may
                        // be so in another group.
                        _ if staged.work.ballot.is_none() => None,
                        Resolution::Commit(Some(at)) => Some(at),
                        _ => Some(self.now().await?.next()),
                    };
                    if let (Resolution::Commit(Some(at)), Some(proposal)) = (resolution, staged.proposal()) {
                        costly_invariant!(proposal <= at || is_held(&name), "{name} commits at or after its proposal");
                    }
                    let outcome = at.and_then(|at| staged.work.parallel_outcome(self.handle.member.group(), &name, at));
                    staged.commit(&self, Some(name.clone()), at, outcome).await?;
                }
                audit::report(|audit| match resolution {
                    Resolution::Commit(at) => audit.record_branch(&name, true, at),
                    Resolution::Abort => audit.record_branch(&name, false, None),
                });
                *slot_guard = None;
                self.prepared.lock().remove(&name);
                // Wake serializable transactions that may be waiting for this one.
                if self.inherited.contains(&name) {
                    self.handle.driver.update_state(|_| ());
                }
                Ok(FinishOutcome::Resolved)
            })
            .await
        };
        timeout(QUORUM_TIMEOUT + COMMIT_TIMEOUT, finish)
            .await
            .unwrap_or_else(|_| Err(driver.unavailable("too few members responded")))
    }

    /// Recreates a transaction that an earlier leader prepared.
    pub(crate) async fn inherit(&self, name: PreparedName, work: Arc<TransactionWork>) -> Result<()> {
        probes::rare("groups: a leader has inherited a prepare");
        let MemberHandle { driver, member, is_resident, .. } = &self.handle;
        let options = BranchOptions::default();
        let branch = self.handle.begin(options).await?;
        let in_flight = self.in_flight.register_inherited(work.footprint.on_leader(*is_resident));
        let staged = if let Some(log) = &member.node_log {
            let reused = work.parallel_ballot().map(|ballot| ballot.marker);
            let marker = reused.unwrap_or_else(|| driver.next_marker());
            self.handle.call(Box::pin(self.import(log, &*branch, &work, marker))).await?;
            // The import has locked the marker, so no earlier local commit is still in progress.
            let origin = if reused.is_none() {
                Origin::Here
            } else if self.handle.call(member.log().markers()).await?.contains(&marker) {
                probes::rare("groups: an inherited prepare was already applied");
                Origin::Applied
            } else {
                Origin::Inherited
            };
            let pending = self.uses_timestamps().then(|| self.inherit_proposal(&work));
            let mut staged = StagedCommit::new(self.handle.clone(), branch, work, marker, in_flight, None, pending);
            staged.origin = origin;
            staged
        } else {
            let replayed = async {
                let mut replicas = MemberReplicas::read(member, &*member.store.begin_read_only().await?).await?;
                Replay::new(driver, member, &*branch, &mut replicas).recreate(&work).await
            };
            self.handle.call(Box::pin(replayed)).await?;
            self.stage_in_table(branch, work, options, in_flight).await?
        };
        let staged = staged.prepared_as(&name);
        self.prepared.lock().insert(name, Arc::new(Some(staged).into()));
        Ok(())
    }

    /// Makes reads wait for an inherited transaction. One from before the cluster had timestamps has no vote, and does
    /// not list its writes, so every read of a table waits for it.
    fn inherit_proposal(&self, work: &TransactionWork) -> PendingCommit {
        if let Some(ballot) = &work.ballot {
            return self.clock.inherit(ballot.vote.proposal, work.writes.clone());
        }
        let fragments = self.defined.lock().keys().chain(&work.defines).copied().collect();
        self.clock.inherit(CommitTime::default(), Writes { fragments, ..Writes::default() })
    }

    /// Runs every step that the leader can reject, so that the transaction is certain to be committable. Then
    /// completes the vote with a proposal, which thus exceeds the commits against which it was validated. A commit
    /// without a floor gets one here.
    pub(crate) async fn stage(
        &self,
        branch: BranchGuard,
        mut record: Record,
        options: BranchOptions,
        prepared_as: Option<&PreparedName>,
        mut vote: Option<Vote>,
    ) -> Result<StagedCommit> {
        let is_prepare = prepared_as.is_some();
        let held = prepared_as.and_then(held_branch_of);
        let rivals = if held.is_some() { Rivals::Listed } else { Rivals::All };
        let footprint = record.footprint().on_leader(self.handle.is_resident);
        // Later steps can be slow. If the session's node fails and loses its table locks, DDL waits for `in_flight`.
        let in_flight = self.wait_for_conflicts(footprint, rivals, options).await?;
        let early_export = record.early_export.take();
        let mut work = record.finish().await?;
        if let Some(held) = held {
            self.add_held_writes(&held, &mut work)?;
            Box::pin(self.build_held(&held)).await?;
        }
        if let Some(vote) = &mut vote {
            vote.floor = self.floor(vote.floor, is_prepare).await?;
        }
        let Some(log) = &self.handle.member.node_log else {
            return Box::pin(self.stage_in_table(branch, Arc::new(work), options, in_flight)).await;
        };
        let handle = self.handle.clone();
        let marker = early_export.as_ref().map_or_else(|| handle.driver.next_marker(), |export| export.marker);
        if let Some(export) = &early_export {
            Box::pin(self.export_later_writes(log, &*branch, &mut work, export, is_prepare)).await?;
        } else {
            let started_at = Instant::now();
            self.export(log, &*branch, &mut work, marker, is_prepare).await?;
            // A client can keep a branch prepared for any time, so its build would only tie up memory and disk.
            if work.first_part().is_some() && !prepared_as.is_some_and(is_held) {
                Box::pin(self.build(log, &*branch, &work, started_at, work.writes.allowance)).await?;
            }
        }
        let mut serializable = None;
        if options.isolation == Isolation::Serializable && !handle.driver.latest_setup().is_local(handle.member.id()) {
            let confirmation = self.serializable.confirm(log.id, branch.clone_branch(), marker);
            serializable = Some(handle.call(Box::pin(confirmation)).await?);
        }
        work.writes.is_large = work.first_part().is_some();
        let pending = vote.map(|vote| {
            if is_prepare && vote.participants.is_empty() {
                // A two-phase commit does not say how long its other participants need. Its coordinator limits that.
                work.writes.allowance = Duration::MAX;
            }
            // The client of a two-phase commit across regions need not wait for a regional group either.
            let is_regional = handle.driver.setup.group.region().is_some();
            let may_respond_early = is_regional && prepared_as.is_some_and(|name| !is_held(name));
            let delay = if vote.participants.is_empty() {
                may_respond_early.then_some(REGIONAL_DECISION_DELAY)
            } else {
                Some(VERDICT_DELAY)
            };
            work.writes.verdict_due_at = delay.map(|delay| Instant::now() + delay);
            let (pending, proposal) = self.clock.propose(vote.floor, work.writes.clone(), is_prepare);
            costly_invariant!(proposal > vote.floor, "a proposal is above its floor");
            work.ballot = Some(Ballot { vote: Vote { proposal, ..vote }, marker });
            pending
        });
        let mut staged = StagedCommit::new(handle, branch, Arc::new(work), marker, in_flight, serializable, pending);
        staged._later_writes = early_export.map(|export| export.later_writes);
        Ok(staged)
    }

    async fn stage_in_table(
        &self,
        branch: BranchGuard,
        work: Arc<TransactionWork>,
        options: BranchOptions,
        in_flight: InFlightGuard,
    ) -> Result<StagedCommit> {
        let handle = self.handle.clone();
        let marker = self.handle.driver.next_marker();
        branch.protect_commit();
        handle.call(handle.member.store.insert_markers(&*branch, &[marker])).await?;
        let mut staged = StagedCommit::new(handle, branch, work, marker, in_flight, None, None);
        if options.isolation == Isolation::Serializable {
            let name = PreparedName::new(format!(
                "{}{}_{}",
                staged.handle.member.prepared_name_prefix(),
                marker.epoch,
                marker.number
            ))?;
            let name = &*staged.prepared_name.insert(name);
            staged.handle.set_prepared_name_in_use(name, true);
            staged.handle.call(staged.branch.prepare(name)).await?;
        }
        Ok(staged)
    }

    /// Waits for in-flight commits that conflict with `footprint`, subject to the lock timeout.
    pub(crate) async fn wait_for_conflicts(
        &self,
        footprint: Footprint,
        rivals: Rivals,
        options: BranchOptions,
    ) -> Result<InFlightGuard> {
        let limit = if options.lock_timeout.is_zero() { Duration::MAX } else { options.lock_timeout };
        let timed_out = |_| Error::new(ErrorKind::LockTimeout, "canceling statement due to lock timeout");
        self.handle
            .call(async { timeout(limit, self.in_flight.register(footprint, rivals)).await.map_err(timed_out) })
            .await
    }
}

impl MemberHandle {
    /// Logs an encoded part of a transaction, and returns the index of its batch.
    pub(crate) async fn log_part(self, part: Vec<u8>) -> Result<Index> {
        self.admit().await?;
        let MemberHandle { driver, ended, .. } = self.clone();
        let logging = run_to_completion(async move { driver.log_part(&ended, part).await });
        let result = self.unless_stalled(true, logging).await;
        // A part has no effect by itself, so the transaction can be retried even if the part's outcome is unknown.
        self.check(result.ok_or_else(|| self.driver.unavailable("too few members responded"))?)
    }

    /// Awaits `logging`, or returns `None` after the commit timeout. If the delay may be due to a large transaction,
    /// the wait continues while the group has a quorum. In an embedded store, such a transaction delays all others.
    pub(crate) async fn unless_stalled<T>(&self, is_large: bool, logging: impl Future<Output = T>) -> Option<T> {
        let mut logging = pin!(logging);
        loop {
            match timeout(QUORUM_TIMEOUT + COMMIT_TIMEOUT, &mut logging).await {
                Err(_) if (is_large || self.is_resident) && self.driver.with_state(|state| state.log.has_quorum()) => {}
                result => return result.ok(),
            }
        }
    }

    async fn await_local_commit<T>(&self, mut commit: BoxFuture<'static, T>) -> T {
        self.driver.stalls.watch(self.driver.name(), Pin::new(&mut commit), || LEADER_STALL.to_owned()).await
    }

    /// Logs an entry that commits no branch, and returns the index of its batch.
    pub(crate) async fn log(&self, entry: Entry) -> Result<Index> {
        self.admit().await?;
        self.driver.log(&self.ended, Some(entry)).await.map(|logged| logged.index)
    }

    /// Commits all earlier entries, and confirms that the member still leads.
    pub(crate) async fn barrier(&self) -> Result<()> {
        self.admit().await?;
        let logged = timeout(COMMIT_TIMEOUT, self.driver.barrier()).await;
        self.check(logged.map_err(|_| self.driver.unavailable("too few members responded"))?).map(drop)
    }

    /// Waits until the log has the outcomes that the leader has applied so far.
    pub(crate) async fn flush_outcomes(&self) -> Result<()> {
        if self.driver.with_state(DriverState::is_leader_ahead) { self.barrier().await } else { Ok(()) }
    }

    /// Rejects an entry if there is no quorum.
    pub(crate) async fn admit(&self) -> Result<()> {
        let driver = &self.driver;
        if driver.with_state(|state| state.log.has_quorum()) {
            return Ok(());
        }
        probes::rare("groups: an entry waits for a quorum");
        let quorum = timeout(QUORUM_TIMEOUT, driver.wait_until(|state| state.log.has_quorum().then_some(()))).await;
        quorum.map_err(|_| driver.unavailable(driver.with_state(super::status::describe_missing_quorum)))
    }
}

impl StagedCommit {
    fn new(
        handle: MemberHandle,
        branch: BranchGuard,
        work: Arc<TransactionWork>,
        marker: CommitMarker,
        _in_flight: InFlightGuard,
        _serializable: Option<DropGuard>,
        _pending: Option<PendingCommit>,
    ) -> Self {
        let prepared_name = None;
        let origin = Origin::Here;
        StagedCommit {
            handle,
            branch,
            _later_writes: None,
            work,
            marker,
            prepared_name,
            _in_flight,
            _serializable,
            origin,
            _pending,
        }
    }

    /// A client can keep a branch prepared for any time, so neither reads nor handovers wait for it.
    fn prepared_as(mut self, name: &PreparedName) -> Self {
        if is_held(name) {
            self._pending = None;
            self.branch.unregister();
        }
        self
    }

    pub(crate) fn proposal(&self) -> Option<CommitTime> {
        self.work.ballot.as_ref().map(|ballot| ballot.vote.proposal)
    }

    /// Logs the commit, and applies it on the leader. Deposes the leader if that fails.
    pub(crate) async fn commit(
        &mut self,
        leader: &Leader,
        resolves: Option<PreparedName>,
        at: Option<CommitTime>,
        outcome: Option<CommitOutcome>,
    ) -> Result<Timestamp> {
        let StagedCommit { handle, work, marker, .. } = &*self;
        let driver = handle.driver.clone();
        let is_own = self.origin == Origin::Here;
        let origin = if is_own { handle.member.id() } else { LoggedCommit::ANY_ORIGIN };
        let ops = work.ops.clone();
        let last_piece = work.last_piece.clone();
        let entry = Entry::Commit { marker: *marker, origin, ops, resolves, last_piece, at, outcome };
        // The member's applier would not wait for the local commit of a large transaction.
        let may_run_ahead = is_own && handle.is_resident && work.parallel_ballot().is_some() && !work.writes.is_large;
        let local_commit = self.local_commit(leader, at);
        let (_logged, result) = if may_run_ahead && driver.queue_outcome(&handle.ended, &entry)? {
            (None, handle.await_local_commit(local_commit).await)
        } else if handle.is_resident && !work.writes.is_large {
            handle.admit().await?;
            // Such a commit starts without I/O, so the driver's event loop can start it.
            let (logged, result) = driver.log_then(&handle.ended, entry, local_commit).await?;
            (Some(logged), result)
        } else {
            handle.admit().await?;
            let logged = driver.log(&handle.ended, Some(entry)).await?;
            delay_point("groups: between the log and the local commit").await;
            (Some(logged), handle.await_local_commit(local_commit).await)
        };
        match result {
            Some(Ok(timestamp)) => {
                leader.record_definitions(&self.work);
                if let Some(name) = self.prepared_name.take() {
                    self.handle.set_prepared_name_in_use(&name, false);
                }
                return Ok(timestamp);
            }
            Some(Err(error)) => self.handle.depose(&error),
            None => {
                probes::rare("groups: a logged commit needs no local commit on this leader");
                // The earlier local commit may have ended after this leader read the definitions.
                leader.record_definitions(&self.work);
            }
        }
        Ok(wall_clock())
    }

    /// Returns a future that commits the branch. It yields `None` if the member already has the rows or no longer leads.
    fn local_commit(&self, leader: &Leader, at: Option<CommitTime>) -> BoxFuture<'static, Option<Result<Timestamp>>> {
        let leader_clock = leader.clock.clone();
        let branch = self.branch.clone_branch();
        let prepared = self.prepared_name.clone().map(|name| (self.handle.member.site.clone(), name));
        let ended = self.handle.ended.clone();
        let origin = self.origin;
        Box::pin(async move {
            if let Some(at) = at {
                leader_clock.raise(at);
                branch.set_commit_timing(CommitTiming::At(at));
            }
            if origin == Origin::Applied {
                return None;
            }
            let commit = async {
                let Some((site, name)) = &prepared else { return branch.commit().await };
                match site.finish(name, true).await? {
                    FinishOutcome::Resolved => Ok(wall_clock()),
                    FinishOutcome::Missing => {
                        let message = format!("prepared transaction {name} was resolved by another session");
                        Err(Error::new(ErrorKind::NotInPrerequisiteState, message))
                    }
                }
            };
            ended.run_until_cancelled(commit).await
        })
    }
}

fn wall_clock() -> Timestamp {
    Timestamp(clock::now().cast_unsigned())
}
