//! Checks the invariants that span nodes, which no single node can observe. Only the simulator enables the audit,
//! because all its nodes share one process.
//!
//! The checks assume that the process runs one cluster, and that no operator accepts a loss of data.

use atoll_model::{CatalogVersion, CommitTime, FragmentId, SiteId, invariant};
use atoll_ports::change_log::Stamp;
use atoll_ports::site::PreparedName;
use atoll_protocol::group::{Epoch, Index};
use atoll_protocol::locks::Mode;
use atoll_protocol::{Gid, Incarnation, TransactionId};
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;

static AUDIT: OnceLock<Mutex<Audit>> = OnceLock::new();

/// Makes all nodes of this process report to one audit, which ends the process if they contradict each other.
pub fn enable_audit() {
    AUDIT.get_or_init(Mutex::default);
}

/// Returns the audit if it is enabled.
pub(crate) fn lock() -> Option<MutexGuard<'static, Audit>> {
    AUDIT.get().map(Mutex::lock)
}

/// Calls `record` if the audit is enabled.
pub(crate) fn report(record: impl FnOnce(&mut Audit)) {
    if let Some(mut audit) = lock() {
        record(&mut audit);
    }
}

/// What the nodes have done so far.
#[derive(Default)]
pub(crate) struct Audit {
    /// The incarnations that have left the view of some node.
    departed: BTreeSet<Incarnation>,
    last_term: u64,
    last_coordinator: u64,
    /// The users of each cluster-wide lock.
    locks: BTreeMap<String, Vec<(Membership, Mode)>>,
    /// The last catalog that all members have acknowledged.
    catalog: Option<CatalogVersion>,
    timestamps: BTreeSet<u64>,
    last_stamp: Stamp,
    /// The stamp up to which the logged commits of all members were awaited.
    drained: Stamp,
    /// The stamp up to which a consumer has been told that each outbox is complete.
    closed: BTreeMap<FragmentId, Stamp>,
    /// The commit records of the logged transactions, by their incarnation's number and their own.
    records: BTreeMap<(u32, u64), CommitRecords>,
    /// Those of the transactions that have asked for votes.
    voting_records: BTreeMap<TransactionId, CommitRecords>,
    is_committed: BTreeMap<TransactionId, bool>,
    commit_times: BTreeMap<TransactionId, CommitTime>,
    /// For each group and epoch, the first and the last batch whose commit the driver has reported.
    batches: BTreeMap<SiteId, BTreeMap<Epoch, (Index, Index)>>,
}

/// The stamp of a logged commit, and the outboxes to which it writes.
pub(crate) struct CommitRecords {
    pub(crate) stamp: Stamp,
    pub(crate) outboxes: Vec<FragmentId>,
}

/// What a node takes itself for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Membership {
    pub(crate) me: Incarnation,
    pub(crate) term: u64,
    /// Its epoch, if it is the active coordinator.
    pub(crate) coordinator: Option<u64>,
}

impl Audit {
    pub(crate) fn record_departure(&mut self, member: Incarnation) {
        self.departed.insert(member);
    }

    /// Returns true if other nodes already act without this member, or under a later coordinator.
    pub(crate) fn is_superseded(&self, member: Membership) -> bool {
        self.departed.contains(&member.me)
            || member.term < self.last_term
            || member.coordinator.is_some_and(|epoch| epoch < self.last_coordinator)
    }

    /// Records a valid lease. `was_superseded` must have been determined before the lease was checked.
    pub(crate) fn record_lease(&mut self, member: Membership, was_superseded: bool) {
        invariant!(!was_superseded, "the lease of {member:?} ends before other nodes supersede it");
        self.last_term = self.last_term.max(member.term);
        self.last_coordinator = self.last_coordinator.max(member.coordinator.unwrap_or(0));
    }

    /// Records that a transaction has begun to use a cluster-wide lock.
    pub(crate) fn record_lock(&mut self, resource: String, member: Membership, mode: Mode) {
        let is_member = |user: Membership| user.term == member.term && !self.departed.contains(&user.me);
        for (other, held) in self.locks.get(&resource).into_iter().flatten() {
            let conflicts = other.me != member.me && (mode == Mode::Exclusive || *held == Mode::Exclusive);
            invariant!(
                !(conflicts && is_member(member) && is_member(*other)),
                "{member:?} locks {resource} as {mode:?} only after {other:?} has released it as {held:?}"
            );
        }
        self.locks.entry(resource).or_default().push((member, mode));
    }

    pub(crate) fn record_unlock(&mut self, resource: &str, me: Incarnation, mode: Mode) {
        if let Some(users) = self.locks.get_mut(resource)
            && let Some(position) = users.iter().position(|(user, held)| user.me == me && *held == mode)
        {
            users.swap_remove(position);
        }
    }

    pub(crate) fn record_broadcast(&mut self, version: CatalogVersion) {
        self.catalog = self.catalog.max(Some(version));
    }

