//! Finds and runs pgbench and sysbench, and parses their output.
//!
//! Invariant: every system gets the same arguments, apart from its address and the random seed.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;

use tempfile::TempDir;

use super::dataset::{Dataset, SYSBENCH_TABLES};
use crate::args::{BenchArgs, Workload};
use crate::deployment::System;
use crate::error::{BenchError, unexpected};
use crate::latency_log::LatencyLog;
use crate::pgbench::{self, FAILED, PROCESSED};
use crate::program::number_after;
use crate::servers::{Server, postgres_bin};

const TPCC_WRAPPER: &str = "wrapper.lua";

/// The number of clients that one thread of pgbench serves.
const CLIENTS_PER_THREAD: u32 = 4;

/// What the clients of one run observed.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Outcome {
    pub(super) transactions: u64,
    /// The attempts that were rolled back, for example after a deadlock.
    pub(super) rollbacks: u64,
    pub(super) tps: f64,
    pub(super) p99_ms: f64,
}

impl Outcome {
    /// Combines the outcomes of concurrent runs. The higher percentile is an upper bound for that of all clients.
    fn merge(self, other: Outcome) -> Outcome {
        Outcome {
            transactions: self.transactions + other.transactions,
            rollbacks: self.rollbacks + other.rollbacks,
            tps: self.tps + other.tps,
            p99_ms: self.p99_ms.max(other.p99_ms),
        }
    }
}

/// The external programs.
pub(super) struct Tools<'a> {
    args: &'a BenchArgs,
    scripts: TempDir,
    /// By default, runs of sysbench that start in the same second would choose the same rows.
    next_seed: AtomicU32,
}

impl<'a> Tools<'a> {
    pub(super) fn new(args: &'a BenchArgs) -> Result<Self, BenchError> {
        let scripts = TempDir::with_prefix("atoll-bench-oltp-")?;
        fs::write(scripts.path().join(TPCC_WRAPPER), include_str!("tpcc.lua"))?;
        Ok(Self { args, scripts, next_seed: AtomicU32::new(1) })
    }

    /// Names a tool that the workloads of a dataset need and that is not installed.
    pub(super) fn missing_for_dataset(&self, dataset: Dataset) -> Option<&'static str> {
        let options = &self.args.oltp;
        let has_tpcc = options.tpcc.as_ref().is_some_and(|directory| directory.join("tpcc.lua").exists());
        match dataset {
            Dataset::Pgbench => (!self.has_postgres_program("pgbench")).then_some("pgbench (--pg-bin)"),
            Dataset::Tpcc if !has_tpcc => Some("a checkout of Percona-Lab/sysbench-tpcc (--tpcc)"),
            _ => stdout(Command::new(&options.sysbench).arg("--version")).is_err().then_some("sysbench (--sysbench)"),
        }
    }

    /// Names a tool that a system needs and that is not installed.
    pub(super) fn missing_for_system(&self, system: System) -> Option<&'static str> {
        let programs: &[&str] = match system {
            System::Postgres => &["initdb", "postgres"],
            System::ReplicatedPostgres => &["initdb", "postgres", "pg_basebackup"],
            _ => &[],
        };
        programs.iter().any(|name| !self.has_postgres_program(name)).then_some("PostgreSQL's programs (--pg-bin)")
    }

    fn has_postgres_program(&self, name: &str) -> bool {
        self.postgres_bin().is_ok_and(|bin| bin.join(name).exists())
    }

    fn postgres_bin(&self) -> Result<PathBuf, BenchError> {
        Ok(postgres_bin(self.args.pg_bin.as_deref())?)
    }

    /// Creates and fills the tables with the tool's own loader.
    pub(super) fn load(&self, dataset: Dataset, server: &Server) -> Result<(), BenchError> {
        let output = match dataset {
            Dataset::Pgbench => {
                let arguments = ["-i", "-q", "-s", &self.args.pgbench_scale.to_string()];
                stdout(&mut pgbench::command(server, &self.postgres_bin()?, &arguments))
            }
            Dataset::Sysbench => stdout(self.sysbench_oltp("oltp_read_write", server).arg("prepare")),
            Dataset::Tpcc => stdout(self.sysbench_tpcc(server).arg("prepare")),
        };
        output.map(drop)
    }

    pub(super) fn run(&self, workload: Workload, server: &Server, seconds: u32) -> Result<Outcome, BenchError> {
        self.run_clients(workload, server, workload.clients(), seconds)
    }

    /// Divides the workload's clients among `servers`, and runs one process for each server.
    pub(super) fn run_on_all(
        &self,
        workload: Workload,
        servers: &[&Server],
        seconds: u32,
    ) -> Result<Outcome, BenchError> {
        let shares = divide(workload.clients(), servers.len() as u32);
        let outcomes = thread::scope(|scope| {
            let mut runs = Vec::new();
            for (&server, clients) in servers.iter().zip(shares) {
                runs.push(scope.spawn(move || self.run_clients(workload, server, clients, seconds)));
            }
            let results =
                runs.into_iter().map(|run| run.join().unwrap_or_else(|_| Err(unexpected("a run has panicked"))));
            results.collect::<Result<Vec<Outcome>, BenchError>>()
        })?;
        outcomes.into_iter().reduce(Outcome::merge).ok_or_else(|| unexpected("the target has no server"))
    }

    fn run_clients(
        &self,
        workload: Workload,
        server: &Server,
        clients: u32,
        seconds: u32,
    ) -> Result<Outcome, BenchError> {
        match workload {
            Workload::Select => self.run_pgbench("select-only", server, clients, seconds),
            Workload::Tpcb => self.run_pgbench("tpcb-like", server, clients, seconds),
            Workload::ReadOnly => run_sysbench(self.sysbench_oltp("oltp_read_only", server), clients, seconds),
            Workload::ReadWrite => run_sysbench(self.sysbench_oltp("oltp_read_write", server), clients, seconds),
            Workload::Tpcc => run_sysbench(self.sysbench_tpcc(server), clients, seconds),
        }
    }

    fn run_pgbench(&self, script: &str, server: &Server, clients: u32, seconds: u32) -> Result<Outcome, BenchError> {
        let log = LatencyLog::new()?;
        let prefix = log.prefix_argument();
        let threads = clients.div_ceil(CLIENTS_PER_THREAD).to_string();
        let clients = clients.to_string();
        let seconds = seconds.to_string();
        let arguments =
            ["-n", "-b", script, "-M", "prepared", "-c", &clients, "-j", &threads, "-T", &seconds, "-l", &prefix];
        let text = stdout(&mut pgbench::command(server, &self.postgres_bin()?, &arguments))?;
        let transactions = number_after(&text, PROCESSED)?;
        Ok(Outcome {
            transactions,
            // Before version 15, pgbench exits after a failure instead of counting it.
            rollbacks: number_after(&text, FAILED).unwrap_or(0),
            tps: if transactions == 0 { 0.0 } else { number_after(&text, "tps =")? },
            p99_ms: log.percentiles_ms([99])?[0],
        })
    }

    fn sysbench_oltp(&self, script: &str, server: &Server) -> Command {
        let mut command = self.sysbench(Path::new(script), server);
        command
            .arg(format!("--tables={SYSBENCH_TABLES}"))
            .arg(format!("--table_size={}", self.args.oltp.sysbench_rows));
        // The default distribution causes deadlocks, whose timeouts would dominate a short run.
        command.args(["--rand-type=uniform", "--auto_inc=off"]);
        command
    }

    fn sysbench_tpcc(&self, server: &Server) -> Command {
        let mut command = self.sysbench(&self.scripts.path().join(TPCC_WRAPPER), server);
        command.arg(format!("--scale={}", self.args.oltp.warehouses)).args(["--trx_level=RC", "--use_fk=0"]);
        command.envs(self.args.oltp.tpcc.iter().map(|directory| ("LUA_PATH", directory.join("?.lua"))));
        command
    }

    fn sysbench(&self, script: &Path, server: &Server) -> Command {
        let mut command = Command::new(&self.args.oltp.sysbench);
        command.arg(script).args(["--db-driver=pgsql", "--pgsql-host=127.0.0.1", "--pgsql-user=atoll"]);
        command.arg(format!("--pgsql-port={}", server.port)).arg(format!("--pgsql-db={}", server.database()));
        command.arg(format!("--rand-seed={}", self.next_seed.fetch_add(1, Ordering::Relaxed)));
        command
    }
}

