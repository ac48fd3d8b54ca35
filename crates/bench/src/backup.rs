//! Compares backup and restore with `pg_dump` and `pg_restore`, and measures what they cost a running workload.
//!
//! Invariant: each of Atoll's backups and restores runs on a newly started server, so its peak memory is its own.

use std::process::Command;
use std::time::{Duration, Instant};

use atoll_cli::client::quote_literal;
use atoll_cli::term;

use super::pgbench::{self, Layout, Options, TPC_B};
use super::report::{Table, geometric_mean};
use super::servers::Server;
use super::tpch;
use crate::comparison::Comparison;
use crate::error::{BenchError, unexpected};
use crate::ratio::{INTERVAL, Ratio};

/// Checks that a restore is complete.
const CHECKSUM: &str = "SELECT count(*) + sum(l_partkey) FROM lineitem";
/// Timeout for a restart, or for the first backup of a change log.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// Runs the benchmark.
pub async fn run(options: &Options<'_>, scale: f64) -> Result<Vec<Table>, BenchError> {
    let header = ["operation", "Atoll, s", "PostgreSQL, s", "time ratio", "Atoll's peak memory, MiB", INTERVAL];
    let mut table = Table::new("Backup and restore of TPC-H", &header);
    for scale in [scale / 4.0, scale] {
        compare(options, scale, &mut table).await?;
    }
    table.note(
"Geometric means of rounds that alternate with `pg_dump -Fc` and `pg_restore`. Lower is better. Memory includes \
         the caches.",
);
    Ok(vec![table, workload(options).await?])
}

/// Runs a statement, and returns one value of its first row.
async fn value(server: &Server, sql: &str, column: usize) -> Result<String, BenchError> {
    let mut client = server.target.connect().await?;
    let result = client.query(sql).await?;
    client.close().await;
    Ok(result.rows.first().and_then(|row| row.get(column)).unwrap_or_default().into_owned())
}

