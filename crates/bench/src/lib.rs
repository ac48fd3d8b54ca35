//! `atoll bench`: benchmarks Atoll against PostgreSQL on this machine, and prints Markdown for
//! `docs/reference/benchmarks.md`.
//!
//! Invariant: the compared systems run at the same time on the same disk, and a `Comparison` alternates between them,
//! so that a temporary slowdown of the machine affects all. The servers under test are child processes of the running
//! executable, so this crate links no part of the server.

mod analytics;
mod args;
mod backup;
mod backup_series;
mod comparison;
mod copy;
mod deployment;
mod disk;
mod driver;
mod endpoints;
mod error;
mod events;
mod everyday;
mod halves;
mod http;
mod kafka;
mod kept;
mod large;
mod latency_log;
mod leaderless;
mod local_cluster;
mod monitoring;
mod neighbors;
mod nodes;
mod oltp;
mod pgbench;
mod program;
mod quorum;
mod ratio;
mod report;
mod reports;
mod scale;
mod servers;
mod site_setup;
mod sites;
mod statements;
mod tpcb;
mod tpcds;
mod tpch;
mod vectors;

use std::io;
use std::process::ExitCode;

use atoll_cli::term;
use clap::ValueEnum as _;
use futures::future::LocalBoxFuture;

pub use args::BenchArgs;
use args::Benchmark;
pub use error::BenchError;
use servers::Baseline;
pub use servers::Server;

/// Information about the executable and its machine.
#[derive(Clone, Copy, Debug)]
pub struct Host {
    /// True if the executable is an optimized build.
    pub is_optimized: bool,
    /// The memory in bytes that the nodes of a cluster share.
    pub memory: u64,
    /// Returns the size in bytes of the caches of a server with the given memory.
    pub caches: fn(u64) -> u64,
}

/// The warning for unoptimized builds. It goes to standard error, and into the report so that it stays with the
/// results.
const NOT_OPTIMIZED: &str = "Warning: this is not an optimized build, so these results say nothing about Atoll's speed. \
    Use `cargo run --release -- bench`.";

/// Runs the benchmarks.
// The code of an `async fn` is generated in the crate that polls it. Boxing the future keeps that work in this crate.
#[inline(never)]
pub fn run(args: BenchArgs, host: Host) -> LocalBoxFuture<'static, ExitCode> {
    Box::pin(async move {
        match measure(&args, host).await {
            Ok(true) => ExitCode::SUCCESS,
            Ok(false) => ExitCode::FAILURE,
            Err(error) => {
                term::eprint_error(error);
                ExitCode::FAILURE
            }
        }
    })
}

