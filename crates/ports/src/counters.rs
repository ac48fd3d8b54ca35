//! This process's share of the counters in `pg_stat_database` and `pg_stat_user_tables`.
//!
//! Invariant: an event counts on one node, however many replicas it affects, so the sum over all nodes is the total.

use crate::site::RowChange;
use atoll_model::{Catalog, DatabaseId, RelationId};
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The number of entries beyond which an event creates none. Temporary tables could otherwise add them without limit.
const MAX_ENTRIES: usize = 1 << 16;

const EVENTS: usize = Event::IndexScan as usize + 1;

static ENTRIES: RwLock<BTreeMap<Subject, Entry>> = RwLock::new(BTreeMap::new());

/// An object that has counters.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Subject {
    /// A database.
    Database(DatabaseId),
    /// A table with all its partitions.
    Table(RelationId),
}

/// What is counted. Nodes exchange [`Counts`] in this order, so the variants never change.
#[derive(Clone, Copy, Debug)]
pub enum Event {
    /// A client's transaction has committed.
    Commit,
    /// A client's transaction has rolled back.
    Rollback,
    /// A client's statement has failed because of a deadlock.
    Deadlock,
    /// A client has connected.
    Session,
    /// A client was connected for a microsecond.
    SessionTime,
    /// A client's statement ran for a microsecond.
    ActiveTime,
    /// A client was idle in a transaction for a microsecond.
    IdleInTransactionTime,
    /// ANALYZE has processed a table.
    Analyze,
    /// A row was inserted.
    Insert,
    /// A row was updated.
    Update,
    /// A row was deleted.
    Delete,
    /// A table was read without an index or a restriction on its key.
    SequentialScan,
    /// A table was read through its primary key or another index.
    IndexScan,
}

impl Event {
    /// Returns the event for a scan.
    pub fn scan(uses_index: bool) -> Event {
        if uses_index { Event::IndexScan } else { Event::SequentialScan }
    }
}

/// The values of an object's counters.
#[derive(Clone, Copy, Default, Debug, Serialize, Deserialize)]
pub struct Counts {
    events: [u64; EVENTS],
    /// The time of the last reset, in microseconds since the Unix epoch.
    pub reset_at: Option<i64>,
    /// The time of the last ANALYZE.
    pub analyzed_at: Option<i64>,
}

impl Counts {
    /// Counts changed rows.
    pub fn of_changes<'a>(changes: impl IntoIterator<Item = &'a RowChange>) -> Counts {
        changes.into_iter().fold(Counts::default(), |counts, change| match change {
            RowChange::Insert(_) => counts.with(Event::Insert),
            RowChange::Update { .. } => counts.with(Event::Update),
            RowChange::Delete(_) => counts.with(Event::Delete),
        })
    }

    /// Returns the counts with one more event.
    #[must_use]
    pub fn with(mut self, event: Event) -> Counts {
        self.increase(event, 1);
        self
    }

    /// Adds to one counter.
    pub fn increase(&mut self, event: Event, count: u64) {
        self.events[event as usize] += count;
    }

    /// Returns the sum with another node's counts.
    #[must_use]
    pub fn merge(self, other: &Counts) -> Counts {
        let events = std::array::from_fn(|event| self.events[event] + other.events[event]);
        Counts {
            events,
            reset_at: self.reset_at.max(other.reset_at),
            analyzed_at: self.analyzed_at.max(other.analyzed_at),
        }
    }

    /// Returns the value of one counter.
    pub fn get(&self, event: Event) -> u64 {
        self.events[event as usize]
    }
}

/// One node's counts for the databases and tables in its committed catalog.
pub type CounterReport = BTreeMap<Subject, Counts>;

#[derive(Default)]
struct Entry {
    events: [AtomicU64; EVENTS],
    reset_at: Option<i64>,
    analyzed_at: Option<i64>,
    /// False until [`synchronize`] has found the object in the catalog.
    is_committed: bool,
}

