//! This process's share of the counters in the statistics views and in `atoll.index_usage`.
//!
//! A transaction counts its own events. When it ends, it adds them to its thread's buffer, so statements on different
//! threads rarely share a lock. A report first empties all buffers.
//!
//! Invariant: an event counts on one node, however many replicas it affects, so the sum over all nodes is the total.

use atoll_model::{Catalog, DatabaseId, IndexId, RelationId, SchemaId, Table, clock};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

/// The number of entries beyond which a relation gets one only from the catalog. Temporary tables could otherwise add
/// them without limit.
const MAX_ENTRIES: usize = 1 << 16;
/// The length beyond which a transaction or a buffer passes its counts on.
const MAX_BUFFERED: usize = 4096;

const EVENTS: usize = Event::SyncError as usize + 1;

/// Must be locked before a buffer.
static ENTRIES: Mutex<CounterReport> = Mutex::new(BTreeMap::new());
static BUFFERS: [Buffer; 32] = [const { Buffer(Mutex::new(BTreeMap::new())) }; 32];
static THREADS: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static BUFFER: &'static Buffer = &BUFFERS[THREADS.fetch_add(1, Ordering::Relaxed) % BUFFERS.len()];
}

/// Aligned so that no two share a cache line.
#[repr(align(128))]
struct Buffer(Mutex<BTreeMap<Subject, Counts>>);

/// An object that has counters.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Subject {
    /// A database. Its counts include those of its tables and indexes.
    Database(DatabaseId),
    /// The database of a schema, for callers that have no catalog. It occurs in no report.
    DatabaseOf(SchemaId),
    /// A table with all its partitions.
    Table(RelationId),
    /// An index of a table, with `None` for the primary key.
    Index(RelationId, Option<IndexId>),
    /// A function or procedure.
    Function(RelationId),
    /// A subscription.
    Subscription(RelationId),
}

impl Subject {
    /// Returns what a scan counts for. `uses_key` is true if the scan is restricted or ordered by the primary key.
    pub fn of_scan(table: RelationId, index: Option<IndexId>, uses_key: bool) -> Subject {
        if uses_key || index.is_some() { Subject::Index(table, index) } else { Subject::Table(table) }
    }

    fn scan_events(self, scans: u64, rows: u64) -> [(Event, u64); 2] {
        [(Event::Scan, scans), (if matches!(self, Subject::Index(..)) { Event::Fetch } else { Event::Read }, rows)]
    }

    /// Returns the key and the valid indexes of a table.
    pub fn indexes_of(table: &Table) -> impl Iterator<Item = Subject> {
        let id = table.id;
        table.valid_indexes().map(|index| Some(index.id)).chain([None]).map(move |index| Subject::Index(id, index))
    }

    /// Returns true if the subject gets its entry from its first event, and not from the catalog.
    pub fn is_counted_on_demand(self) -> bool {
        matches!(self, Subject::Function(_) | Subject::Subscription(_))
    }

    /// Returns the subject's database. A subscription belongs to none.
    pub fn database(self, catalog: &Catalog) -> Option<DatabaseId> {
        let schema = match self {
            Subject::Database(id) => return Some(id),
            Subject::DatabaseOf(schema) => schema,
            Subject::Table(id) | Subject::Index(id, _) => catalog.tables().get(&id)?.name.schema(),
            Subject::Function(id) => catalog.routines().get(&id)?.name.schema(),
            Subject::Subscription(_) => return None,
        };
        Some(catalog.schemas().database_of(schema))
    }
}

