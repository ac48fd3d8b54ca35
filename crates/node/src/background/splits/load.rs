//! The load on a fragment across all nodes, and analysis of its key distribution.
//!
//! Invariant: load measurements are advisory. Unresponsive nodes are omitted, and correctness never depends on them.

use crate::cluster::term::NodeRequest;
use crate::rows::{Key, compare_keys, same_values};
use crate::shared::context::NodeContext;
use crate::shared::meter::{LoadReading, TOP_KEYS};
use atoll_model::{FragmentId, Fragmentation, NodeId, RelationId, Table, Value};
use atoll_ports::cpu::{self, CpuCounters};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Minimum number of keys for a sample to be meaningful.
const MIN_SAMPLE_SIZE: usize = 16;

/// Share of the load above which a single key is dominant.
const DOMINANT_SHARE: f64 = 0.75;

/// The fraction of consecutive key pairs in a sample that must be increasing for the access pattern to count as
/// ascending.
const ASCENDING_SHARE: f64 = 0.9;

/// The load on a fragment, or on a set of co-located fragments.
#[derive(Clone, Debug, Default)]
pub(super) struct Load {
    pub(super) operations: u64,
    pub(super) per_second: f64,
    /// The most frequent keys, in descending order of frequency.
    pub(super) top_keys: Vec<(Key, u64)>,
    /// Recently used keys with their weights. The keys from each node are in operation order.
    pub(super) sample: Vec<(Key, f64)>,
}

impl Load {
    fn add(&mut self, other: Load) {
        self.operations += other.operations;
        self.per_second += other.per_second;
        for (key, count) in other.top_keys {
            match self.top_keys.iter_mut().find(|(existing, _)| same_values(existing, &key)) {
                Some((_, existing)) => *existing += count,
                None => self.top_keys.push((key, count)),
            }
        }
        self.top_keys.sort_by_key(|(_, count)| Reverse(*count));
        self.top_keys.truncate(TOP_KEYS);
        self.sample.extend(other.sample);
    }

    /// Returns the key that dominates the recent load, or the total load if the sample is too small.
    pub(super) fn dominant_key(&self) -> Option<Key> {
        if self.sample.len() < MIN_SAMPLE_SIZE {
            let (key, count) = self.top_keys.first()?;
            return (*count as f64 >= DOMINANT_SHARE * self.operations as f64).then(|| key.clone());
        }
        let keys = sum_by_key(&self.sample);
        let total: f64 = keys.iter().map(|(_, weight)| weight).sum();
        keys.into_iter().find(|(_, weight)| *weight >= DOMINANT_SHARE * total).map(|(key, _)| key.clone())
    }

    /// Returns the weighted median key of the recent load.
    pub(super) fn median_key(&self) -> Option<Key> {
        if self.sample.len() < MIN_SAMPLE_SIZE { None } else { weighted_median(&self.sample) }
    }

    /// Returns true if later operations use greater keys, so that the upper half of a split range would get all of
    /// them.
    pub(super) fn is_ascending(&self) -> bool {
        let steps = self.sample.windows(2).map(|pair| compare_keys(&pair[0].0, &pair[1].0)).filter(|step| step.is_ne());
        let (up, total) = steps.fold((0, 0), |(up, total), step| (up + usize::from(step.is_lt()), total + 1));
        total >= MIN_SAMPLE_SIZE && up as f64 >= ASCENDING_SHARE * total as f64
    }
}

/// Returns the distinct keys in order, with their summed weights. Omits keys that contain NULL, which are in no range.
fn sum_by_key(keys: &[(Key, f64)]) -> Vec<(&Key, f64)> {
    let mut keys: Vec<&(Key, f64)> = keys.iter().filter(|(key, _)| !key.iter().any(Value::is_null)).collect();
    keys.sort_by(|a, b| compare_keys(&a.0, &b.0));
    let equal = keys.chunk_by(|a, b| same_values(&a.0, &b.0));
    equal.map(|equal| (&equal[0].0, equal.iter().map(|(_, weight)| weight).sum())).collect()
}

/// Returns the key that divides the weight most evenly, with at least one key below it.
pub(super) fn weighted_median(keys: &[(Key, f64)]) -> Option<Key> {
    let keys = sum_by_key(keys);
    let half = keys.iter().map(|(_, weight)| weight).sum::<f64>() / 2.0;
    let candidates = keys.windows(2).scan(0.0, |below, pair| {
        *below += pair[0].1;
        Some((pair[1].0, (*below - half).abs()))
    });
    candidates.min_by(|a, b| a.1.total_cmp(&b.1)).map(|(key, _)| key.clone())
}

/// Returns true unless one key dominates a sample, so that a split would leave most of its weight in one half.
pub(super) fn is_divisible(keys: &[(Key, f64)]) -> bool {
    let total: f64 = keys.iter().map(|(_, weight)| weight).sum();
    let weights: Vec<f64> = sum_by_key(keys).into_iter().map(|(_, weight)| weight).collect();
    // The keys that contain NULL may all be equal.
    let with_null = total - weights.iter().sum::<f64>();
    weights.into_iter().chain([with_null]).all(|weight| weight < DOMINANT_SHARE * total)
}

/// Returns this node's response to [`NodeRequest::CpuCounters`].
pub(crate) fn cpu_counters(node: &NodeContext) -> Vec<(NodeId, CpuCounters)> {
    Vec::from_iter(cpu::read().map(|counters| (node.coordinator.me().node, counters)))
}

/// Collects the load from all nodes: with samples for the given tables, or without samples for all tables.
pub(super) async fn gather(node: &Arc<NodeContext>, tables: Option<Vec<RelationId>>) -> BTreeMap<FragmentId, Load> {
    let local = node.meters.read(tables.as_deref());
    let mut loads: BTreeMap<FragmentId, Load> = BTreeMap::new();
    for reading in node.role.gather_from_peers(local, &NodeRequest::Loads(tables)).await {
        let LoadReading { fragment, operations, per_second, top_keys, sample } = reading;
        loads.entry(fragment).or_default().add(Load { operations, per_second, top_keys, sample });
    }
    loads
}

/// Returns the combined load of co-located tables, by fragment position.
pub(super) async fn co_located_loads(node: &Arc<NodeContext>, tables: &[Arc<Table>]) -> Vec<Load> {
    let mut gathered = gather(node, Some(tables.iter().map(|table| table.id).collect())).await;
    let mut loads = vec![Load::default(); tables.first().map_or(0, |root| root.fragments.len())];
    for table in tables {
        // For a table that is placed by looking up its parent row, the sampled keys identify parent rows and are not
        // fragmentation keys, so ignore them.
        let has_other_keys = matches!(table.fragmentation, Fragmentation::Derived { direct: false, .. });
        for (sum, fragment) in loads.iter_mut().zip(&table.fragments) {
            let load = gathered.remove(&fragment.id).unwrap_or_default();
            sum.add(if has_other_keys { Load { top_keys: vec![], sample: vec![], ..load } } else { load });
        }
    }
    loads
}
