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
mod cron;
mod events;
mod expiry;
mod failover;
mod internal;
mod lock_wait_metric;
mod preparations;
mod program;
mod refresh;
mod replication;
mod retention;
mod rounds;
mod standby;
mod standby_metrics;
mod subscription;
mod temporary;

use crate::shared::EngineShared;
use atoll_model::{Catalog, RelationId, StandbyPhase, Tag, clock};
use atoll_ports::counters;
use atoll_ports::monitor::LocalMonitor as _;
use atoll_ports::scheduler;
use atoll_ports::supervisor::{self, JobHandle, JobId};
use atoll_ports::task::{self, Task};
use atoll_ports::ticks;
use atoll_query::subscriptions;
use metrics::describe_counter;
use rounds::POLL_INTERVAL;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// The pause after the statistics have been matched with the catalog, which visits every table.
const STATISTICS_PAUSE_PER_TABLE: Duration = Duration::from_micros(500);
const MAX_STATISTICS_PAUSE: Duration = Duration::from_secs(10);

/// The jobs that the scheduler has started. They are cancelled with it, so that its restart does not duplicate them.
struct RunningJobs {
    engine: Weak<EngineShared>,
    tasks: BTreeMap<JobId, Task<()>>,
}

impl RunningJobs {
    /// Starts a job unless it is running.
    fn ensure<F>(&mut self, id: JobId, run: impl Fn(Weak<EngineShared>, JobHandle) -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let engine = self.engine.clone();
        let start = move |job| {
            let running = run(engine.clone(), job);
            async move {
                // These jobs run users' statements, which can take any time.
                scheduler::pace(Duration::ZERO).await;
                running.await;
            }
        };
        self.tasks.entry(id).or_insert_with_key(|id| task::spawn(supervisor::supervise(id.clone(), start)));
    }

    /// Starts the jobs that run on a standby too. Each job returns when it is no longer needed.
    fn start_common(&mut self, catalog: &Catalog, is_coordinator: bool) {
        self.tasks.retain(|_, task| !task.is_finished());
        self.ensure("temporary schemas".into(), temporary::run);
        self.ensure("archiving".into(), change_log::run);
        self.ensure("fence".into(), failover::fence::run);
        self.ensure("lock wait metric".into(), lock_wait_metric::run);
        if catalog.is_standby() {
            self.ensure("standby metrics".into(), standby_metrics::run);
        }
        if let Some(standby) = catalog.standby().as_ref().filter(|_| is_coordinator) {
            self.ensure("retention hold".into(), failover::hold::run);
            if standby.phase.follows() {
                self.ensure("standby".into(), standby::run);
            }
            if matches!(standby.phase, StandbyPhase::Promoting(_)) {
                self.ensure("promotion".into(), failover::promotion::run);
            }
        }
    }

    /// Starts the jobs of a primary's coordinator, or cancels them on a standby.
    fn start_missing(&mut self, catalog: &Catalog, subscribed: &[(RelationId, String)], is_coordinator: bool) {
        self.tasks.retain(|_, task| !task.is_finished());
        if catalog.is_standby() {
            self.tasks.values().for_each(Task::abort);
            return self.tasks.clear();
        }
        if !is_coordinator {
            return;
        }
        self.ensure("backup schedule".into(), backups::run);
        self.ensure("blob cleanup".into(), blobs::run_sweeps);
        if catalog.tags().any(Tag::Preparing) {
            self.ensure("abandoned schema changes".into(), preparations::run);
        }
        self.ensure("retention".into(), retention::run_retention);
        for id in catalog.tags().ids(Tag::Expiring) {
            self.ensure(JobId::of(expiry::JOB, id), move |engine, job| expiry::run(engine, id, job));
        }
        if let Some(id) = atoll_query::cron::installation(catalog).map(|(extension, _)| extension.id) {
            self.ensure(JobId::of("cron", id), move |engine, job| cron::run(engine, id, job));
        }
        for id in catalog.consumers().keys().copied() {
            self.ensure(JobId::of(JobId::CONSUMER, id), move |engine, job| consumer::run_consumer(engine, id, job));
        }
        for id in catalog.changefeeds().keys().copied() {
            self.ensure(JobId::of(JobId::CHANGEFEED, id), move |engine, job| changefeed::run(engine, id, job));
        }
        for &(id, _) in subscribed {
            self.ensure(JobId::of(subscriptions::JOB, id), move |engine, job| replication::run(engine, id, job));
        }
        for id in catalog.materialized().keys().copied().filter(|id| refresh::due_at(catalog, *id).is_some()) {
            self.ensure(JobId::of(JobId::REFRESH, id), move |engine, job| refresh::run(engine, id, job));
        }
    }
}