/// What is counted. Nodes exchange [`Counts`] in this order, so released variants never change.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Event {
    /// A client's transaction has committed.
    Commit,
    /// A client's transaction has rolled back.
    Rollback,
    /// A client's statement has failed because of a deadlock.
    Deadlock,
    /// A client has connected.
    Session,
    /// A session has lost its connection.
    AbandonedSession,
    /// A fatal error has ended a session.
    FatalSession,
    /// An operator has ended a session.
    KilledSession,
    /// A client was connected for a microsecond.
    SessionTime,
    /// A client's statement ran for a microsecond.
    ActiveTime,
    /// A client was idle in a transaction for a microsecond.
    IdleInTransactionTime,
    /// A spill file was created.
    TempFile,
    /// A byte was written to a spill file.
    TempByte,
    /// ANALYZE has processed a table.
    Analyze,
    /// The planner has sampled a table.
    AutoAnalyze,
    /// A row was inserted.
    Insert,
    /// A row was updated.
    Update,
    /// A row was deleted.
    Delete,
    /// A table was read without an index, or one range of an index was read in one fragment.
    Scan,
    /// A scan has read a row.
    Read,
    /// A scan of an index has read a row. This implies [`Event::Read`].
    Fetch,
    /// A function has returned.
    Call,
    /// A function ran for a microsecond.
    TotalTime,
    /// A function ran for a microsecond, outside the functions that it has called.
    SelfTime,
    /// A subscription has failed, other than in the initial copy.
    ApplyError,
    /// The initial copy of a subscription has failed.
    SyncError,
}

/// The values of an object's counters.
#[derive(Clone, Copy, Default, Debug, Serialize, Deserialize)]
pub struct Counts([u64; EVENTS]);

impl Counts {
    /// Adds to one counter.
    pub fn increase(&mut self, event: Event, count: u64) {
        self.0[event as usize] += count;
    }

    /// Adds to all counters.
    pub fn merge(&mut self, other: &Counts) {
        for (own, count) in self.0.iter_mut().zip(&other.0) {
            *own = own.wrapping_add(*count);
        }
    }

    /// Returns the value of one counter.
    pub fn get(&self, event: Event) -> u64 {
        self.0[event as usize] + if event == Event::Read { self.0[Event::Fetch as usize] } else { 0 }
    }
}

/// The nonzero counts of a transaction, sorted by subject and event.
pub type SubjectCounts = Vec<(Subject, Event, u64)>;

/// An object's counts, with times in microseconds since the Unix epoch.
#[derive(Clone, Copy, Default, Debug, Serialize, Deserialize)]
pub struct CounterEntry {
    /// The counts.
    pub counts: Counts,
    /// The counts include all events after this time. `None` until [`synchronize`] has found the object.
    pub since: Option<i64>,
    /// The time of the last reset.
    pub reset_at: Option<i64>,
    /// The time of the last [`Event::Analyze`].
    pub analyzed_at: Option<i64>,
    /// The time of the last [`Event::AutoAnalyze`].
    pub auto_analyzed_at: Option<i64>,
}

impl CounterEntry {
    /// Adds another node's entry.
    pub fn merge(&mut self, other: &CounterEntry) {
        self.counts.merge(&other.counts);
        self.since = self.since.max(other.since);
        self.reset_at = self.reset_at.max(other.reset_at);
        self.analyzed_at = self.analyzed_at.max(other.analyzed_at);
        self.auto_analyzed_at = self.auto_analyzed_at.max(other.auto_analyzed_at);
    }
}

/// One node's entries for the objects in its committed catalog.
pub type CounterReport = BTreeMap<Subject, CounterEntry>;

/// What a reset applies to.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum ResetTarget {
    /// See [`reset`].
    Subject(Subject),
    /// All subscriptions.
    Subscriptions,
}

/// The counts of one transaction. They also count for its database, whether or not it commits.
#[derive(Default)]
pub struct TransactionCounters {
    database: OnceLock<DatabaseId>,
    pending: Mutex<Pending>,
}

#[derive(Default)]
struct Pending {
    counts: SubjectCounts,
    has_ended: bool,
}

impl TransactionCounters {
    /// Sets the database, unless it is already set.
    pub fn set_database(&self, database: DatabaseId) {
        self.database.get_or_init(|| database);
    }

    /// Returns the database. A transaction without a session counts for the default database.
    pub fn database(&self) -> DatabaseId {
        self.database.get().copied().unwrap_or(DatabaseId::DEFAULT)
    }

    /// Counts events.
    pub fn add(&self, subject: Subject, events: &[(Event, u64)]) {
        self.add_all(events.iter().map(|&(event, count)| (subject, event, count)));
    }

