//! Follows the sizes of the tables that statements plan for, and samples these tables in the background.
//!
//! Invariants:
//! - Statistics are returned only for the columns that they were collected with.
//! - Nothing is counted or collected unless a statement asks.
//! - Statements share one collection of a table. Those that wait for it do so only during its first [`WAIT_TIMEOUT`].

use super::sampling::{FragmentSites, collect, refresh_sizes};
use atoll_model::{RelationId, Result, Table};
use atoll_ports::counters::{self, Event};
use atoll_ports::site::FragmentStatistics;
use atoll_ports::statistics::{SampleEffort, TableEstimate, TableStatistics};
use atoll_ports::task::TaskScope;
use parking_lot::RwLock;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

const WAIT_TIMEOUT: Duration = Duration::from_secs(1);
/// The time for which a table's size is reused, for each of its fragments.
const RECOUNT_INTERVAL: Duration = Duration::from_millis(1);
/// The time after which other nodes are asked again for the sizes of a table, for each started 64 fragments.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
const FRAGMENTS_PER_REFRESH: usize = 64;
/// The time after which a collection is abandoned, and after which one that has failed may be repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(20);
/// Plans for smaller tables need no sample, and smaller changes in size no new one.
const MIN_SAMPLED_ROWS: u64 = 100;
/// A sample is outdated when the number of rows has changed by this percentage.
const MAX_SIZE_CHANGE: u64 = 20;
/// Doubling a table by this many rows costs far more than a new sample.
const LARGE_LOAD_ROWS: u64 = 10_000;
/// The least pause after a collection, as a multiple of its duration: if the sample is outdated, and otherwise.
const OUTDATED_PAUSE: u32 = 50;
const PAUSE: u32 = 500;
/// The age at which a sample is replaced if its table has changed, and if the table only may have changed.
const CHANGED_AGE: Duration = Duration::from_secs(30);
const UNCERTAIN_AGE: Duration = Duration::from_secs(300);
const CONCURRENT_COLLECTIONS: usize = 4;
const MAX_ENTRIES: usize = 8192;
/// The number of new entries after which those that have only a size are removed.
const SWEEP_ENTRIES: usize = 1024;
const MAX_SAMPLE_BYTES: usize = 64 << 20;
/// If the samples exceed their limit, those that have not been used for this time go first.
const IDLE_AGE: Duration = Duration::from_secs(600);

/// The sites that store tables.
pub(crate) trait TableSites: Sync {
    /// Returns the sum over the table's fragments.
    fn table_size(&self, table: &Table) -> FragmentStatistics;

    /// Returns the sites that can be asked about the table's fragments.
    fn fragment_sites(&self, table: &Table) -> FragmentSites;
}

/// The statistics of recently planned tables.
pub(crate) struct StatisticsCache {
    entries: RwLock<HashMap<RelationId, Entry>>,
    generations: AtomicU64,
    collections: Semaphore,
}

impl Default for StatisticsCache {
    fn default() -> Self {
        StatisticsCache {
            entries: RwLock::default(),
            generations: AtomicU64::new(1),
            collections: Semaphore::new(CONCURRENT_COLLECTIONS),
        }
    }
}

struct Entry {
    table: Arc<Table>,
    size: FragmentStatistics,
    counted_at: Instant,
    refresh_at: Instant,
    sample: Option<Sample>,
    /// The latest collection, unless it has succeeded.
    attempt: Option<Attempt>,
}

struct Sample {
    statistics: Arc<TableStatistics>,
    bytes: usize,
    generation: u64,
    /// The size that the sites reported at the time.
    reported: FragmentStatistics,
    collected_at: Instant,
    duration: Duration,
}

#[derive(Clone)]
struct Attempt {
    started_at: Instant,
    /// Cancelled when the collection ends.
    finished: CancellationToken,
}

impl Sample {
    fn is_outdated(&self, rows: u64) -> bool {
        let is_near = |known: u64| known.abs_diff(rows) <= known.saturating_mul(MAX_SIZE_CHANGE) / 100;
        !is_near(self.statistics.rows) && !is_near(self.reported.rows)
    }

