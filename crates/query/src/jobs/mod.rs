//! Background jobs: running consumers, refreshing materialized views, and deleting expired data.
//!
//! Invariant: each job is an ordinary transaction with its owner's privileges, so it is atomic. Only the coordinator
//! runs jobs, because concurrent runs would conflict.

mod batch;
pub(crate) mod batch_plan;
mod blob_presence;
pub(crate) mod blobs;
mod consumer;
mod consumer_stats;
pub(crate) mod offsets;
mod refresh;
mod retention;
mod subscription;

use crate::session::Shared;
use atoll_model::{Catalog, Error, RelationId};
use consumer_stats::ConsumerStats;
use metrics::describe_counter;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// Placeholder ID in the set of running jobs, for a job that does not belong to one relation.
const CLEANING: RelationId = RelationId(0);
const BLOBS: RelationId = RelationId(1);

/// Interval between checks for jobs to start.
const PERIOD: Duration = Duration::from_millis(250);

/// State shared between sessions and background jobs.
#[derive(Default)]
pub(crate) struct Jobs {
    /// Notified when new events are committed.
    arrived: Arc<Notify>,
    /// The last error of each failing job. A consumer is keyed by its table of pending events.
    troubles: Mutex<BTreeMap<RelationId, String>>,
    /// The inputs of each materialized view at its last refresh.
    read: Mutex<BTreeMap<RelationId, refresh::Read>>,
    /// The metrics of consumers.
    pub(crate) consumers: ConsumerStats,
}

impl Jobs {
    /// Wakes the consumers after events have been committed.
    pub(crate) fn wake(&self) {
        self.arrived.notify_waiters();
    }

    /// Returns the last error of a failing job, if this node has recorded one.
    pub(crate) fn trouble(&self, of: RelationId) -> Option<String> {
        self.troubles.lock().get(&of).cloned()
    }

    fn works(&self, of: RelationId) {
        self.troubles.lock().remove(&of);
    }

    /// Records a job's error. Returns true if it should be logged: it is new, and it is not a transient conflict.
    fn fails(&self, of: RelationId, error: &Error) -> bool {
        let text = error.to_string();
        let is_new = self.troubles.lock().insert(of, text.clone()).is_none_or(|last| last != text);
        is_new && !error.kind().sqlstate().starts_with("40")
    }
}

/// Spawns a job unless it is already running. Returns true if it was spawned.
fn start(
    working: &Arc<Mutex<BTreeSet<RelationId>>>,
    id: RelationId,
    job: impl Future<Output = ()> + Send + 'static,
) -> bool {
    let begins = working.lock().insert(id);
    if begins {
        let working = working.clone();
        tokio::spawn(async move {
            job.await;
            working.lock().remove(&id);
        });
    }
    begins
}

/// Logs the endpoints that have become disabled since the `previous` catalog, then sets `previous` to `current`.
fn log_disabled_endpoints(previous: &mut Arc<Catalog>, current: &Arc<Catalog>) {
    if !Arc::ptr_eq(previous, current) {
        for warning in current.newly_disabled_endpoints(previous) {
            tracing::warn!("{warning}");
        }
        *previous = current.clone();
    }
}

/// Schedules background jobs until the engine is dropped.
pub(crate) async fn run(engine: Weak<Shared>) {
    describe_counter!("atoll_cache_hits_total", "Queries served from the result cache");
    describe_counter!("atoll_cache_misses_total", "Cacheable queries that were not found in the result cache");
    describe_counter!(
        "atoll_refresh_fragments_total",
        "Fragments that a refresh has read, or whose partial result it has reused"
    );
    let mut previous_catalog = Arc::new(Catalog::initial());
    let working: Arc<Mutex<BTreeSet<RelationId>>> = Arc::default();
    let (mut cleaned, mut swept, mut known) = (Instant::now(), None::<Instant>, None);
    loop {
        {
            let Some(engine) = engine.upgrade() else { return };
            let catalog = engine.cluster.catalog();
            log_disabled_endpoints(&mut previous_catalog, &catalog);
            engine.tallies.history.tick(crate::clock::now());
            if known.replace(catalog.version) != Some(catalog.version) {
                engine.tallies.retain(&catalog);
                engine.jobs.consumers.retain(&catalog);
                engine.jobs.troubles.lock().retain(|id, _| catalog.tables.contains_key(id));
            }
            if let Ok(services) = engine.outside.services() {
                services.retain(&catalog.services.values().map(|site| &**site).collect::<Vec<_>>());
            }
            if engine.cluster.leads() {
                let weak = Arc::downgrade(&engine);
                for id in catalog.consumers.keys().copied() {
                    start(&working, id, consumer::work(weak.clone(), id));
                }
                for id in refresh::due(&catalog) {
                    start(&working, id, refresh::refresh(weak.clone(), id));
                }
                if swept.is_none_or(|swept| swept.elapsed() > blobs::PERIOD)
                    && start(&working, BLOBS, blobs::sweep(engine.clone()))
                {
                    swept = Some(Instant::now());
                }
                if cleaned.elapsed() > retention::PERIOD && start(&working, CLEANING, retention::apply(engine)) {
                    cleaned = Instant::now();
                }
            }
        }
        tokio::time::sleep(PERIOD).await;
    }
}
