//! Runs pgbench, sysbench and TPC-C on Atoll's deployments and on PostgreSQL, and reports the cost of a transaction.
//!
//! Invariant: a system that fails takes no further part, and the others continue. Its results are reported only if its
//! data is consistent after the last run.

mod after_load;
mod dataset;
mod ddl;
mod deployment;
mod results;
mod tools;
mod usage;
mod workload;

use std::time::{Duration, Instant};

use atoll_cli::term;

use crate::args::{BenchArgs, Target, Workload, selected};
use crate::comparison::Comparison;
use crate::deployment::{Deployment, System};
use crate::error::BenchError;
use crate::local_cluster::describe_postgres;
use crate::pgbench::{WARM_UP_SECONDS, vacuum_and_checkpoint};
use crate::servers::Baseline;
use dataset::Dataset;
use results::{Load, Report, Round, SystemResults};
use tools::Tools;
use usage::Meter;

/// The longest measurement of an idle deployment.
const MAX_IDLE_SECONDS: u32 = 5;

/// Runs the benchmark. Returns the results as Markdown, and false if a system failed or nothing could run.
pub async fn run(args: &BenchArgs, baseline: Baseline<'_>, memory: u64) -> Result<(String, bool), BenchError> {
    let tools = Tools::new(args)?;
    let mut report = Report::default();
    let mut workloads = vec![];
    let mut targets = vec![];
    for workload in selected(&args.oltp.workloads) {
        match tools.missing_for_dataset(workload.dataset()) {
            Some(tool) => report.skip(workload.title(), tool),
            None => workloads.push(workload),
        }
    }
    for target in selected(&args.oltp.targets) {
        match tools.missing_for_system(target.system()) {
            Some(tool) => report.skip(target.title(), tool),
            None => targets.push(target),
        }
    }
    if !workloads.is_empty() {
        Harness { args, tools: &tools, baseline, memory }.measure(&targets, &workloads, &mut report).await;
    }
    Ok((report.markdown(args, &workloads), report.is_success()))
}

/// A running system, and what is known about it.
struct Subject {
    deployment: Deployment,
    results: SystemResults,
    /// The number of acknowledged TPC-B transactions.
    transfers: u64,
    failure: Option<BenchError>,
}

impl Subject {
    fn is_healthy(&self) -> bool {
        self.failure.is_none()
    }

    fn count_transfers(&mut self, workload: Workload, transactions: u64) {
        if workload == Workload::Tpcb {
            self.transfers += transactions;
        }
    }
}

/// Starts and measures the systems.
struct Harness<'a> {
    args: &'a BenchArgs,
    tools: &'a Tools<'a>,
    baseline: Baseline<'a>,
    memory: u64,
}

