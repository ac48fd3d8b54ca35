//! The servers of one system: a single server, a cluster, or PostgreSQL with its standbys.
//!
//! Invariant: a replicated system has three replicas before it is used, and flushes each commit on two of them.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::error::{BenchError, unexpected};
use crate::local_cluster::{
    check_count, let_leaders_follow_clients, query_values, retry_until_ok, start_default_cluster, start_spread_cluster,
};
use crate::servers::{Baseline, Server, process_tree_cpu_seconds};

/// The number of servers in a replicated system.
pub const REPLICAS: u64 = 3;

/// A deployment is quiet if it uses at most `QUIET_CORES` more than when idle, for `QUIET_PERIOD`.
const QUIET_PERIOD: Duration = Duration::from_secs(1);
const QUIET_CORES: f64 = 0.15;

/// A kind of deployment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum System {
    Postgres,
    ReplicatedPostgres,
    Standalone,
    DefaultCluster,
    ShardedCluster,
}

impl System {
    /// Returns an Atoll system and its baseline, each with one server or with three.
    pub fn pair(is_replicated: bool) -> [System; 2] {
        if is_replicated {
            [System::DefaultCluster, System::ReplicatedPostgres]
        } else {
            [System::Standalone, System::Postgres]
        }
    }

    pub fn title(self) -> &'static str {
        match self {
            System::Postgres => "PostgreSQL",
            System::ReplicatedPostgres => "replicated PostgreSQL",
            System::Standalone => "standalone server",
            System::DefaultCluster => "default cluster",
            System::ShardedCluster => "sharded cluster",
        }
    }

    pub fn is_postgres(self) -> bool {
        matches!(self, System::Postgres | System::ReplicatedPostgres)
    }

    pub fn is_cluster(self) -> bool {
        matches!(self, System::DefaultCluster | System::ShardedCluster)
    }
}

/// The running servers of a system.
pub struct Deployment {
    pub system: System,
    /// The nodes in the order of their IDs, or the primary and then its standbys.
    pub servers: Vec<Server>,
}

impl Deployment {
    /// Starts the servers. They share `memory` bytes, or the `shared_buffers` of the baseline.
    pub async fn start(system: System, baseline: Baseline<'_>, memory: u64) -> Result<Self, BenchError> {
        Self::start_in(None, system, baseline, memory).await
    }

    /// Like [`Self::start`], but a single server can have a directory that outlives it.
    pub async fn start_in(
        directory: Option<&Path>,
        system: System,
        baseline: Baseline<'_>,
        memory: u64,
    ) -> Result<Self, BenchError> {
        let servers = match system {
            System::Postgres => vec![baseline.start_in(directory, &[]).await?],
            System::ReplicatedPostgres => start_replicated_postgres(baseline).await?,
            System::Standalone => {
                vec![Server::atoll_in(directory, &["--limits-total-memory", &memory.to_string()]).await?]
            }
            System::DefaultCluster => start_default_cluster(memory).await?,
            System::ShardedCluster => {
                let nodes = start_spread_cluster(memory).await?;
                // No target prescribes where its leaders are, so it has the default.
                let_leaders_follow_clients(&nodes[0], true).await?;
                nodes
            }
        };
        Ok(Self { system, servers })
    }

    /// Returns the first node, or the primary.
    pub fn first(&self) -> &Server {
        &self.servers[0]
    }

    /// Returns the node that leads the most fragments of a table, or the primary.
    pub async fn leader_of(&self, table: &str) -> Result<&Server, BenchError> {
        Ok(&self.servers[self.leader_index(table).await?])
    }

    /// Like [`Self::leader_of`], but returns the position in `servers`.
    pub async fn leader_index(&self, table: &str) -> Result<usize, BenchError> {
        if !self.system.is_cluster() {
            return Ok(0);
        }
        let sql = format!(
            "SELECT s.node - 1 FROM atoll.replicas r JOIN atoll.groups g ON g.name = r.site
             JOIN atoll.sites s ON s.name = g.leader
             WHERE r.table_name = '{table}' GROUP BY s.node ORDER BY count(*) DESC, s.node LIMIT 1"
        );
        retry_until_ok(async || {
            let index = query_values(self.first(), &sql).await?.concat();
            index.parse::<usize>().map_err(|_| unexpected(format!("table \"{table}\" has no leader")))
        })
        .await
    }