    /// Returns true if a table of this size is worth a new sample, for which no statement waits.
    fn is_due(&self, size: FragmentStatistics, now: Instant) -> bool {
        let age = now.saturating_duration_since(self.collected_at);
        let sampled_rows = self.statistics.rows;
        if self.is_outdated(size.rows) && size.rows.abs_diff(sampled_rows) >= MIN_SAMPLED_ROWS {
            let is_loaded = size.rows.saturating_sub(sampled_rows) >= sampled_rows.max(LARGE_LOAD_ROWS);
            return is_loaded || age >= self.duration * OUTDATED_PAUSE;
        }
        let is_resized = size.rows != self.reported.rows || size.bytes != self.reported.bytes;
        let min_age = if is_resized || self.statistics.is_partial {
            CHANGED_AGE
        } else if size.change_version != self.reported.change_version {
            UNCERTAIN_AGE
        } else {
            return false;
        };
        age >= min_age.max(self.duration * PAUSE)
    }
}

impl Entry {
    /// Returns true if the table has the same columns, and has not been truncated or rewritten.
    fn describes(&self, table: &Arc<Table>) -> bool {
        let first_fragment = |table: &Table| table.fragments.iter().map(|fragment| fragment.id).min();
        Arc::ptr_eq(&self.table, table)
            || (self.table.columns == table.columns && first_fragment(&self.table) == first_fragment(table))
    }

    fn estimate(&self) -> TableEstimate {
        let rows = self.size.rows;
        let Some(sample) = &self.sample else { return TableEstimate { rows, statistics: None, generation: 0 } };
        // An external database can report a size that the sample has shown to be too low.
        let rows = if rows == sample.reported.rows { rows.max(sample.statistics.rows) } else { rows };
        TableEstimate { rows, statistics: Some(sample.statistics.clone()), generation: sample.generation }
    }

    fn lacks_sample(&self) -> bool {
        self.sample.as_ref().is_none_or(|sample| sample.is_outdated(self.size.rows))
    }

    fn needs_collection(&self, is_awaited: bool, now: Instant) -> bool {
        match (&self.attempt, &self.sample) {
            (Some(attempt), _) if now < attempt.started_at + RETRY_INTERVAL => false,
            _ if is_awaited && self.lacks_sample() => true,
            (_, Some(sample)) => sample.is_due(self.size, now),
            (_, None) => self.size.rows >= MIN_SAMPLED_ROWS,
        }
    }
}

impl StatisticsCache {
    pub(crate) fn get(&self, table: &Arc<Table>) -> Option<Arc<TableStatistics>> {
        self.entries.read().get(&table.id).filter(|entry| entry.describes(table))?.estimate().statistics
    }

    /// Returns what is known about a table, and starts a collection if one is due.
    pub(crate) fn estimate(self: &Arc<Self>, table: &Arc<Table>, sites: &dyn TableSites) -> TableEstimate {
        let lifetime = RECOUNT_INTERVAL * table.fragments.len() as u32;
        let is_recent = |entry: &&Entry| Arc::ptr_eq(&entry.table, table) && entry.counted_at.elapsed() < lifetime;
        let recent = self.entries.read().get(&table.id).filter(is_recent).map(Entry::estimate);
        recent.unwrap_or_else(|| self.update(table, sites, false).0)
    }

    /// Returns the statistics of a table, and waits briefly for a collection if they are missing or outdated.
    pub(crate) async fn load(
        self: &Arc<Self>,
        table: &Arc<Table>,
        sites: &dyn TableSites,
    ) -> Option<Arc<TableStatistics>> {
        let (_, awaited) = self.update(table, sites, true);
        if let Some(attempt) = awaited {
            // After the timeout, the query is planned with the previous statistics, or without any.
            let _ = timeout_at(attempt.started_at + WAIT_TIMEOUT, attempt.finished.cancelled()).await;
        }
        self.get(table)
    }

