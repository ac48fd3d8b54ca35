//! The scheduler of the extension `pg_cron`, whose tables and functions are in `commands/extensions/pg_cron.sql`.
//!
//! Each second, the coordinator reads the active jobs. [`agenda`] says which are due, [`tables`] claims them, and
//! [`run`] runs their commands.
//!
//! Invariants:
//! - A run starts only after the claim of its time has committed, so it starts at most once in the cluster.
//! - A job has at most one run at a time. The runs end with the scheduler.

mod agenda;
mod run;
mod tables;

use super::rounds::{WorkTime, next_round};
use crate::session::SqlSession;
use crate::settings::cron as names;
use crate::shared::EngineShared;
use agenda::Agenda;
use atoll_model::datetime::TimeZone;
use atoll_model::datetime::calendar::SECOND;
use atoll_model::{BOOTSTRAP_ROLE, Catalog, DatabaseId, Error, RelationId, Result, clock};
use atoll_ports::supervisor::JobHandle;
use atoll_ports::task::TaskSet;
use atoll_query::cron;
use run::{Outcome, RunHandle};
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tables::Tables;
use tokio::time::Instant;

/// The pause between two cleanups of the history is this many times the duration of one, and at least the minimum.
const PAUSE_PER_CLEANUP_TIME: u32 = 50;
const MIN_CLEANUP_PAUSE: Duration = Duration::from_secs(5);
/// The number of outcomes that wait for their record. The cleanup marks the runs of older ones as failed.
const MAX_UNRECORDED_OUTCOMES: usize = 1000;

/// Runs while the extension is installed and this node is the coordinator.
pub(super) async fn run(engine: Weak<EngineShared>, id: RelationId, job: JobHandle) {
    let mut scheduler = Scheduler::default();
    loop {
        let delay = Duration::from_micros((SECOND - clock::now().rem_euclid(SECOND)).unsigned_abs());
        let (engine, ended) = tokio::select! {
            engine = next_round(&engine, delay) => (engine, None),
            Some(Ok(outcome)) = scheduler.tasks.join_next() => (engine.upgrade(), Some(outcome)),
        };
        let Some(engine) = engine else { return };
        let catalog = engine.cluster.catalog();
        let Some((_, database)) = cron::installation(&catalog).filter(|(own, _)| own.id == id) else { return };
        if let Some(outcome) = ended {
            scheduler.running.remove(&outcome.job);
            scheduler.unrecorded.extend(outcome.run.is_some().then_some(outcome));
        }
        let result = Box::pin(scheduler.round(&engine, &catalog, id, database)).await;
        // The next second is the retry.
        let _ = job.record_round(result, Duration::ZERO);
    }
}

/// The values of the extension's settings.
struct Options {
    allows_superusers: bool,
    launches_jobs: bool,
    records_runs: bool,
    max_run_details: i64,
    max_running_jobs: usize,
    zone: TimeZone,
}

impl Options {
    fn read(engine: &EngineShared, catalog: &Catalog, database: DatabaseId) -> Result<Options> {
        let mut settings = engine.default_settings(BOOTSTRAP_ROLE, true);
        settings.set_database(database);
        settings.apply_cron_defaults(catalog)?;
        let invalid = |_| Error::internal("a setting of pg_cron is not a number");
        Ok(Options {
            allows_superusers: settings.get(names::SUPERUSER_JOBS)? == "on",
            launches_jobs: settings.get(names::LAUNCH_JOBS)? == "on",
            records_runs: settings.get(names::LOG_RUN)? == "on",
            max_run_details: settings.get(names::MAX_RUN_DETAILS)?.parse().map_err(invalid)?,
            max_running_jobs: settings.get(names::MAX_RUNNING_JOBS)?.parse().map_err(invalid)?,
            zone: TimeZone::parse_setting(settings.get(names::TIME_ZONE)?)?,
        })
    }
}

