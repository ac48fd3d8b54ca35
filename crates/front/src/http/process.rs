//! The interface through which HTTP handlers access the server process, which is a standalone server or a cluster node.

use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, Result, SchemaId, Timestamp};
use atoll_ports::cluster::NodeInfo;
use atoll_ports::group::{GroupElection, GroupInfo};
use serde::Serialize;
use std::time::Duration;
use utoipa::ToSchema;

/// The estimated size of a table. Each fragment counts once, however many replicas it has.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TableMetrics {
    /// The table's name.
    pub name: String,
    /// The table's schema, whose database determines the roles that see the table.
    pub schema: SchemaId,
    /// The number of rows.
    pub rows: u64,
    /// The total size of the rows, in bytes.
    pub bytes: u64,
    /// The number of fragments.
    pub fragments: usize,
    /// The number of fragments without an up-to-date replica.
    pub lost_fragments: usize,
    /// The number of fragments with fewer available replicas than they should have.
    pub under_replicated_fragments: usize,
}

/// Process-level status and operations, outside the database. The default methods suit a process without a cluster,
/// replica groups or a timestamp source.
#[dyn_async]
pub trait Process: Send + Sync {
    /// Returns the contents of `/status`: nodes, sites, tables and so on.
    async fn status(&self) -> serde_json::Value;

    /// Checks, without waiting, that a process which can run SQL has completed its start and has a working disk.
    ///
    /// # Errors
    /// `CannotConnectNow`, with the reason why `/ready` fails.
    fn check_ready(&self) -> Result<()> {
        Ok(())
    }

    /// Checks, without waiting, that a ready node has a majority and that all its replicas have caught up since it
    /// started.
    ///
    /// # Errors
    /// `CannotConnectNow`, with the reason.
    fn check_majority(&self) -> Result<()> {
        Ok(())
    }

    /// Records that a connection, statement or request has failed because the database is unavailable.
    fn record_refusal(&self) {}

    /// Returns true if this node leads nothing because its disk is hung, slow or nearly full.
    fn is_disk_degraded(&self) -> bool {
        false
    }

    /// Returns this node's view of the nodes in the cluster.
    fn nodes(&self) -> Vec<NodeMetrics> {
        vec![]
    }

    /// Returns the estimated table sizes and the state of their replicas, without waiting for any site.
    fn tables(&self, _groups: &[GroupInfo]) -> Vec<TableMetrics> {
        vec![]
    }

    /// Starts an election for the cluster coordinator. If another node wins, the current coordinator starts a handover.
    /// `policy` is `raft`, `bully` or `seer`, and defaults to the node's configured policy.
    ///
    /// # Errors
    /// `NotInPrerequisiteState` outside a cluster, `InvalidParameterValue` for an unknown policy, `SiteUnavailable` or
    /// `CoordinatorChanged`.
    async fn elect(&self, policy: Option<&str>) -> Result<Election> {
        let _ = policy;
        Err(standalone_error("elect a coordinator"))
    }

    /// Returns the replica groups after at most a short wait. If a group's driver (the task that runs its log and
    /// elections) does not respond, the group has epoch 0 and its `problem` reports the timeout.
    async fn groups(&self) -> Vec<GroupInfo> {
        vec![]
    }

    /// Elects the leader of a replica group. See [`Maintenance::elect`](atoll_ports::cluster::Maintenance::elect).
    ///
    /// # Errors
    /// The errors of `Cluster::elect`.
    async fn elect_leader(&self, group: &str, _policy: Option<&str>) -> Result<GroupElection> {
        Err(Error::new(ErrorKind::UndefinedObject, format!("replica group \"{group}\" does not exist")))
    }

    /// Allocates `count` timestamps in ascending order. They are unique in the database and greater than any timestamp
    /// received before this call.
    ///
    /// # Errors
    /// `NotInPrerequisiteState` if there is no timestamp source, or `SiteUnavailable` if too few timestamp servers
    /// respond.
    async fn timestamps(&self, count: u16) -> Result<Vec<Timestamp>> {
        let _ = count;
        Err(standalone_error("allocate timestamps"))
    }

    /// Allocates one timestamp for a write. Returns `None` on failure, and the write proceeds without one.
    async fn timestamp(&self) -> Option<Timestamp> {
        self.timestamps(1).await.ok()?.pop()
    }
}

fn standalone_error(action: &str) -> Error {
    Error::new(ErrorKind::NotInPrerequisiteState, format!("cannot {action} on a standalone server"))
        .hint("Start the server with --node-id to run it as a cluster node.")
}

/// The result of a coordinator election.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, ToSchema)]
pub struct Election {
    /// The election policy that was used.
    #[schema(example = "seer")]
    pub policy: String,
    /// The node nominated as coordinator, or null if no node is eligible.
    pub nominee: Option<u16>,
    /// A description of the outcome.
    #[schema(example = "2 is nominated")]
    pub outcome: String,
    /// All nodes that were considered.
    pub candidates: Vec<Candidate>,
}

/// A node's score in an election.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, ToSchema)]
pub struct Candidate {
    /// The node number.
    pub node: u16,
    /// A description of the score, or the reason why the node has none.
    #[schema(example = "commits after 1.2ms, crashes add 0ns")]
    pub score: String,
}

/// The state and metrics of a cluster node.
#[derive(Clone, PartialEq, Debug, Serialize, ToSchema)]
pub struct NodeMetrics {
    /// The node number.
    pub node: u16,
    /// The address at which other nodes connect to this node.
    #[schema(example = "127.0.0.1:7002")]
    pub address: String,
    /// The failure detector's state for the node: `alive`, `suspect`, `down`, `left`, or `unknown` if it has never been
    /// seen.
    #[schema(example = "alive")]
    pub state: &'static str,
    /// True if the node is the cluster coordinator.
    pub coordinates: bool,
    /// True if the node is the leader of the catalog log.
    pub leads: bool,
    /// The number of catalog log entries that the node has not yet received. Null if it is unreachable.
    pub lag: Option<u64>,
    /// The round-trip time to the node, in microseconds. Null for the node that serves this request.
    pub round_trip_us: Option<u64>,
    /// The node's uptime, in seconds.
    pub uptime_s: u64,
    /// The number of times that the node stopped without a clean shutdown.
    pub crashes: u32,
    /// The node's CPU utilization, from 0 to 1.
    pub load: f64,
    /// The latency of a durable write, in microseconds.
    pub apply_us: u64,
}

impl NodeMetrics {
    /// Creates the metrics of a node. `load` is its CPU utilization in thousandths, and `apply` is the latency of a
    /// durable write.
    pub fn new(info: NodeInfo, load: u16, apply: Duration) -> NodeMetrics {
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        NodeMetrics {
            node: info.node.0,
            address: info.address,
            state: info.state,
            coordinates: info.coordinator_epoch.is_some(),
            leads: info.is_raft_leader,
            lag: info.lag,
            round_trip_us: info.round_trip.map(micros),
            uptime_s: info.uptime.as_secs(),
            crashes: info.crashes,
            load: f64::from(load) / 1000.0,
            apply_us: micros(apply),
        }
    }
}