    /// Analyzes every replica of a table, and replaces its statistics.
    pub(crate) async fn analyze(&self, table: &Arc<Table>, sites: &dyn TableSites) -> Result<()> {
        let size = sites.table_size(table);
        let sample = self.collect(table.clone(), size, sites.fragment_sites(table), SampleEffort::Thorough).await?;
        // The collection has updated the cached sizes.
        let reported = sites.table_size(table);
        // Building segments takes longer than the next collection will.
        let duration = sample.duration.min(CHANGED_AGE / PAUSE);
        let mut entries = self.entries.write();
        let entry = counted_entry(&mut entries, table, reported);
        entry.sample = Some(Sample { reported, duration, ..sample });
        entry.attempt = None;
        limit_samples(&mut entries);
        Ok(())
    }

    /// Counts the rows of a table, and starts the work that is due. Also returns the collection that is worth a wait.
    fn update(
        self: &Arc<Self>,
        table: &Arc<Table>,
        sites: &dyn TableSites,
        is_awaited: bool,
    ) -> (TableEstimate, Option<Attempt>) {
        let size = sites.table_size(table);
        let mut entries = self.entries.write();
        let entry = counted_entry(&mut entries, table, size);
        let now = entry.counted_at;
        let refreshes = now >= entry.refresh_at;
        if refreshes {
            entry.refresh_at = now + REFRESH_INTERVAL * table.fragments.len().div_ceil(FRAGMENTS_PER_REFRESH) as u32;
        }
        let start = || Attempt { started_at: now, finished: CancellationToken::new() };
        let started = entry.needs_collection(is_awaited, now).then(start);
        if started.is_some() {
            entry.attempt.clone_from(&started);
        }
        let awaited = entry.attempt.clone().filter(|_| entry.lacks_sample());
        let estimate = entry.estimate();
        drop(entries);

        let Some(tasks) = TaskScope::try_current() else { return (estimate, None) };
        if let Some(attempt) = started {
            tasks.spawn(self.clone().replace_sample(table.clone(), size, sites.fragment_sites(table), attempt));
        } else if refreshes {
            refresh_sizes(&tasks, table, sites.fragment_sites(table));
        }
        (estimate, awaited)
    }

    async fn replace_sample(
        self: Arc<Self>,
        table: Arc<Table>,
        reported: FragmentStatistics,
        sites: FragmentSites,
        attempt: Attempt,
    ) {
        let _signal = attempt.finished.clone().drop_guard();
        let collection = async {
            let _permit = self.collections.acquire().await;
            self.collect(table.clone(), reported, sites, SampleEffort::Quick).await
        };
        match timeout(RETRY_INTERVAL, collection).await {
            Ok(Ok(sample)) => {
                counters::record_analyze(table.id, Event::AutoAnalyze);
                let mut entries = self.entries.write();
                // ANALYZE may have stored better statistics in the meantime, or the table may have changed.
                if let Some(entry) = entries.get_mut(&table.id).filter(|entry| entry.describes(&table))
                    && entry.attempt.take_if(|latest| latest.started_at == attempt.started_at).is_some()
                {
                    entry.sample = Some(sample);
                    limit_samples(&mut entries);
                }
            }
            Ok(Err(error)) => tracing::debug!(%error, "could not collect table statistics"),
            Err(_) => tracing::debug!("timed out collecting table statistics"),
        }
    }

    async fn collect(
        &self,
        table: Arc<Table>,
        reported: FragmentStatistics,
        sites: FragmentSites,
        effort: SampleEffort,
    ) -> Result<Sample> {
        let started_at = Instant::now();
        let statistics = collect(table, sites, effort).await?;
        Ok(Sample {
            bytes: statistics.bytes(),
            statistics: Arc::new(statistics),
            generation: self.generations.fetch_add(1, Ordering::Relaxed),
            reported,
            collected_at: Instant::now(),
            duration: started_at.elapsed(),
        })
    }
}

