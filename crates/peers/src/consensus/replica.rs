//! This node's replica of the state. It is held in memory for reads, and in a key space of the store so that a restart
//! does not need the old log.
//!
//! Entries are applied in memory first, and waiters are woken immediately, because the entries are already durable in
//! the logs of a majority. The store is updated with its next sync. After a crash it may be behind, and the log is
//! replayed.
//!
//! The keys are `head`, and `v` followed by the key of each value.
//!
//! Invariants: the stored state is always the complete state after some entry. No entry is purged from the log before
//! its effect is stored.

use super::disk::Disk;
use super::entry::{Batch, Command, CommitId, LogId, Membership, StorageError, Types};
use super::log::{ArrivalTimes, StoredIndex, to_storage_error};
use super::record::{self, Value};
use super::state::{CommitOutcome, Head, State};
use atoll_model::{Error, Result, Timestamp, invariant, probes};
use atoll_protocol::election::holder::Register;
use atoll_storage::{Space, Txn, TxnOptions};
use openraft::storage::RaftStateMachine;
use openraft::{
    Entry, EntryPayload, ErrorSubject, ErrorVerb, OptionalSend, RaftSnapshotBuilder, Snapshot, SnapshotMeta,
};
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Cursor;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

/// The key space of the state.
pub(super) const SPACE: &str = "consensus.state";
const HEAD: &[u8] = b"head";
const VALUE: u8 = b'v';

#[derive(Clone)]
pub(super) struct Replica(Arc<Shared>);

struct Shared {
    disk: Disk,
    space: Arc<Space>,
    applied: RwLock<AppliedState>,
    index: watch::Sender<u64>,
    register: watch::Sender<Option<Register>>,
    arrivals: ArrivalTimes,
    stored: StoredIndex,
    /// The time at which the last change of the coordinator's register was appended to the log.
    register_arrived_at: Mutex<Instant>,
}

struct AppliedState {
    position: Position,
    state: State,
    /// The number of commits started on this node.
    commits_started: u64,
    /// The commits whose outcome is not known yet, with their waiters.
    pending_commits: BTreeMap<CommitId, oneshot::Sender<CommitOutcome>>,
}

/// A commit whose outcome is not known yet.
pub(super) struct PendingCommit {
    pub(super) id: CommitId,
    /// All commits with lower numbers have completed.
    pub(super) completed_below: u64,
    pub(super) outcome: oneshot::Receiver<CommitOutcome>,
}

/// The last applied entry and the membership as of that entry.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Position {
    last: Option<LogId>,
    membership: Membership,
}

/// The changes to write to the store.
struct Changes {
    position: Position,
    head: Head,
    values: BTreeMap<Vec<u8>, Option<Value>>,
}

fn key(value: &[u8]) -> Vec<u8> {
    [&[VALUE], value].concat()
}

impl Replica {
    pub(super) fn open(disk: Disk, arrivals: ArrivalTimes, stored: StoredIndex) -> Result<Replica> {
        let space = disk.store.space(SPACE)?;
        let txn = disk.store.begin(TxnOptions { read_only: true, ..TxnOptions::default() });
        let head = txn.get(&space, HEAD)?;
        let (position, head): (Position, Head) =
            head.map(|head| record::decode("stored cluster state", head.payload())).transpose()?.unwrap_or_default();
        let mut values = BTreeMap::new();
        for entry in txn.scan(&space, Bound::Included(&[VALUE]), Bound::Excluded(&[VALUE + 1]), false) {
            let (key, value) = entry?;
            values.insert(key[1..].to_vec(), record::decode("stored cluster metadata value", value.payload())?);
        }
        stored.set(position.index());
        let index = watch::Sender::new(position.index());
        let register = watch::Sender::new(head.register);
        let applied = RwLock::new(AppliedState {
            position,
            state: State { head, values },
            commits_started: 0,
            pending_commits: BTreeMap::new(),
        });
        let register_arrived_at = Mutex::new(Instant::now());
        Ok(Replica(Arc::new(Shared { disk, space, applied, index, register, arrivals, stored, register_arrived_at })))
    }

    /// Calls `reader` with the current state.
    pub(super) fn read<T>(&self, reader: impl FnOnce(&State) -> T) -> T {
        reader(&self.0.applied.read().state)
    }

    /// Returns the index of the last applied entry, and the membership as of that entry.
    pub(super) fn applied_membership(&self) -> (u64, Membership) {
        let applied = self.0.applied.read();
        (applied.position.index(), applied.position.membership.clone())
    }

