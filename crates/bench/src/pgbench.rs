//! Runs PostgreSQL's `pgbench` against both servers alternately.

use std::path::Path;
use std::process::Command;

use atoll_cli::term;

use super::report::{Table, geometric_mean};
use super::servers::{Baseline, Server};
use crate::comparison::{Comparison, StoppingRule};
use crate::error::{BenchError, unexpected};
use crate::local_cluster::{check_count, describe_postgres, query_values};
use crate::ratio::INTERVAL;

/// The tables of `pgbench -i`. Its `char(n)` columns are declared as text on both servers, with values of the same
/// length.
const ACCOUNTS_TABLE: &str = "CREATE TABLE pgbench_accounts (aid int PRIMARY KEY, bid int, abalance int, filler text)";
const OTHER_TABLES: [&str; 3] = [
    "CREATE TABLE pgbench_branches (bid int PRIMARY KEY, bbalance int, filler text)",
    "CREATE TABLE pgbench_tellers (tid int PRIMARY KEY, bid int, tbalance int, filler text)",
    "CREATE TABLE pgbench_history (tid int, bid int, aid int, delta int, mtime timestamp, filler text)",
];

const DROP_TABLES: &str = "DROP TABLE IF EXISTS pgbench_branches, pgbench_tellers, pgbench_accounts, pgbench_history";

/// The tellers and the accounts of one branch.
pub const TELLERS: u32 = 10;
pub const ACCOUNTS: u32 = 100_000;

/// The labels of the committed and of the rolled back transactions in pgbench's output.
pub const PROCESSED: &str = "number of transactions actually processed:";
pub const FAILED: &str = "number of failed transactions:";

/// The duration of the unmeasured run that precedes the rounds of a workload.
pub const WARM_UP_SECONDS: u32 = 1;

/// Arguments for point reads.
pub const POINT_READS: &[&str] = &["-S", "-M", "prepared", "-c", "8", "-j", "2"];

/// A benchmark run: its name and its pgbench arguments.
pub type Run<'a> = (&'a str, &'a [&'a str]);

/// The read-only run.
pub const SELECT_ONLY: Run<'_> = ("select only, prepared, 8 clients", POINT_READS);

/// The multi-client TPC-B run.
pub const TPC_B: Run<'_> = ("TPC-B, prepared, 8 clients", &["-M", "prepared", "-c", "8", "-j", "2"]);

/// All standard runs.
pub const RUNS: [Run<'_>; 3] =
    [SELECT_ONLY, TPC_B, ("TPC-B, prepared, 1 client", &["-M", "prepared", "-c", "1", "-j", "1"])];

/// The placement of the tables, as suffixes of their CREATE TABLE statements.
#[derive(Clone, Copy, Default)]
pub struct Layout<'a> {
    /// The suffix for the accounts table, which holds nearly all the data.
    pub accounts: &'a str,
    /// The suffix for the other three tables.
    pub others: &'a str,
}

impl<'a> Layout<'a> {
    /// Uses the same placement for all tables.
    pub const fn all(layout: &'a str) -> Self {
        Layout { accounts: layout, others: layout }
    }

    /// Returns the CREATE TABLE statements.
    pub fn tables(&self) -> Vec<String> {
        let others = OTHER_TABLES.map(|statement| format!("{statement} {}", self.others));
        std::iter::once(format!("{ACCOUNTS_TABLE} {}", self.accounts)).chain(others).collect()
    }
}

/// Returns DDL that stores all rows of one TPC-B bank branch at one site, and spreads the bank branches evenly over
/// `sites`.
pub fn tables_by_branch(sites: &[&str], scale: u32) -> Vec<String> {
    let [branches, tellers, history] = OTHER_TABLES;
    // Each table, its partitioning column, and the number of values of that column per bank branch.
    let columns =
        [(ACCOUNTS_TABLE, "aid", ACCOUNTS), (branches, "bid", 1), (tellers, "tid", TELLERS), (history, "bid", 1)];
    let split = |(statement, column, values_per_branch): (&str, &str, u32)| {
        let name = statement.split(' ').nth(2).unwrap_or_default().to_owned();
        let count = sites.len() as u32;
        let bound = move |site_index: u32| (scale * site_index / count) * values_per_branch + 1;
        let parts = (0..count).zip(sites).map(move |(site_index, site)| {
            let from = if site_index == 0 { "MINVALUE".to_owned() } else { bound(site_index).to_string() };
            let to = if site_index + 1 == count { "MAXVALUE".to_owned() } else { bound(site_index + 1).to_string() };
            format!(
                "CREATE TABLE {name}_{site} PARTITION OF {name} FOR VALUES FROM ({from}) TO ({to}) TABLESPACE {site}"
            )
        });
        std::iter::once(format!("{statement} PARTITION BY RANGE ({column})")).chain(parts).collect::<Vec<_>>()
    };
    columns.into_iter().flat_map(split).collect()
}

