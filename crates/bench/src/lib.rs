//! `atoll bench`: Atoll beside PostgreSQL on this machine, in one run, as Markdown for `docs/benchmarks.md`.
//!
//! Invariant: both servers run with default settings on the same disk, rounds alternate between them, and medians are
//! compared, so that a slow moment of the machine meets both. The servers under test are child processes of the
//! running executable, so this crate links no part of the server.

mod copy;
mod endpoints;
mod events;
mod everyday;
mod halves;
mod http;
mod kafka;
mod leaderless;
mod nodes;
mod pgbench;
mod quorum;
mod report;
mod servers;
mod sites;
mod three;
mod tpcb;
mod tpch;
mod watching;

use std::io;
use std::path::PathBuf;
use std::process::ExitCode;

use atoll_cli::client::ClientError;
use atoll_cli::term;
use clap::{Args, ValueEnum};
use futures::future::LocalBoxFuture;

pub use servers::Server;

/// Flags of `atoll bench`.
#[derive(Args, Debug)]
pub struct BenchArgs {
    /// What to measure
    #[arg(value_enum)]
    what: What,
    /// Rounds of each measurement
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Seconds of each round of pgbench
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..))]
    seconds: u32,
    /// pgbench's scale: 100,000 accounts each
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pgbench_scale: u32,
    /// TPC-H's scale: 1 is about 1 GB
    #[arg(long, default_value_t = 0.1, value_name = "N")]
    tpch_scale: f64,
    /// The scale of the demo's readings: 1 is a million
    #[arg(long, default_value_t = 1.0, value_name = "N")]
    copy_scale: f64,
    /// The directory of PostgreSQL's programs [default: the newest below /usr/lib/postgresql, 15 before others]
    #[arg(long, value_name = "DIR")]
    pg_bin: Option<PathBuf>,
    /// The program etcd; without one, `quorum` has no figures of it
    #[arg(long, default_value = "etcd", value_name = "PROGRAM")]
    etcd: PathBuf,
    /// The program garage, built with K2V; without one, `leaderless` has no figures of it
    #[arg(long, default_value = "garage", value_name = "PROGRAM")]
    garage: PathBuf,
    /// For how long `leaderless` keeps a node down
    #[arg(long, default_value_t = 60, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    outage_seconds: u32,
}

/// What the executable knows about itself and its machine.
#[derive(Clone, Copy, Debug)]
pub struct Host {
    /// Whether the executable is an optimized build.
    pub is_optimized: bool,
    /// The memory in bytes that the nodes of a cluster share.
    pub memory: u64,
}

/// Printed on standard error, and in the report so that it stays with the numbers.
const NOT_OPTIMIZED: &str = "Warning: this is not an optimized build, so these results say nothing about Atoll's speed. \
    Use `cargo run --release -- bench`.";

/// A benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum What {
    /// All of them
    All,
    /// Point reads and TPC-B with PostgreSQL's own pgbench
    Pgbench,
    /// What web pages ask for: a few rows of three small tables
    Everyday,
    /// COPY of the demo's readings
    Copy,
    /// A consumer of events, beside one that is written by hand
    Events,
    /// A consumer from Kafka into PostgreSQL, beside one that is written by hand
    Kafka,
    /// Endpoints, beside POST /query and a program in front of PostgreSQL
    Endpoints,
    /// Point reads with statistics, metrics and the console, beside the same without
    Watching,
    /// The 22 queries of TPC-H
    Tpch,
    /// Atoll over two PostgreSQL servers, beside one of them alone and beside postgres_fdw over both
    Sites,
    /// Point reads through the nodes of a cluster, beside a database by itself
    Nodes,
    /// Replica groups: writes beside etcd, the time without service after a crash, Cabinet beside majority
    Quorum,
    /// Leaderless tables: a write beside a plain table's and Garage's, YCSB, catching up after an outage
    Leaderless,
}