async fn wait_until(server: &Server, condition: &str) -> Result<(), BenchError> {
    let started = Instant::now();
    while !value(server, condition, 0).await.is_ok_and(|holds| holds == "t") {
        if started.elapsed() > WAIT_TIMEOUT {
            return Err(unexpected(format!("timed out waiting for: {condition}")));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

/// Returns a statement's duration in seconds, and the server's peak memory in MiB.
async fn time_statement(server: &Server, sql: &str) -> Result<(f64, u64), BenchError> {
    term::eprint_line(sql);
    let started = Instant::now();
    value(server, sql, 0).await?;
    Ok((started.elapsed().as_secs_f64(), server.peak_resident_bytes().unwrap_or_default() >> 20))
}

fn time_program(command: &mut Command, server: &Server) -> Result<f64, BenchError> {
    let started = Instant::now();
    let output = command.args(["-d", &server.url(server.database())]).output()?;
    if !output.status.success() {
        let output = String::from_utf8_lossy(&output.stderr).into_owned();
        return Err(BenchError::Program { program: command.get_program().to_string_lossy().into_owned(), output });
    }
    Ok(started.elapsed().as_secs_f64())
}

/// One backup and its restore.
struct Cycle {
    /// The durations of the backup and of the restore.
    seconds: [f64; 2],
    /// The peak memory of each in MiB, for Atoll.
    memory: [u64; 2],
    backup_bytes: u64,
    checksum: String,
}

async fn cycle_on_atoll(source: &mut Server) -> Result<Cycle, BenchError> {
    let directory = tempfile::Builder::new().prefix("atoll-bench-").tempdir()?;
    let url = quote_literal(&directory.path().to_string_lossy());
    source.process.iter_mut().try_for_each(|process| process.kill().and_then(|()| process.restart_if_exited()))?;
    wait_until(source, "SELECT true").await?;
    let (backup, backup_memory) = time_statement(source, &format!("BACKUP TO {url}")).await?;
    let backup_bytes: u64 = value(source, &format!("SHOW BACKUPS IN {url}"), 5).await?.parse().map_err(unexpected)?;
    let target = Server::atoll().await?;
    let (restore, restore_memory) = time_statement(&target, &format!("RESTORE FROM {url}")).await?;
    let checksum = value(&target, CHECKSUM, 0).await?;
    Ok(Cycle { seconds: [backup, restore], memory: [backup_memory, restore_memory], backup_bytes, checksum })
}

async fn cycle_on_postgres(source: &Server, options: &Options<'_>) -> Result<Cycle, BenchError> {
    let directory = tempfile::Builder::new().prefix("atoll-bench-").tempdir()?;
    let dump = directory.path().join("dump");
    let backup = time_program(Command::new(options.bin.join("pg_dump")).args(["-Fc", "-f"]).arg(&dump), source)?;
    let target = options.baseline.start(&[]).await?;
    let restore = time_program(Command::new(options.bin.join("pg_restore")).arg(&dump), &target)?;
    let checksum = value(&target, CHECKSUM, 0).await?;
    Ok(Cycle { seconds: [backup, restore], memory: [0; 2], backup_bytes: dump.metadata()?.len(), checksum })
}

async fn compare(options: &Options<'_>, scale: f64, table: &mut Table) -> Result<(), BenchError> {
    let mut atoll = Server::atoll().await?;
    let postgres = options.baseline.start(&[]).await?;
    for server in [&atoll, &postgres] {
        tpch::load(server, scale).await?;
    }
    let expected = value(&postgres, CHECKSUM, 0).await?;
    let mut cycles = [Vec::new(), Vec::new()];
    let mut totals = Comparison::new(format!("backup and restore, scale {scale}"), options.rule, 2, &[1]);
    while let Some(order) = totals.next_round() {
        for system in order {
            let cycle = if system == 0 {
                cycle_on_atoll(&mut atoll).await?
            } else {
                cycle_on_postgres(&postgres, options).await?
            };
            if cycle.checksum != expected {
                return Err(unexpected("the restored rows differ from PostgreSQL's"));
            }
            totals.record(system, cycle.seconds.iter().sum());
            cycles[system].push(cycle);
        }
    }
    for (step, name) in ["backup", "restore"].into_iter().enumerate() {
        let [own, other] = cycles.each_ref().map(|all| all.iter().map(|cycle| cycle.seconds[step]).collect::<Vec<_>>());
        let ratio = Ratio::of(&own, &other);
        let memory = cycles[0].iter().map(|cycle| cycle.memory[step]).max().unwrap_or(0);
        let [own, other] = [own, other].map(|seconds| format!("{:.1}", geometric_mean(&seconds)));
        let name = format!("{name}, scale {scale}");
        table.row([name, own, other, ratio.cell(), memory.to_string(), ratio.interval_cell()]);
    }
    let [backup_mib, dump_mib] = cycles.map(|all| all[0].backup_bytes >> 20);
    table.note(format!("At scale {scale}, the backup has {backup_mib} MiB and the dump {dump_mib} MiB."));
    Ok(())
}

/// Runs TPC-B on a server, and returns its throughput. With `takes_backups`, one backup follows another meanwhile.
async fn run_tpcb(server: &Server, options: &Options<'_>, takes_backups: bool) -> Result<f64, BenchError> {
    let handle = Server::unmanaged(server.name, server.target.clone(), server.port);
    let bin = options.bin.to_owned();
    let seconds = options.round_seconds;
    let running = tokio::task::spawn_blocking(move || pgbench::run_pgbench(&handle, &bin, TPC_B.1, seconds));
    if takes_backups {
        while !running.is_finished() {
            value(server, "BACKUP TO vault", 0).await?;
        }
    }
    Ok(running.await.map_err(unexpected)??.tps)
}

/// Measures TPC-B without a repository, with the change log, and with the log while backups run.
async fn workload(options: &Options<'_>) -> Result<Table, BenchError> {
    let directory = tempfile::Builder::new().prefix("atoll-bench-").tempdir()?;
    let plain = Server::atoll().await?;
    let logged = Server::atoll().await?;
    for server in [&plain, &logged] {
        pgbench::fill(server, Layout::default(), options.scale).await?;
    }
    let url = quote_literal(&directory.path().to_string_lossy());
    value(&logged, &format!("CREATE REPOSITORY vault OPTIONS (url {url}, log 'on')"), 0).await?;
    wait_until(&logged, "SELECT count(*) > 0 FROM atoll.backups WHERE restorable_until IS NOT NULL").await?;
    let mut tps = Comparison::new("pgbench with the change log", options.rule, 3, &[0]);
    while let Some(order) = tps.next_round() {
        for variant in order {
            tps.record(variant, run_tpcb(if variant == 0 { &plain } else { &logged }, options, variant == 2).await?);
            // The archiver's backlog must not slow down the next run.
            let now = value(&logged, "SELECT now()", 0).await?;
            wait_until(&logged, &format!("SELECT archived_until >= '{now}' FROM atoll.change_log")).await?;
        }
    }
    let title = format!("{}, scale {}", TPC_B.0, options.scale);
    let mut table = tps.throughputs(title, "change log", &["log off", "log on", "log on, continuous backups"]);
    let pauses = "SELECT count(*), round(max(pause_ms)::numeric, 1) FROM atoll.backups";
    let count = value(&logged, pauses, 0).await?;
    let longest = value(&logged, pauses, 1).await?;
    table.note(format!("The longest pause of commits in {count} backups was {longest} ms."));
    Ok(table)
}