impl Harness<'_> {
    async fn measure(&self, targets: &[Target], workloads: &[Workload], report: &mut Report) {
        let mut subjects = Vec::new();
        for system in targets.chunk_by(|a, b| a.system() == b.system()).map(|targets| targets[0].system()) {
            match self.start(system).await {
                Ok(subject) => subjects.push(subject),
                Err(error) => report.fail(system, &error),
            }
        }
        for &workload in workloads {
            for subject in subjects.iter_mut().filter(|subject| subject.is_healthy()) {
                subject.failure = self.prepare(subject, workload).await.err();
            }
            self.alternate(&mut subjects, targets, workload).await;
        }
        let mut verified = Vec::new();
        for mut subject in subjects {
            if subject.is_healthy() {
                subject.failure = self.finish(&mut subject, workloads).await.err();
            }
            match subject.failure {
                None => verified.push(subject.results),
                Some(error) => report.fail(subject.results.system, &error),
            }
        }
        for mut results in verified {
            match self.measure_ddl(&mut results).await {
                Ok(()) => report.add(results),
                Err(error) => report.fail(results.system, &error),
            }
        }
    }

    async fn start(&self, system: System) -> Result<Subject, BenchError> {
        term::eprint_line(format_args!("oltp, {}: starting", system.title()));
        let deployment = Deployment::start(system, self.baseline, self.memory).await?;
        let idle_seconds = self.args.base_seconds().min(MAX_IDLE_SECONDS);
        let idle = usage::idle_rate(&deployment, Duration::from_secs(idle_seconds.into())).await?;
        let version = deployment.version().await?;
        let description = if system.is_postgres() { Some(describe_postgres(deployment.first()).await?) } else { None };
        let results = SystemResults {
            system,
            version,
            description,
            idle,
            reads_after_load: None,
            loads: vec![],
            rounds: vec![],
            ddl: None,
        };
        Ok(Subject { deployment, results, transfers: 0, failure: None })
    }

    /// Loads the workload's data if necessary, and warms the caches.
    async fn prepare(&self, subject: &mut Subject, workload: Workload) -> Result<(), BenchError> {
        let Subject { deployment, results, .. } = &mut *subject;
        if results.loads.iter().all(|load| load.dataset != workload.dataset()) {
            let loaded = load(self.args, self.tools, deployment, workload.dataset(), results.idle.cpu_seconds).await?;
            results.loads.push(loaded);
        }
        let warm_up = self.tools.run(workload, deployment.first(), WARM_UP_SECONDS)?;
        subject.count_transfers(workload, warm_up.transactions);
        Ok(())
    }

    /// Runs the rounds of a workload.
    async fn alternate(&self, subjects: &mut [Subject], targets: &[Target], workload: Workload) {
        let mut baselines: Vec<usize> = (0..targets.len()).filter(|at| targets[*at].system().is_postgres()).collect();
        if baselines.is_empty() {
            baselines.push(0);
        }
        let name = format!("oltp, {}", workload.title());
        let mut tps = Comparison::new(name, self.args.stopping_rule(), targets.len(), &baselines);
        while subjects.iter().any(Subject::is_healthy)
            && let Some(order) = tps.next_round()
        {
            for position in order {
                let target = targets[position];
                let subject = subjects.iter_mut().find(|own| own.is_healthy() && own.results.system == target.system());
                let value = match subject {
                    Some(subject) => self.add_round(subject, target, workload).await,
                    None => f64::NAN,
                };
                tps.record(position, value);
            }
        }
    }

    /// Gives a target its turn, and returns its throughput. That is NaN if its system fails.
    async fn add_round(&self, subject: &mut Subject, target: Target, workload: Workload) -> f64 {
        match run_round(self.tools, &subject.deployment, target, workload, self.args.round_seconds()).await {
            Ok(round) => {
                let outcome = round.outcome;
                subject.count_transfers(workload, outcome.transactions);
                subject.results.rounds.push(round);
                outcome.tps
            }
            Err(error) => {
                subject.failure = Some(error);
                f64::NAN
            }
        }
    }

    /// Verifies the data, and measures the reads after a load. Both start background work, so they come last.
    async fn finish(&self, subject: &mut Subject, workloads: &[Workload]) -> Result<(), BenchError> {
        let Subject { deployment, results, transfers, .. } = subject;
        term::eprint_line(format_args!("oltp, {}: verifying", results.system.title()));
        for load in &results.loads {
            load.dataset.verify(deployment.first(), self.args, *transfers).await?;
        }
        if workloads.contains(&Workload::Select) {
            let reads = after_load::measure(self.args, self.tools, deployment, results.idle.cpu_seconds).await?;
            results.reads_after_load = Some(reads);
        }
        Ok(())
    }

    /// Measures DDL on new servers, if it is selected.
    async fn measure_ddl(&self, results: &mut SystemResults) -> Result<(), BenchError> {
        let options = &self.args.oltp;
        if (options.ddl || options.workloads.is_empty()) && results.system != System::ShardedCluster {
            term::eprint_line(format_args!("oltp, {}: DDL", results.system.title()));
            let empty = Deployment::start(results.system, self.baseline, self.memory).await?;
            results.ddl = Some(ddl::measure(empty.first(), self.args.fixed_rounds()).await?);
        }
        Ok(())
    }
}

async fn load(
    args: &BenchArgs,
    tools: &Tools<'_>,
    deployment: &Deployment,
    dataset: Dataset,
    idle_cores: f64,
) -> Result<Load, BenchError> {
    term::eprint_line(format_args!("oltp, {}: loading {}", deployment.system.title(), dataset.title()));
    let started = Instant::now();
    tools.load(dataset, deployment.first())?;
    let duration = started.elapsed();
    vacuum_and_checkpoint(deployment.first()).await?;
    let quiet_since = deployment.wait_until_quiet(idle_cores, args.settle_timeout()).await;
    let background = quiet_since.map(|since| since.duration_since(started + duration));
    deployment.await_shard_keys(dataset).await?;
    Ok(Load { dataset, duration, background, layout: deployment.layout(dataset).await? })
}

async fn run_round(
    tools: &Tools<'_>,
    deployment: &Deployment,
    target: Target,
    workload: Workload,
    seconds: u32,
) -> Result<Round, BenchError> {
    let servers = deployment.servers_for(target, workload.dataset()).await?;
    let meter = Meter::start(deployment).await?;
    let outcome = tools.run_on_all(workload, &servers, seconds)?;
    let usage = meter.stop().await?;
    let leader_moved = deployment.servers_for(target, workload.dataset()).await?[0].port != servers[0].port;
    term::eprint_line(format_args!("oltp, {}: {}, {:.0} tps", target.title(), workload.title(), outcome.tps));
    Ok(Round { target, workload, outcome, usage, leader_moved })
}