impl Entry {
    fn add(&self, counts: &Counts) {
        for (total, count) in self.events.iter().zip(counts.events).filter(|(_, count)| *count > 0) {
            total.fetch_add(count, Ordering::Relaxed);
        }
    }

    fn counts(&self) -> Counts {
        Counts {
            events: self.events.each_ref().map(|total| total.load(Ordering::Relaxed)),
            reset_at: self.reset_at,
            analyzed_at: self.analyzed_at,
        }
    }
}

/// The scans of one statement. They count when it is dropped, so a nested loop touches no shared counter.
#[derive(Default)]
pub struct PendingScans(Vec<(RelationId, Counts)>);

impl PendingScans {
    /// Counts one scan.
    pub fn record(&mut self, table: RelationId, event: Event) {
        match self.0.iter_mut().find(|(own, _)| *own == table) {
            Some((_, counts)) => *counts = counts.with(event),
            None => self.0.push((table, Counts::default().with(event))),
        }
    }
}

impl Drop for PendingScans {
    fn drop(&mut self) {
        for (table, counts) in &self.0 {
            add(Subject::Table(*table), counts);
        }
    }
}

/// Counts one event.
pub fn record(subject: Subject, event: Event) {
    add(subject, &Counts::default().with(event));
}

/// Counts an ANALYZE that has ended at `now`.
pub fn record_analyze(table: RelationId, now: i64) {
    record(Subject::Table(table), Event::Analyze);
    ENTRIES.write().entry(Subject::Table(table)).and_modify(|entry| entry.analyzed_at = Some(now));
}

/// Counts several events.
pub fn add(subject: Subject, counts: &Counts) {
    if let Some(entry) = ENTRIES.read().get(&subject) {
        entry.add(counts);
        return;
    }
    let mut entries = ENTRIES.write();
    if entries.len() < MAX_ENTRIES {
        entries.entry(subject).or_default().add(counts);
    }
}

/// Gives each object in the committed catalog an entry, and removes those of dropped objects.
pub fn synchronize(committed: impl FnOnce() -> Arc<Catalog>) {
    let mut entries = ENTRIES.write();
    // Read the catalog under the lock, so that it is no older than that of the previous call.
    let catalog = committed();
    // A table may be loaded before its creation commits, so unknown tables stay while there is room.
    let has_room = entries.len() < MAX_ENTRIES / 2;
    entries.retain(|subject, entry| match subject {
        _ if has_room && !entry.is_committed => true,
        Subject::Database(id) => catalog.databases().contains_key(id),
        Subject::Table(id) => catalog.tables().contains_key(id),
    });
    let databases = catalog.databases().values().map(|database| Subject::Database(database.id));
    for subject in databases.chain(catalog.tables().values().map(|table| Subject::Table(table.id))) {
        entries.entry(subject).or_default().is_committed = true;
    }
}

/// Returns the counts of the objects in the committed catalog.
pub fn report(committed: impl FnOnce() -> Arc<Catalog>) -> CounterReport {
    synchronize(committed);
    let entries = ENTRIES.read();
    entries.iter().filter(|(_, entry)| entry.is_committed).map(|(subject, entry)| (*subject, entry.counts())).collect()
}

/// Resets the counters of a database and of its tables, and returns those tables.
pub fn reset(catalog: &Catalog, database: DatabaseId, now: i64) -> BTreeSet<RelationId> {
    let tables =
        catalog.tables().values().filter(|table| catalog.schemas().database_of(table.name.schema()) == database);
    let tables: BTreeSet<RelationId> = tables.map(|table| table.id).collect();
    let subjects = tables.iter().copied().map(Subject::Table).chain([Subject::Database(database)]);
    ENTRIES.write().extend(subjects.map(|subject| (subject, Entry { reset_at: Some(now), ..Entry::default() })));
    tables
}
