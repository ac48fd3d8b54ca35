//! The metrics of the consumers that run on this node.
//!
//! Invariant: a dropped consumer is not reported. The process-wide metrics recorder cannot remove a series, so these
//! values are stored here and rendered for each scrape.

use atoll_model::{Catalog, Consumer, RelationId};
use atoll_ports::session::ConsumerMetrics;
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// Metrics by consumer id.
#[derive(Default)]
pub(crate) struct ConsumerStats(Mutex<BTreeMap<RelationId, ConsumerMetrics>>);

impl ConsumerStats {
    pub(super) fn update(&self, consumer: &Consumer, change: impl FnOnce(&mut ConsumerMetrics)) {
        let new = || ConsumerMetrics { name: consumer.definition.name.clone(), ..ConsumerMetrics::default() };
        change(self.0.lock().entry(consumer.id).or_insert_with(new));
    }

    /// Removes the metrics of consumers that are no longer in the catalog.
    pub(super) fn retain(&self, catalog: &Catalog) {
        self.0.lock().retain(|id, _| catalog.consumers.contains_key(id));
    }

    /// Returns the metrics of the consumers in the catalog.
    pub(crate) fn snapshot(&self, catalog: &Catalog) -> Vec<ConsumerMetrics> {
        let all = self.0.lock();
        catalog.consumers.keys().filter_map(|id| all.get(id).cloned()).collect()
    }
}
