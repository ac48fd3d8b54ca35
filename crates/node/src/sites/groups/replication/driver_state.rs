//! The mutable state of a replica group's driver: the protocol, the batches and the status of the members.
//!
//! Entries are queued until a voter (a member that counts toward the quorum) is idle, and are then logged together as
//! one batch. The outcome of a parallel commit does not start a batch, because the leader has already applied it.
//!
//! Invariants:
//!
//! - Entries are logged in queue order. Test: `batches_keep_queue_order_and_wait_for_the_leader`.
//! - Batches stay in memory until they are committed. Checked in `complete_committed`.
//! - A member applies a batch only after the leader has locally committed it and all earlier batches, except for
//!   such outcomes. Test: `batches_keep_queue_order_and_wait_for_the_leader`.

use super::continuation::CommitWaiter;
use super::member::Member;
use super::outcome_log::OutcomeLog;
use crate::sites::groups::log::entry::{
    Batch, Entry, Header, HeaderExtension, LogPin, TransactionWork, parallel_commit,
};
use crate::sites::groups::log::log_store::{AppliedPosition, MAX_TRANSFER_BYTES};
use atoll_model::memory::{BUDGET, Reservation, SMALL_BYTES};
use atoll_model::{Error, Result, SiteId, costly_invariant, invariant, probes};
use atoll_ports::group::LogEntry;
use atoll_ports::site::PreparedName;
use atoll_protocol::group::{self, Index, MemberRole, Progress};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Size in bytes at which a batch is full.
const MAX_BATCH_BYTES: usize = 1 << 20;
/// Maximum number of bytes of committed batches kept in memory for lagging members.
const MAX_CACHED_BYTES: u64 = 64 << 20;
/// Number of batches that a member can apply in negligible time.
const NEGLIGIBLE_LAG: Index = 512;
/// Fixed cost of a batch in bytes, added to its size.
const BATCH_OVERHEAD_BYTES: u64 = 64;
/// Time after a small commit for which large ones make room for further ones.
const SMALL_COMMIT_PERIOD: Duration = Duration::from_secs(2);

/// The driver's mutable state.
pub(crate) struct DriverState {
    pub(crate) log: group::Driver,
    pub(crate) members: BTreeMap<SiteId, MemberState>,
    /// The current or incoming leader.
    pub(crate) leader_state: Option<LeaderState>,
    /// Unresolved prepared transactions in the log, with the index of their batch.
    pub(crate) in_doubt: BTreeMap<PreparedName, (Index, Arc<TransactionWork>)>,
    pub(crate) outcomes: OutcomeLog,
    /// The last batch with an outcome that the leader has applied ahead of the log.
    last_outcome_batch: Index,
    /// Number of callers that have paused the creation of batches.
    pub(crate) pauses: usize,
    /// A member that has committed transactions that are missing from the log.
    pub(crate) conflict: Option<SiteId>,
    /// The name of the member that has promised a later epoch to another driver, which fences this driver.
    pub(crate) fenced_by: Option<String>,
    pub(crate) uses_node_log: bool,
    /// See [`crate::sites::groups::replication::tasks::seal::check_not_converted`].
    pub(crate) has_converted_member: bool,
    queue: VecDeque<Proposal>,
    /// The time at which the last entry without parts was queued.
    last_small_entry_at: Option<Instant>,
    /// The pins of transactions that have logged parts. Dropped pins are removed with the next batch.
    pins: Vec<Weak<Index>>,
    /// Recent batches, each with the byte offset at which it starts.
    recent_batches: VecDeque<(u64, Batch)>,
    /// The indexes and sizes of the physical parts among them.
    recent_parts: VecDeque<(Index, u64)>,
    batch_memory: Reservation,
    /// Total bytes of this epoch's batches.
    pub(crate) written_bytes: u64,
    /// A sample of batch indexes, each with the byte offset at which it ends. Used to bound the log size.
    size_samples: VecDeque<(u64, Index)>,
    /// The last sampled batch that more than `max_log` bytes follow.
    overdue_batch: Index,
    commit_waiters: VecDeque<(Index, Arc<dyn CommitWaiter>)>,
    /// For each batch, the number of entries that the leader has not finished committing locally.
    pending_on_leader: BTreeMap<Index, usize>,
}

