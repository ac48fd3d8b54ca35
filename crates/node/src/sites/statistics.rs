//! Collects and caches the statistics of tables for the planner.
//!
//! Invariants: statistics are returned only for the columns that they were collected with. Queries share one collection
//! of a table, and wait only during its first [`WAIT_TIMEOUT`]. Nothing is collected unless a statement asks.

use atoll_model::{Error, ErrorKind, RelationId, Result, Table};
use atoll_ports::counters::{self, Event};
use atoll_ports::site::{Replica, Site};
use atoll_ports::statistics::{ReplicaSample, SampleEffort, TableStatistics};
use atoll_ports::task;
use futures::{FutureExt as _, StreamExt as _, stream};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

const WAIT_TIMEOUT: Duration = Duration::from_secs(1);
/// The time after which an unfinished or failed collection may be repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(20);
const MAX_AGE: Duration = Duration::from_secs(3600);
/// The lifetime of statistics that miss most rows of a fragment. Better ones may soon be available.
const MAX_PARTIAL_AGE: Duration = Duration::from_secs(60);
/// Statistics expire when the number of rows changes by this percentage.
const MAX_SIZE_CHANGE: u64 = 20;
const MAX_SAMPLED_FRAGMENTS: usize = 32;
const CONCURRENT_SAMPLES: usize = 2;
const MAX_CACHE_BYTES: usize = 64 << 20;
/// The size that an entry is assumed to have apart from its sample.
const ENTRY_BYTES: usize = 16 << 10;

/// The reachable sites of each fragment of a table, by position.
pub(crate) type FragmentSites = Vec<Vec<Arc<dyn Site>>>;

/// The statistics of recently planned tables.
#[derive(Default)]
pub(crate) struct StatisticsCache(Mutex<HashMap<RelationId, Entry>>);

struct Entry {
    table: Arc<Table>,
    statistics: Option<Arc<TableStatistics>>,
    bytes: usize,
    /// The number of rows that the sites reported before the collection.
    reported_rows: u64,
    started_at: Instant,
    expires_at: Instant,
    /// Cancelled when the collection ends.
    finished: CancellationToken,
}

impl Entry {
    fn new(table: Arc<Table>, statistics: Option<Arc<TableStatistics>>, reported_rows: u64, ttl: Duration) -> Self {
        let bytes = ENTRY_BYTES + statistics.as_ref().map_or(0, |statistics| statistics.bytes());
        let now = Instant::now();
        let finished = CancellationToken::new();
        Entry { table, statistics, bytes, reported_rows, started_at: now, expires_at: now + ttl, finished }
    }

    /// Returns true if the table has the same columns, and has not been truncated or rewritten.
    fn describes(&self, table: &Arc<Table>) -> bool {
        let first_fragment = |table: &Table| table.fragments.iter().map(|fragment| fragment.id).min();
        Arc::ptr_eq(&self.table, table)
            || (self.table.columns == table.columns && first_fragment(&self.table) == first_fragment(table))
    }

    fn is_current(&self, rows: u64) -> bool {
        let is_near = |known: u64| known.abs_diff(rows) * 100 <= known * MAX_SIZE_CHANGE;
        let has_same_size = |known: &Arc<TableStatistics>| is_near(known.rows) || is_near(self.reported_rows);
        Instant::now() < self.expires_at
            && (!self.finished.is_cancelled() || self.statistics.as_ref().is_none_or(has_same_size))
    }
}

impl StatisticsCache {
    pub(crate) fn get(&self, table: &Arc<Table>) -> Option<Arc<TableStatistics>> {
        self.0.lock().get(&table.id).filter(|entry| entry.describes(table))?.statistics.clone()
    }

    /// Returns the statistics of a table that has about `rows` rows, and collects them if necessary.
    pub(crate) async fn load(
        self: &Arc<Self>,
        table: &Arc<Table>,
        rows: u64,
        sites: impl FnOnce() -> FragmentSites,
    ) -> Option<Arc<TableStatistics>> {
        let (finished, started_at) = self.ensure_collection(table, rows, sites);
        if !finished.is_cancelled() {
            // After the timeout, the query is planned with the previous statistics, or without any.
            let _ = timeout_at(started_at + WAIT_TIMEOUT, finished.cancelled()).await;
        }
        self.get(table)
    }