/// Benchmark options.
pub struct Options<'a> {
    /// The directory of the PostgreSQL binaries.
    pub bin: &'a Path,
    /// Starts PostgreSQL servers.
    pub baseline: Baseline<'a>,
    /// The scale factor, in units of 100,000 accounts.
    pub scale: u32,
    /// When a comparison ends.
    pub rule: StoppingRule,
    /// The duration of one system's turn with pgbench, in seconds.
    pub round_seconds: u32,
    /// The seconds from which other measurements derive their durations.
    pub base_seconds: u32,
    /// The number of rounds for a measurement that does not alternate between systems.
    pub fixed_rounds: u32,
    /// The memory in bytes that the nodes of a cluster share.
    pub memory: u64,
}

/// Loads the tables and runs the standard pgbench runs.
pub async fn run(servers: [&Server; 2], options: &Options<'_>) -> Result<Table, BenchError> {
    for server in servers {
        fill(server, Layout::default(), options.scale).await?;
    }
    measure(servers, &RUNS, options, format!("pgbench, scale {}", options.scale))
}

/// Compares two equal PostgreSQL servers, whose true ratio is 1.
pub async fn control(options: &Options<'_>) -> Result<Table, BenchError> {
    let first = options.baseline.start(&[]).await?;
    let second = options.baseline.start(&[]).await?;
    for server in [&first, &second] {
        fill(server, Layout::default(), options.scale).await?;
    }
    let header = ["run", "first, tps", "second, tps", "ratio", "first, latency", "second, latency", INTERVAL];
    let table = Table::new(format!("PostgreSQL against itself, pgbench scale {}", options.scale), &header);
    let mut table = add_runs(table, [&first, &second], &RUNS, options)?;
    let description = describe_postgres(&first).await?;
    table.note(format!("Both servers are {description}. Only one interval in twenty should exclude 1."));
    Ok(table)
}

