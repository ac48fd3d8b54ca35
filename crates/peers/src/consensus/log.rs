//! Stores the Raft log and vote in a key space of the node's store.
//!
//! The keys are `vote`, `purged` (the last entry removed from the front), and `e` followed by an entry's index as eight
//! big-endian bytes.
//!
//! Invariants: the entries after `purged` are consecutive, even after a crash, because each change is one transaction.
//! Entries and votes are durable before they are acknowledged.
//!
//! Purging need not be durable. The store's journal is written in order, so if a purge survives a crash, so does the
//! earlier write of the state that replaces the entries. A purge therefore waits until that state is written
//! ([`StoredIndex`]), because Raft itself does not wait for a snapshot that it has passed to the replica.

use super::disk::Disk;
use super::end::{End, RecordedEnd};
use super::entry::{Batch, Command, LogId, StorageError, Types};
use super::record;
use atoll_model::{Error, ErrorKind, Result, invariant, probes};
use atoll_ports::task::delay_point;
use atoll_storage::{Space, Txn, TxnOptions};
use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::{
    AnyError, Entry, EntryPayload, ErrorSubject, ErrorVerb, LogState, OptionalSend, RaftLogReader, StorageIOError, Vote,
};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::watch;
use tokio::time::Instant;

/// The key space of the log.
pub(super) const SPACE: &str = "consensus.log";
const VOTE: &[u8] = b"vote";
const PURGED: &[u8] = b"purged";
const ENTRY: u8 = b'e';

/// Maximum bytes of entries per append request. A single larger entry is sent alone.
const MAX_APPEND_BYTES: usize = 1 << 20;

#[derive(Clone)]
pub(super) struct Log {
    disk: Disk,
    space: Arc<Space>,
    bounds: Arc<Mutex<LogBounds>>,
    pub(super) recorded_end: RecordedEnd,
    /// The indexes of the membership changes that this process has appended and not yet removed.
    membership_changes: Arc<Mutex<BTreeSet<u64>>>,
    is_corrupted: Arc<AtomicBool>,
    /// Arrival times of entries, shared with the replica that applies them.
    pub(super) arrivals: ArrivalTimes,
    /// The index up to which the replica has written its state.
    pub(super) stored: StoredIndex,
}

/// The times at which changes of the register that names the coordinator were appended to this node's log. An append
/// may happen long before the change is committed, but always after the proposer started counting its lease.
#[derive(Clone, Debug, Default)]
pub(super) struct ArrivalTimes(Arc<Mutex<BTreeMap<u64, Instant>>>);

impl ArrivalTimes {
    /// Number of recent changes whose arrival time is retained.
    const CAPACITY: usize = 64;

    fn record(&self, entry: &Entry<Types>) {
        let EntryPayload::Normal(Batch(commands)) = &entry.payload else { return };
        if commands.iter().any(|command| matches!(command, Command::Propose(_))) {
            let mut arrivals = self.0.lock();
            arrivals.insert(entry.log_id.index, Instant::now());
            while arrivals.len() > Self::CAPACITY {
                arrivals.pop_first();
            }
        }
    }

    /// Returns the arrival time of an entry, or the current time if it is unknown.
    pub(super) fn arrival_time(&self, index: u64) -> Instant {
        self.0.lock().get(&index).copied().unwrap_or_else(Instant::now)
    }
}

/// The last log index whose state the replica has written to the store.
#[derive(Clone, Debug)]
pub(super) struct StoredIndex(watch::Sender<Option<u64>>);

impl Default for StoredIndex {
    /// Creates a value that never blocks purging, for a log without a replica.
    fn default() -> Self {
        StoredIndex(watch::Sender::new(Some(u64::MAX)))
    }
}

impl StoredIndex {
    /// Records that the state up to `index` is written.
    pub(super) fn set(&self, index: u64) {
        self.0.send_replace(Some(index));
    }

    /// Records that the state could not be written and never will be.
    pub(super) fn mark_failed(&self) {
        self.0.send_replace(None);
    }

    async fn wait_for(&self, index: u64) -> Result<()> {
        let mut stored = self.0.subscribe();
        match stored.wait_for(|stored| stored.is_none_or(|stored| stored >= index)).await.map(|stored| stored.is_some())
        {
            Ok(true) => Ok(()),
            _ => Err(Error::new(ErrorKind::Io, "could not write the state that replaces the purged log entries")),
        }
    }
}

/// The bounds of the log.
#[derive(Clone, Copy, Default)]
struct LogBounds {
    purged: Option<LogId>,
    last: Option<LogId>,
    /// The size of the entries appended since process start or the last purge.
    bytes: usize,
}

impl LogBounds {
    /// Returns the index of the first entry that is not purged.
    fn first(&self) -> u64 {
        self.purged.map_or(0, |purged| purged.index + 1)
    }