    /// Counts scans and their rows.
    pub fn add_scans(&self, subject: Subject, scans: u64, rows: u64) {
        self.add(subject, &subject.scan_events(scans, rows));
    }

    /// Counts the events of several objects.
    pub fn add_all(&self, counts: impl Iterator<Item = (Subject, Event, u64)>) {
        let mut pending = self.pending.lock();
        for (subject, event, count) in counts.filter(|(_, _, count)| *count > 0) {
            match pending.counts.binary_search_by_key(&(subject, event), |own| (own.0, own.1)) {
                Ok(position) => pending.counts[position].2 += count,
                Err(position) => pending.counts.insert(position, (subject, event, count)),
            }
        }
        if pending.has_ended || pending.counts.len() > MAX_BUFFERED {
            self.flush(&mut pending);
        }
    }

    /// Returns the counts of an object, if it has any.
    pub fn get(&self, subject: Subject) -> Option<Counts> {
        let pending = self.pending.lock();
        let first = pending.counts.partition_point(|own| own.0 < subject);
        let mut counts: Option<Counts> = None;
        for &(_, event, count) in pending.counts[first..].iter().take_while(|own| own.0 == subject) {
            counts.get_or_insert_default().increase(event, count);
        }
        counts
    }

    /// Removes the counts, so that the node which has shipped a statement can add them to its transaction.
    pub fn take(&self) -> SubjectCounts {
        std::mem::take(&mut self.pending.lock().counts)
    }

    /// Makes the counts visible to other sessions. Later events become visible at once.
    pub fn end(&self) {
        let mut pending = self.pending.lock();
        pending.has_ended = true;
        self.flush(&mut pending);
    }

    fn flush(&self, pending: &mut Pending) {
        if pending.counts.is_empty() {
            return;
        }
        let counts = pending.counts.as_slice();
        let objects = counts.chunk_by(|a, b| a.0 == b.0).map(|events| (events[0].0, events));
        with_buffer(|buffer| {
            for (subject, events) in objects.chain([(Subject::Database(self.database()), counts)]) {
                let total = buffer.entry(subject).or_default();
                events.iter().for_each(|&(_, event, count)| total.increase(event, count));
            }
        });
        pending.counts.clear();
    }
}

/// Counts one event outside a transaction.
pub fn record(subject: Subject, event: Event) {
    add(subject, &[(event, 1)]);
}

/// Counts events outside a transaction.
pub fn add(subject: Subject, events: &[(Event, u64)]) {
    with_buffer(|buffer| {
        let total = buffer.entry(subject).or_default();
        events.iter().for_each(|&(event, count)| total.increase(event, count));
    });
}

/// Like [`TransactionCounters::add_scans`], where the transaction is not available.
pub fn add_scans(schema: SchemaId, subject: Subject, scans: u64, rows: u64) {
    let events = subject.scan_events(scans, rows);
    add(subject, &events);
    add(Subject::DatabaseOf(schema), &events);
}

fn with_buffer(change: impl FnOnce(&mut BTreeMap<Subject, Counts>)) {
    let mut buffer = BUFFER.with(|buffer| *buffer).0.lock();
    change(&mut buffer);
    if buffer.len() > MAX_BUFFERED {
        drop(buffer);
        empty_buffers(&mut ENTRIES.lock());
    }
}

fn empty_buffers(entries: &mut CounterReport) {
    for buffer in &BUFFERS {
        let buffered = std::mem::take(&mut *buffer.0.lock());
        for (subject, counts) in buffered {
            let may_be_temporary = matches!(subject, Subject::Table(_) | Subject::Index(..) | Subject::Function(_));
            if !may_be_temporary || entries.len() < MAX_ENTRIES || entries.contains_key(&subject) {
                entries.entry(subject).or_default().counts.merge(&counts);
            }
        }
    }
}

/// Counts an [`Event::Analyze`] or [`Event::AutoAnalyze`] that has just ended.
pub fn record_analyze(table: RelationId, event: Event) {
    record(Subject::Table(table), event);
    let mut entries = ENTRIES.lock();
    empty_buffers(&mut entries);
    if let Some(entry) = entries.get_mut(&Subject::Table(table)) {
        let time = if matches!(event, Event::Analyze) { &mut entry.analyzed_at } else { &mut entry.auto_analyzed_at };
        *time = Some(clock::now());
    }
}

