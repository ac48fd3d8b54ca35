//! Finds the servers to which the clients of a target connect, and describes the layouts of their tables.

use std::time::{Duration, Instant};

use super::dataset::Dataset;
use crate::args::Target;
use crate::deployment::{Deployment, System};
use crate::error::{BenchError, unexpected};
use crate::local_cluster::query_values;
use crate::servers::Server;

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

impl Deployment {
    pub(super) async fn version(&self) -> Result<String, BenchError> {
        if !self.system.is_postgres() {
            return Ok(env!("CARGO_PKG_VERSION").to_owned());
        }
        Ok(query_values(self.first(), "SELECT split_part(current_setting('server_version'), ' ', 1)").await?.concat())
    }

    /// Returns the servers for the clients of a target. The leader's node is that of the largest table.
    pub(super) async fn servers_for(&self, target: Target, dataset: Dataset) -> Result<Vec<&Server>, BenchError> {
        let offsets: &[usize] = match target {
            Target::Leader => &[0],
            Target::Follower => &[1],
            // The leader's node is last, so that it gets no more than its share of the clients.
            Target::AllNodes => &[1, 2, 0],
            _ => return Ok(vec![self.first()]),
        };
        let leader = self.leader_index(dataset.largest_table()).await?;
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
