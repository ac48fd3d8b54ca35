//! One running system, and the steps that are measured on it.
//!
//! Invariant: between steps, `transfers` is the exact number of committed TPC-B transactions.

use std::path::PathBuf;
use std::pin::pin;
use std::process::Command;
use std::time::{Duration, Instant};

use super::clients::{CLIENTS, Clients, Limit, Script};
use super::dataset::{self, ACCOUNTS_TABLE, Dataset};
use super::monitor::{MemoryLimit, Monitor};
use super::processes;
use crate::deployment::Deployment;
use crate::error::{BenchError, unexpected};
use crate::kept::LOADED;
use crate::local_cluster::{query_values, retry_until_ok};
use crate::pgbench::PROCESSED;
use crate::program::{self, number_after};
use crate::servers::{Baseline, Server};

/// A system is ready once this commits.
const PROBE: &str = "UPDATE pgbench_accounts SET bid = 1 WHERE aid = 1";
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(1800);
const POLL_PERIOD: Duration = Duration::from_millis(20);

pub(super) struct Subject {
    pub(super) deployment: Deployment,
    /// Is dropped after the servers, because a cgroup with processes cannot be removed.
    pub(super) monitor: Monitor,
    /// The directory of its database, if that outlives the run.
    kept: Option<PathBuf>,
    transfers: usize,
}

impl Subject {
    pub(super) fn new(
        deployment: Deployment,
        limit: MemoryLimit<'_>,
        kept: Option<PathBuf>,
    ) -> Result<Self, BenchError> {
        let monitor = Monitor::start(&deployment.servers, limit)?;
        Ok(Self { deployment, monitor, kept, transfers: 0 })
    }

    /// Continues with the tables of an earlier run. Returns false if there are none.
    pub(super) async fn resume(&mut self) -> Result<bool, BenchError> {
        if !self.kept.as_ref().is_some_and(|directory| directory.join(LOADED).exists()) {
            return Ok(false);
        }
        self.transfers = dataset::count_transfers(self.deployment.first(), 0..=usize::MAX).await?;
        Ok(true)
    }

    /// Lets later runs use the tables, if they are kept.
    pub(super) fn mark_loaded(&self) -> Result<(), BenchError> {
        Ok(self.kept.iter().try_for_each(|directory| std::fs::write(directory.join(LOADED), ""))?)
    }

    /// Returns the server to which the clients connect.
    pub(super) async fn leader(&self) -> Result<&Server, BenchError> {
        self.deployment.leader_of(ACCOUNTS_TABLE).await
    }

    /// Runs the clients, and returns their transactions per second.
    pub(super) async fn run(&mut self, clients: &Clients<'_>, script: Script, limit: Limit) -> Result<f64, BenchError> {
        let command = clients.command(self.leader().await?, script, limit);
        let text = program::run(command).await?;
        if script == Script::Tpcb {
            self.transfers += number_after::<usize>(&text, PROCESSED)?;
        }
        number_after(&text, "tps =")
    }

    /// Rebuilds a member, and returns the time for that.
    pub(super) async fn rebuild_member(&mut self, baseline: Baseline<'_>) -> Result<Duration, BenchError> {
        let duration = self.deployment.rebuild_member(ACCOUNTS_TABLE, baseline).await?;
        self.monitor.follow(&self.deployment.servers)?;
        Ok(duration)
    }

    /// Kills all servers after `load` of TPC-B. Returns the time from their start until the system is ready.
    pub(super) async fn crash(&mut self, clients: &Clients<'_>, load: Duration) -> Result<Duration, BenchError> {
        let acknowledged = self.transfers + self.kill_under_load(clients, load).await?;
        let started = Instant::now();
        for process in self.deployment.servers.iter_mut().filter_map(|server| server.process.as_mut()) {
            process.restart_if_exited()?;
        }
        self.monitor.follow(&self.deployment.servers)?;
        let ready = tokio::time::timeout(RECOVERY_TIMEOUT, self.wait_until_ready()).await;
        ready.unwrap_or_else(|_| Err(unexpected("the system has not recovered in time")))?;
        let duration = started.elapsed();
        // The last commit of each client may have taken effect without an acknowledgement. Other groups than the
        // probe's may still be recovering.
        let server = self.deployment.first();
        let count = async || dataset::count_transfers(server, acknowledged..=acknowledged + CLIENTS).await;
        self.transfers = retry_until_ok(count).await?;
        Ok(duration)
    }

    /// Fails unless the tables reflect exactly the committed transactions.
    pub(super) async fn verify(&self, dataset: Dataset) -> Result<(), BenchError> {
        dataset.verify(self.leader().await?, self.transfers).await
    }

    /// Returns the number of transfers that were acknowledged before the kill.
    async fn kill_under_load(&mut self, clients: &Clients<'_>, load: Duration) -> Result<usize, BenchError> {
        let server = self.leader().await?;
        let command = clients.command(server, Script::Tpcb, Limit::Seconds(24 * 3600));
        let mut running = pin!(program::output(command));
        tokio::select! {
            ended = &mut running => return Err(program::failure("pgbench".to_owned(), &ended?)),
            outcome = wait_under_load(server, self.transfers, load) => outcome?,
        }
        self.kill().await?;
        // pgbench fails now, but still reports its transactions.
        let ended = running.await?;
        number_after(&String::from_utf8_lossy(&ended.stdout), PROCESSED)
    }

    /// Sends SIGKILL to all processes at once, and waits until they have exited.
    async fn kill(&mut self) -> Result<(), BenchError> {
        let victims: Vec<u32> =
            self.deployment.servers.iter().filter_map(Server::process).flat_map(processes::tree).collect();
        let mut command = Command::new("kill");
        command.arg("-KILL").args(victims.iter().map(u32::to_string));
        // It fails for a backend that has exited meanwhile.
        program::output(command).await?;
        for process in self.deployment.servers.iter_mut().filter_map(|server| server.process.as_mut()) {
            process.kill()?;
        }
        // PostgreSQL does not start while an earlier backend holds its shared memory.
        while victims.iter().copied().any(processes::is_running) {
            tokio::time::sleep(POLL_PERIOD).await;
        }
        Ok(())
    }

    async fn wait_until_ready(&self) -> Result<(), BenchError> {
        while let Err(error) = query_values(self.deployment.first(), PROBE).await {
            if !self.deployment.servers.iter().filter_map(Server::process).all(processes::is_running) {
                return Err(unexpected(format!("a server has exited during its recovery: {error}")));
            }
            tokio::time::sleep(POLL_PERIOD).await;
        }
        Ok(())
    }
}

/// Waits until the clients have added to the `earlier` transfers, and then for `load`.
async fn wait_under_load(server: &Server, earlier: usize, load: Duration) -> Result<(), BenchError> {
    retry_until_ok(async || dataset::count_transfers(server, earlier + 1..=usize::MAX).await).await?;
    tokio::time::sleep(load).await;
    Ok(())
}
