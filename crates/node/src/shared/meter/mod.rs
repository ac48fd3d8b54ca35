//! Counts the operations of this node's transactions on each fragment.
//!
//! Invariants: each fragment of the current catalog has one meter of bounded size. Most operations cost one lookup and
//! one atomic addition.

mod sketch;

pub(crate) use sketch::TOP_KEYS;

use crate::rows::{Key, same_values};
use arc_swap::ArcSwap;
use atoll_model::{Catalog, ColumnId, FragmentId, IndexId, PersistentMap, RelationId, Table, Tables, Value};
use atoll_ports::site::{KeyRange, RowChange, ScanRequest};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sketch::{HeavyHitters, MAX_KEY_BYTES, Sample};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// Length of a measurement period. Rates and samples cover the current period and the previous one.
pub(crate) const PERIOD: Duration = Duration::from_secs(5);

/// Minimum time over which a rate is computed, so that the first operations on a new fragment do not look like a spike.
const MIN_RATE_WINDOW: Duration = Duration::from_secs(1);

/// A node's load meters, by fragment.
#[derive(Default)]
pub(crate) struct Meters {
    by_fragment: ArcSwap<PersistentMap<FragmentId, Arc<Meter>>>,
    /// The tables whose fragments have meters.
    tables: Mutex<Tables>,
}

/// One node's load statistics for a fragment.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct LoadReading {
    pub(crate) fragment: FragmentId,
    pub(crate) operations: u64,
    pub(crate) per_second: f64,
    pub(crate) top_keys: Vec<(Key, u64)>,
    /// Recently used keys in operation order, each with the operations per second that it represents.
    pub(crate) sample: Vec<(Key, f64)>,
}

struct Meter {
    table: RelationId,
    operations: AtomicU64,
    /// The sequence number of the current period's first operation.
    first_in_period: AtomicU64,
    keys: Mutex<KeyStats>,
}

struct KeyStats {
    heavy_hitters: HeavyHitters,
    previous: Period,
    current: Period,
}

struct Period {
    started_at: Instant,
    first_operation: u64,
    sample: Sample,
}

impl Period {
    fn new(first_operation: u64) -> Period {
        Period { started_at: Instant::now(), first_operation, sample: Sample::default() }
    }
}

impl Meter {
    fn new(table: RelationId) -> Arc<Meter> {
        let keys =
            KeyStats { heavy_hitters: HeavyHitters::default(), previous: Period::new(0), current: Period::new(0) };
        Arc::new(Meter {
            table,
            operations: AtomicU64::new(0),
            first_in_period: AtomicU64::new(0),
            keys: Mutex::new(keys),
        })
    }

    /// Counts operations. Calls `key_of` only for the few that are sampled.
    fn count(&self, operations: usize, key_of: impl Fn(usize) -> Option<Key>) {
        let numbers = self.operations.fetch_add(operations as u64, Ordering::Relaxed)..;
        let first = self.first_in_period.load(Ordering::Relaxed);
        for (position, number) in (0..operations).zip(numbers) {
            let weight = HeavyHitters::weight(number);
            let slot = Sample::slot_for(number, first);
            if weight.is_none() && slot.is_none() {
                continue;
            }
            let Some(key) = key_of(position).filter(|key| key.iter().map(Value::size).sum::<usize>() <= MAX_KEY_BYTES)
            else {
                continue;
            };
            let mut keys = self.keys.lock();
            if let Some(weight) = weight {
                keys.heavy_hitters.add(&key, weight);
            }
            if let Some(slot) = slot {
                keys.current.sample.put(slot, number, key);
            }
        }
    }

    fn begin_period(&self) {
        let mut keys = self.keys.lock();
        let first = self.operations.load(Ordering::Relaxed);
        self.first_in_period.store(first, Ordering::Relaxed);
        keys.previous = std::mem::replace(&mut keys.current, Period::new(first));
    }

    fn read(&self, fragment: FragmentId, with_sample: bool) -> Option<LoadReading> {
        let keys = self.keys.lock();
        let KeyStats { heavy_hitters, previous, current } = &*keys;
        let operations = Some(self.operations.load(Ordering::Relaxed)).filter(|operations| *operations > 0)?;
        let rate =
            |from: u64, to: u64| (to - from) as f64 / previous.started_at.elapsed().max(MIN_RATE_WINDOW).as_secs_f64();
        let mut sample = vec![];
        if with_sample {
            sample.extend(previous.sample.weighted(rate(previous.first_operation, current.first_operation)));
            sample.extend(current.sample.weighted(rate(current.first_operation, operations)));
        }
        Some(LoadReading {
            fragment,
            operations,
            per_second: rate(previous.first_operation, operations),
            top_keys: heavy_hitters.top_keys(),
            sample,
        })
    }
}

