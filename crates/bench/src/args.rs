//! The arguments of `atoll bench`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};

use crate::comparison::StoppingRule;

/// Arguments of `atoll bench`.
#[derive(Args, Debug)]
pub struct BenchArgs {
    /// The benchmark to run
    #[arg(value_enum)]
    pub(crate) what: Benchmark,
    /// A fixed number of rounds [default: until each ratio's 95 % interval is within 10 %]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: Option<u32>,
    /// The seconds after which a comparison stops, even if it has not converged
    #[arg(long, default_value_t = 300, value_name = "N", conflicts_with = "rounds")]
    time_limit: u32,
    /// Duration of each pgbench or sysbench round in seconds [default: 2]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    seconds: Option<u32>,
    /// The longest wait for background work in `oltp`, `large` and `neighbors`, in seconds
    #[arg(long, default_value_t = 60, value_name = "N")]
    pub(crate) settle_seconds: u32,
    /// The pgbench scale factor: 100,000 accounts per unit
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) pgbench_scale: u32,
    /// The TPC-H scale factor: 1 is about 1 GB
    #[arg(long, default_value_t = 0.1, value_name = "N")]
    pub(crate) tpch_scale: f64,
    /// Run TPC-H on this many nodes, and compare their CPU time with a standalone server's
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(3..=32))]
    pub(crate) tpch_nodes: Option<u8>,
    /// The TPC-DS scale factor: 1 is about 1 GB
    #[arg(long, default_value_t = 0.1, value_name = "N")]
    pub(crate) tpcds_scale: f64,
    /// The scale factor of `reports`: 1 is a million rows
    #[arg(long, default_value_t = 1.0, value_name = "N")]
    pub(crate) reports_scale: f64,
    /// The scale factor for the demo's reads: 1 is a million rows
    #[arg(long, default_value_t = 1.0, value_name = "N")]
    pub(crate) copy_scale: f64,
    /// The number of rows of `vectors`
    #[arg(long, default_value_t = 100_000, value_name = "N", value_parser = clap::value_parser!(i32).range(2000..=10_000_000))]
    pub(crate) vectors: i32,
    /// Run only the part of `vectors` that has ten times the rows
    #[arg(long)]
    pub(crate) vectors_growth: bool,
    /// The directory of PostgreSQL's programs [default: version 18 under /usr/lib/postgresql, or else the newest]
    #[arg(long, value_name = "DIR")]
    pub(crate) pg_bin: Option<PathBuf>,
    /// The etcd executable; without it, `quorum` omits the etcd results
    #[arg(long, default_value = "etcd", value_name = "PROGRAM")]
    pub(crate) etcd: PathBuf,
    /// The garage executable, built with K2V; without it, `leaderless` omits the Garage results
    #[arg(long, default_value = "garage", value_name = "PROGRAM")]
    pub(crate) garage: PathBuf,
    /// Duration of the node outage in `leaderless`, in seconds
    #[arg(long, default_value_t = 60, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) outage_seconds: u32,
    /// Run `large` or `neighbors` on three nodes, beside PostgreSQL with two standbys
    #[arg(long)]
    pub(crate) cluster: bool,
    /// Keep the databases of `large` or an analytical benchmark in this directory, and reuse those that it has
    #[arg(long, value_name = "DIR", conflicts_with = "cluster")]
    pub(crate) keep: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) statements: StatementsArgs,
    #[command(flatten)]
    pub(crate) analytics: AnalyticsArgs,
    #[command(flatten)]
    pub(crate) oltp: OltpArgs,
    #[command(flatten)]
    pub(crate) large: LargeArgs,
    #[command(flatten)]
    pub(crate) neighbors: NeighborsArgs,
}

impl BenchArgs {
    pub(crate) fn stopping_rule(&self) -> StoppingRule {
        self.rounds.map_or(StoppingRule::Convergence(Duration::from_secs(self.time_limit.into())), StoppingRule::Rounds)
    }

    /// Returns the number of rounds for a measurement that does not alternate between systems.
    pub(crate) fn fixed_rounds(&self) -> u32 {
        self.rounds.unwrap_or(3)
    }

    /// Returns the duration of one system's turn with pgbench or sysbench.
    pub(crate) fn round_seconds(&self) -> u32 {
        self.seconds.unwrap_or(2)
    }

    /// Returns the longest wait for background work.
    pub(crate) fn settle_timeout(&self) -> Duration {
        Duration::from_secs(self.settle_seconds.into())
    }

    /// Returns the duration from which other measurements derive theirs.
    pub(crate) fn base_seconds(&self) -> u32 {
        self.seconds.unwrap_or(10)
    }
}

/// Returns the chosen values in the order of their declaration, or all values if none is chosen.
pub(crate) fn selected<T: ValueEnum + PartialEq>(chosen: &[T]) -> Vec<T> {
    T::value_variants().iter().filter(|value| chosen.is_empty() || chosen.contains(value)).cloned().collect()
}

