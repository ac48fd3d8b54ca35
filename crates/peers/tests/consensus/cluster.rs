//! An in-process test cluster of Raft nodes with their own stores, on a network that can be partitioned.

use atoll_adapters::transport::memory::Network;
use atoll_model::{ClusterId, Error, ErrorKind, NodeId, Result};
use atoll_peers::consensus::{Consensus, Options, Registry};
use atoll_ports::site::{Branch, BranchOptions, Site};
use atoll_ports::transport::{RpcHandlers, Service};
use atoll_protocol::Incarnation;
use atoll_protocol::election::holder::{Proposal, Register};
use atoll_storage::{Store, StoreOptions};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

pub type TestResult = Result<(), Box<dyn std::error::Error>>;

pub const CLUSTER: ClusterId = ClusterId(77);

/// Timeout for any wait, generous enough for a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Number of log entries between snapshots.
pub const SNAPSHOT_INTERVAL: u64 = 50;

#[derive(Default)]
pub struct Cluster {
    pub network: Network,
    dirs: BTreeMap<u16, TempDir>,
    running_nodes: BTreeMap<u16, (Arc<Consensus>, Arc<Store>)>,
}

pub fn address(node: u16) -> String {
    format!("node{node}:1")
}

impl Cluster {
    /// Creates a cluster of voters with the IDs 1 to `nodes`.
    pub async fn with_nodes(nodes: u16) -> Result<Cluster> {
        let mut cluster = Cluster::default();
        cluster.start(1).await?.create_cluster(CLUSTER, vec![(b"first".to_vec(), b"value".to_vec())]).await?;
        for node in 2..=nodes {
            cluster.start(node).await?.join(&[address(1)]).await?;
        }
        Ok(cluster)
    }

    /// Starts a node from its store.
    pub async fn start(&mut self, node: u16) -> Result<Arc<Consensus>> {
        self.start_as(node, node).await
    }

    /// Starts a new node that has the same ID as an existing one.
    pub async fn start_duplicate(&mut self, id: u16) -> Result<Arc<Consensus>> {
        self.start_as(100 + id, id).await
    }

    /// Restarts a stopped node from its store at a different address.
    pub async fn restart_at_new_address(&mut self, node: u16) -> Result<Arc<Consensus>> {
        if let Some(dir) = self.dirs.remove(&node) {
            self.dirs.insert(100 + node, dir);
        }
        self.start_as(100 + node, node).await
    }

    async fn start_as(&mut self, node: u16, id: u16) -> Result<Arc<Consensus>> {
        let new = || tempfile::tempdir().expect("could not create a temporary directory");
        let dir = self.dirs.entry(node).or_insert_with(new);
        let store = open(dir.path().to_owned()).await?;
        let options = Options {
            heartbeat: Duration::from_millis(100),
            election: (Duration::from_millis(300), Duration::from_millis(600)),
            snapshot_every: SNAPSHOT_INTERVAL,
            ..Options::new(NodeId(id), address(node))
        };
        let transport = self.network.transport(NodeId(id), &address(node));
        let consensus = Consensus::open(options, store.clone(), transport).await?;
        self.network.listen(&address(node), RpcHandlers::default().with(Service::Consensus, consensus.clone()));
        self.running_nodes.insert(node, (consensus.clone(), store));
        Ok(consensus)
    }

    /// Stops a node without notifying its peers.
    pub async fn kill(&mut self, node: u16) -> Result<()> {
        self.network.kill(&address(node));
        if let Some((consensus, store)) = self.running_nodes.remove(&node) {
            consensus.close().await;
            run_blocking(move || store.close()).await?;
        }
        Ok(())
    }

    /// Opens the store of a stopped node.
    pub async fn open_store(&self, node: u16) -> Result<Arc<Store>> {
        open(self.dirs[&node].path().to_owned()).await
    }

    /// Deletes the disk of a stopped node.
    pub fn wipe(&mut self, node: u16) {
        self.dirs.remove(&node);
    }

    pub fn node(&self, node: u16) -> &Arc<Consensus> {
        &self.running_nodes[&node].0
    }

    /// Waits until the running nodes report a running leader, and returns it.
    pub async fn leader(&self) -> Result<u16> {
        let mut leader = None;
        eventually("a leader is elected", || {
            let mut all = self.running_nodes.values().flat_map(|(node, _)| node.members());
            leader = all.find(|m| m.is_leader && self.running_nodes.contains_key(&m.node.0)).map(|m| m.node.0);
            leader.is_some()
        })
        .await?;
        leader.ok_or_else(|| Error::internal("the leader was found above"))
    }

    /// Makes a node the coordinator in a new epoch, and returns its metadata site.
    pub async fn make_coordinator(&self, node: u16) -> Result<Arc<dyn Site>> {
        let consensus = self.node(node);
        loop {
            consensus.wait_until_caught_up().await?;
            let expected = *consensus.register().borrow();
            let epoch = expected.map_or(1, |register| register.epoch + 1);
            let holder = Incarnation { node: NodeId(node), number: 1 };
            let value = Register { epoch, holder, renewal: 0, proposed_by: holder };
            consensus.propose(Proposal { expected, value }).await?;
            consensus.wait_until_caught_up().await?;
            if *consensus.register().borrow() == Some(value) {
                return Ok(consensus.metadata_site(epoch, Consensus::generate_incarnation_id()));
            }
        }
    }

    /// Partitions one node from all others, in both directions.
    pub fn isolate(&self, node: u16) {
        for other in self.dirs.keys().filter(|other| **other != node) {
            self.network.cut(&address(node), &address(*other));
            self.network.cut(&address(*other), &address(node));
        }
    }
}

/// Opens a store, retrying while its previous owner still holds the lock.
pub async fn open(dir: PathBuf) -> Result<Arc<Store>> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let dir = dir.clone();
        match run_blocking(move || Store::open(dir, StoreOptions::default())).await {
            Err(error) if error.kind() == ErrorKind::CannotConnectNow && Instant::now() < deadline => {}
            opened => return opened.map(Arc::new),
        }
    }
}

/// Runs blocking file I/O on another thread, so that it does not stall the other nodes.
async fn run_blocking<T: Send + 'static>(operation: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(operation).await.unwrap_or_else(|panic| Err(Error::internal(panic.to_string())))
}

/// Waits until `condition` is true.
pub async fn eventually(description: &str, mut condition: impl FnMut() -> bool) -> Result<()> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !condition() {
        if Instant::now() > deadline {
            return Err(Error::new(ErrorKind::Internal, format!("timed out waiting until {description}")));
        }
        sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}

pub async fn begin(metadata: &Arc<dyn Site>) -> Result<Arc<dyn Branch>> {
    metadata.begin(BranchOptions::default()).await
}

pub async fn put(metadata: &Arc<dyn Site>, key: &str, value: &str) -> Result<()> {
    let branch = begin(metadata).await?;
    meta(&branch).put(key.as_bytes(), Some(value.as_bytes().to_vec()));
    branch.commit().await.map(|_| ())
}

pub async fn get(metadata: &Arc<dyn Site>, key: &str) -> Result<Option<String>> {
    let value = meta(&begin(metadata).await?).get(key.as_bytes())?;
    Ok(value.map(|value| String::from_utf8_lossy(&value).into_owned()))
}

pub fn meta(branch: &Arc<dyn Branch>) -> &dyn atoll_ports::site::Meta {
    branch.meta().expect("the metadata site supports `Meta`")
}