/// The driver's state for one member, apart from its log position.
pub(crate) struct MemberState {
    pub(crate) member: Arc<Member>,
    /// Cancelled when the member stops following the log.
    pub(crate) session: CancellationToken,
    /// Index of the last batch applied to the member's rows.
    pub(crate) applied: Index,
    /// The checkpoint in that batch, if the member applies its own log.
    pub(crate) checkpoint: Index,
    /// The error that prevents the member from replicating or applying the log.
    pub(crate) problem: Option<Error>,
    /// The error with which a read of the member has met a damaged file. The member is then used only as a last resort.
    pub(crate) damage: Option<Error>,
    /// True if the damage has stopped a copy of the member's rows, so that it cannot be a donor.
    pub(crate) is_unreadable: bool,
    /// True if an operator has cancelled the member's rebuild, and it may not start again yet.
    pub(crate) is_rebuild_cancelled: bool,
    /// True from when a rebuild has marked the member as blank until the member follows the log.
    pub(crate) is_blank: bool,
    /// Time at which the last successful probe was sent.
    pub(crate) last_probe_sent: Option<Instant>,
    /// Time by which the next probe is later than the group's failure timeout requires.
    pub(crate) probe_delay: Duration,
    pub(crate) latency: Option<Duration>,
    pub(crate) up_since: Option<Instant>,
    pub(crate) crashes: u32,
    /// The member's last known statement size limit.
    pub(crate) statement_limit: Option<usize>,
}

/// One member's period as leader.
#[derive(Clone)]
pub(crate) struct LeaderState {
    pub(crate) member: SiteId,
    pub(crate) ended: CancellationToken,
    /// The committed batch that follows all proposals of earlier leaders.
    pub(crate) barrier: Option<Index>,
}

/// An entry or a part that waits for its batch, or a request for a batch without either.
struct Proposal {
    entry: Option<Entry>,
    bytes: Vec<u8>,
    has_ddl: bool,
    /// `None` for an outcome that the leader applies ahead of the log.
    waiter: Option<Arc<dyn CommitWaiter>>,
}

impl Proposal {
    fn is_part(&self) -> bool {
        self.entry.is_none() && !self.bytes.is_empty()
    }

    fn needs_own_batch(&self) -> bool {
        self.has_ddl || self.is_part()
    }
}

impl DriverState {
    pub(crate) fn new(log: group::Driver, members: Vec<Arc<Member>>, stopped: &CancellationToken) -> Self {
        DriverState {
            log,
            uses_node_log: members.iter().any(|member| member.node_log.is_some()),
            has_converted_member: false,
            members: members.into_iter().map(|member| (member.id(), MemberState::new(member, stopped))).collect(),
            leader_state: None,
            in_doubt: BTreeMap::new(),
            outcomes: OutcomeLog::new(),
            last_outcome_batch: 0,
            pauses: 0,
            conflict: None,
            fenced_by: None,
            queue: VecDeque::new(),
            last_small_entry_at: None,
            pins: vec![],
            recent_batches: VecDeque::new(),
            recent_parts: VecDeque::new(),
            batch_memory: Reservation::default(),
            written_bytes: 0,
            size_samples: VecDeque::new(),
            overdue_batch: 0,
            commit_waiters: VecDeque::new(),
            pending_on_leader: BTreeMap::new(),
        }
    }

    /// Queues an encoded entry, a part (bytes without an entry), or a request for a batch (neither).
    pub(crate) fn enqueue(&mut self, entry: Option<Entry>, bytes: Vec<u8>, waiter: Arc<dyn CommitWaiter>) {
        let has_ddl = entry.as_ref().is_some_and(Entry::has_ddl);
        if entry.as_ref().is_some_and(|entry| !entry.has_parts()) {
            self.last_small_entry_at = Some(Instant::now());
        }
        self.queue.push_back(Proposal { entry, bytes, has_ddl, waiter: Some(waiter) });
    }

    /// Returns true if the group has recently logged a transaction without parts.
    pub(crate) fn has_small_commits(&self) -> bool {
        self.last_small_entry_at.is_some_and(|queued_at| queued_at.elapsed() < SMALL_COMMIT_PERIOD)
    }

    /// Queues the outcome of a parallel commit. The caller does not wait for its replication.
    pub(crate) fn enqueue_outcome(&mut self, entry: Entry, bytes: Vec<u8>) {
        self.queue.push_back(Proposal { entry: Some(entry), bytes, has_ddl: false, waiter: None });
    }

