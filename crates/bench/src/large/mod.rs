//! Measures Atoll and PostgreSQL on tables that exceed their memory.
//!
//! Invariant: every server has the same memory, which includes its part of the operating system's page cache.

mod cgroup;
mod clients;
mod dataset;
mod monitor;
mod page_cache;
mod phases;
mod processes;
mod results;
mod subject;

use std::path::{Path, PathBuf};

use atoll_cli::term::thousands;

use crate::args::{BenchArgs, Phase, selected};
use crate::deployment::{Deployment, REPLICAS, System};
use crate::disk;
use crate::error::BenchError;
use crate::kept;
use crate::local_cluster::describe_postgres;
use crate::report::Table;
use crate::servers::Baseline;
use clients::{CLIENTS, Clients};
use dataset::Dataset;
use monitor::MemoryLimit;
use phases::Harness;
use results::Results;
use subject::Subject;

/// The space of a server as a multiple of its tables. The rest is for logs, index builds and old row versions.
const SPACE_FACTOR: f64 = 1.25;

/// Runs the benchmark. After a failure, the table has the results until then. `caches` returns the size of Atoll's
/// caches for a memory budget.
pub async fn run(args: &BenchArgs, bin: &Path, caches: fn(u64) -> u64) -> (Table, Result<(), BenchError>) {
    let mut results = Results::default();
    let mut phases = selected(&args.large.phases);
    if !args.cluster && phases.contains(&Phase::Rebuild) {
        phases.retain(|phase| *phase != Phase::Rebuild);
        results.note("**Skipped:** the rebuild of a member needs `--cluster`.");
    }
    let kept = args.keep.as_deref().map(|directory| directory.join(format!("large-{}", args.large.size)));
    let plan = Plan { args, bin, phases, kept, memory: u64::from(args.large.memory) << 20 };
    let outcome = disk::guard(plan.expected_bytes(), Box::pin(plan.measure(caches, &mut results))).await;
    let servers = if args.cluster { "three servers" } else { "one server" };
    let accounts = thousands(plan.dataset().accounts().into());
    let title = format!("Large tables: {} GB, {accounts} accounts, {servers}", args.large.size);
    (results.into_table(title, !args.large.sequential), outcome)
}

/// What was selected.
struct Plan<'a> {
    args: &'a BenchArgs,
    bin: &'a Path,
    phases: Vec<Phase>,
    /// The directory of databases that outlive the run.
    kept: Option<PathBuf>,
    /// The bytes of each server.
    memory: u64,
}

impl Plan<'_> {
    fn table_bytes(&self) -> f64 {
        self.args.large.size * 1e9
    }

    fn dataset(&self) -> Dataset {
        Dataset::of_size(self.table_bytes())
    }

    fn servers_per_system(&self) -> u64 {
        if self.args.cluster { REPLICAS } else { 1 }
    }

    fn concurrent_systems(&self) -> usize {
        if self.args.large.sequential { 1 } else { 2 }
    }

    /// Estimates the space that the benchmark needs.
    fn expected_bytes(&self) -> u64 {
        let servers = self.servers_per_system() as f64 * self.concurrent_systems() as f64;
        let backups = if self.phases.contains(&Phase::Backup) { 1.0 } else { 0.0 };
        let total = (self.table_bytes() * (servers * SPACE_FACTOR + backups)) as u64;
        total.saturating_sub(self.kept.as_deref().map_or(0, disk::used_bytes))
    }

    fn kept_directory(&self, system: System) -> Result<Option<PathBuf>, BenchError> {
        let engine = if system.is_postgres() { "PostgreSQL" } else { "Atoll" };
        self.kept.as_deref().map(|root| kept::prepare(&std::path::absolute(root)?, engine)).transpose()
    }

    async fn measure(&self, caches: fn(u64) -> u64, results: &mut Results) -> Result<(), BenchError> {
        let args = self.args;
        let limit = MemoryLimit { bytes: self.memory, cgroup: args.large.cgroup.as_deref() };
        results.note(limit.describe());
        let servers = self.servers_per_system();
        let baseline = Baseline { bin: Some(self.bin), shared_buffers: caches(self.memory) * servers };
        let dataset = self.dataset();
        let clients = Clients::new(self.bin, dataset)?;
        let mut harness = Harness { args, bin: self.bin, baseline, dataset, clients, results };
        let pair = System::pair(args.cluster);
        for systems in pair.chunks(self.concurrent_systems()) {
            let mut subjects = vec![];
            for &system in systems {
                let kept = self.kept_directory(system)?;
                let deployment = Deployment::start_in(kept.as_deref(), system, baseline, self.memory * servers).await?;
                if system.is_postgres() {
                    let description = describe_postgres(deployment.first()).await?;
                    harness.results.note(format!("The baseline is {description}."));
                }
                subjects.push(Subject::new(deployment, limit, kept)?);
            }
            harness.measure(&mut subjects, &self.phases).await?;
        }
        harness.results.note(format!(
            "Repeated measurements are geometric means, and pgbench had {CLIENTS} clients. Memory and disk are those \
             of the largest server. Both systems had every acknowledged transaction, and consistent balances."
        ));
        Ok(())
    }
}