/// Records the size of a table. An entry that describes another definition is replaced.
fn counted_entry<'e>(
    entries: &'e mut HashMap<RelationId, Entry>,
    table: &Arc<Table>,
    size: FragmentStatistics,
) -> &'e mut Entry {
    let now = Instant::now();
    let known = entries.remove(&table.id).filter(|entry| entry.describes(table));
    if known.is_none() && entries.len().is_multiple_of(SWEEP_ENTRIES) {
        entries.retain(|_, entry| entry.sample.is_some() || entry.attempt.is_some());
    }
    if entries.len() >= MAX_ENTRIES
        && let Some(oldest) = entries.values().min_by_key(|entry| entry.counted_at).map(|entry| entry.table.id)
    {
        entries.remove(&oldest);
    }
    let refresh_at = known.as_ref().map_or(now, |entry| entry.refresh_at);
    let (sample, attempt) = known.map_or((None, None), |entry| (entry.sample, entry.attempt));
    entries.entry(table.id).or_insert(Entry {
        table: table.clone(),
        size,
        counted_at: now,
        refresh_at,
        sample,
        attempt,
    })
}

/// Halves the largest samples until all fit their limit. Removing those in use would only have them collected again.
fn limit_samples(entries: &mut HashMap<RelationId, Entry>) {
    let bytes = |entry: &Entry| entry.sample.as_ref().map_or(0, |sample| sample.bytes);
    while entries.values().map(bytes).sum::<usize>() > MAX_SAMPLE_BYTES {
        let sampled = entries.values().filter(|entry| entry.sample.is_some());
        let oldest = sampled.min_by_key(|entry| entry.counted_at).map(|entry| (entry.table.id, entry.counted_at));
        let Some((oldest, used_at)) = oldest else { return };
        let largest = entries.values_mut().filter_map(|entry| entry.sample.as_mut()).max_by_key(|sample| sample.bytes);
        if used_at.elapsed() < IDLE_AGE
            && let Some(sample) = largest
            && let Some(halved) = sample.statistics.halved()
        {
            sample.bytes = halved.bytes();
            sample.statistics = Arc::new(halved);
        } else {
            entries.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::{RelationName, Value};

    fn size(rows: u64, change_version: u64) -> FragmentStatistics {
        FragmentStatistics { rows, bytes: rows * 10, change_version }
    }

    /// Returns a sample of 1,000 rows that took 0.1 seconds.
    fn sample(sampled_rows: usize, value_bytes: usize) -> Sample {
        let sample = vec![vec![Value::Bytea(vec![0; value_bytes])]; sampled_rows].into();
        let statistics = TableStatistics { rows: 1000, sample, ..TableStatistics::default() };
        Sample {
            bytes: statistics.bytes(),
            statistics: Arc::new(statistics),
            generation: 1,
            reported: size(1000, 1),
            collected_at: Instant::now(),
            duration: Duration::from_millis(100),
        }
    }

    #[test]
    fn larger_changes_are_sampled_sooner() {
        let sample = sample(0, 0);
        let is_due = |size, seconds| sample.is_due(size, sample.collected_at + Duration::from_secs(seconds));
        let delays = [size(20_000, 2), size(2000, 2), size(0, 2), size(1001, 2), size(1000, 2), size(1000, 1)]
            .map(|size| (0..1000).find(|seconds| is_due(size, *seconds)));
        assert_eq!(delays, [Some(0), Some(5), Some(5), Some(50), Some(300), None]);
    }

    #[test]
    fn samples_shrink_when_there_are_many_tables() {
        let mut entries = HashMap::new();
        for id in 0..40 {
            let table = Arc::new(Table::new(RelationId(id), RelationName::public("t"), Vec::new()));
            counted_entry(&mut entries, &table, size(1000, 1)).sample = Some(sample(1000, 4000));
            limit_samples(&mut entries);
        }
        let samples: Vec<&Sample> = entries.values().filter_map(|entry| entry.sample.as_ref()).collect();
        assert_eq!(samples.len(), 40);
        assert!(samples.iter().map(|sample| sample.statistics.bytes()).sum::<usize>() <= MAX_SAMPLE_BYTES);
        assert!(samples.iter().all(|sample| sample.statistics.sample.len() >= 250));
    }
}