    pub(crate) fn has_queued_outcomes(&self) -> bool {
        self.queue.iter().any(|proposal| proposal.waiter.is_none())
    }

    /// Returns true if the leader may have applied an outcome that is not committed in the log.
    pub(crate) fn is_leader_ahead(&self) -> bool {
        self.last_outcome_batch > self.log.committed() || self.has_queued_outcomes()
    }

    /// Returns true if an earlier leader may have applied an outcome that the log has yet to recover.
    pub(crate) fn may_former_leader_be_ahead(&self) -> bool {
        let barrier = self.leader_state.as_ref().and_then(|leadership| leadership.barrier).unwrap_or(Index::MAX);
        self.in_doubt.iter().any(|(name, (index, _))| *index <= barrier && parallel_commit(name).is_some())
    }

    /// Pauses the creation of batches, after those that the leader has already applied.
    pub(crate) fn pause(&mut self, max_log_bytes: u64) {
        for _ in 0..self.queue.len() {
            if self.pauses > 0 || !self.has_queued_outcomes() || self.create_batch(max_log_bytes).is_err() {
                break;
            }
        }
        self.pauses += 1;
    }

    /// Records that the leader has finished one entry of a batch. Returns true if it was the last.
    pub(crate) fn finish_on_leader(&mut self, index: Index) -> bool {
        let remaining = self.pending_on_leader.entry(index).or_insert(1);
        *remaining -= 1;
        *remaining == 0 && self.pending_on_leader.remove(&index).is_some()
    }

    pub(crate) fn pin_log(&mut self) -> LogPin {
        let pin = Arc::new(self.log.last());
        self.pins.push(Arc::downgrade(&pin));
        pin
    }

    /// Returns the state of one of the driver's members.
    pub(crate) fn member_mut(&mut self, member: SiteId) -> &mut MemberState {
        self.members.get_mut(&member).expect("a member's state is added before its tasks start, and is never removed")
    }

    /// Returns the members whose protocol state satisfies `predicate`.
    pub(crate) fn members_where(&self, predicate: fn(&Progress) -> bool) -> impl Iterator<Item = &MemberState> {
        self.members
            .values()
            .filter(move |member_state| self.log.progress(member_state.member.id()).is_some_and(predicate))
    }

    /// Returns true if the member responds, but its data is lost or stale and its rebuild has not started.
    pub(crate) fn lacks_data(&self, member: SiteId) -> bool {
        self.log.progress(member).is_some_and(Progress::lacks_data)
    }

    /// Describes why the next batch is not committed.
    pub(crate) fn describe_stall(&self) -> String {
        let committed = self.log.committed();
        if self.pauses > 0 && committed == self.log.last() {
            return "the log is paused for maintenance".to_owned();
        }
        let has_stored = |id: SiteId| self.log.progress(id).is_some_and(|own| own.votes() && own.matched > committed);
        let lagging = self.members_where(|_| true).filter(|lagging| !has_stored(lagging.member.id()));
        let names: Vec<&str> = lagging.map(|lagging| lagging.member.name.as_str()).collect();
        format!("these members have not stored it: {}", names.join(", "))
    }

    /// Returns the current or incoming leader.
    pub(crate) fn leader(&self) -> Option<SiteId> {
        self.leader_state
            .as_ref()
            .filter(|leadership| !leadership.ended.is_cancelled())
            .map(|leadership| leadership.member)
    }

    /// Returns true if a member has applied all entries of the leaders before the current or incoming one.
    pub(crate) fn has_applied_barrier(&self, member_state: &MemberState) -> bool {
        let barrier = self.leader_state.as_ref().and_then(|leadership| leadership.barrier);
        barrier.is_some_and(|barrier| member_state.applied >= barrier)
    }

    /// Returns the index of the last batch that members may apply.
    pub(crate) fn apply_limit(&self) -> Index {
        self.pending_on_leader.keys().next().map_or(Index::MAX, |index| index - 1).min(self.log.committed())
    }

    /// Returns true if the queued entries wait until the last batch is committed. Until then, every quorum has a member
    /// that cannot take them, so an earlier batch would only cost the fastest member a further flush.
    pub(crate) fn is_collecting(&self) -> bool {
        self.uses_node_log && !self.commit_waiters.is_empty() && !self.queue.iter().any(Proposal::needs_own_batch)
    }

