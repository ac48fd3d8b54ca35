//! Background jobs: running consumers, refreshing materialized views, and deleting expired data.
//!
//! Invariant: each job is an ordinary transaction with its owner's privileges, so it is atomic. Only the cluster's
//! coordinator runs jobs, because runs on several nodes would conflict.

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

use crate::session::EngineShared;
use atoll_model::{Catalog, Error, RelationId};
use consumer_stats::ConsumerStats;
use metrics::describe_counter;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// Placeholder IDs in the set of running jobs, for the jobs that do not belong to one relation.
const RETENTION_JOB: RelationId = RelationId(0);
const BLOB_SWEEP_JOB: RelationId = RelationId(1);

/// Interval between checks for jobs to start.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// State shared between sessions and background jobs.
#[derive(Default)]
pub(crate) struct Jobs {
    /// Notified when new events are committed.
    events_committed: Arc<Notify>,
    /// The last error of each failing job. A consumer's key is the ID of its queue table.
    errors: Mutex<BTreeMap<RelationId, String>>,
    /// The inputs of each materialized view at its last refresh.
    refresh_inputs: Mutex<BTreeMap<RelationId, refresh::RefreshInputs>>,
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

    fn record_success(&self, id: RelationId) {
        self.errors.lock().remove(&id);
    }

    /// Records a job's error. Returns true if the error should be logged: it differs from the job's previous error and
    /// is not a transient conflict.
    fn record_failure(&self, id: RelationId, error: &Error) -> bool {
        let text = error.to_string();
        let is_new = self.errors.lock().insert(id, text.clone()).is_none_or(|last| last != text);
        is_new && !error.kind().sqlstate().starts_with("40")
    }
}

/// Spawns a job unless it is already running. Returns true if it was spawned.
fn spawn_unless_running(
    running: &Arc<Mutex<BTreeSet<RelationId>>>,
    id: RelationId,
    job: impl Future<Output = ()> + Send + 'static,
) -> bool {
    let is_new = running.lock().insert(id);
    if is_new {
        let running = running.clone();
        tokio::spawn(async move {
            job.await;
            running.lock().remove(&id);
        });
    }
    is_new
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
pub(crate) async fn run(engine: Weak<EngineShared>) {
    describe_counter!("atoll_cache_hits_total", "Queries served from the result cache");
    describe_counter!("atoll_cache_misses_total", "Cacheable queries that were not found in the result cache");
    describe_counter!(
        "atoll_refresh_fragments_total",
        "Fragments that materialized view refreshes have scanned, or whose cached partial result they have reused"
    );
    let mut previous_catalog = Arc::new(Catalog::initial());
    let running: Arc<Mutex<BTreeSet<RelationId>>> = Arc::default();
    let (mut last_retention_run, mut last_blob_sweep, mut catalog_version) = (Instant::now(), None::<Instant>, None);
    loop {
        {
            let Some(engine) = engine.upgrade() else { return };
            let catalog = engine.cluster.catalog();
            log_disabled_endpoints(&mut previous_catalog, &catalog);
            engine.statement_stats.history.tick(crate::clock::now());
            if catalog_version.replace(catalog.version) != Some(catalog.version) {
                engine.statement_stats.retain(&catalog);
                engine.jobs.consumers.retain(&catalog);
                engine.jobs.errors.lock().retain(|id, _| catalog.tables.contains_key(id));
            }
            if let Ok(services) = engine.external.services() {
                services.retain(&catalog.services.values().map(|site| &**site).collect::<Vec<_>>());
            }
            if engine.cluster.is_cluster_coordinator() {
                let weak = Arc::downgrade(&engine);
                for id in catalog.consumers.keys().copied() {
                    spawn_unless_running(&running, id, consumer::run_consumer(weak.clone(), id));
                }
                for id in refresh::due(&catalog) {
                    spawn_unless_running(&running, id, refresh::refresh(weak.clone(), id));
                }
                if last_blob_sweep.is_none_or(|last_blob_sweep| last_blob_sweep.elapsed() > blobs::SWEEP_INTERVAL)
                    && spawn_unless_running(&running, BLOB_SWEEP_JOB, blobs::sweep(engine.clone()))
                {
                    last_blob_sweep = Some(Instant::now());
                }
                if last_retention_run.elapsed() > retention::RETENTION_INTERVAL
                    && spawn_unless_running(&running, RETENTION_JOB, retention::apply(engine))
                {
                    last_retention_run = Instant::now();
                }
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