/// Runs the selected benchmarks and prints the results. Returns false if one failed.
async fn measure(args: &BenchArgs, host: Host) -> Result<bool, BenchError> {
    use std::io::Write;
    let mut out = io::stdout();
    if !host.is_optimized {
        term::eprint_line(NOT_OPTIMIZED);
        writeln!(out, "**{NOT_OPTIMIZED}**\n")?;
    }
    writeln!(out, "Machine: {}.", report::describe_machine())?;
    let command: Vec<String> = std::env::args().skip(1).collect();
    writeln!(out, "Command: `atoll {}`.", command.join(" "))?;
    let baseline = Baseline { bin: args.pg_bin.as_deref(), shared_buffers: (host.caches)(host.memory) };
    if args.what == Benchmark::Oltp {
        let (markdown, is_success) = Box::pin(oltp::run(args, baseline, host.memory)).await?;
        write!(out, "\n{markdown}")?;
        return Ok(is_success);
    }
    let bin = servers::postgres_bin(args.pg_bin.as_deref())?;
    let pgbench = pgbench::Options {
        bin: &bin,
        baseline,
        scale: args.pgbench_scale,
        rule: args.stopping_rule(),
        round_seconds: args.round_seconds(),
        base_seconds: args.base_seconds(),
        fixed_rounds: args.fixed_rounds(),
        memory: host.memory,
    };
    if args.what == Benchmark::Control {
        write!(out, "\n{}", pgbench::control(&pgbench).await?.markdown())?;
        return Ok(true);
    }
    if matches!(args.what, Benchmark::Large | Benchmark::Neighbors) {
        let (mut table, outcome) = if args.what == Benchmark::Large {
            large::run(args, &bin, host.caches).await
        } else {
            neighbors::run(args, &pgbench).await
        };
        if let Err(error) = &outcome {
            table.note(format!("**Failed:** {error}"));
        }
        write!(out, "\n{}", table.markdown())?;
        return outcome.map(|()| true);
    }
    let atoll = Server::atoll().await?;
    let idle_memory = atoll.resident_bytes();
    let postgres = baseline.start(&[]).await?;
    let server_pair = [&atoll, &postgres];

    let description = local_cluster::describe_postgres(&postgres).await?;
    writeln!(out, "Atoll {} and {description}, otherwise with default settings.", env!("CARGO_PKG_VERSION"))?;
    if let Some(idle_memory) = idle_memory {
        writeln!(out, "Atoll's memory after start: {} MiB.", idle_memory >> 20)?;
    }
    // Continue after a failure, so that the other benchmarks still produce results.
    let mut all_ok = true;
    for benchmark in Benchmark::value_variants().iter().copied().filter(|benchmark| *benchmark != Benchmark::All) {
        if args.what != benchmark && (args.what != Benchmark::All || !benchmark.is_part_of_all()) {
            continue;
        }
        let tables = match benchmark {
            Benchmark::Pgbench => pgbench::run(server_pair, &pgbench).await.map(|table| vec![table]),
            Benchmark::Everyday => everyday::run(server_pair, &pgbench).await,
            Benchmark::Statements => {
                statements::run(server_pair, &args.statements, pgbench.rule).await.map(|table| vec![table])
            }
            Benchmark::Copy => copy::run(server_pair, "", args.copy_scale, pgbench.rule).await.map(|table| vec![table]),
            Benchmark::Events => events::run(server_pair, pgbench.rule).await.map(|table| vec![table]),
            Benchmark::Backup => backup::run(&pgbench, args.tpch_scale).await,
            Benchmark::Kafka => kafka::run(&pgbench).await.map(|table| vec![table]),
            Benchmark::Endpoints => endpoints::run(server_pair, &pgbench).await.map(|table| vec![table]),
            Benchmark::Watching => monitoring::run(&pgbench).await.map(|table| vec![table]),
            Benchmark::Sites => sites::run(&pgbench, args.copy_scale).await,
            Benchmark::Nodes => nodes::run(&atoll, &pgbench).await.map(Vec::from),
            Benchmark::Scale => scale::run(&pgbench).await.map(|table| vec![table]),
            Benchmark::Quorum => quorum::run(&pgbench, &args.etcd).await,
            Benchmark::Leaderless => leaderless::run(&pgbench, &args.garage, args.outage_seconds).await,
            Benchmark::Vectors if args.vectors_growth => Box::pin(vectors::run_growth(args.vectors, &pgbench)).await,
            Benchmark::Vectors => Box::pin(vectors::run(&postgres, args.vectors, &pgbench)).await,
            Benchmark::Tpcds => {
                analytics::run(tpcds::workload(&args.analytics.python, args.tpcds_scale)?, args, baseline).await
            }
            Benchmark::Reports => analytics::run(reports::workload(args.reports_scale), args, baseline).await,
            _ => tpch::run(args, baseline, host.memory).await,
        };
        match tables {
            Ok(tables) => {
                for table in tables {
                    writeln!(out, "\n{}", table.markdown().trim_end())?;
                }
            }
            Err(error) => {
                term::eprint_error(format_args!("{benchmark:?}: {error}"));
                all_ok = false;
            }
        }
    }
    Ok(all_ok)
}