    /// Returns true if an idle member should start a batch. [`DriverState::create_batches`] then shortens the queue.
    pub(crate) fn is_batch_due(&self, member: SiteId) -> bool {
        let accepts_batches = self.pauses == 0 && !self.log.is_terminated();
        let is_awaited = self.queue.iter().any(|proposal| proposal.waiter.is_some());
        is_awaited && !self.is_collecting() && accepts_batches && self.log.progress(member).is_some_and(Progress::votes)
    }

    /// Creates the next batch, or one for each of the consecutive parts that are next, so that they share a flush.
    pub(crate) fn create_batches(&mut self, max_log_bytes: u64) -> Result<()> {
        let parts = self.queue.iter().take_while(|proposal| proposal.is_part()).count();
        (0..parts.max(1)).try_for_each(|_| self.create_batch(max_log_bytes))
    }

    /// Creates a batch from the queued proposals.
    fn create_batch(&mut self, max_log_bytes: u64) -> Result<()> {
        let max_bytes = probes::threshold("groups: bytes of a batch", 1, MAX_BATCH_BYTES);
        let mut count = 0;
        let mut bytes = 0;
        for (position, proposal) in self.queue.iter().enumerate() {
            if position > 0 && (bytes >= max_bytes || proposal.needs_own_batch() || self.queue[0].needs_own_batch()) {
                break;
            }
            (count, bytes) = (position + 1, bytes + proposal.bytes.len());
        }
        let Some(index) = (count > 0).then(|| self.log.propose()).flatten() else { return Ok(()) };
        let proposals: Vec<Proposal> = self.queue.drain(..count).collect();
        let repeated = self.repeat_outcomes(index, &proposals)?;
        proposals
            .iter()
            .filter_map(|proposal| proposal.entry.as_ref())
            .for_each(|entry| self.track_in_doubt(index, entry));
        self.pins.retain(|pin| pin.strong_count() > 0);
        let header = self.header(index, &proposals[0]);
        costly_invariant!(
            self.in_doubt.values().all(|(prepared, _)| header.checkpoint.max(header.resolved_through()) < *prepared),
            "batch {index} keeps the prepare of every transaction that is in doubt"
        );
        costly_invariant!(header.checkpoint <= index, "the checkpoint of batch {index} is not ahead of it");
        let entries = proposals.iter().map(|proposal| proposal.bytes.as_slice()).chain([repeated.as_slice()]);
        let batch = if self.uses_node_log {
            Batch::physical(index, &header, entries)?
        } else {
            Batch::new(index, &header, entries)?
        };
        if self.uses_node_log && proposals[0].is_part() {
            self.recent_parts.push_back((index, bytes as u64));
        }
        for proposal in proposals {
            match proposal.waiter {
                Some(waiter) => {
                    *self.pending_on_leader.entry(index).or_default() += 1;
                    self.commit_waiters.push_back((index, waiter));
                }
                None => self.last_outcome_batch = index,
            }
        }
        let start_offset = self.written_bytes;
        self.written_bytes += batch.body.len() as u64 + BATCH_OVERHEAD_BYTES;
        let is_next = self.recent_batches.back().is_none_or(|(_, last)| last.index + 1 == index);
        invariant!(is_next, "batch {index} follows the last batch in memory");
        self.recent_batches.push_back((start_offset, batch));
        self.limit_log_size(index, max_log_bytes);
        Ok(())
    }

    /// Returns the encoded entry, if any, with which a new batch repeats the earlier outcomes.
    fn repeat_outcomes(&mut self, index: Index, proposals: &[Proposal]) -> Result<Vec<u8>> {
        if proposals[0].needs_own_batch() {
            return Ok(vec![]);
        }
        let is_barrier = proposals.iter().all(|proposal| proposal.entry.is_none());
        self.outcomes.repeat_in(index, is_barrier).map_or(Ok(vec![]), |outcomes| LogEntry::Outcomes(outcomes).encode())
    }