    /// Starts a collection unless the latest one is current. Returns its end signal and its start time.
    fn ensure_collection(
        self: &Arc<Self>,
        table: &Arc<Table>,
        rows: u64,
        sites: impl FnOnce() -> FragmentSites,
    ) -> (CancellationToken, Instant) {
        let mut entries = self.0.lock();
        let previous = entries.get(&table.id).filter(|entry| entry.describes(table));
        if let Some(entry) = previous.filter(|entry| entry.is_current(rows)) {
            return (entry.finished.clone(), entry.started_at);
        }
        let statistics = previous.and_then(|entry| entry.statistics.clone());
        let pending = Entry::new(table.clone(), statistics, rows, RETRY_INTERVAL);
        let finished = pending.finished.clone();
        let started_at = pending.started_at;
        insert(&mut entries, pending);
        drop(entries);
        let collection = timeout(RETRY_INTERVAL, collect(table.clone(), rows, sites(), SampleEffort::Quick));
        let cache = self.clone();
        let signal = finished.clone().drop_guard();
        task::spawn(async move {
            match collection.await {
                Ok(Ok(entry)) => {
                    counters::record_analyze(entry.table.id, Event::AutoAnalyze);
                    let mut entries = cache.0.lock();
                    // ANALYZE may have stored better statistics in the meantime.
                    if entries.get(&entry.table.id).is_none_or(|latest| latest.started_at == started_at) {
                        insert(&mut entries, entry);
                    }
                }
                Ok(Err(error)) => tracing::debug!(%error, "could not collect table statistics"),
                Err(_) => tracing::debug!("timed out collecting table statistics"),
            }
            drop(signal);
        });
        (finished, started_at)
    }

    /// Analyzes every replica of a table, and replaces its statistics.
    pub(crate) async fn analyze(&self, table: &Arc<Table>, rows: u64, sites: FragmentSites) -> Result<()> {
        let entry = collect(table.clone(), rows, sites, SampleEffort::Thorough).await?;
        insert(&mut self.0.lock(), entry);
        Ok(())
    }
}

/// Adds an entry, and evicts the oldest ones beyond the size limit.
fn insert(entries: &mut HashMap<RelationId, Entry>, entry: Entry) {
    entries.insert(entry.table.id, entry);
    while entries.values().map(|entry| entry.bytes).sum::<usize>() > MAX_CACHE_BYTES
        && let Some(oldest) = entries.values().min_by_key(|entry| entry.started_at).map(|entry| entry.table.id)
    {
        entries.remove(&oldest);
    }
}

async fn collect(table: Arc<Table>, reported_rows: u64, sites: FragmentSites, effort: SampleEffort) -> Result<Entry> {
    let step = sites.len().div_ceil(MAX_SAMPLED_FRAGMENTS);
    let mut requests = vec![];
    for (position, sites) in sites.into_iter().enumerate() {
        for (rank, site) in sites.into_iter().enumerate() {
            let is_used = rank == 0 && position.is_multiple_of(step);
            if is_used || effort == SampleEffort::Thorough {
                let replica = Replica { site: site.id(), fragment: table.fragments[position].id, table: table.clone() };
                requests.push(async move { (is_used, site.sample(&replica, effort).await) }.boxed());
            }
        }
    }
    let mut responses = stream::iter(requests).buffered(CONCURRENT_SAMPLES).boxed();
    let mut samples: Vec<ReplicaSample> = vec![];
    let mut failure = None;
    while let Some((is_used, sample)) = responses.next().await {
        match sample {
            Ok(sample) => samples.extend(is_used.then_some(sample)),
            Err(error) => failure = Some(error),
        }
    }
    // A query can use the samples of some fragments.
    if let Some(error) = failure.take_if(|_| effort == SampleEffort::Thorough || samples.is_empty()) {
        return Err(error);
    }
    if samples.is_empty() && step > 0 {
        return Err(Error::new(ErrorKind::SiteUnavailable, format!("table \"{}\" is unavailable", table.name)));
    }
    let is_partial = effort == SampleEffort::Quick
        && (failure.is_some() || samples.iter().any(|part| part.examined_rows < part.rows / 2));
    let statistics = Arc::new(TableStatistics::combine(samples, table.fragments.len(), table.columns.len()));
    let entry = Entry::new(table, Some(statistics), reported_rows, if is_partial { MAX_PARTIAL_AGE } else { MAX_AGE });
    entry.finished.cancel();
    Ok(entry)
}
