//! A cluster of three nodes whose sessions distribute every query that can be distributed.
//!
//! A query that fails in the batch executor can start again on the row executor, so a correct result alone proves
//! nothing. Tests therefore also check the nodes' metrics and logs.

use crate::cluster::{CLUSTER_TIMEOUT, Cluster, Node, Settings, unreplicated};
use crate::server::Server;
use crate::wire::{Client, Error};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// The values of `atoll.distribute` that force distribution. With the first, small inputs are broadcast.
pub const MODES: [&str; 2] = ["on", "shuffle"];

const STARTED_TASKS: &str = "atoll_exchange_tasks_total";
const RUNNING_TASKS: &str = "atoll_exchange_tasks";

/// The gauges that are zero while no query runs.
const RESOURCES: [&str; 3] = [RUNNING_TASKS, "atoll_exchange_views", "atoll_query_memory_bytes"];

/// The log messages for a plan that was abandoned.
const FALLBACK_MESSAGES: [&str; 2] = ["batch execution failed", "could not distribute"];

/// The SQLSTATE classes of conflicts, unavailable sites and cancellations. They do not indicate a faulty plan.
const UNRELATED_CLASSES: [&str; 3] = ["08", "40", "57"];

/// A cluster whose connections have `atoll.distribute` set.
#[derive(Debug)]
pub struct DistributingCluster {
    /// The nodes. Their own connections have default settings.
    pub cluster: Cluster,
    /// The element of [`MODES`] for new connections.
    pub mode: &'static str,
}

impl DistributingCluster {
    /// Starts a cluster whose tables have one replica by default.
    ///
    /// # Panics
    /// See [`Cluster::start`].
    pub fn start_unreplicated(settings: Settings) -> Self {
        Self::start([unreplicated(), settings].concat())
    }

    fn start(mut settings: Settings) -> Self {
        settings.push(("ATOLL_LOG_LEVEL", "info,atoll_query=debug".to_owned()));
        DistributingCluster { cluster: Cluster::start_with(3, &|_| settings.clone()), mode: MODES[0] }
    }

    /// Starts a cluster whose default tables are spread.
    ///
    /// # Panics
    /// See [`Cluster::start`].
    pub fn start_spread() -> Self {
        let nodes = Self::start(vec![]);
        nodes.cluster.set_default_layout("spread");
        nodes
    }

    /// Connects to one node.
    ///
    /// # Errors
    /// Fails if the node does not accept the connection.
    pub fn connect_to(&self, id: usize) -> Result<Client, Error> {
        self.configure(self.cluster.node(id).connect()?)
    }

    fn configure(&self, mut client: Client) -> Result<Client, Error> {
        client.query(&format!("SET atoll.small_plans = off; SET atoll.distribute = '{}'", self.mode))?;
        Ok(client)
    }

    fn running_nodes(&self) -> impl Iterator<Item = &Node> {
        (1..=self.cluster.size()).map(|id| self.cluster.node(id)).filter(|node| node.is_running())
    }

    /// Returns a metric of each running node, or 0 where it does not exist yet.
    ///
    /// # Panics
    /// If a node does not respond.
    pub fn metric(&self, name: &str) -> Vec<f64> {
        let value = |node: &Node| {
            let (_, text) = node.get("/metrics").unwrap_or_else(|e| panic!("metrics of node {}: {e}", node.id));
            text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok()).unwrap_or(0.0)
        };
        self.running_nodes().map(value).collect()
    }

    /// Returns the number of tasks that the running nodes have started.
    pub fn started_tasks(&self) -> u64 {
        self.metric(STARTED_TASKS).iter().sum::<f64>() as u64
    }

    /// Returns the log lines about plans that failed.
    pub fn fallbacks(&self) -> Vec<String> {
        let log: String = self.running_nodes().map(Node::log_output).collect();
        let lines = log.lines().filter(|line| FALLBACK_MESSAGES.iter().any(|message| line.contains(message)));
        let is_unrelated =
            |line: &str| UNRELATED_CLASSES.iter().any(|class| line.contains(&format!("sqlstate=\"{class}")));
        lines.filter(|line| !is_unrelated(line)).map(str::to_owned).collect()
    }

    /// Waits until every node has a task, a view and query memory.
    ///
    /// # Panics
    /// After [`CLUSTER_TIMEOUT`].
    pub fn wait_until_busy(&self) {
        self.wait_for_resources("while a query runs", &|nodes| nodes == self.cluster.size());
    }

    /// Waits until no node has a task, a view or query memory.
    ///
    /// # Panics
    /// After [`CLUSTER_TIMEOUT`].
    pub fn wait_until_idle(&self, after: &str) {
        self.wait_for_resources(&format!("after {after}"), &|nodes| nodes == 0);
    }

    /// Waits until the number of nodes that hold each resource satisfies a condition.
    fn wait_for_resources(&self, situation: &str, condition: &dyn Fn(usize) -> bool) {
        let started = Instant::now();
        for name in RESOURCES {
            loop {
                let values = self.metric(name);
                if condition(values.iter().filter(|value| **value != 0.0).count()) {
                    break;
                }
                assert!(started.elapsed() < CLUSTER_TIMEOUT, "{name} is {values:?} {situation}");
                std::thread::sleep(Duration::from_millis(20));
            }
        }
        println!("waited {:?} {situation}", started.elapsed());
    }
}

impl Server for DistributingCluster {
    fn address(&self) -> SocketAddr {
        self.cluster.address()
    }

    fn user(&self) -> &str {
        self.cluster.user()
    }

    fn database(&self) -> &str {
        self.cluster.database()
    }

    fn process_id(&self) -> Option<u32> {
        None
    }

    fn crash_signal(&self) -> &str {
        self.cluster.crash_signal()
    }

    fn connect(&self) -> Result<Client, Error> {
        self.configure(self.cluster.connect()?)
    }
}
