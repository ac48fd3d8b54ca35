//! What this node's transactions ask of each fragment.
//!
//! Invariants: there is one meter for each fragment of the catalog in force, of bounded size; most operations cost a look-up and an atomic addition.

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

/// The length of a period. Rates and samples are those of the running period and the one before.
pub(crate) const PERIOD: Duration = Duration::from_secs(5);

/// A rate is taken over this time at least: the first operations of a new fragment are no storm.
const SHORTEST: Duration = Duration::from_secs(1);

/// The meters of a node.
#[derive(Default)]
pub(crate) struct Meters(ArcSwap<BTreeMap<FragmentId, Arc<Meter>>>);

/// What a node tells of a fragment.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Reading {
    pub(crate) fragment: FragmentId,
    pub(crate) operations: u64,
    pub(crate) per_second: f64,
    pub(crate) heavy: Vec<(Key, u64)>,
    /// Keys of late, in the order of their operations, each with the operations per second that it stands for.
    pub(crate) sample: Vec<(Key, f64)>,
}

struct Meter {
    table: RelationId,
    operations: AtomicU64,
    /// The number of the running period's first operation.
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

    /// Counts operations, and asks for the keys of the few that are looked at.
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
    /// Has a meter for each fragment of a catalog, and no other.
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

    /// Counts anew.
    pub(crate) fn reset(&self) {
        self.0.rcu(|known| known.iter().map(|(id, meter)| (*id, Meter::new(meter.table))).collect::<BTreeMap<_, _>>());
    }

    /// Of the fragments that were used: those of some tables, with samples; or all, without.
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

    /// A row is asked for by the table's key.
    pub(crate) fn count_key(&self, table: &Table, at: usize, key: &[Value]) {
        self.count(table, at, 1, |_| fragmentation_key(table, &table.key, key));
    }

    /// A fragment is scanned, by Atoll or within a query of its site.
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

    /// Rows are written.
    pub(crate) fn count_changes(&self, table: &Table, at: usize, changes: &[RowChange]) {
        self.count(table, at, changes.len(), |n| {
            let (RowChange::Insert(row) | RowChange::Update { new: row, .. } | RowChange::Delete(row)) = &changes[n];
            let positions = table.fragmentation_positions();
            (!positions.is_empty()).then(|| positions.into_iter().map(|at| row[at].clone()).collect())
        });
    }
}

/// The fragmentation key among values of some columns, if it is there.
fn fragmentation_key(table: &Table, columns: &[ColumnId], values: &[Value]) -> Option<Key> {
    let value = |at: usize| values.get(columns.iter().position(|c| *c == table.columns[at].id)?).cloned();
    table.fragmentation_positions().into_iter().map(value).collect::<Option<Key>>().filter(|key| !key.is_empty())
}
