//! Background jobs: running consumers, refreshing materialized views, and deleting expired data.
//!
//! Invariant: each job is an ordinary transaction with its owner's privileges, so it is atomic. Only the cluster's
//! coordinator runs jobs, because runs on several nodes would conflict. The exception is [`temporary`].

mod backups;
mod batch;
mod blob_presence;
mod blobs;
mod change_log;
mod changefeed;
mod consumer;
mod events;
mod internal;
mod program;
mod refresh;
mod retention;
mod subscription;
mod temporary;

use crate::shared::EngineShared;
use atoll_model::{Catalog, RelationId};
use atoll_ports::monitor::LocalMonitor as _;
use atoll_query::clock;
use metrics::describe_counter;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// Placeholder IDs in the set of running jobs, for the jobs that do not belong to one relation.
const RETENTION_JOB: RelationId = RelationId(0);
const BLOB_SWEEP_JOB: RelationId = RelationId(1);

/// Interval between checks for jobs to start.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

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
    tokio::spawn(temporary::run(engine.clone()));
    tokio::spawn(backups::run(engine.clone()));
    tokio::spawn(change_log::run(engine.clone()));
    let mut previous_catalog = Arc::new(Catalog::initial());
    let running: Arc<Mutex<BTreeSet<RelationId>>> = Arc::default();
    let (mut last_retention_run, mut last_blob_sweep, mut catalog_version) = (Instant::now(), None::<Instant>, None);
    loop {
        {
            let Some(engine) = engine.upgrade() else { return };
            let catalog = engine.cluster.catalog();
            log_disabled_endpoints(&mut previous_catalog, &catalog);
            engine.statement_stats.history.tick(clock::now(), &engine.resources());
            if catalog_version.replace(catalog.version) != Some(catalog.version) {
                engine.statement_stats.retain(&catalog);
                engine.jobs.retain(&catalog);
            }
            if let Ok(services) = engine.external.services() {
                services.retain(&catalog.services.values().map(|site| &**site).collect::<Vec<_>>());
            }
            if engine.cluster.is_cluster_coordinator() {
                let weak = Arc::downgrade(&engine);
                for id in catalog.consumers.keys().copied() {
                    spawn_unless_running(&running, id, consumer::run_consumer(weak.clone(), id));
                }
                for id in catalog.changefeeds.keys().copied() {
                    spawn_unless_running(&running, id, changefeed::run(weak.clone(), id));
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