#[derive(Default)]
struct Scheduler {
    agenda: Agenda,
    /// The runs in progress, by the IDs of their jobs.
    running: BTreeMap<i64, RunHandle>,
    tasks: TaskSet<Outcome>,
    unrecorded: Vec<Outcome>,
    /// The end of the pause after the last cleanup.
    cleanup_at: Option<Instant>,
    cleanup_time: WorkTime,
    /// The `cron.max_run_details` that the history obeys, unless a run has been claimed since.
    cleaned_for: Option<i64>,
}

impl Scheduler {
    async fn round(
        &mut self,
        engine: &Arc<EngineShared>,
        catalog: &Catalog,
        id: RelationId,
        database: DatabaseId,
    ) -> Result<()> {
        let options = Options::read(engine, catalog, database)?;
        let mut tables = Tables::open(engine, catalog, id, database)?;
        // A failure to maintain the history must not stop the jobs.
        let recorded = self.record_outcomes(&mut tables).await;
        let started = self.start_due_jobs(engine, &options, &mut tables).await;
        let cleaned = self.clean_up(&options, &mut tables).await;
        recorded.and(started).and(cleaned)
    }

    async fn record_outcomes(&mut self, tables: &mut Tables) -> Result<()> {
        self.unrecorded.drain(..self.unrecorded.len().saturating_sub(MAX_UNRECORDED_OUTCOMES));
        while let Some(outcome) = self.unrecorded.last() {
            tables.record_end(outcome).await?;
            self.unrecorded.pop();
        }
        Ok(())
    }

    async fn start_due_jobs(
        &mut self,
        engine: &Arc<EngineShared>,
        options: &Options,
        tables: &mut Tables,
    ) -> Result<()> {
        let Some(now) = engine.clock.now().map(|now| now - now.rem_euclid(SECOND)) else { return Ok(()) };
        if !self.agenda.has_seen(now) {
            let jobs = tables.active_jobs(options.launches_jobs, self.agenda.start_of_new_jobs(now), now).await?;
            for (_, run) in self.running.iter().filter(|(id, _)| !jobs.contains_key(*id)) {
                run.cancel();
            }
            self.agenda.advance(&jobs, now, &options.zone);
        }
        for (job, due) in self.agenda.waiting() {
            if self.running.len() >= options.max_running_jobs {
                break;
            }
            if !self.running.contains_key(&job) {
                self.cleaned_for = None;
                self.start(engine, options, tables, job, due).await?;
                self.agenda.remove(job);
            }
        }
        Ok(())
    }

    async fn start(
        &mut self,
        engine: &Arc<EngineShared>,
        options: &Options,
        tables: &mut Tables,
        job: i64,
        due: i64,
    ) -> Result<()> {
        let process_id = run::next_process_id();
        let Some(claim) = tables.claim(job, due, process_id, options.records_runs).await? else { return Ok(()) };
        let catalog = engine.cluster.catalog();
        if catalog.roles().get(&claim.role).is_none() {
            // The command must not run as a later role of the same name.
            tables.deactivate(job, &claim.role).await?;
        }
        let session: Result<SqlSession> = run::connect(engine, &catalog, &claim, options.allows_superusers);
        let (handle, running) = run::start(session, claim);
        self.running.insert(job, handle);
        self.tasks.spawn(running);
        Ok(())
    }

    async fn clean_up(&mut self, options: &Options, tables: &mut Tables) -> Result<()> {
        let started_at = Instant::now();
        if self.cleaned_for == Some(options.max_run_details) || self.cleanup_at.is_some_and(|at| started_at < at) {
            return Ok(());
        }
        let running = self.running.values().filter_map(|handle| handle.run);
        let open: Vec<i64> = running.chain(self.unrecorded.iter().filter_map(|outcome| outcome.run)).collect();
        let result = tables.clean_up(&open, options.max_run_details).await;
        let work_time = if result.is_ok() { self.cleanup_time.record(started_at.elapsed()) } else { Duration::ZERO };
        let pause = (work_time * PAUSE_PER_CLEANUP_TIME).max(MIN_CLEANUP_PAUSE);
        self.cleanup_at = Some(Instant::now() + pause);
        self.cleaned_for = (open.is_empty() && matches!(result, Ok(0))).then_some(options.max_run_details);
        result.map(drop)
    }
}