    /// Returns the index after the last entry.
    fn next(&self) -> u64 {
        self.last.map_or(0, |last| last.index + 1)
    }
}

/// Returns a function that converts an error to a storage error, which stops openraft.
pub(super) fn to_storage_error(subject: ErrorSubject<u64>, verb: ErrorVerb) -> impl Fn(Error) -> StorageError {
    move |error| StorageIOError::new(subject.clone(), verb, AnyError::new(&error)).into()
}

fn key(index: u64) -> [u8; 9] {
    let mut key = [ENTRY; 9];
    key[1..].copy_from_slice(&index.to_be_bytes());
    key
}

impl Log {
    pub(super) fn open(disk: Disk) -> Result<Log> {
        let space = disk.store.space(SPACE)?;
        let log = Log {
            recorded_end: RecordedEnd::new(&disk.store),
            disk,
            space,
            bounds: Arc::default(),
            membership_changes: Arc::default(),
            is_corrupted: Arc::default(),
            arrivals: ArrivalTimes::default(),
            stored: StoredIndex::default(),
        };
        let purged = log.read(PURGED, "stored log position")?;
        let txn = log.view();
        let entries = (Bound::Included(&key(0)[..]), Bound::Included(&key(u64::MAX)[..]));
        let last = txn.scan(&log.space, entries.0, entries.1, true).next().transpose()?;
        let last = last.map(|(_, entry)| decode(entry.payload())).transpose()?.map(|entry| entry.log_id);
        *log.bounds.lock() = LogBounds { purged, last: last.or(purged), bytes: 0 };
        Ok(log)
    }

    /// Returns the ID of the last entry, whether or not it is committed.
    pub(super) fn last(&self) -> Option<LogId> {
        self.bounds.lock().last
    }

    /// Returns true if the store has lost a vote or entries that were acknowledged.
    pub(super) fn has_lost_end(&self) -> Result<bool> {
        Ok(self.recorded_end.is_ahead_of(self.end_at(self.last())?))
    }

    fn end_at(&self, last: Option<LogId>) -> Result<End> {
        Ok(End { vote: self.read(VOTE, "stored vote")?, last })
    }

    /// Returns the index of the last membership change that this process has appended, or 0 if none remains. Unlike
    /// Raft's metrics, this is updated before the entry is acknowledged.
    pub(super) fn membership_index(&self) -> u64 {
        self.membership_changes.lock().last().copied().unwrap_or(0)
    }

    /// Returns the approximate number of bytes that a purge could free.
    pub(super) fn bytes(&self) -> usize {
        self.bounds.lock().bytes
    }

    /// Returns true if Raft has tried to read a corrupted entry.
    pub(super) fn is_corrupted(&self) -> bool {
        self.is_corrupted.load(Ordering::Relaxed)
    }

    fn record_read_error(&self, error: Error) -> StorageError {
        self.is_corrupted.fetch_or(error.kind() == ErrorKind::DataCorrupted, Ordering::Relaxed);
        to_storage_error(ErrorSubject::Logs, ErrorVerb::Read)(error)
    }

    fn read<T: serde::de::DeserializeOwned>(&self, key: &[u8], description: &str) -> Result<Option<T>> {
        let txn = self.view();
        txn.get(&self.space, key)?.map(|stored| record::decode(description, stored.payload())).transpose()
    }

    fn view(&self) -> Txn {
        self.disk.store.begin(TxnOptions { read_only: true, ..TxnOptions::default() })
    }

    /// Reads the entries in `range`, up to `max_bytes`. Returns at least one entry if the range has any.
    pub(super) fn entries(&self, range: impl RangeBounds<u64>, max_bytes: usize) -> Result<Vec<Entry<Types>>> {
        let from = range.start_bound().map(|index| key(*index));
        let to = range.end_bound().map(|index| key(*index));
        let from = match &from {
            Bound::Unbounded => Bound::Included(&[ENTRY][..]),
            bound => bound.as_ref().map(|key| &key[..]),
        };
        let last = key(u64::MAX);
        let to = match &to {
            Bound::Unbounded => Bound::Included(&last[..]),
            bound => bound.as_ref().map(|key| &key[..]),
        };
        let txn = self.view();
        let mut entries = vec![];
        let mut bytes = 0;
        for entry in txn.scan(&self.space, from, to, false) {
            let (_, entry) = entry?;
            bytes += entry.payload().len();
            if bytes > max_bytes && !entries.is_empty() {
                break;
            }
            entries.push(decode(entry.payload())?);
        }
        Ok(entries)
    }