    /// Returns the CPU time that the servers have used.
    pub fn cpu_seconds(&self) -> f64 {
        self.servers.iter().map(|server| process_tree_cpu_seconds(server.process())).sum()
    }

    /// Waits for background work to end. Returns the time at which it did, or `None` after the timeout.
    pub async fn wait_until_quiet(&self, idle_cores: f64, timeout: Duration) -> Option<Instant> {
        let started = Instant::now();
        while started.elapsed() < timeout {
            let since = Instant::now();
            let before = self.cpu_seconds();
            tokio::time::sleep(QUIET_PERIOD).await;
            if (self.cpu_seconds() - before) / since.elapsed().as_secs_f64() <= idle_cores + QUIET_CORES {
                return Some(since);
            }
        }
        None
    }

    /// Rebuilds a follower in each group of a table, or replaces a standby with a new one. Returns the time until the
    /// system has all its replicas again. `baseline` is the one with which the system was started.
    pub async fn rebuild_member(&mut self, table: &str, baseline: Baseline<'_>) -> Result<Duration, BenchError> {
        assert!(self.servers.len() > 1, "only a replicated system has members");
        if self.system.is_postgres() {
            self.replace_standby(baseline).await
        } else {
            self.rebuild_followers(table).await
        }
    }

    async fn rebuild_followers(&self, table: &str) -> Result<Duration, BenchError> {
        let sql = format!(
            "SELECT 'REBUILD FRAGMENT ' || min(r.fragment) || ' OF {table} AT ' || max(m.member)
             FROM atoll.replicas r JOIN atoll.group_members m ON m.group_name = r.site
             WHERE r.table_name = '{table}' AND m.role = 'follower' GROUP BY r.site"
        );
        let statements = query_values(self.first(), &sql).await?;
        if statements.is_empty() {
            return Err(unexpected(format!("table \"{table}\" has no follower")));
        }
        let started = Instant::now();
        for statement in &statements {
            query_values(self.first(), statement).await?;
        }
        Ok(started.elapsed())
    }

    async fn replace_standby(&mut self, baseline: Baseline<'_>) -> Result<Duration, BenchError> {
        self.servers.pop();
        let started = Instant::now();
        let standby = share_of_replica(baseline).start_standby(self.first()).await?;
        self.servers.push(standby);
        wait_for_standbys(self.first()).await?;
        let duration = started.elapsed();
        // The slot of the former standby would keep all later WAL.
        let drop_slots = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots
                          WHERE NOT active AND NOT temporary";
        query_values(self.first(), drop_slots).await?;
        Ok(duration)
    }
}

impl Drop for Deployment {
    fn drop(&mut self) {
        // In an orderly shutdown, each node would first hand its groups to the remaining ones.
        if self.system.is_cluster() {
            for process in self.servers.iter_mut().filter_map(|server| server.process.as_mut()) {
                let _ = process.kill();
            }
        }
    }
}

/// The servers of replicated PostgreSQL share the memory, as the nodes of a cluster do.
fn share_of_replica(baseline: Baseline<'_>) -> Baseline<'_> {
    Baseline { shared_buffers: baseline.shared_buffers / REPLICAS, ..baseline }
}

async fn start_replicated_postgres(baseline: Baseline<'_>) -> Result<Vec<Server>, BenchError> {
    let baseline = share_of_replica(baseline);
    let primary = baseline.start(&["synchronous_standby_names=ANY 1 (*)"]).await?;
    let first = baseline.start_standby(&primary).await?;
    let second = baseline.start_standby(&primary).await?;
    wait_for_standbys(&primary).await?;
    Ok(vec![primary, first, second])
}

async fn wait_for_standbys(primary: &Server) -> Result<(), BenchError> {
    let streaming = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming' AND sync_state = 'quorum'";
    retry_until_ok(async || check_count(primary, streaming, 2).await).await
}