/// Divides clients as evenly as possible. The first shares are the larger ones.
fn divide(clients: u32, shares: u32) -> Vec<u32> {
    (0..shares).map(|share| clients / shares + u32::from(share < clients % shares)).collect()
}

fn run_sysbench(mut command: Command, clients: u32, seconds: u32) -> Result<Outcome, BenchError> {
    command.arg(format!("--threads={clients}")).arg(format!("--time={seconds}")).args(["--percentile=99", "run"]);
    parse_sysbench(&stdout(&mut command)?)
}

fn parse_sysbench(text: &str) -> Result<Outcome, BenchError> {
    let transactions: u64 = number_after(text, "transactions:")?;
    Ok(Outcome {
        transactions,
        rollbacks: number_after(text, "ignored errors:")?,
        tps: transactions as f64 / number_after::<f64>(text, "total time:")?,
        p99_ms: number_after(text, "99th percentile:")?,
    })
}

/// Runs a program, and returns its output if it succeeds.
fn stdout(command: &mut Command) -> Result<String, BenchError> {
    let output = command.output()?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    // sysbench prints errors to standard output, and can exit with status 0 after a failed load.
    let fatal: Vec<&str> = text.lines().filter(|line| line.starts_with("FATAL")).take(3).collect();
    if output.status.success() && fatal.is_empty() {
        return Ok(text);
    }
    Err(BenchError::Program {
        program: command.get_program().to_string_lossy().into_owned(),
        output: format!("{}{:.1000}", String::from_utf8_lossy(&output.stderr), fatal.join("\n")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_sysbench_output() -> Result<(), BenchError> {
        let text = "    transactions:   500  (200.00 per sec.)\n    ignored errors:  3  (1.20 per sec.)\n    \
                    total time:     2.5000s\n         99th percentile:     12.75\n";
        assert_eq!(parse_sysbench(text)?, Outcome { transactions: 500, rollbacks: 3, tps: 200.0, p99_ms: 12.75 });
        assert!(parse_sysbench("transactions: 500").is_err());
        Ok(())
    }

    #[test]
    fn every_client_goes_to_one_server() {
        assert_eq!(divide(8, 1), [8]);
        assert_eq!(divide(8, 3), [3, 3, 2]);
        assert_eq!(divide(4, 3), [2, 1, 1]);
    }
}