    async fn write(&self, entries: Vec<Entry<Types>>) -> Result<()> {
        let Some(last) = entries.last().map(|entry| entry.log_id) else { return Ok(()) };
        let stored = entries.iter().map(|entry| {
            self.arrivals.record(entry);
            Ok((key(entry.log_id.index), record::encode(entry)?))
        });
        let stored = stored.collect::<Result<Vec<_>>>()?;
        let put = |txn: &Txn| stored.iter().try_for_each(|(key, entry)| txn.put(&self.space, key, entry));
        self.disk.commit(true, put).await?;
        delay_point("raft: after entries are flushed").await;
        self.recorded_end.write(self.end_at(Some(last))?).await;
        let changes = entries.iter().filter(|entry| matches!(entry.payload, EntryPayload::Membership(_)));
        self.membership_changes.lock().extend(changes.map(|entry| entry.log_id.index));
        let bytes: usize = stored.iter().map(|(_, entry)| entry.len()).sum();
        let mut bounds = self.bounds.lock();
        bounds.last = Some(last);
        bounds.bytes += bytes;
        Ok(())
    }

    async fn remove_from(&self, index: u64) -> Result<()> {
        probes::rare("raft: uncommitted entries were dropped");
        let bounds = *self.bounds.lock();
        let before = index.checked_sub(1).filter(|before| *before >= bounds.first());
        let last = match before {
            Some(before) => self.entries(before..=before, 0)?.first().map(|entry| entry.log_id),
            None => bounds.purged,
        };
        self.recorded_end.write_durably(self.end_at(last)?).await;
        delay_point("raft: before entries are dropped").await;
        let removed = |txn: &Txn| (index..bounds.next()).try_for_each(|index| txn.delete(&self.space, &key(index)));
        self.disk.commit(true, removed).await?;
        self.bounds.lock().last = last;
        self.membership_changes.lock().retain(|change| *change < index);
        Ok(())
    }

    async fn remove_up_to(&self, last_purged: LogId) -> Result<()> {
        self.stored.wait_for(last_purged.index).await?;
        delay_point("raft: before entries are purged").await;
        let bounds = *self.bounds.lock();
        let removed = bounds.first()..bounds.next().min(last_purged.index + 1);
        let purged = record::encode(&last_purged)?;
        let put = |txn: &Txn| {
            removed.clone().try_for_each(|index| txn.delete(&self.space, &key(index)))?;
            txn.put(&self.space, PURGED, &purged)
        };
        self.disk.commit(false, put).await?;
        self.membership_changes.lock().retain(|change| *change > last_purged.index);
        *self.bounds.lock() =
            LogBounds { purged: Some(last_purged), last: bounds.last.max(Some(last_purged)), bytes: 0 };
        Ok(())
    }
}

fn decode(entry: &[u8]) -> Result<Entry<Types>> {
    record::decode("replicated log entry", entry)
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> Result<Vec<Entry<Types>>, StorageError> {
        self.entries(range, usize::MAX).map_err(|error| self.record_read_error(error))
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry<Types>>, StorageError> {
        let max_bytes = probes::threshold("raft: bytes of an append", 1024, MAX_APPEND_BYTES);
        let entries = self.entries(start..end, max_bytes).map_err(|error| self.record_read_error(error))?;
        // These entries are sent to a follower, which would inherit a gap.
        let is_consecutive = entries.is_sorted_by(|a, b| a.log_id.index + 1 == b.log_id.index);
        invariant!(is_consecutive, "the cluster's log has no gap between entries {start} and {end}");
        Ok(entries)
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Log;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, StorageError> {
        let bounds = *self.bounds.lock();
        Ok(LogState { last_purged_log_id: bounds.purged, last_log_id: bounds.last })
    }

    async fn get_log_reader(&mut self) -> Log {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<u64>) -> Result<(), StorageError> {
        let saved = async {
            let encoded = record::encode(vote)?;
            self.disk.commit(true, |txn| txn.put(&self.space, VOTE, &encoded)).await?;
            self.recorded_end.write_durably(End { vote: Some(*vote), last: self.last() }).await;
            Ok::<(), Error>(())
        };
        saved.await.map_err(to_storage_error(ErrorSubject::Vote, ErrorVerb::Write))
    }

    async fn read_vote(&mut self) -> Result<Option<Vote<u64>>, StorageError> {
        self.read(VOTE, "stored vote").map_err(to_storage_error(ErrorSubject::Vote, ErrorVerb::Read))
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<Types>) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry<Types>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = entries.into_iter().collect();
        self.write(entries).await.map_err(to_storage_error(ErrorSubject::Logs, ErrorVerb::Write))?;
        callback.log_io_completed(Ok(()));
        Ok(())
    }

    async fn truncate(&mut self, since: LogId) -> Result<(), StorageError> {
        self.remove_from(since.index).await.map_err(to_storage_error(ErrorSubject::Log(since), ErrorVerb::Delete))
    }

    async fn purge(&mut self, last_purged: LogId) -> Result<(), StorageError> {
        self.remove_up_to(last_purged)
            .await
            .map_err(to_storage_error(ErrorSubject::Log(last_purged), ErrorVerb::Delete))
    }
}