    /// Returns the index of the last applied membership change.
    pub(super) fn membership_index(&self) -> u64 {
        self.0.applied.read().position.membership.log_id().map_or(0, |log_id| log_id.index)
    }

    /// Returns a watch of the index of the last applied entry.
    pub(super) fn index(&self) -> watch::Receiver<u64> {
        self.0.index.subscribe()
    }

    /// Returns the applied log index as a timestamp, which increases with each commit.
    pub(super) fn timestamp(&self) -> Timestamp {
        Timestamp(*self.0.index.borrow())
    }

    /// Returns the time since the last change of the coordinator's register reached this node, whether or not it was
    /// committed then. If the caller read the register first, the result may belong to a later change, and so be
    /// smaller.
    pub(super) fn register_age(&self) -> Duration {
        self.0.register_arrived_at.lock().elapsed()
    }

    pub(super) fn register(&self) -> watch::Receiver<Option<Register>> {
        self.0.register.subscribe()
    }

    /// Registers a commit in `epoch`. Each committing transaction has one, so their number is bounded by the number of
    /// sessions.
    pub(super) fn open_commit(&self, epoch: u64, incarnation_id: u64) -> PendingCommit {
        let (sender, outcome) = oneshot::channel();
        let mut applied = self.0.applied.write();
        applied.commits_started += 1;
        let id = CommitId { epoch, incarnation_id, number: applied.commits_started };
        let first =
            applied.pending_commits.range(CommitId { number: 0, ..id }..id).next().map_or(id, |(first, _)| *first);
        match applied.state.head.outcome(&id) {
            // The send cannot fail, because the receiver is still in scope.
            Some(outcome) => drop(sender.send(outcome)),
            None => drop(applied.pending_commits.insert(id, sender)),
        }
        PendingCommit { id, completed_below: first.number, outcome }
    }

    async fn store(&self, changes: Changes, durable: bool) -> Result<()> {
        let Shared { disk, space, stored, .. } = &*self.0;
        let index = changes.position.index();
        let head = record::encode_state(&(changes.position, changes.head), self.read(State::required_version))?;
        let put = |txn: &Txn| {
            for (value_key, value) in &changes.values {
                match value {
                    Some(value) => txn.put(space, &key(value_key), &record::encode(value)?)?,
                    None => txn.delete(space, &key(value_key))?,
                }
            }
            txn.put(space, HEAD, &head)
        };
        disk.commit(durable, put).await?;
        stored.set(index);
        Ok(())
    }

    /// Applies entries in memory. Returns the changes for the store and the number of entries.
    fn apply_in_memory(&self, entries: impl Iterator<Item = Entry<Types>>) -> (Changes, usize) {
        let mut applied = self.0.applied.write();
        let AppliedState { position, state, .. } = &mut *applied;
        let mut touched = BTreeSet::new();
        let mut count = 0;
        for entry in entries {
            if let Some(last) = position.last {
                let last = last.index;
                let index = entry.log_id.index;
                // Raft checks only the first and the last entry that it reads.
                let is_next = if count == 0 { index > last } else { index == last + 1 };
                invariant!(is_next, "the cluster's log is applied in order, but entry {index} follows {last}");
            }
            count += 1;
            position.last = Some(entry.log_id);
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(Batch(commands)) => {
                    for command in &commands {
                        state.apply(command, |key| {
                            touched.insert(key.to_vec());
                        });
                    }
                    if commands.iter().any(|command| matches!(command, Command::Propose(_))) {
                        *self.0.register_arrived_at.lock() = self.0.arrivals.arrival_time(entry.log_id.index);
                    }
                }
                EntryPayload::Membership(membership) => {
                    position.membership = Membership::new(Some(entry.log_id), membership);
                }
            }
        }
        let values = touched.into_iter().map(|key| {
            let value = state.values.get(&key).cloned();
            (key, value)
        });
        let changes = Changes { position: position.clone(), head: state.head.clone(), values: values.collect() };
        self.notify_waiters(&mut applied);
        (changes, count)
    }

    /// Replaces the state with a snapshot, and returns the changes for the store.
    fn replace(&self, position: Position, state: State) -> Changes {
        let mut applied = self.0.applied.write();
        invariant!(position.last >= applied.position.last, "a snapshot never rolls the cluster's state back");
        // The arrival time of the snapshot's last register change is unknown and may be arbitrarily recent, so use the
        // current time.
        *self.0.register_arrived_at.lock() = Instant::now();
        let old = std::mem::replace(&mut applied.state, state);
        applied.position = position.clone();
        let mut values: BTreeMap<_, _> = old.values.into_keys().map(|key| (key, None)).collect();
        values.extend(applied.state.values.iter().map(|(key, value)| (key.clone(), Some(value.clone()))));
        let changes = Changes { position, head: applied.state.head.clone(), values };
        self.notify_waiters(&mut applied);
        changes
    }

    /// Wakes the waiters for the newly applied state. The state lock is held here, so no code may take that lock while
    /// it borrows one of the watches.
    fn notify_waiters(&self, applied: &mut AppliedState) {
        self.0.index.send_replace(applied.position.index());
        let register = applied.state.head.register;
        self.0.register.send_if_modified(|current| std::mem::replace(current, register) != register);
        applied.resolve_commits();
    }

    fn image(&self) -> StateImage {
        let applied = self.0.applied.read();
        StateImage { position: applied.position.clone(), state: applied.state.clone() }
    }
}

