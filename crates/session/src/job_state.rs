//! The metrics of the consumers and changefeeds that run on this node. The [`supervisor`] has their errors.
//!
//! Invariant: a dropped consumer is not reported. The process-wide metrics recorder cannot remove a series, so consumer
//! metrics are stored here and rendered for each scrape.

use atoll_model::{Catalog, Consumer, RelationId};
use atoll_ports::changefeed::FeedMetrics;
use atoll_ports::session::ConsumerMetrics;
use atoll_ports::supervisor::{self, JobId};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::Notify;

/// State shared between sessions and background jobs.
#[derive(Default)]
pub(crate) struct Jobs {
    /// Notified when new events are committed.
    pub(crate) events_committed: Arc<Notify>,
    /// The metrics of changefeeds.
    pub(crate) changefeeds: Mutex<BTreeMap<RelationId, FeedMetrics>>,
    /// The metrics of consumers.
    pub(crate) consumers: ConsumerStats,
}

impl Jobs {
    /// Wakes the consumers after events have been committed.
    pub(crate) fn wake(&self) {
        self.events_committed.notify_waiters();
    }

    /// Returns the metrics of the changefeeds in the catalog.
    pub(crate) fn changefeed_metrics(&self, catalog: &Catalog) -> Vec<FeedMetrics> {
        let jobs = supervisor::jobs();
        let all = self.changefeeds.lock();
        let metrics = |id: &RelationId| {
            let mut metrics = all.get(id)?.clone();
            metrics.is_failing |= JobId::of(JobId::CHANGEFEED, *id).error_in(&jobs).is_some();
            Some(metrics)
        };
        catalog.changefeeds().keys().filter_map(metrics).collect()
    }

    /// Removes the state of the jobs that are no longer in the catalog.
    pub(crate) fn retain(&self, catalog: &Catalog) {
        self.consumers.0.lock().retain(|id, _| catalog.consumers().contains_key(id));
        self.changefeeds.lock().retain(|id, _| catalog.changefeeds().contains_key(id));
    }
}

/// Metrics by consumer id.
#[derive(Default)]
pub(crate) struct ConsumerStats(Mutex<BTreeMap<RelationId, ConsumerMetrics>>);

impl ConsumerStats {
    pub(crate) fn update(&self, consumer: &Consumer, change: impl FnOnce(&mut ConsumerMetrics)) {
        let new = || ConsumerMetrics { name: consumer.definition.name.clone(), ..ConsumerMetrics::default() };
        change(self.0.lock().entry(consumer.id).or_insert_with(new));
    }

    /// Returns the metrics of the consumers in the catalog.
    pub(crate) fn snapshot(&self, catalog: &Catalog) -> Vec<ConsumerMetrics> {
        let jobs = supervisor::jobs();
        let all = self.0.lock();
        let metrics = |id: &RelationId| {
            let failing = JobId::of(JobId::CONSUMER, *id).error_in(&jobs).is_some();
            Some(ConsumerMetrics { failing, ..all.get(id)?.clone() })
        };
        catalog.consumers().keys().filter_map(metrics).collect()
    }
}
