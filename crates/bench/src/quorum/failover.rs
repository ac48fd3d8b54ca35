//! Measures how long a replica group rejects writes after `kill -9` of its leader.
//!
//! Invariant: before each kill, all three members are voting and caught up, and the client is connected to a process
//! that survives the kill.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use atoll_cli::free_port::free_port;
use atoll_cli::term;
use tempfile::TempDir;

use super::setup::create_group;
use super::{WAIT_TIMEOUT, check_count, query_values, retry_until_ok};
use crate::error::{BenchError, unexpected};
use crate::pgbench::Options;
use crate::report::{Table, median};
use crate::servers::{Process, Server, postgres_user};

const SERVER_SITES: [&str; 3] = ["m1", "m2", "m3"];
const UPDATE_QUERY: &str = "UPDATE kept SET value = md5(value) WHERE id = 1";
const LEADER_QUERY: &str = "SELECT leader FROM atoll.groups";

/// Runs the failover benchmark.
pub async fn run(options: &Options<'_>) -> Result<Table, BenchError> {
    let kills = 3 * options.fixed_rounds;
    let mut table = Table::new("Write downtime after kill -9 of the leader", &["members", "median, ms", "worst, ms"]);
    let mut row = |name: &str, downtimes: Vec<f64>| {
        let worst = downtimes.iter().copied().fold(0.0, f64::max);
        table.row([name.to_owned(), format!("{:.0}", median(&downtimes)), format!("{worst:.0}")]);
    };
    let programs = find_program("mariadb-install-db").zip(find_program("mariadbd"));
    if let Some((install, server)) = &programs {
        let members = SERVER_SITES.iter().map(|_| start_mariadb(install, server)).collect::<Result<_, _>>()?;
        row("three MariaDB servers", measure_external_downtimes("mysql", members, kills).await?);
    }
    let mut members = vec![];
    for _ in SERVER_SITES {
        let mut server = Server::postgres(Some(options.bin), &["max_prepared_transactions=100"]).await?;
        members.extend(server.process.take().map(|process| (server.url("postgres"), process)));
    }
    row("three PostgreSQL servers", measure_external_downtimes("postgres", members, kills).await?);

    table.note(format!(
        "{kills} kills each, with default settings. Downtime is the longest gap between two acknowledged \
updates of one client, measured until another member is the leader."
    ));
    if programs.is_none() {
        table.note("The MariaDB binaries were not found.");
    }
    Ok(table)
}

/// Measures write downtimes for a group whose members are external database servers, each given as a URL and a process.
async fn measure_external_downtimes(
    engine: &str,
    members: Vec<(String, Process)>,
    kills: u32,
) -> Result<Vec<f64>, BenchError> {
    let (urls, mut processes): (Vec<String>, Vec<Process>) = members.into_iter().unzip();
    let atoll = Server::atoll().await?;
    for (name, url) in SERVER_SITES.iter().zip(urls) {
        let create = format!("CREATE SITE {name} ENGINE {engine} OPTIONS (url '{url}')");
        retry_until_ok(async || query_values(&atoll, &create).await).await?;
    }
    measure_downtimes(&atoll, &mut processes, kills).await
}

/// Kills the current leader `kills` times and returns each downtime in milliseconds.
async fn measure_downtimes(atoll: &Server, processes: &mut [Process], kills: u32) -> Result<Vec<f64>, BenchError> {
    let count_healthy = "SELECT count(*) FROM atoll.group_members WHERE role IN ('leader', 'follower') AND lag = 0";
    create_group(atoll, "kept", &SERVER_SITES.join(", "), "").await?;
    let mut downtimes = vec![];
    for kill in 1..=kills {
        term::eprint_line(format_args!("quorum, failover: kill {kill} of {kills}"));
        retry_until_ok(async || {
            // Retry the restart, because PostgreSQL does not start while child processes of the killed server exist.
            processes.iter_mut().try_for_each(Process::restart_if_exited)?;
            check_count(atoll, count_healthy, SERVER_SITES.len()).await
        })
        .await?;
        // Randomize the time of the kill relative to the heartbeats.
        tokio::time::sleep(Duration::from_millis(rand::random_range(300..800))).await;
        let leader = query_values(atoll, LEADER_QUERY).await?.concat();
        let leader_index = SERVER_SITES
            .iter()
            .position(|site| *site == leader)
            .ok_or_else(|| unexpected("the group has no leader"))?;
        downtimes.push(measure_downtime(atoll, &leader, &mut processes[leader_index]).await?.as_secs_f64() * 1e3);
    }
    Ok(downtimes)
}