    fn header(&self, index: Index, first: &Proposal) -> Header {
        let before_prepares = self.in_doubt.values().map(|(prepared, _)| prepared - 1);
        let resolved_through = before_prepares.chain(self.outcomes.checkpoint()).min().unwrap_or(index);
        let prepared_parts = self.in_doubt.values().filter_map(|(_, work)| Some(work.first_part()? - 1));
        let pinned = self.pins.iter().filter_map(|pin| pin.upgrade().as_deref().copied()).chain(prepared_parts).min();
        let is_part = first.is_part();
        Header {
            epoch: self.log.epoch(),
            leader: self.leader_state.as_ref().map(|leadership| leadership.member),
            checkpoint: resolved_through.min(pinned.unwrap_or(index)),
            has_ddl: first.has_ddl,
            extension: (is_part || pinned.is_some()).then_some(HeaderExtension { resolved_through, is_part }),
        }
    }

    /// Returns true if the members retain parts that a further batch would let them trim.
    pub(crate) fn has_obsolete_parts(&self) -> bool {
        self.queue.is_empty() && self.pins.iter().any(|pin| pin.strong_count() == 0)
    }

    /// Updates the in-doubt transactions and the outcomes for a log entry.
    pub(crate) fn track_in_doubt(&mut self, index: Index, entry: &Entry) {
        match entry {
            Entry::Prepare(name, work) => drop(self.in_doubt.insert(name.clone(), (index, work.clone()))),
            Entry::Commit { resolves: Some(name), .. } | Entry::Abort(name) => drop(self.in_doubt.remove(name)),
            Entry::Commit { resolves: None, .. } => {}
            Entry::Outcomes(outcomes) => self.outcomes.record(index, outcomes),
        }
        if let Entry::Commit { outcome, .. } = entry {
            self.outcomes.record(index, outcome.as_slice());
        }
    }

    fn limit_log_size(&mut self, last: Index, max_log_bytes: u64) {
        let max_log_bytes = probes::threshold("groups: bytes retained for a lagging member", 4096, max_log_bytes);
        if self.size_samples.back().is_none_or(|(bytes, _)| self.written_bytes - bytes > max_log_bytes / 16) {
            self.size_samples.push_back((self.written_bytes, last));
        }
        // Do not expire the log while a member is being rebuilt. Otherwise that member would fall behind the retained
        // log and need another rebuild.
        let is_being_rebuilt = |p: &Progress| p.is_rebuilding() || p.follows() && p.role == MemberRole::Learner;
        let has_rebuilding_member = self.members_where(is_being_rebuilt).next().is_some();
        while let Some((_, index)) =
            self.size_samples.pop_front_if(|(bytes, _)| self.written_bytes - *bytes > max_log_bytes)
        {
            self.overdue_batch = index;
            if !has_rebuilding_member {
                self.log.expire(index);
            }
        }
    }

    /// Returns true if all members retain more than `max_log` bytes of this epoch's batches.
    pub(crate) fn exceeds_max_log(&self) -> bool {
        let members = self.log.config().members.iter().filter_map(|member| self.log.progress(*member));
        members.map(|progress| progress.trimmed).max().unwrap_or(0) < self.overdue_batch
    }

    /// Returns the batches from `first` to `last`, limited to about [`MAX_TRANSFER_BYTES`] bytes. Returns `None` if
    /// `first` is not in memory.
    pub(crate) fn recent_batches(&self, first: Index, last: Index) -> Option<Vec<Batch>> {
        let max_bytes = probes::threshold("groups: bytes of an append", 1, MAX_TRANSFER_BYTES);
        let mut bytes = 0;
        let fits = |batch: &&Batch| {
            let previous_bytes = bytes;
            bytes += batch.body.len();
            batch.index <= last && previous_bytes < max_bytes
        };
        Some(
            self.recent_batches
                .range(self.cache_position(first)?..)
                .map(|(_, batch)| batch)
                .take_while(fits)
                .cloned()
                .collect(),
        )
    }

    fn cache_position(&self, index: Index) -> Option<usize> {
        let position = usize::try_from(index.checked_sub(self.recent_batches.front()?.1.index)?).ok()?;
        (position < self.recent_batches.len()).then_some(position)
    }

    /// Returns the number of batches by which a member lags behind the most advanced voter, or 0 if the lag is
    /// negligible.
    pub(crate) fn lag(&self, member_state: &MemberState) -> Index {
        let voters = self.members_where(Progress::votes).filter(|other| other.problem.is_none());
        let Some(most_advanced) = voters.max_by_key(|other| other.applied) else { return 0 };
        let batches = most_advanced.applied.saturating_sub(member_state.applied);
        let bytes = self.backlog(member_state).saturating_sub(self.backlog(most_advanced));
        if batches <= NEGLIGIBLE_LAG && bytes <= MAX_BATCH_BYTES as u64 { 0 } else { batches }
    }