    /// Checks the latest catalog of a node that has a lease.
    pub(crate) fn check_catalog(&self, version: CatalogVersion) {
        invariant!(self.catalog <= Some(version), "a member has catalog {:?}, and not only {version}", self.catalog);
    }

    pub(crate) fn last_timestamp(&self) -> u64 {
        self.timestamps.last().copied().unwrap_or(0)
    }

    /// Records a value of the timestamp service. `earlier` was the last one when it was requested.
    pub(crate) fn record_timestamp(&mut self, micros: u64, earlier: u64) {
        invariant!(micros > earlier, "timestamp {micros} is above {earlier}, which a node had before its request");
        invariant!(self.timestamps.insert(micros), "timestamp {micros} is issued once");
    }

    pub(crate) fn last_stamp(&self) -> Stamp {
        self.last_stamp
    }

    /// Records a stamp. `earlier` was the last one when it was requested.
    pub(crate) fn record_stamp(&mut self, stamp: Stamp, earlier: Stamp) {
        invariant!(stamp > earlier, "stamp {stamp} follows {earlier}, which a node had before its request");
        self.last_stamp = self.last_stamp.max(stamp);
    }

    pub(crate) fn record_drain(&mut self, through: Stamp) {
        self.drained = self.drained.max(through);
    }

    /// Checks that no drain has passed a logged commit that a member is still running.
    pub(crate) fn check_not_drained(&self, stamp: Stamp) {
        invariant!(stamp > self.drained, "the drain up to {} waits for the commit with stamp {stamp}", self.drained);
    }

    pub(crate) fn record_closed_outbox(&mut self, outbox: FragmentId, through: Stamp) {
        let closed = self.closed.entry(outbox).or_default();
        *closed = through.max(*closed);
    }

    pub(crate) fn record_logged(&mut self, me: Incarnation, transaction: u64, records: CommitRecords) {
        self.records.insert((me.number, transaction), records);
    }

    /// Records the ID under which a node's transaction asks for votes.
    pub(crate) fn record_voting(&mut self, transaction: u64, id: TransactionId) {
        if let Some(records) = self.records.remove(&(id.coordinator.number, transaction)) {
            self.voting_records.insert(id, records);
        }
    }

    /// Returns true if a consumer of the change log may already have passed the stamp of this commit.
    pub(crate) fn is_overtaken(&self, id: TransactionId) -> bool {
        self.voting_records.get(&id).is_some_and(|CommitRecords { stamp, outboxes }| {
            outboxes.iter().filter_map(|outbox| self.closed.get(outbox)).any(|closed| stamp <= closed)
        })
    }

    /// Records that a group has decided a commit alone. `was_overtaken` must have been determined before it was logged.
    pub(crate) fn record_sole_commit(&mut self, id: TransactionId, was_overtaken: bool) {
        invariant!(!was_overtaken, "transaction {id} commits before its outbox counts as complete up to its stamp");
        self.record_outcome(id, true);
    }

    /// Records an outcome that a client was told, or that a participant has applied.
    pub(crate) fn record_outcome(&mut self, id: TransactionId, is_committed: bool) {
        let first = *self.is_committed.entry(id).or_insert(is_committed);
        invariant!(first == is_committed, "transaction {id} has one outcome, but is both committed and aborted");
    }

    pub(crate) fn record_commit_time(&mut self, id: TransactionId, at: CommitTime) {
        let first = *self.commit_times.entry(id).or_insert(at);
        invariant!(first == at, "transaction {id} has one timestamp, but commits at {first} and at {at}");
    }

    /// Records the end of a prepared branch. Those that clients prepare have other names, and are ignored.
    pub(crate) fn record_branch(&mut self, name: &PreparedName, is_committed: bool, at: Option<CommitTime>) {
        let Ok(gid) = name.as_str().parse::<Gid>() else { return };
        self.record_outcome(gid.transaction, is_committed);
        if let Some(at) = at.filter(|_| is_committed) {
            // Two-phase commit passes on only the value of the timestamp service.
            self.record_commit_time(gid.transaction, if gid.is_parallel() { at } else { CommitTime::at(at.micros) });
        }
    }

    /// Records that the driver of an epoch has committed one of its own batches.
    pub(crate) fn record_batch(&mut self, group: SiteId, epoch: Epoch, index: Index) {
        let epochs = self.batches.entry(group).or_default();
        let (first, last) = epochs.entry(epoch).or_insert((index, index));
        *first = index.min(*first);
        *last = index.max(*last);
        let follows_earlier = epochs.range(..epoch).all(|(_, (_, last))| *last < index);
        let precedes_later = epochs.range(epoch + 1..).all(|(_, (first, _))| index < *first);
        invariant!(
            follows_earlier && precedes_later,
            "no driver of group {group} replaces a committed batch, but the epochs have committed {epochs:?}"
        );
    }
}
