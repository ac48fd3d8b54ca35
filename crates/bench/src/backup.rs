//! Compares backup and restore with `pg_dump` and `pg_restore`, and measures what they cost a running workload.
//!
//! Invariant: each backup and each restore runs on a newly started server, so its peak memory is its own.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use atoll_cli::client::quote_literal;
use atoll_cli::term;

use super::pgbench::{self, Layout, Options, TPC_B};
use super::report::{Table, median, ratio};
use super::servers::Server;
use super::tpch;
use crate::error::{BenchError, unexpected};

/// Checks that a restore is complete.
const CHECKSUM: &str = "SELECT count(*) + sum(l_partkey) FROM lineitem";
/// Timeout for a restart, or for the first backup of a change log.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// Runs the benchmark.
pub async fn run(options: &Options<'_>, scale: f64) -> Result<Vec<Table>, BenchError> {
    let header = ["operation", "Atoll, s", "PostgreSQL, s", "time ratio", "Atoll's peak memory, MiB"];
    let mut table = Table::new("Backup and restore of TPC-H", &header);
    for scale in [scale / 4.0, scale] {
        compare(options.bin, scale, &mut table).await?;
    }
    table.note("One round, beside `pg_dump -Fc` and `pg_restore`. Lower is better. Memory includes the caches.");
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

async fn compare(bin: &Path, scale: f64, table: &mut Table) -> Result<(), BenchError> {
    let directory = tempfile::Builder::new().prefix("atoll-bench-").tempdir()?;
    let dump = directory.path().join("dump");
    let url = quote_literal(&directory.path().to_string_lossy());

    let mut server = Server::postgres(Some(bin), &[]).await?;
    tpch::load(&server, scale).await?;
    let pg_dump = time_program(Command::new(bin.join("pg_dump")).args(["-Fc", "-f"]).arg(&dump), &server)?;
    server = Server::postgres(Some(bin), &[]).await?;
    let pg_restore = time_program(Command::new(bin.join("pg_restore")).arg(&dump), &server)?;
    let expected = value(&server, CHECKSUM, 0).await?;
    let dump_mib = dump.metadata()?.len() >> 20;

    server = Server::atoll().await?;
    tpch::load(&server, scale).await?;
    server.process.iter_mut().try_for_each(|process| process.kill().and_then(|()| process.restart_if_exited()))?;
    wait_until(&server, "SELECT true").await?;
    let backup = time_statement(&server, &format!("BACKUP TO {url}")).await?;
    let bytes: u64 = value(&server, &format!("SHOW BACKUPS IN {url}"), 5).await?.parse().map_err(unexpected)?;
    server = Server::atoll().await?;
    let restore = time_statement(&server, &format!("RESTORE FROM {url}")).await?;
    if value(&server, CHECKSUM, 0).await? != expected {
        return Err(unexpected("the restored rows differ from PostgreSQL's"));
    }
    for (name, (seconds, memory), baseline) in [("backup", backup, pg_dump), ("restore", restore, pg_restore)] {
        let [own, other] = [seconds, baseline].map(|seconds| format!("{seconds:.1}"));
        table.row([format!("{name}, scale {scale}"), own, other, ratio(seconds, baseline), memory.to_string()]);
    }
    table.note(format!("At scale {scale}, the backup has {} MiB and the dump {dump_mib} MiB.", bytes >> 20));
    Ok(())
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
    let mut off = vec![];
    let mut on = vec![];
    for round in 1..=options.rounds {
        term::eprint_line(format_args!("pgbench with the change log: round {round} of {}", options.rounds));
        for (server, results) in [(&plain, &mut off), (&logged, &mut on)] {
            results.push(pgbench::run_pgbench(server, options.bin, TPC_B.1, options.seconds)?.tps);
        }
        // The archiver's backlog must not slow down the other server.
        let now = value(&logged, "SELECT now()", 0).await?;
        wait_until(&logged, &format!("SELECT archived_until >= '{now}' FROM atoll.change_log")).await?;
    }
    let handle = Server::unmanaged(logged.name, logged.target.clone(), logged.port);
    let bin = options.bin.to_owned();
    let seconds = options.seconds;
    let running = tokio::task::spawn_blocking(move || pgbench::run_pgbench(&handle, &bin, TPC_B.1, seconds));
    while !running.is_finished() {
        value(&logged, "BACKUP TO vault", 0).await?;
    }
    let during = running.await.map_err(unexpected)??.tps;
    let results = [("log off", median(&off)), ("log on", median(&on)), ("log on, continuous backups", during)];
    let mut table = Table::throughputs(format!("{}, scale {}", TPC_B.0, options.scale), "change log", &results);
    let pauses = "SELECT count(*), round(max(pause_ms)::numeric, 1) FROM atoll.backups";
    let count = value(&logged, pauses, 0).await?;
    let longest = value(&logged, pauses, 1).await?;
    table.note(format!("The longest pause of commits in {count} backups was {longest} ms."));
    Ok(table)
}