/// A benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Benchmark {
    /// All benchmarks except `oltp`, `tpcds`, `vectors`, `large`, `neighbors` and `control`
    All,
    /// Point reads and TPC-B with PostgreSQL's own pgbench
    Pgbench,
    /// pgbench, sysbench and TPC-C on a standalone server and on clusters, compared with replicated PostgreSQL
    Oltp,
    /// Typical web queries that read a few rows of three small tables, on one site and on three
    Everyday,
    /// 55 kinds of statements that applications send, on tables of medium size
    Statements,
    /// COPY of the demo's reads
    Copy,
    /// Backup and restore of TPC-H, compared with pg_dump and pg_restore, and pgbench with the change log
    Backup,
    /// An event consumer, compared with a hand-written one
    Events,
    /// A consumer from Kafka into PostgreSQL, compared with a hand-written one
    Kafka,
    /// Endpoints, compared with POST /query and with a web service in front of PostgreSQL
    Endpoints,
    /// Point reads with and without statistics, metrics and the console
    Watching,
    /// The 22 queries of TPC-H, also compared with DuckDB
    Tpch,
    /// The 99 queries of TPC-DS, from DuckDB's generator
    Tpcds,
    /// The dashboard and reporting queries of a shop, by CPU time, also compared with DuckDB
    Reports,
    /// Building and searching hnsw indexes, compared with pgvector, which PostgreSQL must have
    Vectors,
    /// Atoll over two PostgreSQL servers, compared with one server and with postgres_fdw over both
    Sites,
    /// Point reads through the nodes of a cluster, compared with a standalone server
    Nodes,
    /// Clusters of 3, 6 and 12 nodes: the share of the busiest node, and the requests for each transaction
    Scale,
    /// Replica groups: writes compared with etcd, failover time, and Cabinet compared with majority quorums
    Quorum,
    /// Leaderless tables: writes compared with ordinary tables and Garage, YCSB, and catch-up after an outage
    Leaderless,
    /// Tables that exceed the memory: reads, TPC-B, backups, rebuilds, crash recovery and disk use
    Large,
    /// The latency of short transactions beside reports, loads, index builds and other heavy work
    Neighbors,
    /// pgbench on two equal PostgreSQL servers, which checks the method on this machine
    Control,
}

impl Benchmark {
    pub(crate) fn is_part_of_all(self) -> bool {
        !matches!(self, Self::Oltp | Self::Tpcds | Self::Vectors | Self::Large | Self::Neighbors | Self::Control)
    }
}

/// The options of `statements`.
#[derive(Args, Debug)]
#[command(next_help_heading = "Options of statements")]
pub struct StatementsArgs {
    /// The rows in the largest table
    #[arg(long, default_value_t = 200_000, value_name = "N", value_parser = clap::value_parser!(u32).range(2000..=10_000_000))]
    pub(crate) orders: u32,
    /// Send the text of a statement with each run, so that the server plans it again
    #[arg(long)]
    pub(crate) unprepared: bool,
}

/// The options of `tpch`, `tpcds` and `reports`.
#[derive(Args, Debug)]
#[command(next_help_heading = "Options of tpch, tpcds and reports")]
pub struct AnalyticsArgs {
    /// The parts to leave out
    #[arg(long, value_enum, value_delimiter = ',', value_name = "PARTS")]
    pub(crate) skip: Vec<Part>,
    /// The numbers of the queries to run [default: all]
    #[arg(long, value_delimiter = ',', value_name = "NUMBERS")]
    pub(crate) queries: Vec<usize>,
    /// Create the secondary indexes after loading the rows
    #[arg(long)]
    pub(crate) indexes_last: bool,
    /// The seconds after which Atoll and PostgreSQL cancel a query
    #[arg(long, default_value_t = 60, value_name = "N")]
    pub(crate) query_timeout: u32,
    /// A Python with the packages duckdb and, for `tpcds`, duckdb-extension-tpcds
    #[arg(long, default_value = "python3", value_name = "PROGRAM")]
    pub(crate) python: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Part {
    Postgres,
    Duckdb,
    Restart,
    Updates,
}

/// The options of `oltp`.
#[derive(Args, Debug)]
#[command(next_help_heading = "Options of oltp")]
pub struct OltpArgs {
    /// The targets to measure [default: all]
    #[arg(long, value_enum, value_delimiter = ',', value_name = "NAMES")]
    pub(crate) targets: Vec<Target>,
    /// The workloads to run [default: all]
    #[arg(long, value_enum, value_delimiter = ',', value_name = "NAMES")]
    pub(crate) workloads: Vec<Workload>,
    /// Measure DDL with 10 and 2,000 tables, even if --workloads is given
    #[arg(long)]
    pub(crate) ddl: bool,
    /// The rows in each of sysbench's two tables
    #[arg(long, default_value_t = 50_000, value_name = "N", value_parser = clap::value_parser!(u32).range(100..))]
    pub(crate) sysbench_rows: u32,
    /// The number of TPC-C warehouses
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) warehouses: u32,
    /// The sysbench executable; without it, only the pgbench workloads run
    #[arg(long, default_value = "sysbench", value_name = "PROGRAM")]
    pub(crate) sysbench: PathBuf,
    /// A checkout of Percona-Lab/sysbench-tpcc; without it, TPC-C is skipped
    #[arg(long, value_name = "DIR")]
    pub(crate) tpcc: Option<PathBuf>,
}