/// Gives each object in the committed catalog an entry, and removes those of dropped objects. Returns that catalog.
pub fn synchronize(committed: impl FnOnce() -> Arc<Catalog>) -> Arc<Catalog> {
    let mut entries = ENTRIES.lock();
    empty_buffers(&mut entries);
    // Read the catalog under the lock, so that it is no older than that of the previous call.
    let catalog = committed();
    let now = clock::now();
    let mut previous = std::mem::take(&mut *entries);
    let mut subjects: Vec<Subject> = catalog.databases().keys().copied().map(Subject::Database).collect();
    for table in catalog.tables().values() {
        subjects.push(Subject::Table(table.id));
        // An external database chooses the indexes for the queries that it receives.
        let mut sites = table.fragments.iter().flat_map(|fragment| &fragment.replicas);
        if sites.all(|site| catalog.sites().is_stored_embedded(*site)) {
            subjects.extend(Subject::indexes_of(table));
        }
    }
    subjects.extend(previous.keys().copied().filter(|subject| match subject {
        Subject::Function(id) => catalog.routines().contains_key(id),
        Subject::Subscription(id) => catalog.tables().contains_key(id),
        _ => false,
    }));
    for subject in subjects {
        let entry = previous.remove(&subject).unwrap_or_default();
        entries.insert(subject, CounterEntry { since: entry.since.or(Some(now)), ..entry });
    }
    // An object may be used before this node has seen its creation commit, so unknown ones stay while they are few.
    let has_room = previous.len() <= MAX_BUFFERED;
    for (subject, entry) in previous {
        if let Subject::DatabaseOf(schema) = subject {
            if let Some(schema) = catalog.schemas().get(&schema) {
                entries.entry(Subject::Database(schema.database)).or_default().merge(&entry);
            }
        } else if has_room && entry.since.is_none() {
            entries.insert(subject, entry);
        }
    }
    catalog
}

/// Returns the entries of the objects in the committed catalog.
pub fn report(committed: impl FnOnce() -> Arc<Catalog>) -> CounterReport {
    synchronize(committed);
    let mut report = ENTRIES.lock().clone();
    report.retain(|_, entry| entry.since.is_some());
    report
}

/// Resets one object, or a database with all its objects. `catalog` must have just been returned by [`synchronize`].
pub fn reset(catalog: &Catalog, target: Subject) {
    let now = Some(clock::now());
    let mut entries = ENTRIES.lock();
    if matches!(target, Subject::Subscription(_)) {
        entries.entry(target).or_default();
    }
    let database_of = |subject: Subject| subject.database(catalog).map(Subject::Database);
    let database = database_of(target);
    for (subject, entry) in entries.iter_mut() {
        if *subject == target || database_of(*subject) == Some(target) {
            *entry = CounterEntry { since: entry.since.and(now), reset_at: now, ..CounterEntry::default() };
        } else if Some(*subject) == database {
            entry.reset_at = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transaction_keeps_only_nonzero_counts_and_adds_them_to_its_database() {
        let table = Subject::Table(RelationId(1));
        let key = Subject::Index(RelationId(1), None);
        let counters = TransactionCounters::default();
        counters.add_scans(key, 1, 1);
        counters.add_scans(table, 0, 10);
        counters.add_scans(key, 1, 0);
        let expected = [(table, Event::Read, 10), (key, Event::Scan, 2), (key, Event::Fetch, 1)];
        assert_eq!(counters.pending.lock().counts, expected);
        assert_eq!(counters.get(key).map(|counts| counts.get(Event::Read)), Some(1));

        counters.end();
        counters.add_scans(key, 1, 1);
        let mut entries = CounterReport::new();
        empty_buffers(&mut entries);
        let subjects = [table, key, Subject::Database(DatabaseId::DEFAULT)];
        assert_eq!(subjects.map(|subject| entries[&subject].counts.get(Event::Read)), [10, 2, 12]);
    }
}
