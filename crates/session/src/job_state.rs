//! The state of the background jobs that run on this node: their errors, inputs and metrics.
//!
//! Invariant: a dropped consumer is not reported. The process-wide metrics recorder cannot remove a series, so consumer
//! metrics are stored here and rendered for each scrape.

use atoll_model::{Catalog, Consumer, Error, FragmentId, RelationId};
use atoll_ports::changefeed::FeedMetrics;
use atoll_ports::session::ConsumerMetrics;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::Notify;

/// State shared between sessions and background jobs.
#[derive(Default)]
pub(crate) struct Jobs {
    /// Notified when new events are committed.
    pub(crate) events_committed: Arc<Notify>,
    /// The last error of each failing job. A consumer's key is the ID of its queue table.
    errors: Mutex<BTreeMap<RelationId, String>>,
    /// The inputs of each materialized view at its last refresh.
    pub(crate) refresh_inputs: Mutex<BTreeMap<RelationId, RefreshInputs>>,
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

    /// Returns the last error of a failing job, if this node has recorded one.
    pub(crate) fn last_error(&self, id: RelationId) -> Option<String> {
        self.errors.lock().get(&id).cloned()
    }

    /// Removes the state of the jobs that are no longer in the catalog.
    pub(crate) fn retain(&self, catalog: &Catalog) {
        self.consumers.0.lock().retain(|id, _| catalog.consumers.contains_key(id));
        self.changefeeds.lock().retain(|id, _| catalog.changefeeds.contains_key(id));
        self.errors.lock().retain(|id, _| catalog.tables.contains_key(id));
    }

    pub(crate) fn record_success(&self, id: RelationId) {
        self.errors.lock().remove(&id);
    }

    /// Records a job's error. Returns true if the error should be logged: it differs from the job's previous error and
    /// is not a transient conflict.
    pub(crate) fn record_failure(&self, id: RelationId, error: &Error) -> bool {
        let text = error.to_string();
        let is_new = self.errors.lock().insert(id, text.clone()).is_none_or(|last| last != text);
        is_new && !error.kind().sqlstate().starts_with("40")
    }
}

/// A fingerprint of the inputs of a view's query.
#[derive(PartialEq, Eq)]
pub(crate) struct RefreshInputs {
    /// The modification counter of each fragment that the query reads.
    pub(crate) versions: Vec<(FragmentId, u64)>,
    /// The text of the query and of the views that it uses.
    pub(crate) queries: Vec<String>,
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
        let all = self.0.lock();
        catalog.consumers.keys().filter_map(|id| all.get(id).cloned()).collect()
    }
}