/// Why there are no figures.
#[derive(Debug, thiserror::Error)]
pub enum BenchError {
    /// A server could not be had.
    #[error(transparent)]
    Server(#[from] servers::ServerError),
    /// A statement failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// A program failed.
    #[error("{program} failed: {output}")]
    Program {
        /// Which.
        program: String,
        /// What it said.
        output: String,
    },
    /// The system refused something.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// A server did something else than it was asked for.
    #[error("{0}")]
    Wrong(String),
}

fn wrong(error: impl ToString) -> BenchError {
    BenchError::Wrong(error.to_string())
}

/// Runs the benchmarks.
// The code of an `async fn` is generated in the crate that polls it. Boxing the future keeps that work in this crate.
#[inline(never)]
pub fn run(args: BenchArgs, host: Host) -> LocalBoxFuture<'static, ExitCode> {
    Box::pin(async move {
        match measure(&args, host).await {
            Ok(true) => ExitCode::SUCCESS,
            Ok(false) => ExitCode::FAILURE,
            Err(error) => {
                term::fail(error);
                ExitCode::FAILURE
            }
        }
    })
}

/// Measures and prints; false if a benchmark failed.
async fn measure(args: &BenchArgs, host: Host) -> Result<bool, BenchError> {
    use std::io::Write;
    if !host.is_optimized {
        term::say(NOT_OPTIMIZED);
    }
    let bin = servers::postgres_bin(args.pg_bin.as_deref())?;
    let atoll = Server::atoll().await?;
    let idle = atoll.memory();
    let postgres = Server::postgres(args.pg_bin.as_deref(), &[]).await?;
    let mut client = postgres.target.connect().await?;
    let version = client.parameter("server_version").unwrap_or("of unknown version").to_owned();
    client.query("SELECT 1").await?;
    client.close().await;
    let both = [&atoll, &postgres];

    let mut out = io::stdout();
    if !host.is_optimized {
        writeln!(out, "**{NOT_OPTIMIZED}**\n")?;
    }
    writeln!(out, "Machine: {}.", report::machine())?;
    writeln!(out, "Atoll {} beside PostgreSQL {version}, both with default settings.", env!("CARGO_PKG_VERSION"))?;
    let command: Vec<String> = std::env::args().skip(1).collect();
    writeln!(out, "Command: `atoll {}`.", command.join(" "))?;
    if let Some(idle) = idle {
        writeln!(out, "Atoll's memory after start: {} MiB.", idle >> 20)?;
    }
    let pgbench = pgbench::Options {
        bin: &bin,
        scale: args.pgbench_scale,
        seconds: args.seconds,
        rounds: args.rounds,
        memory: host.memory,
    };
    // A benchmark that fails does not take the others' figures with it.
    let mut all_well = true;
    for what in What::value_variants().iter().copied().filter(|what| *what != What::All) {
        if args.what != what && args.what != What::All {
            continue;
        }
        let tables = match what {
            What::Pgbench => pgbench::run(both, &pgbench).await.map(|table| vec![table]),
            What::Everyday => everyday::run(both, &pgbench).await.map(|table| vec![table]),
            What::Copy => copy::run(both, "", args.copy_scale, args.rounds).await.map(|table| vec![table]),
            What::Events => events::run(both, args.rounds).await.map(|table| vec![table]),
            What::Kafka => kafka::run(&pgbench).await.map(|table| vec![table]),
            What::Endpoints => endpoints::run(both, &pgbench).await.map(|table| vec![table]),
            What::Watching => watching::run(&pgbench).await.map(|table| vec![table]),
            What::Sites => sites::run(&pgbench, args.copy_scale).await,
            What::Nodes => nodes::run(&atoll, &pgbench).await.map(Vec::from),
            What::Quorum => quorum::run(&pgbench, &args.etcd).await,
            What::Leaderless => leaderless::run(&pgbench, &args.garage, args.outage_seconds).await,
            _ => tpch::run(both, args.tpch_scale, args.rounds).await.map(|table| vec![table]),
        };
        match tables {
            Ok(tables) => {
                for table in tables {
                    writeln!(out, "\n{}", table.markdown().trim_end())?;
                }
            }
            Err(error) => {
                term::fail(format_args!("{what:?}: {error}"));
                all_well = false;
            }
        }
    }
    Ok(all_well)
}
