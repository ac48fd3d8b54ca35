//! Takes loaded systems through the selected phases.
//!
//! Invariant: the subjects take their turns one at a time, and PostgreSQL is the last of them if it takes part.

use std::path::Path;
use std::time::{Duration, Instant};

use atoll_cli::term;

use super::clients::{Clients, Limit, Script};
use super::dataset::{self, Dataset};
use super::results::Results;
use super::subject::Subject;
use crate::args::{BenchArgs, Phase};
use crate::backup_series::BackupSeries;
use crate::comparison::Comparison;
use crate::error::BenchError;
use crate::pgbench::vacuum_and_checkpoint;
use crate::servers::Baseline;

/// The TPC-B transactions that precede an incremental backup.
const CHANGES_PER_BACKUP: usize = 1000;

/// A measurement in which the systems alternate.
#[derive(Clone, Copy)]
enum Turn<'a> {
    Throughput(Script),
    /// Has a series for each subject.
    IncrementalBackup(&'a [BackupSeries]),
    Rebuild,
    Crash,
}

impl Turn<'_> {
    fn title(self) -> &'static str {
        match self {
            Turn::Throughput(Script::ReadsByKey) => "point reads by key, tps",
            Turn::Throughput(Script::ReadsByIndex) => "point reads by secondary index, tps",
            Turn::Throughput(Script::Tpcb) => "TPC-B, tps",
            Turn::IncrementalBackup(_) => "backup after 1,000 transactions, s",
            Turn::Rebuild => "rebuild of a member, s",
            Turn::Crash => "ready after kill -9, s",
        }
    }
}

/// Measures subjects, and records their results.
pub(super) struct Harness<'a> {
    pub(super) args: &'a BenchArgs,
    pub(super) bin: &'a Path,
    pub(super) baseline: Baseline<'a>,
    pub(super) dataset: Dataset,
    pub(super) clients: Clients<'a>,
    pub(super) results: &'a mut Results,
}