async fn measure_downtime(atoll: &Server, leader: &str, process: &mut Process) -> Result<Duration, BenchError> {
    let mut client = atoll.target.connect().await?;
    client.query(UPDATE_QUERY).await?;
    let killed_at = Instant::now();
    process.kill()?;
    let mut last_write_at = killed_at;
    let mut longest = Duration::ZERO;
    let mut is_replaced = false;
    loop {
        match client.query(UPDATE_QUERY).await {
            Err(error) if killed_at.elapsed() > WAIT_TIMEOUT => return Err(error.into()),
            Ok(_) if killed_at.elapsed() > WAIT_TIMEOUT => {
                return Err(unexpected(format!("{leader} is still the leader")));
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(1)).await,
            Ok(_) => {
                longest = longest.max(std::mem::replace(&mut last_write_at, Instant::now()).elapsed());
                if is_replaced {
                    return Ok(longest);
                }
                // A successful update does not show that the leader was replaced, because PostgreSQL's child processes
                // may keep serving briefly after the kill. Check the leader explicitly.
                let current_leader = client
                    .query(LEADER_QUERY)
                    .await
                    .ok()
                    .and_then(|result| Some(result.rows.first()?.get(0)?.into_owned()));
                is_replaced = current_leader.is_some_and(|current_leader| current_leader != leader);
            }
        }
    }
}

/// Finds a program in `PATH` or `/usr/sbin`, where MariaDB's packages install the server.
fn find_program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .chain(["/usr/sbin".into()])
        .map(|directory| directory.join(name))
        .find(|file| file.exists())
}

/// Starts a new MariaDB server with default settings, without waiting for it. Returns its URL and process.
fn start_mariadb(install: &Path, server: &Path) -> Result<(String, Process), BenchError> {
    let data = TempDir::with_prefix("atoll-bench-mariadb-")?;
    let port = free_port()?;
    let password = rand::random::<u64>();
    let account = postgres_user(data.path())?;
    let command = |program: &Path| {
        let mut command = Command::new(program);
        // Like PostgreSQL, MariaDB refuses to run as root.
        if let Some((uid, gid)) = account {
            command.uid(uid).gid(gid);
        }
        command.current_dir(data.path()).env("TMPDIR", data.path());
        command.args(["--no-defaults", &format!("--datadir={}", data.path().join("data").display())]);
        command
    };
    let install_output = command(install).arg("--skip-test-db").output()?;
    if !install_output.status.success() {
        let output = String::from_utf8_lossy(&install_output.stderr).into_owned();
        return Err(BenchError::Program { program: install.display().to_string(), output });
    }
    let init = data.path().join("init.sql");
    let user = format!("CREATE USER IF NOT EXISTS atoll IDENTIFIED BY '{password}';\nGRANT ALL ON *.* TO atoll;\n");
    std::fs::write(&init, user + "CREATE DATABASE IF NOT EXISTS site;\n")?;
    let mut server = command(server);
    server.args(["--bind-address=127.0.0.1", "--skip-name-resolve", "--socket=socket", &format!("--port={port}")]);
    server.arg(format!("--init-file={}", init.display())).stderr(Stdio::null());
    Ok((format!("mysql://atoll:{password}@127.0.0.1:{port}/site"), Process::start(server, "-TERM", data)?))
}