    /// Returns the number of bytes in memory that a member has not applied yet.
    pub(crate) fn backlog(&self, member_state: &MemberState) -> u64 {
        let first = self.recent_batches.front().map_or(0, |(_, batch)| batch.index);
        let next = self.cache_position(first.max(member_state.applied + 1));
        next.map_or(0, |position| self.written_bytes - self.recent_batches[position].0)
    }

    /// Returns the backlog by which writers are [throttled](atoll_protocol::group::throttle).
    pub(crate) fn follower_backlog(&self, leader: SiteId) -> u64 {
        let followers = self.members_where(Progress::votes).filter(|voter| voter.member.id() != leader);
        followers.map(|follower| self.apply_backlog(follower)).min().unwrap_or(0)
    }

    /// Like [`DriverState::backlog`], without the parts that the member only skips. A load therefore does not throttle
    /// other commits.
    fn apply_backlog(&self, member_state: &MemberState) -> u64 {
        let parts = self.recent_parts.iter().filter(|(index, _)| *index > member_state.applied);
        self.backlog(member_state).saturating_sub(parts.map(|(_, bytes)| bytes).sum::<u64>())
    }

    /// Evicts batches that are no longer needed in memory. Returns the waiters of the newly committed entries, which the
    /// caller must resume.
    pub(crate) fn complete_committed(&mut self) -> Vec<Arc<dyn CommitWaiter>> {
        let committed = self.log.committed();
        let mut waiters = vec![];
        while let Some((index, waiter)) = self.commit_waiters.pop_front_if(|(index, _)| *index <= committed) {
            waiter.record_commit(index);
            waiters.push(waiter);
        }
        let applied = self.members_where(Progress::follows).map(|member_state| member_state.applied).min().unwrap_or(0);
        let written = self.written_bytes;
        let max_cached = MAX_CACHED_BYTES.min((BUDGET.available() / 8).max(SMALL_BYTES) as u64);
        let max_cached = probes::threshold("groups: bytes of cached batches", 1, max_cached);
        let is_evictable = |(start_offset, batch): &mut (u64, Batch)| {
            batch.index <= committed
                && (batch.index <= applied || written - *start_offset > max_cached + batch.body.len() as u64)
        };
        while self.recent_batches.pop_front_if(is_evictable).is_some() {}
        let first = self.recent_batches.front().map_or(Index::MAX, |(_, batch)| batch.index);
        while self.recent_parts.pop_front_if(|(index, _)| *index < first).is_some() {}
        if let Some((index, _)) = self.commit_waiters.front() {
            invariant!(self.cache_position(*index).is_some(), "batch {index} stays in memory until it is committed");
        }
        let cached = self.recent_batches.front().map_or(0, |(start_offset, _)| written - start_offset);
        self.batch_memory.resize(cached as usize);
        waiters
    }
}

impl MemberState {
    pub(crate) fn new(member: Arc<Member>, stopped: &CancellationToken) -> Self {
        MemberState {
            member,
            session: stopped.child_token(),
            applied: 0,
            checkpoint: 0,
            problem: None,
            damage: None,
            is_unreadable: false,
            is_rebuild_cancelled: false,
            is_blank: false,
            last_probe_sent: None,
            probe_delay: Duration::ZERO,
            latency: None,
            up_since: None,
            crashes: 0,
            statement_limit: None,
        }
    }

    /// Records a position that the member has reported. Responses can overtake each other.
    pub(crate) fn advance(&mut self, position: AppliedPosition) {
        if position.index > self.applied {
            (self.applied, self.checkpoint) = (position.index, position.checkpoint);
        }
    }