impl Harness<'_> {
    /// Loads the tables, runs the phases and verifies the tables.
    pub(super) async fn measure(&mut self, subjects: &mut [Subject], phases: &[Phase]) -> Result<(), BenchError> {
        for subject in subjects.iter_mut() {
            if !subject.resume().await? {
                self.load(subject).await?;
                subject.mark_loaded()?;
            }
        }
        for phase in phases {
            match phase {
                Phase::Reads => {
                    self.throughput(subjects, Script::ReadsByKey).await?;
                    self.throughput(subjects, Script::ReadsByIndex).await?;
                }
                Phase::Tpcb => self.throughput(subjects, Script::Tpcb).await?,
                Phase::Sustained => self.sustained(subjects).await?,
                Phase::Backup => self.backups(subjects).await?,
                Phase::Rebuild => self.rebuilds(subjects).await?,
                Phase::Crash => self.alternate(subjects, Turn::Crash).await?,
            }
        }
        for subject in subjects.iter() {
            self.finish(subject).await?;
        }
        Ok(())
    }

    async fn load(&mut self, subject: &Subject) -> Result<(), BenchError> {
        let system = subject.deployment.system;
        term::eprint_line(format_args!("large, {}: loading", system.title()));
        let started = Instant::now();
        self.dataset.load(subject.deployment.first()).await?;
        self.results.record("load, s", system, started.elapsed().as_secs_f64());
        let started = Instant::now();
        dataset::create_indexes(subject.leader().await?).await?;
        self.results.record("index builds, s", system, started.elapsed().as_secs_f64());
        vacuum_and_checkpoint(subject.deployment.first()).await?;
        self.settle(subject).await;
        self.results.record("disk after the load, MB", system, megabytes(subject.monitor.sizes().disk));
        Ok(())
    }

    /// Records the sizes before it verifies the tables, because that is no part of the workload.
    async fn finish(&mut self, subject: &Subject) -> Result<(), BenchError> {
        let system = subject.deployment.system;
        let sizes = subject.monitor.sizes();
        self.results.record("disk at the end, MB", system, megabytes(sizes.disk));
        self.results.record("peak disk, MB", system, megabytes(sizes.peak_disk));
        self.results.record("peak memory, MiB", system, (sizes.peak_memory >> 20) as f64);
        subject.verify(self.dataset).await
    }

    async fn throughput(&mut self, subjects: &mut [Subject], script: Script) -> Result<(), BenchError> {
        for subject in subjects.iter_mut() {
            subject.run(&self.clients, script, Limit::Seconds(self.args.base_seconds())).await?;
        }
        self.alternate(subjects, Turn::Throughput(script)).await
    }

    /// The systems do not alternate, because each would use the other's turn to catch up on compactions or checkpoints.
    async fn sustained(&mut self, subjects: &mut [Subject]) -> Result<(), BenchError> {
        self.settle_all(subjects).await;
        for subject in subjects {
            let system = subject.deployment.system;
            let own_seconds = self.args.large.postgres_sustained_seconds.filter(|_| system.is_postgres());
            let limit = Limit::Seconds(own_seconds.unwrap_or(self.args.large.sustained_seconds) / 3);
            let mut thirds = vec![];
            for third in ["first", "second", "last"] {
                let tps = subject.run(&self.clients, Script::Tpcb, limit).await?;
                self.results.record(&format!("sustained TPC-B, {third} third, tps"), system, tps);
                thirds.push(tps);
            }
            self.results.record("sustained TPC-B, last third / first third", system, thirds[2] / thirds[0]);
            self.settle(subject).await;
        }
        Ok(())
    }

    async fn backups(&mut self, subjects: &mut [Subject]) -> Result<(), BenchError> {
        self.settle_all(subjects).await;
        let mut all_series = vec![];
        // PostgreSQL goes first. Its full backup is then removed before Atoll's needs the space.
        for subject in subjects.iter().rev() {
            let mut series = BackupSeries::new(self.bin)?;
            if !series.make_incremental(&subject.deployment).await? {
                self.results
                    .note("This version of PostgreSQL has no incremental backups, so all its backups were full.");
            }
            for name in ["full backup", "backup without changes"] {
                let cost = series.take(&subject.deployment).await?;
                let system = subject.deployment.system;
                self.results.record(&format!("{name}, s"), system, cost.duration.as_secs_f64());
                self.results.record(&format!("{name}, MB"), system, megabytes(cost.written_bytes));
            }
            all_series.insert(0, series);
        }
        self.alternate(subjects, Turn::IncrementalBackup(&all_series)).await?;
        for (subject, series) in subjects.iter().zip(&all_series) {
            series.verify(&subject.deployment).await?;
        }
        Ok(())
    }

    async fn rebuilds(&mut self, subjects: &mut [Subject]) -> Result<(), BenchError> {
        self.alternate(subjects, Turn::Rebuild).await?;
        for subject in subjects.iter().filter(|subject| subject.deployment.system.is_cluster()) {
            dataset::compare_replicas(subject.deployment.first()).await?;
        }
        Ok(())
    }

    async fn alternate(&mut self, subjects: &mut [Subject], turn: Turn<'_>) -> Result<(), BenchError> {
        self.settle_all(subjects).await;
        let name = format!("large, {}", turn.title());
        let mut comparison = Comparison::new(name, self.args.stopping_rule(), subjects.len(), &[subjects.len() - 1]);
        while let Some(order) = comparison.next_round() {
            for index in order {
                let subject = &mut subjects[index];
                let value = self.take_turn(subject, index, turn).await?;
                comparison.record(index, value);
                self.results.record(turn.title(), subject.deployment.system, value);
            }
        }
        Ok(())
    }

    async fn take_turn(&mut self, subject: &mut Subject, index: usize, turn: Turn<'_>) -> Result<f64, BenchError> {
        let duration = match turn {
            Turn::Throughput(script) => {
                return subject.run(&self.clients, script, Limit::Seconds(self.args.round_seconds())).await;
            }
            Turn::IncrementalBackup(all_series) => {
                subject.run(&self.clients, Script::Tpcb, Limit::Transactions(CHANGES_PER_BACKUP)).await?;
                let cost = all_series[index].take(&subject.deployment).await?;
                let written = megabytes(cost.written_bytes);
                self.results.record("backup after 1,000 transactions, MB", subject.deployment.system, written);
                cost.duration
            }
            Turn::Rebuild => subject.rebuild_member(self.baseline).await?,
            Turn::Crash => subject.crash(&self.clients, Duration::from_secs(self.args.base_seconds().into())).await?,
        };
        self.settle(subject).await;
        Ok(duration.as_secs_f64())
    }

    async fn settle_all(&self, subjects: &[Subject]) {
        for subject in subjects {
            self.settle(subject).await;
        }
    }

    /// Keeps a subject's background work out of the next measurement.
    async fn settle(&self, subject: &Subject) {
        subject.deployment.wait_until_quiet(0.0, self.args.settle_timeout()).await;
    }
}

fn megabytes(bytes: u64) -> f64 {
    bytes as f64 / 1e6
}