/// A system, and the server to which its clients connect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Target {
    /// One PostgreSQL server
    Postgres,
    /// PostgreSQL with two standbys, one of which must confirm each commit
    PostgresReplicated,
    /// A standalone Atoll server
    Standalone,
    /// Three nodes with default settings, and clients at the node that leads the tables
    Leader,
    /// The same cluster, and clients at another node
    Follower,
    /// The same cluster, and clients on all three nodes
    AllNodes,
    /// Three nodes, and 12 fragments per table over all groups
    Sharded,
}

/// A workload. Those of one dataset are adjacent, with the read-only one first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Workload {
    /// pgbench -S
    Select,
    /// pgbench's TPC-B script
    Tpcb,
    /// sysbench oltp_read_only
    ReadOnly,
    /// sysbench oltp_read_write
    ReadWrite,
    /// sysbench-tpcc
    Tpcc,
}

/// The options of `large`.
#[derive(Args, Debug)]
#[command(next_help_heading = "Options of large")]
pub struct LargeArgs {
    /// The approximate size of the tables and indexes in PostgreSQL, in GB
    #[arg(long, default_value_t = 2.0, value_name = "GB", value_parser = parse_gigabytes)]
    pub(crate) size: f64,
    /// The memory of each server in MiB, including its part of the operating system's cache
    #[arg(long, default_value_t = 2048, value_name = "MIB", value_parser = clap::value_parser!(u32).range(512..))]
    pub(crate) memory: u32,
    /// The phases to run after the load [default: all]
    #[arg(long, value_enum, value_delimiter = ',', value_name = "NAMES")]
    pub(crate) phases: Vec<Phase>,
    /// The duration of the phase `sustained` on each system
    #[arg(long, default_value_t = 1800, value_name = "N", value_parser = clap::value_parser!(u32).range(3..))]
    pub(crate) sustained_seconds: u32,
    /// Another duration of that phase for PostgreSQL, whose rate settles after a few checkpoints
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(3..))]
    pub(crate) postgres_sustained_seconds: Option<u32>,
    /// Run one system after the other, which needs less disk space but gives no intervals
    #[arg(long)]
    pub(crate) sequential: bool,
    /// Limit the memory with new cgroups below this one, instead of by evicting files from the cache
    #[arg(long, value_name = "DIR")]
    pub(crate) cgroup: Option<PathBuf>,
}

/// The keys of larger tables would not fit in an `int`.
fn parse_gigabytes(text: &str) -> Result<f64, &'static str> {
    text.parse::<f64>().ok().filter(|size| (0.01..=300.0).contains(size)).ok_or("expected a number from 0.01 to 300")
}

/// A phase of `large`. They run in this order, so that the final check of the tables follows the crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Phase {
    /// Point reads by the primary key and by a secondary index
    Reads,
    /// TPC-B in short rounds
    Tpcb,
    /// TPC-B without a pause, with its last third compared with its first
    Sustained,
    /// A full backup, and incremental ones
    Backup,
    /// The rebuild of a member, or a new standby; needs --cluster
    Rebuild,
    /// The time until the first commit after kill -9 of all servers
    Crash,
}

/// The options of `neighbors`.
#[derive(Args, Debug)]
#[command(next_help_heading = "Options of neighbors")]
pub struct NeighborsArgs {
    /// The neighbors to run [default: all]
    #[arg(long, value_enum, value_delimiter = ',', value_name = "NAMES")]
    pub(crate) neighbors: Vec<Neighbor>,
    /// The short transactions in each second
    #[arg(long, default_value_t = 100, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub(crate) rate: u32,
    /// The rows in the table of the neighbors
    #[arg(long, default_value_t = 1_000_000, value_name = "N", value_parser = clap::value_parser!(u32).range(1000..=100_000_000))]
    pub(crate) neighbor_rows: u32,
}

/// The work beside the short transactions of `neighbors`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Neighbor {
    /// None, which is always measured
    Alone,
    /// 16 sessions that join and aggregate the table
    Reports,
    /// 16 sessions that compute in a PL/pgSQL loop
    Loops,
    /// CREATE INDEX and DROP INDEX
    Indexes,
    /// 2 sessions that copy a quarter of the rows into an indexed table
    Loads,
    /// An update of a third of the rows
    Updates,
    /// A full backup
    Backup,
    /// The rebuild of a member, or a new standby; needs --cluster
    Rebuild,
    /// A change to four fragments and back, only on Atoll
    Layout,
}