impl Drop for RunningJobs {
    fn drop(&mut self) {
        self.tasks.values().for_each(Task::abort);
    }
}

/// Logs the endpoints that have become disabled since the `previous` catalog, then sets `previous` to `current`.
fn log_disabled_endpoints(previous: &mut Arc<Catalog>, current: &Arc<Catalog>) {
    if !Arc::ptr_eq(previous, current) {
        for warning in current.routes().newly_disabled(previous) {
            tracing::warn!("{warning}");
        }
        *previous = current.clone();
    }
}

/// Runs the background jobs until the engine is dropped.
pub(crate) fn start(engine: &Arc<EngineShared>) {
    describe_counter!("atoll_cache_hits_total", "Queries served from the result cache");
    describe_counter!("atoll_cache_misses_total", "Cacheable queries that were not found in the result cache");
    describe_counter!(
        "atoll_refresh_fragments_total",
        "Fragments that materialized view refreshes have scanned, or whose cached partial result they have reused"
    );
    describe_counter!("atoll_backup_fragments_total", "Fragments that backups have read, or skipped as unchanged");
    standby_metrics::register();
    failover::fence::arm(engine);
    let engine = Arc::downgrade(engine);
    supervisor::spawn("scheduler", move |_| schedule(engine.clone()));
}

async fn schedule(engine: Weak<EngineShared>) {
    let mut running = RunningJobs { engine: engine.clone(), tasks: BTreeMap::new() };
    let mut common = RunningJobs { engine: engine.clone(), tasks: BTreeMap::new() };
    let mut previous_catalog = Arc::new(Catalog::initial());
    let mut catalog_version = None;
    let mut subscribed = vec![];
    let mut statistics_version = None;
    let mut statistics_due_at = Instant::now();
    loop {
        {
            let Some(engine) = engine.upgrade() else { return };
            let catalog = engine.cluster.catalog();
            log_disabled_endpoints(&mut previous_catalog, &catalog);
            engine.statement_stats.history.tick(clock::now(), &engine.resources());
            if catalog_version.replace(catalog.version()) != Some(catalog.version()) {
                engine.jobs.retain(&catalog);
                subscribed = subscriptions::list(&catalog);
            }
            if Instant::now() >= statistics_due_at
                && statistics_version.replace(catalog.version()) != Some(catalog.version())
            {
                engine.statement_stats.retain(&catalog);
                counters::synchronize(|| engine.cluster.catalog());
                let tables = u32::try_from(catalog.tables().len()).unwrap_or(u32::MAX);
                statistics_due_at = Instant::now() + (STATISTICS_PAUSE_PER_TABLE * tables).min(MAX_STATISTICS_PAUSE);
            }
            if let Ok(services) = engine.external.services() {
                services.retain(&catalog.services().values().map(|site| &**site).collect::<Vec<_>>());
            }
            common.start_common(&catalog, engine.cluster.is_cluster_coordinator());
            running.start_missing(&catalog, &subscribed, engine.cluster.is_cluster_coordinator());
        }
        ticks::pause(POLL_INTERVAL).await;
    }
}
