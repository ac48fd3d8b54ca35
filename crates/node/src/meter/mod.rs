//! Counts the operations of this node's transactions on each fragment.
//!
//! Invariants: each fragment of the current catalog has one meter of bounded size. Most operations cost one lookup and
//! one atomic addition.

mod sketch;

pub(crate) use sketch::TOLD;

use crate::rows::{Key, same};
use arc_swap::ArcSwap;
use atoll_model::{Catalog, ColumnId, FragmentId, RelationId, Table, Value};
use atoll_ports::site::{RowChange, ScanRequest};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sketch::{Heavy, LARGEST, Sample};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// Length of a measurement period. Rates and samples cover the current period and the previous one.
pub(crate) const PERIOD: Duration = Duration::from_secs(5);

/// Minimum time over which a rate is computed, so that the first operations on a new fragment do not look like a spike.
const SHORTEST: Duration = Duration::from_secs(1);

/// A node's load meters, by fragment.
#[derive(Default)]
pub(crate) struct Meters(ArcSwap<BTreeMap<FragmentId, Arc<Meter>>>);

/// One node's load statistics for a fragment.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Reading {
    pub(crate) fragment: FragmentId,
    pub(crate) operations: u64,
    pub(crate) per_second: f64,
    pub(crate) heavy: Vec<(Key, u64)>,
    /// Recently used keys in operation order, each with the operations per second that it represents.
    pub(crate) sample: Vec<(Key, f64)>,
}

struct Meter {
    table: RelationId,
    operations: AtomicU64,
    /// The sequence number of the current period's first operation.
    first: AtomicU64,
    keys: Mutex<Keys>,
}

struct Keys {
    heavy: Heavy,
    before: Period,
    running: Period,
}

struct Period {
    began: Instant,
    first: u64,
    sample: Sample,
}

impl Period {
    fn new(first: u64) -> Period {
        Period { began: Instant::now(), first, sample: Sample::default() }
    }
}

impl Meter {
    fn new(table: RelationId) -> Arc<Meter> {
        let keys = Keys { heavy: Heavy::default(), before: Period::new(0), running: Period::new(0) };
        Arc::new(Meter { table, operations: AtomicU64::new(0), first: AtomicU64::new(0), keys: Mutex::new(keys) })
    }

    /// Counts operations. Calls `key_of` only for the few that are sampled.
    fn count(&self, operations: usize, key_of: impl Fn(usize) -> Option<Key>) {
        let numbers = self.operations.fetch_add(operations as u64, Ordering::Relaxed)..;
        let first = self.first.load(Ordering::Relaxed);
        for (at, number) in (0..operations).zip(numbers) {
            let (weight, place) = (Heavy::weight(number), Sample::place(number, first));
            if weight.is_none() && place.is_none() {
                continue;
            }
            let Some(key) = key_of(at).filter(|key| key.iter().map(Value::size).sum::<usize>() <= LARGEST) else {
                continue;
            };
            let mut keys = self.keys.lock();
            if let Some(weight) = weight {
                keys.heavy.add(&key, weight);
            }
            if let Some(place) = place {
                keys.running.sample.put(place, number, key);
            }
        }
    }

    fn begin_period(&self) {
        let mut keys = self.keys.lock();
        let first = self.operations.load(Ordering::Relaxed);
        self.first.store(first, Ordering::Relaxed);
        keys.before = std::mem::replace(&mut keys.running, Period::new(first));
    }

    fn read(&self, fragment: FragmentId, with_sample: bool) -> Option<Reading> {
        let keys = self.keys.lock();
        let Keys { heavy, before, running } = &*keys;
        let operations = Some(self.operations.load(Ordering::Relaxed)).filter(|operations| *operations > 0)?;
        let rate = |from: u64, to: u64| (to - from) as f64 / before.began.elapsed().max(SHORTEST).as_secs_f64();
        let mut sample = vec![];
        if with_sample {
            sample.extend(before.sample.weighted(rate(before.first, running.first)));
            sample.extend(running.sample.weighted(rate(running.first, operations)));
        }
        Some(Reading {
            fragment,
            operations,
            per_second: rate(before.first, operations),
            heavy: heavy.heaviest(),
            sample,
        })
    }
}

impl Meters {
    /// Creates and removes meters to match the fragments of `catalog`.
    pub(crate) fn follow(&self, catalog: &Catalog) {
        self.0.rcu(|known| {
            let fragments = catalog.tables.values().flat_map(|table| table.fragments.iter().map(|f| (table.id, f.id)));
            let meter = |(table, id)| (id, known.get(&id).cloned().unwrap_or_else(|| Meter::new(table)));
            fragments.map(meter).collect::<BTreeMap<_, _>>()
        });
    }

    /// Starts a new measurement period in every meter.
    pub(crate) fn begin_period(&self) {
        self.0.load().values().for_each(|meter| meter.begin_period());
    }

    /// Resets all counters.
    pub(crate) fn reset(&self) {
        self.0.rcu(|known| known.iter().map(|(id, meter)| (*id, Meter::new(meter.table))).collect::<BTreeMap<_, _>>());
    }

    /// Returns the readings of the used fragments: with samples for the given tables, or without samples for all
    /// tables.
    pub(crate) fn read(&self, tables: Option<&[RelationId]>) -> Vec<Reading> {
        let meters = self.0.load();
        let wanted = meters.iter().filter(|(_, meter)| tables.is_none_or(|tables| tables.contains(&meter.table)));
        wanted.filter_map(|(id, meter)| meter.read(*id, tables.is_some())).collect()
    }

    fn count(&self, table: &Table, at: usize, operations: usize, key_of: impl Fn(usize) -> Option<Key>) {
        let meters = self.0.load();
        if let Some(meter) = table.fragments.get(at).and_then(|fragment| meters.get(&fragment.id)) {
            meter.count(operations, key_of);
        }
    }

    /// Counts a lookup by primary key.
    pub(crate) fn count_key(&self, table: &Table, at: usize, key: &[Value]) {
        self.count(table, at, 1, |_| fragmentation_key(table, &table.key, key));
    }

    /// Counts a scan of a fragment, by Atoll or as part of a query pushed down to its site.
    pub(crate) fn count_scan(&self, table: &Table, at: usize, request: Option<&ScanRequest>) {
        self.count(table, at, 1, |_| {
            let ScanRequest { index, range, .. } = request?;
            let columns = index.map_or(Some(&table.key), |id| table.index(id).map(|index| &index.columns))?;
            let of = |bound: &Bound<Key>| match bound {
                Bound::Included(values) | Bound::Excluded(values) => fragmentation_key(table, columns, values),
                Bound::Unbounded => None,
            };
            let upper = of(&range.upper)?;
            of(&range.lower).filter(|lower| same(lower, &upper))
        });
    }

    /// Counts row writes.
    pub(crate) fn count_changes(&self, table: &Table, at: usize, changes: &[RowChange]) {
        self.count(table, at, changes.len(), |n| {
            let (RowChange::Insert(row) | RowChange::Update { new: row, .. } | RowChange::Delete(row)) = &changes[n];
            let positions = table.fragmentation_positions();
            (!positions.is_empty()).then(|| positions.into_iter().map(|at| row[at].clone()).collect())
        });
    }
}

/// Extracts the fragmentation key from the values of `columns`, if they include it.
fn fragmentation_key(table: &Table, columns: &[ColumnId], values: &[Value]) -> Option<Key> {
    let value = |at: usize| values.get(columns.iter().position(|c| *c == table.columns[at].id)?).cloned();
    table.fragmentation_positions().into_iter().map(value).collect::<Option<Key>>().filter(|key| !key.is_empty())
}