/// Runs `runs` against tables that are already loaded.
pub fn measure(
    servers: [&Server; 2],
    runs: &[Run<'_>],
    options: &Options<'_>,
    title: String,
) -> Result<Table, BenchError> {
    let header = ["run", "Atoll, tps", "PostgreSQL, tps", "ratio", "Atoll, latency", "PostgreSQL, latency", INTERVAL];
    add_runs(Table::new(title, &header), servers, runs, options)
}

fn add_runs(
    mut table: Table,
    servers: [&Server; 2],
    runs: &[Run<'_>],
    options: &Options<'_>,
) -> Result<Table, BenchError> {
    let Options { bin, rule, round_seconds, .. } = *options;
    for &(name, arguments) in runs {
        for server in servers {
            run_pgbench(server, bin, arguments, WARM_UP_SECONDS)?;
        }
        let mut tps = Comparison::new(format!("pgbench {name}"), rule, 2, &[1]);
        let mut latencies = [Vec::new(), Vec::new()];
        while let Some(order) = tps.next_round() {
            for system in order {
                let result = run_pgbench(servers[system], bin, arguments, round_seconds)?;
                tps.record(system, result.tps);
                latencies[system].push(result.latency_ms);
            }
        }
        table.row([
            name.to_owned(),
            format!("{:.0}", tps.mean(0)),
            format!("{:.0}", tps.mean(1)),
            tps.ratio(0, 1).cell(),
            format!("{:.3} ms", geometric_mean(&latencies[0])),
            format!("{:.3} ms", geometric_mean(&latencies[1])),
            tps.interval_cell(0, 1),
        ]);
    }
    table.note(format!(
        "Geometric means of alternating rounds of {round_seconds} s, after a warm-up. Higher tps is better. \
Commits are durable on both."
    ));
    Ok(table)
}

/// Recreates and loads the tables.
pub async fn fill(server: &Server, layout: Layout<'_>, scale: u32) -> Result<(), BenchError> {
    fill_tables(server, &layout.tables(), scale).await
}

/// Like [`fill`], with the given CREATE TABLE statements.
pub async fn fill_tables(server: &Server, tables: &[String], scale: u32) -> Result<(), BenchError> {
    term::eprint_line(format_args!("pgbench: loading {}", server.name));
    let mut client = server.target.connect().await?;
    client.query(DROP_TABLES).await?;
    for statement in tables {
        client.query(statement).await?;
    }
    let filler = |n: usize| " ".repeat(n);
    let mut rows: Vec<(&str, Vec<u8>)> = Vec::new();
    let csv_rows = |count: u32, line: &dyn Fn(u32) -> String| (1..=count).flat_map(|i| line(i).into_bytes()).collect();
    rows.push(("pgbench_branches", csv_rows(scale, &|i| format!("{i},0,\"{}\"\n", filler(88)))));
    rows.push((
        "pgbench_tellers",
        csv_rows(scale * TELLERS, &|i| format!("{i},{},0,\"{}\"\n", (i - 1) / TELLERS + 1, filler(84))),
    ));
    rows.push((
        "pgbench_accounts",
        csv_rows(scale * ACCOUNTS, &|i| format!("{i},{},0,\"{}\"\n", (i - 1) / ACCOUNTS + 1, filler(84))),
    ));
    for (table, data) in rows {
        client.copy_start(&format!("COPY {table} FROM STDIN WITH (FORMAT csv)")).await?;
        client.copy_data(&data).await?;
        client.copy_end().await?;
    }
    vacuum_and_checkpoint(server).await?;
    client.close().await;
    Ok(())
}

/// Runs maintenance after a load. Server errors are ignored, because Atoll may not support every statement.
pub async fn vacuum_and_checkpoint(server: &Server) -> Result<(), BenchError> {
    let mut client = server.target.connect().await?;
    for statement in ["VACUUM ANALYZE", "ANALYZE", "CHECKPOINT"] {
        match client.query(statement).await {
            Ok(_) | Err(atoll_cli::client::ClientError::Server(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    client.close().await;
    Ok(())
}

/// Fails unless the history has a row for each of the `transfers`, and each query in `sums` returns their total amount.
pub async fn check_transfers(server: &Server, transfers: usize, sums: &[&str]) -> Result<(), BenchError> {
    check_count(server, "SELECT count(*) FROM pgbench_history", transfers).await?;
    let expected = query_values(server, "SELECT coalesce(sum(delta), 0) FROM pgbench_history").await?.concat();
    for sql in sums {
        let actual = query_values(server, sql).await?.concat();
        if actual != expected {
            return Err(unexpected(format!("{sql}: expected {expected}, found {actual}")));
        }
    }
    Ok(())
}

/// The results of one pgbench run.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PgbenchResult {
    /// Transactions per second.
    pub tps: f64,
    latency_ms: f64,
}

/// Returns the command that runs pgbench against a server.
pub fn command(server: &Server, bin: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(bin.join("pgbench"));
    command.args(["-h", "127.0.0.1", "-U", "atoll", "-p", &server.port.to_string()]);
    command.args(arguments).arg(server.database());
    command
}

/// Runs pgbench once.
pub fn run_pgbench(server: &Server, bin: &Path, arguments: &[&str], seconds: u32) -> Result<PgbenchResult, BenchError> {
    let seconds = seconds.to_string();
    let duration: &[&str] = &["-n", "-T", &seconds];
    let output = command(server, bin, &[duration, arguments].concat()).output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    parse(&text).filter(|_| output.status.success()).ok_or_else(|| BenchError::Program {
        program: format!("pgbench against {}", server.name),
        output: String::from_utf8_lossy(&output.stderr).into_owned(),
    })
}

fn parse(text: &str) -> Option<PgbenchResult> {
    let value =
        |prefix: &str| text.lines().find_map(|l| l.strip_prefix(prefix))?.split_ascii_whitespace().next()?.parse().ok();
    Some(PgbenchResult { tps: value("tps = ")?, latency_ms: value("latency average = ")? })
}

#[cfg(test)]
mod tests {
    use super::{PgbenchResult, parse, tables_by_branch};

    #[test]
    fn colocates_rows_of_a_branch() {
        let tables = tables_by_branch(&["a", "b"], 5).join(";");
        for (table, from) in [("accounts", 200_001), ("branches", 3), ("tellers", 21), ("history", 3)] {
            let first =
                format!("pgbench_{table}_a PARTITION OF pgbench_{table} FOR VALUES FROM (MINVALUE) TO ({from}) ");
            let second =
                format!("pgbench_{table}_b PARTITION OF pgbench_{table} FOR VALUES FROM ({from}) TO (MAXVALUE) ");
            assert!(tables.contains(&first) && tables.contains(&second), "{tables}");
        }
    }

    #[test]
    fn parses_pgbench_output() {
        let text = "number of failed transactions: 0 (0.000%)\nlatency average = 0.101 ms\n\
                    initial connection time = 9 ms\ntps = 78946.1 (without initial connection time)\n";
        assert_eq!(parse(text), Some(PgbenchResult { tps: 78946.1, latency_ms: 0.101 }));
        assert_eq!(parse("nothing"), None);
    }
}
