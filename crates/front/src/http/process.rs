//! The process around the entrances, as HTTP shows it and asks it: a database by itself, or a node of a cluster.

use super::TableMetrics;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, Result, Timestamp};
use atoll_ports::cluster::NodeInfo;
use atoll_ports::group::{GroupElection, GroupInfo};
use serde::Serialize;
use std::time::Duration;
use utoipa::ToSchema;

/// What a process is and does besides its database. What is here already is for one without a cluster, replica groups or a clock.
#[dyn_async]
pub trait Process: Send + Sync {
    /// What `/status` shows: nodes, sites, tables …
    async fn status(&self) -> serde_json::Value;

    /// The nodes of the cluster, as this one knows them.
    fn nodes(&self) -> Vec<NodeMetrics> {
        vec![]
    }

    /// The estimated sizes of the tables, without waiting for any site.
    fn tables(&self) -> Vec<TableMetrics> {
        vec![]
    }

    /// Has it found out now which node should coordinate the cluster. If that is another one, the coordinator begins to hand over. `policy` is `raft`,
    /// `bully` or `seer`; without one, it is the node's own.
    ///
    /// # Errors
    /// `NotInPrerequisiteState`: there is no cluster; `InvalidParameterValue`: there is no such policy; `SiteUnavailable`, `CoordinatorChanged`.
    async fn elect(&self, policy: Option<&str>) -> Result<Election> {
        let _ = policy;
        Err(alone("has no coordinator to elect"))
    }

    /// The replica groups, without a long wait. One without a driver that answers has that problem, and the epoch 0.
    async fn groups(&self) -> Vec<GroupInfo> {
        vec![]
    }

    /// As [`Cluster::elect`](atoll_ports::cluster::Cluster::elect).
    ///
    /// # Errors
    /// As there.
    async fn elect_leader(&self, group: &str, _policy: Option<&str>) -> Result<GroupElection> {
        Err(Error::new(ErrorKind::UndefinedObject, format!("replica group \"{group}\" does not exist")))
    }

    /// Draws so many timestamps, in ascending order: unique in the database, and greater than all that were received anywhere before the call.
    ///
    /// # Errors
    /// `NotInPrerequisiteState`: there is no clock; `SiteUnavailable`: too few of a cluster's timestamp servers answer.
    async fn timestamps(&self, count: u16) -> Result<Vec<Timestamp>> {
        let _ = count;
        Err(alone("gives no timestamps"))
    }

    /// One of those for a write, which does without if there is none to be had.
    async fn timestamp(&self) -> Option<Timestamp> {
        self.timestamps(1).await.ok()?.pop()
    }
}

fn alone(so: &str) -> Error {
    Error::new(ErrorKind::NotInPrerequisiteState, format!("this process is a database by itself, and {so}"))
        .hint("A process that is started with --node-id is a node of a cluster.")
}

/// How an election has ended.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, ToSchema)]
pub struct Election {
    /// By which policy.
    #[schema(example = "seer")]
    pub policy: String,
    /// The node that is to coordinate. Null: none can.
    pub nominee: Option<u16>,
    /// The outcome in words.
    #[schema(example = "2 is nominated")]
    pub outcome: String,
    /// All nodes that could have been nominated.
    pub candidates: Vec<Candidate>,
}

/// What an election has found of a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, ToSchema)]
pub struct Candidate {
    /// Its number.
    pub node: u16,
    /// Its score in words, or why it has none.
    #[schema(example = "commits after 1.2ms, crashes add 0ns")]
    pub score: String,
}

/// What is known of a node of the cluster.
#[derive(Clone, PartialEq, Debug, Serialize, ToSchema)]
pub struct NodeMetrics {
    /// Its number.
    pub node: u16,
    /// Where other nodes reach it.
    #[schema(example = "127.0.0.1:7002")]
    pub address: String,
    /// What the failure detector says: `alive`, `suspect`, `down`, `left`; `unknown`, if it was never heard of.
    #[schema(example = "alive")]
    pub state: &'static str,
    /// Whether it runs the cluster's transactions.
    pub coordinates: bool,
    /// Whether it leads the replicated catalog.
    pub leads: bool,
    /// Entries of the catalog's log that it has yet to get. Unknown of nodes that are not reached.
    pub lag: Option<u64>,
    /// How long a question to it and the answer take, in microseconds. Unknown of the node that is asked.
    pub round_trip_us: Option<u64>,
    /// For how long it has been up, in seconds.
    pub uptime_s: u64,
    /// How many of its runs ended without leaving the cluster.
    pub crashes: u32,
    /// The part of its processors that it uses, from 0 to 1.
    pub load: f64,
    /// How long it takes to write a change durably, in microseconds.
    pub apply_us: u64,
}

impl NodeMetrics {
    /// Of a node that uses so many thousandths of its processors, and takes so long to write a change durably.
    pub fn new(info: NodeInfo, load: u16, apply: Duration) -> NodeMetrics {
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        NodeMetrics {
            node: info.node.0,
            address: info.address,
            state: info.state,
            coordinates: info.coordinates.is_some(),
            leads: info.leads,
            lag: info.lag,
            round_trip_us: info.round_trip.map(micros),
            uptime_s: info.uptime.as_secs(),
            crashes: info.crashes,
            load: f64::from(load) / 1000.0,
            apply_us: micros(apply),
        }
    }
}