impl Position {
    fn index(&self) -> u64 {
        self.last.map_or(0, |last| last.index)
    }
}

impl AppliedState {
    /// Notifies the waiter of each commit whose outcome is now known.
    fn resolve_commits(&mut self) {
        let outcomes = self.pending_commits.keys().filter_map(|id| Some((*id, self.state.head.outcome(id)?)));
        for (id, outcome) in outcomes.collect::<Vec<_>>() {
            if let Some(sender) = self.pending_commits.remove(&id) {
                // The waiter may have been cancelled.
                let _ = sender.send(outcome);
            }
        }
    }
}

/// A point-in-time copy of the state that shares its values with the replica.
pub(super) struct StateImage {
    position: Position,
    state: State,
}

impl StateImage {
    fn snapshot(&self) -> Result<Snapshot<Types>> {
        let Position { last, membership } = self.position.clone();
        let snapshot_id = last.map(|last| last.to_string()).unwrap_or_default();
        let meta = SnapshotMeta { last_log_id: last, last_membership: membership, snapshot_id };
        let state = record::encode_state(&self.state, self.state.required_version())?;
        Ok(Snapshot { meta, snapshot: Box::new(Cursor::new(state)) })
    }
}

fn state_machine_error(verb: ErrorVerb) -> impl Fn(Error) -> StorageError {
    to_storage_error(ErrorSubject::StateMachine, verb)
}

impl RaftStateMachine<Types> for Replica {
    type SnapshotBuilder = StateImage;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, Membership), StorageError> {
        let position = self.0.applied.read().position.clone();
        Ok((position.last, position.membership))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<()>, StorageError>
    where
        I: IntoIterator<Item = Entry<Types>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let (changes, count) = self.apply_in_memory(entries.into_iter());
        self.store(changes, false).await.map_err(state_machine_error(ErrorVerb::Write))?;
        Ok(vec![(); count])
    }

    async fn get_snapshot_builder(&mut self) -> StateImage {
        // This runs between two calls of `apply`, so the whole image is in the store's journal before any log purge
        // that follows.
        self.image()
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Cursor<Vec<u8>>>, StorageError> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<u64, openraft::BasicNode>,
        snapshot: Box<Cursor<Vec<u8>>>,
    ) -> Result<(), StorageError> {
        let installed = async {
            let state = record::decode("cluster state snapshot", snapshot.get_ref())?;
            probes::rare("raft: a snapshot was installed");
            let position = Position { last: meta.last_log_id, membership: meta.last_membership.clone() };
            // The write must be durable, because the leader treats these entries as stored here once this returns.
            self.store(self.replace(position, state), true).await
        };
        let installed = installed.await.inspect_err(|_| self.0.stored.mark_failed());
        installed.map_err(to_storage_error(ErrorSubject::Snapshot(Some(meta.signature())), ErrorVerb::Write))
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<Types>>, StorageError> {
        // The state is persistent, so a snapshot built now is as good as a saved one.
        let image = self.image();
        if image.position.last.is_none() {
            return Ok(None);
        }
        image.snapshot().map(Some).map_err(state_machine_error(ErrorVerb::Read))
    }
}

impl RaftSnapshotBuilder<Types> for StateImage {
    async fn build_snapshot(&mut self) -> Result<Snapshot<Types>, StorageError> {
        self.snapshot().map_err(state_machine_error(ErrorVerb::Read))
    }
}
