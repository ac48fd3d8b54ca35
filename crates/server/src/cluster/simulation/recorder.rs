//! Sums the counters of all nodes in a simulation.
//!
//! Invariant: each increment is taken at most once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use parking_lot::Mutex;

/// The metric that counts the requests between nodes, by service.
pub const REQUESTS: &str = "atoll_cluster_requests_total";
/// The metric that counts flushes, by file.
pub const FLUSHES: &str = "atoll_storage_flushes_total";

#[derive(Clone, Default)]
pub struct CounterRecorder(Arc<Mutex<Counters>>);

/// The counters by their name and the value of their first label.
type Counters = BTreeMap<(String, String), Arc<AtomicU64>>;

impl CounterRecorder {
    /// Records the counters of all threads from now on.
    pub fn install() -> Result<CounterRecorder, String> {
        let recorder = CounterRecorder::default();
        metrics::set_global_recorder(recorder.clone()).map_err(|error| error.to_string())?;
        Ok(recorder)
    }

    /// Resets the counters of a metric, and returns them by their first label.
    pub fn take_by_label(&self, metric: &str) -> BTreeMap<String, u64> {
        let counters = self.0.lock();
        let counted = counters.iter().filter(|((name, _), _)| name == metric);
        counted.map(|((_, label), count)| (label.clone(), count.swap(0, Ordering::Relaxed))).collect()
    }

    /// Resets the counters of a metric, and returns the sum of those whose first label passes `is_counted`.
    pub fn take(&self, metric: &str, is_counted: impl Fn(&str) -> bool) -> u64 {
        self.take_by_label(metric).into_iter().filter(|(label, _)| is_counted(label)).map(|(_, count)| count).sum()
    }
}

impl Recorder for CounterRecorder {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        let label = key.labels().next().map_or("", |label| label.value());
        Counter::from_arc(self.0.lock().entry((key.name().to_owned(), label.to_owned())).or_default().clone())
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}
