//! Runs pgbench, sysbench and TPC-C on Atoll's deployments and on PostgreSQL, and reports the cost of a transaction.
//!
//! Invariant: only one deployment runs at a time, so that its background work cannot slow down another. Its results
//! are reported only if its data is consistent after the last run.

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
use clap::ValueEnum;

use crate::args::{BenchArgs, Target, Workload};
use crate::error::BenchError;
use crate::pgbench::vacuum_and_checkpoint;
use dataset::Dataset;
use deployment::{Deployment, System};
use results::{Load, Report, Round, SystemResults};
use tools::Tools;
use usage::Meter;

/// The duration of the unmeasured run that precedes the rounds of a workload.
const WARM_UP_SECONDS: u32 = 1;
/// The longest measurement of an idle deployment.
const MAX_IDLE_SECONDS: u32 = 5;

/// Runs the benchmark. Returns the results as Markdown, and false if a system failed or nothing could run.
pub async fn run(args: &BenchArgs, memory: u64) -> Result<(String, bool), BenchError> {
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
        for targets in targets.chunk_by(|a, b| a.system() == b.system()) {
            match measure(args, memory, &tools, targets, &workloads).await {
                Ok(results) => report.add(results),
                Err(error) => report.fail(targets[0].system(), &error),
            }
        }
    }
    Ok((report.markdown(args, &workloads), report.is_success()))
}

/// Returns the chosen values in the order of their declaration, or all values if none is chosen.
fn selected<T: ValueEnum + PartialEq>(chosen: &[T]) -> Vec<T> {
    T::value_variants().iter().filter(|value| chosen.is_empty() || chosen.contains(value)).cloned().collect()
}

/// Starts the system that `targets` share, runs the workloads on it, and verifies its data.
async fn measure(
    args: &BenchArgs,
    memory: u64,
    tools: &Tools<'_>,
    targets: &[Target],
    workloads: &[Workload],
) -> Result<SystemResults, BenchError> {
    let system = targets[0].system();
    term::eprint_line(format_args!("oltp, {}: starting", system.title()));
    let deployment = Deployment::start(system, args.pg_bin.as_deref(), memory).await?;
    let idle = usage::idle_rate(&deployment, Duration::from_secs(args.seconds.min(MAX_IDLE_SECONDS).into())).await?;
    let version = deployment.version().await?;
    let mut results =
        SystemResults { system, version, idle, reads_after_load: None, loads: vec![], rounds: vec![], ddl: None };
    let mut transfers = 0;
    for &workload in workloads {
        if results.loads.iter().all(|load| load.dataset != workload.dataset()) {
            results.loads.push(load(args, tools, &deployment, workload.dataset(), idle.cpu_seconds).await?);
        }
        let mut transactions = tools.run(workload, deployment.first(), WARM_UP_SECONDS)?.transactions;
        for _ in 0..args.rounds {
            for &target in targets {
                let round = run_round(tools, &deployment, target, workload, args.seconds).await?;
                transactions += round.outcome.transactions;
                results.rounds.push(round);
            }
        }
        if workload == Workload::Tpcb {
            transfers = transactions;
        }
    }
    // Verification follows the rounds, because its scans can start background work.
    term::eprint_line(format_args!("oltp, {}: verifying", system.title()));
    for load in &results.loads {
        load.dataset.verify(deployment.first(), args, transfers).await?;
    }
    if workloads.contains(&Workload::Select) {
        results.reads_after_load = Some(after_load::measure(args, tools, &deployment, idle.cpu_seconds).await?);
    }
    drop(deployment);
    if (args.oltp.ddl || args.oltp.workloads.is_empty()) && system != System::ShardedCluster {
        term::eprint_line(format_args!("oltp, {}: DDL", system.title()));
        let empty = Deployment::start(system, args.pg_bin.as_deref(), memory).await?;
        results.ddl = Some(ddl::measure(empty.first(), args.rounds).await?);
    }
    Ok(results)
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
    let timeout = Duration::from_secs(args.oltp.settle_seconds.into());
    let quiet_since = usage::wait_until_quiet(deployment, idle_cores, timeout).await;
    let background = quiet_since.map(|since| since.duration_since(started + duration));
    Ok(Load { dataset, duration, background, layout: deployment.layout(dataset).await? })
}

async fn run_round(
    tools: &Tools<'_>,
    deployment: &Deployment,
    target: Target,
    workload: Workload,
    seconds: u32,
) -> Result<Round, BenchError> {
    let server = deployment.server_for(target, workload.dataset()).await?;
    let meter = Meter::start(deployment).await?;
    let outcome = tools.run(workload, server, seconds)?;
    let usage = meter.stop().await?;
    let leader_moved = deployment.server_for(target, workload.dataset()).await?.port != server.port;
    term::eprint_line(format_args!("oltp, {}: {}, {:.0} tps", target.title(), workload.title(), outcome.tps));
    Ok(Round { target, workload, outcome, usage, leader_moved })
}