impl Meters {
    /// Creates and removes meters to match the fragments of `catalog`.
    pub(crate) fn apply_catalog(&self, catalog: &Catalog) {
        let mut tables = self.tables.lock();
        let previous = std::mem::replace(&mut *tables, catalog.tables().clone());
        self.by_fragment.rcu(|existing| {
            let mut meters = existing.as_ref().clone();
            for fragment in previous.updated_since(catalog.tables()).flat_map(|(_, old)| &old.fragments) {
                meters.remove(&fragment.id);
            }
            for (id, table) in catalog.tables().updated_since(&previous) {
                for fragment in &table.fragments {
                    meters.insert(fragment.id, existing.get(&fragment.id).cloned().unwrap_or_else(|| Meter::new(*id)));
                }
            }
            meters
        });
    }

    /// Starts a new measurement period in every meter.
    pub(crate) fn begin_period(&self) {
        self.by_fragment.load().values().for_each(|meter| meter.begin_period());
    }

    /// Resets all counters.
    pub(crate) fn reset(&self) {
        self.by_fragment.rcu(|existing| {
            existing.iter().map(|(id, meter)| (*id, Meter::new(meter.table))).collect::<PersistentMap<_, _>>()
        });
    }

    /// Returns the readings of the fragments that have been accessed. If `tables` is given, returns only those of these
    /// tables, with key samples. Otherwise returns all, without samples.
    pub(crate) fn read(&self, tables: Option<&[RelationId]>) -> Vec<LoadReading> {
        let meters = self.by_fragment.load();
        let selected = meters.iter().filter(|(_, meter)| tables.is_none_or(|tables| tables.contains(&meter.table)));
        selected.filter_map(|(id, meter)| meter.read(*id, tables.is_some())).collect()
    }

    fn count(&self, table: &Table, position: usize, operations: usize, key_of: impl Fn(usize) -> Option<Key>) {
        let meters = self.by_fragment.load();
        if let Some(meter) = table.fragments.get(position).and_then(|fragment| meters.get(&fragment.id)) {
            meter.count(operations, key_of);
        }
    }

    /// Counts a lookup by primary key.
    pub(crate) fn count_key(&self, table: &Table, position: usize, key: &[Value]) {
        self.count(table, position, 1, |_| fragmentation_key(table, &table.key, key));
    }

    /// Counts a scan of a fragment, by Atoll or as part of a query pushed down to its site.
    pub(crate) fn count_scan(&self, table: &Table, position: usize, request: Option<&ScanRequest>) {
        match request {
            Some(request) => self.count_ranges(table, position, request.index, std::slice::from_ref(&request.range)),
            None => self.count(table, position, 1, |_| None),
        }
    }

    /// Counts one scan for each range of an index, or of the primary key.
    pub(crate) fn count_ranges(&self, table: &Table, position: usize, index: Option<IndexId>, ranges: &[KeyRange]) {
        self.count(table, position, ranges.len(), |n| {
            let range = &ranges[n];
            let columns = index.map_or(Some(&table.key), |id| table.index(id).map(|index| &index.columns))?;
            let key_of_bound = |bound: &Bound<Key>| match bound {
                Bound::Included(values) | Bound::Excluded(values) => fragmentation_key(table, columns, values),
                Bound::Unbounded => None,
            };
            let upper = key_of_bound(&range.upper)?;
            key_of_bound(&range.lower).filter(|lower| same_values(lower, &upper))
        });
    }

    /// Counts row writes.
    pub(crate) fn count_changes(&self, table: &Table, position: usize, changes: &[RowChange]) {
        self.count(table, position, changes.len(), |n| {
            let (RowChange::Insert(row) | RowChange::Update { new: row, .. } | RowChange::Delete(row)) = &changes[n];
            let positions = table.fragmentation_positions();
            (!positions.is_empty()).then(|| positions.into_iter().map(|position| row[position].clone()).collect())
        });
    }
}

/// Extracts the fragmentation key from the values of `columns`, if they include it.
fn fragmentation_key(table: &Table, columns: &[ColumnId], values: &[Value]) -> Option<Key> {
    let value = |position: usize| values.get(columns.iter().position(|c| *c == table.columns[position].id)?).cloned();
    table.fragmentation_positions().into_iter().map(value).collect::<Option<Key>>().filter(|key| !key.is_empty())
}