    /// Returns true if the member has recently responded to a probe and has no known problem.
    pub(crate) fn is_healthy(&self, probe_timeout: Duration) -> bool {
        let has_responded = self.last_probe_sent.is_some_and(|sent| {
            sent.elapsed() < probe_timeout + self.probe_delay + 2 * self.latency.unwrap_or_default()
        });
        has_responded && self.problem.is_none() && !self.member.site.is_down()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sites::groups::replication::continuation::Continuation;
    use atoll_protocol::group::{MemberLog, MemberResponse, QuorumConfig, Request};

    fn waiter() -> Arc<dyn CommitWaiter> {
        Continuation::<()>::new(Box::pin(async {}))
    }

    fn aligned_state(members: [SiteId; 3]) -> DriverState {
        let config = QuorumConfig { members: members.into(), failures: 1 };
        let mut log = group::Driver::new(1, config.clone(), config);
        for member in members {
            let empty = MemberLog { role: MemberRole::Voter, ..MemberLog::default() };
            log.handle_response(member, &Request::Seal, MemberResponse::Sealed(empty));
        }
        for member in members {
            let align = log.next_request(member).expect("a sealed member should be aligned");
            log.handle_response(member, &align, MemberResponse::Done);
        }
        DriverState::new(log, vec![], &CancellationToken::new())
    }

    /// A replication task repeats its attempt without waiting for as long as a batch is due.
    #[test]
    fn no_batch_is_due_once_a_member_has_fenced_the_driver() {
        let members = [1, 2, 3].map(SiteId);
        let mut state = aligned_state(members);
        state.enqueue(None, vec![], waiter());
        assert!(state.is_batch_due(members[0]));
        state.log.handle_response(members[1], &Request::Seal, MemberResponse::Fenced);
        assert!(!members.into_iter().any(|member| state.is_batch_due(member)));
    }

    #[test]
    fn repeated_prepare_moves_the_checkpoint() -> Result<()> {
        let mut state = aligned_state([1, 2, 3].map(SiteId));
        let prepare = Entry::Prepare(PreparedName::new("atoll_1")?, Arc::default());
        for (is_prepare, checkpoint) in [(true, 0), (false, 0), (true, 2), (false, 2)] {
            state.enqueue(is_prepare.then(|| prepare.clone()), vec![], waiter());
            state.create_batch(u64::MAX)?;
            let header = state.recent_batches.back().expect("a batch was created").1.header()?;
            assert_eq!((header.checkpoint, header.resolved_through()), (checkpoint, checkpoint));
        }
        Ok(())
    }

    #[test]
    fn log_exceeds_its_limit_until_it_is_trimmed() -> Result<()> {
        let members = [1, 2, 3].map(SiteId);
        let mut state = aligned_state(members);
        for is_exceeded in [false, false, true] {
            state.enqueue(Some(Entry::Abort(PreparedName::new("atoll_1")?)), vec![0; 6000], waiter());
            state.create_batch(10_000)?;
            assert_eq!(state.exceeds_max_log(), is_exceeded);
        }
        state.log.handle_response(members[0], &Request::Append { first: 1, last: 3 }, MemberResponse::Appended(3));
        state.log.handle_response(members[0], &Request::Trim(1), MemberResponse::Done);
        assert!(!state.exceeds_max_log());
        Ok(())
    }

    #[test]
    fn entries_accumulate_until_the_last_batch_is_committed() -> Result<()> {
        let members = [1, 2, 3].map(SiteId);
        let mut state = aligned_state(members);
        state.uses_node_log = true;
        state.enqueue(None, vec![], waiter());
        state.create_batch(u64::MAX)?;
        state.enqueue(None, vec![], waiter());
        for (member, is_due) in [(members[0], false), (members[1], true)] {
            state.log.handle_response(member, &Request::Append { first: 1, last: 1 }, MemberResponse::Appended(1));
            assert_eq!(state.complete_committed().len(), usize::from(is_due));
            assert_eq!(state.is_batch_due(members[0]), is_due);
        }
        Ok(())
    }

    #[test]
    fn batches_keep_queue_order_and_wait_for_the_leader() -> Result<()> {
        let members = [1, 2, 3].map(SiteId);
        let mut state = aligned_state(members);
        for bytes in [[1, 2], [3, 4]] {
            for byte in bytes {
                state.enqueue(Some(Entry::Abort(PreparedName::new(format!("atoll_{byte}"))?)), vec![byte], waiter());
            }
            state.create_batch(u64::MAX)?;
            assert!(state.recent_batches.back().is_some_and(|(_, batch)| batch.body.ends_with(&bytes)));
        }
        for member in members {
            state.log.handle_response(member, &Request::Append { first: 1, last: 2 }, MemberResponse::Appended(2));
        }
        for (finished, limit) in [(2, 0), (2, 0), (1, 0), (1, 2)] {
            state.finish_on_leader(finished);
            assert_eq!(state.apply_limit(), limit);
        }
        Ok(())
    }
}
