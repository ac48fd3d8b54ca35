//! Starts the servers of a system, and finds those to which clients connect.
//!
//! Invariant: a replicated system has three replicas before it is used, and flushes each commit on two of them.

use super::dataset::Dataset;
use crate::args::Target;
use crate::error::{BenchError, unexpected};
use crate::local_cluster::{
    check_count, let_leaders_follow_clients, query_values, retry_until_ok, start_default_cluster, start_spread_cluster,
};
use crate::servers::{Baseline, Server};
use std::time::{Duration, Instant};

/// The time without a layout change after which a cluster has chosen its shard keys. It judges them every 15 seconds.
const LAYOUT_PAUSE: Duration = Duration::from_secs(25);
const LAYOUT_TIMEOUT: Duration = Duration::from_secs(3600);

impl Target {
    pub(super) fn system(self) -> System {
        match self {
            Target::Postgres => System::Postgres,
            Target::PostgresReplicated => System::ReplicatedPostgres,
            Target::Standalone => System::Standalone,
            Target::Leader | Target::Follower | Target::AllNodes => System::DefaultCluster,
            Target::Sharded => System::ShardedCluster,
        }
    }

    pub(super) fn title(self) -> &'static str {
        match self {
            Target::Leader => "default cluster, at the leader's node",
            Target::Follower => "default cluster, at another node",
            Target::AllNodes => "default cluster, on all nodes",
            _ => self.system().title(),
        }
    }
}

/// A kind of deployment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum System {
    Postgres,
    ReplicatedPostgres,
    Standalone,
    DefaultCluster,
    ShardedCluster,
}

impl System {
    pub(super) fn title(self) -> &'static str {
        match self {
            System::Postgres => "PostgreSQL",
            System::ReplicatedPostgres => "replicated PostgreSQL",
            System::Standalone => "standalone server",
            System::DefaultCluster => "default cluster",
            System::ShardedCluster => "sharded cluster",
        }
    }

    pub(super) fn is_postgres(self) -> bool {
        matches!(self, System::Postgres | System::ReplicatedPostgres)
    }

    fn is_cluster(self) -> bool {
        matches!(self, System::DefaultCluster | System::ShardedCluster)
    }
}

/// The running servers of a system.
pub(super) struct Deployment {
    pub(super) system: System,
    /// The nodes in the order of their IDs, or the primary and then its standbys.
    pub(super) servers: Vec<Server>,
}

impl Deployment {
    pub(super) async fn start(system: System, baseline: Baseline<'_>, memory: u64) -> Result<Self, BenchError> {
        let servers = match system {
            System::Postgres => vec![baseline.start(&[]).await?],
            System::ReplicatedPostgres => start_replicated_postgres(baseline).await?,
            System::Standalone => vec![Server::atoll().await?],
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
    pub(super) fn first(&self) -> &Server {
        &self.servers[0]
    }

    pub(super) async fn version(&self) -> Result<String, BenchError> {
        if !self.system.is_postgres() {
            return Ok(env!("CARGO_PKG_VERSION").to_owned());
        }
        Ok(query_values(self.first(), "SELECT split_part(current_setting('server_version'), ' ', 1)").await?.concat())
    }

    /// Returns the servers for the clients of a target. The leader's node is the one that currently leads the most
    /// fragments of the largest table.
    pub(super) async fn servers_for(&self, target: Target, dataset: Dataset) -> Result<Vec<&Server>, BenchError> {
        let offsets: &[usize] = match target {
            Target::Leader => &[0],
            Target::Follower => &[1],
            // The leader's node is last, so that it gets no more than its share of the clients.
            Target::AllNodes => &[1, 2, 0],
            _ => return Ok(vec![self.first()]),
        };
        let table = dataset.largest_table();
        let sql = format!(
            "SELECT s.node - 1 FROM atoll.replicas r JOIN atoll.groups g ON g.name = r.site
             JOIN atoll.sites s ON s.name = g.leader
             WHERE r.table_name = '{table}' GROUP BY s.node ORDER BY count(*) DESC, s.node LIMIT 1"
        );
        let leader = retry_until_ok(async || {
            let index = query_values(self.first(), &sql).await?.concat();
            index.parse::<usize>().map_err(|_| unexpected(format!("table \"{table}\" has no leader")))
        })
        .await?;
        Ok(offsets.iter().map(|offset| &self.servers[(leader + offset) % self.servers.len()]).collect())
    }

    /// Waits until a sharded cluster has chosen the shard keys of tables that were just loaded. Only those of TPC-C have
    /// primary keys with several columns.
    pub(super) async fn await_shard_keys(&self, dataset: Dataset) -> Result<(), BenchError> {
        if self.system != System::ShardedCluster || dataset != Dataset::Tpcc {
            return Ok(());
        }
        let sql = "SELECT table_name FROM atoll.layout_changes WHERE state IN ('copying', 'verifying', 'switching')";
        let started = Instant::now();
        let mut changed_at = started;
        while changed_at.elapsed() < LAYOUT_PAUSE {
            if started.elapsed() > LAYOUT_TIMEOUT {
                return Err(unexpected("the layouts of the tables keep changing"));
            }
            if !query_values(self.first(), sql).await?.is_empty() {
                changed_at = Instant::now();
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        Ok(())
    }

    /// Returns the numbers of fragments and groups of the largest table, if the system is a cluster.
    pub(super) async fn layout(&self, dataset: Dataset) -> Result<Option<String>, BenchError> {
        if !self.system.is_cluster() {
            return Ok(None);
        }
        let sql = format!(
            "SELECT count(*) || ' / ' || count(DISTINCT site) FROM atoll.replicas WHERE table_name = '{}'",
            dataset.largest_table()
        );
        Ok(query_values(self.first(), &sql).await?.pop())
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

async fn start_replicated_postgres(baseline: Baseline<'_>) -> Result<Vec<Server>, BenchError> {
    // The three servers share the memory, as the nodes of a cluster do.
    let baseline = Baseline { shared_buffers: baseline.shared_buffers / 3, ..baseline };
    let primary = baseline.start(&["synchronous_standby_names=ANY 1 (*)"]).await?;
    let first = baseline.start_standby(&primary).await?;
    let second = baseline.start_standby(&primary).await?;
    let streaming = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming' AND sync_state = 'quorum'";
    retry_until_ok(async || check_count(&primary, streaming, 2).await).await?;
    Ok(vec![primary, first, second])
}
