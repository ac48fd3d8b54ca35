//! The load of a fragment over all nodes, and what its keys tell.
//!
//! Invariant: a load is advice: a node that does not answer is left out, and nothing that is right depends on it.

use crate::context::NodeContext;
use crate::meter::{Reading, TOLD};
use crate::rows::{Key, compare_keys, same};
use crate::term::Question;
use atoll_model::{FragmentId, Fragmentation, RelationId, Table, Value};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Keys of a sample below which it tells nothing.
const TELLING: usize = 16;

/// The part of the load with which one key is all that matters.
const DOMINANT: f64 = 0.75;

/// The part of a sample's steps that go up, with which the load moves along the key.
const ASCENDING: f64 = 0.9;

/// What is asked of a fragment, or of those that correspond to each other.
#[derive(Clone, Debug, Default)]
pub(super) struct Load {
    pub(super) operations: u64,
    pub(super) per_second: f64,
    /// The heaviest keys, the heaviest first.
    pub(super) heavy: Vec<(Key, u64)>,
    /// Keys of late with their weights; those of one node in the order of their operations.
    pub(super) sample: Vec<(Key, f64)>,
}

impl Load {
    fn add(&mut self, other: Load) {
        self.operations += other.operations;
        self.per_second += other.per_second;
        for (key, count) in other.heavy {
            match self.heavy.iter_mut().find(|(known, _)| same(known, &key)) {
                Some((_, known)) => *known += count,
                None => self.heavy.push((key, count)),
            }
        }
        self.heavy.sort_by_key(|(_, count)| Reverse(*count));
        self.heavy.truncate(TOLD);
        self.sample.extend(other.sample);
    }

    /// The key that has most of the load: of late, or else ever.
    pub(super) fn dominant_key(&self) -> Option<Key> {
        if self.sample.len() < TELLING {
            let (key, count) = self.heavy.first()?;
            return (*count as f64 >= DOMINANT * self.operations as f64).then(|| key.clone());
        }
        let keys = summed(&self.sample);
        let all: f64 = keys.iter().map(|(_, weight)| weight).sum();
        keys.into_iter().find(|(_, weight)| *weight >= DOMINANT * all).map(|(key, _)| key.clone())
    }

    /// The key that halves the load of late.
    pub(super) fn halving_key(&self) -> Option<Key> {
        if self.sample.len() < TELLING { None } else { halving(&self.sample) }
    }

    /// Whether later operations are for greater keys, so that the upper heir of a range would have them all.
    pub(super) fn ascends(&self) -> bool {
        let steps = self.sample.windows(2).map(|pair| compare_keys(&pair[0].0, &pair[1].0)).filter(|step| step.is_ne());
        let (up, all) = steps.fold((0, 0), |(up, all), step| (up + usize::from(step.is_lt()), all + 1));
        all >= TELLING && up as f64 >= ASCENDING * all as f64
    }
}

/// Each key once, in order, with all its weight. Those with a NULL have no order, and are in no range.
fn summed(keys: &[(Key, f64)]) -> Vec<(&Key, f64)> {
    let mut keys: Vec<&(Key, f64)> = keys.iter().filter(|(key, _)| !key.iter().any(Value::is_null)).collect();
    keys.sort_by(|a, b| compare_keys(&a.0, &b.0));
    let equal = keys.chunk_by(|a, b| same(&a.0, &b.0));
    equal.map(|equal| (&equal[0].0, equal.iter().map(|(_, weight)| weight).sum())).collect()
}

/// The key below which as nearly half of the weight is as can be, and some of it.
pub(super) fn halving(keys: &[(Key, f64)]) -> Option<Key> {
    let keys = summed(keys);
    let half = keys.iter().map(|(_, weight)| weight).sum::<f64>() / 2.0;
    let cuts = keys.windows(2).scan(0.0, |below, pair| {
        *below += pair[0].1;
        Some((pair[1].0, (*below - half).abs()))
    });
    cuts.min_by(|a, b| a.1.total_cmp(&b.1)).map(|(key, _)| key.clone())
}

/// Asks all nodes: for some tables, with samples; or for all, without.
pub(super) async fn gather(node: &Arc<NodeContext>, tables: Option<Vec<RelationId>>) -> BTreeMap<FragmentId, Load> {
    let own = node.meters.read(tables.as_deref());
    let mut loads: BTreeMap<FragmentId, Load> = BTreeMap::new();
    for reading in node.role.with_others(own, &Question::Loads(tables)).await {
        let Reading { fragment, operations, per_second, heavy, sample } = reading;
        loads.entry(fragment).or_default().add(Load { operations, per_second, heavy, sample });
    }
    loads
}

/// The loads of tables that lie together, by the position of their fragments.
pub(super) async fn together(node: &Arc<NodeContext>, tables: &[Arc<Table>]) -> Vec<Load> {
    let mut gathered = gather(node, Some(tables.iter().map(|table| table.id).collect())).await;
    let mut loads = vec![Load::default(); tables.first().map_or(0, |root| root.fragments.len())];
    for table in tables {
        // Its keys are those of the parent's rows, not those that place them.
        let has_other_keys = matches!(table.fragmentation, Fragmentation::Derived { direct: false, .. });
        for (sum, fragment) in loads.iter_mut().zip(&table.fragments) {
            let load = gathered.remove(&fragment.id).unwrap_or_default();
            sum.add(if has_other_keys { Load { heavy: vec![], sample: vec![], ..load } } else { load });
        }
    }
    loads
}
