//! Tests that timestamps stay available, unique and ordered while a cluster grows, shrinks and loses disks.

use super::process::{CLUSTER, Process, address};
use super::{TestResult, eventually};
use atoll_adapters::transport::memory::Network;
use atoll_macros::dyn_async;
use atoll_model::{Error, NodeId, Result, Timestamp};
use atoll_peers::consensus::Registry;
use atoll_peers::consensus::{self, Consensus};
use atoll_peers::coordinator::{self, Coordination};
use atoll_peers::timestamps::{ClusterTimestamps, Options, TimestampContext};
use atoll_ports::transport::{RpcHandler, Service};
use bytes::Bytes;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, UNIX_EPOCH};

struct Node {
    consensus: Arc<Consensus>,
    timestamps: Arc<ClusterTimestamps>,
    process: Process,
}

/// Starts a node. Node 1 creates the cluster.
fn start(network: &Network, id: u16, dir: &Path) -> Result<Node> {
    start_with(network, id, dir, Duration::from_secs(1))
}

fn start_with(network: &Network, id: u16, dir: &Path, timeout: Duration) -> Result<Node> {
    let mut process = Process::start(network, id, dir)?;
    let handle = process.handle();
    let store = process.store.clone();
    let transport = process.transport.clone();
    let options = consensus::Options {
        heartbeat: Duration::from_millis(100),
        election: (Duration::from_millis(300), Duration::from_millis(600)),
        ..consensus::Options::new(NodeId(id), address(id))
    };
    let consensus = handle.block_on(Consensus::open(options, store.clone(), transport.clone()))?;
    process.register_handler(Service::Consensus, consensus.clone());
    handle.block_on(async {
        match (consensus.cluster(), id) {
            (Some(_), _) => Ok(()),
            (None, 1) => consensus.create_cluster(CLUSTER, vec![]).await,
            (None, _) => {
                let others: Vec<String> = (1..=3).filter(|other| *other != id).map(address).collect();
                consensus.join(&others).await.map(drop)
            }
        }
    })?;
    let members = process.members.clone();
    let coordination = {
        let _runtime_guard = handle.enter();
        let options = coordinator::Options { lease: Duration::from_millis(600), ..coordinator::Options::default() };
        Coordination::start(options, consensus.clone(), members.clone())
    };
    let context = TimestampContext { store, transport, consensus: consensus.clone(), members, coordination };
    let options = Options { timeout, ..Options::default() };
    let timestamps = handle.block_on(ClusterTimestamps::begin(options, context))?;
    process.register_handler(Service::Timestamps, timestamps.clone());
    Ok(Node { consensus, timestamps, process })
}

impl Node {
    fn generate(&self, count: u16) -> Result<Vec<Timestamp>> {
        self.process.handle().block_on(self.timestamps.generate(count))
    }

    /// Retries until the node gets timestamps.
    fn wait_for_timestamps(&self, description: &str) -> Result<Vec<Timestamp>, Box<dyn std::error::Error>> {
        let mut issued = vec![];
        eventually(description, || {
            issued = self.generate(3).unwrap_or_default();
            !issued.is_empty()
        })?;
        Ok(issued)
    }

    /// Waits until the generation of timestamp servers in this node's metadata replica differs from `before`, and
    /// returns the new one.
    fn wait_for_new_generation(&self, before: Option<&[u8]>) -> Result<Vec<u8>, Box<dyn std::error::Error>> {
        let current = || self.consensus.value(b"timestamps/generation");
        eventually("the servers are replaced", || current().as_deref() != before)?;
        Ok(current().unwrap_or_default())
    }
}

/// A timestamp server whose responses to requests to seal it are lost.
struct LostSeals {
    timestamps: Arc<ClusterTimestamps>,
    count: Arc<AtomicUsize>,
}

/// The variant number of a request to seal a server. It follows the version byte.
const SEAL_VARIANT: u8 = 5;

#[dyn_async]
impl RpcHandler for LostSeals {
    async fn handle_call(&self, from: NodeId, request: Bytes) -> Result<Bytes> {
        let is_seal = request.get(1) == Some(&SEAL_VARIANT);
        let response = self.timestamps.handle_call(from, request).await?;
        if !is_seal {
            return Ok(response);
        }
        self.count.fetch_add(1, Ordering::SeqCst);
        Err(Error::internal("the response was lost"))
    }
}

/// Waits until all three nodes can be servers, and are if a choice exists. An earlier choice may have only one server.
fn wait_for_three_servers(nodes: [&Node; 3]) -> TestResult {
    let is_ready = |node: &&Node| {
        let sees = |other: &&Node| {
            other.process.node == node.process.node || node.process.members.is_alive(other.process.node)
        };
        node.consensus.voters().len() == 3 && nodes.iter().all(sees)
    };
    let updates = |node: &&Node| node.process.handle().block_on(node.timestamps.update_servers()).is_ok();
    eventually("all nodes are servers", || nodes.iter().all(is_ready) && nodes.iter().all(updates))
}

#[test]
fn survives_loss_of_server_disks_one_by_one() -> TestResult {
    let network = Network::default();
    let dir = tempfile::tempdir()?;
    let empty_dir = tempfile::tempdir()?;
    let one = start(&network, 1, dir.path())?;
    let two = start(&network, 2, dir.path())?;
    let three = start(&network, 3, dir.path())?;
    wait_for_three_servers([&one, &two, &three])?;
    let mut issued = three.wait_for_timestamps("a cluster of three issues timestamps")?;
    drop(one);
    issued.extend(two.wait_for_timestamps("two servers issue timestamps")?);
    let one = start(&network, 1, dir.path())?;
    issued.extend(one.wait_for_timestamps("the restarted node gets timestamps")?);

    drop(three);
    let three = start(&network, 3, empty_dir.path())?;
    issued.extend(three.wait_for_timestamps("the node with a new disk gets timestamps")?);
    wait_for_three_servers([&one, &two, &three])?;
    let second_generation = one.wait_for_new_generation(None)?;
    issued.extend(two.wait_for_timestamps("the second generation issues timestamps")?);
    drop(two);
    issued.extend(one.wait_for_timestamps("the node with the new disk acts as a server")?);
    let two = start(&network, 2, empty_dir.path())?;
    wait_for_three_servers([&one, &two, &three])?;
    two.wait_for_new_generation(None)?;
    one.wait_for_new_generation(Some(&second_generation))?;
    drop(one);
    issued.extend(two.wait_for_timestamps("the two nodes with new disks issue timestamps")?);
    assert!(issued.is_sorted_by(|a, b| a < b), "{issued:?}");
    let soon = (UNIX_EPOCH.elapsed()? + Duration::from_secs(10)).as_micros();
    assert!(
        issued.iter().all(|issued| u128::from(issued.0) < soon),
        "no generation should have skipped ahead: {issued:?}"
    );
    Ok(())
}

#[test]
fn interrupted_change_of_servers_finishes_while_a_new_server_is_down() -> TestResult {
    let network = Network::default();
    let dir = tempfile::tempdir()?;
    let empty_dir = tempfile::tempdir()?;
    let mut one = start(&network, 1, dir.path())?;
    let mut two = start(&network, 2, dir.path())?;
    let three = start(&network, 3, dir.path())?;
    let mut issued = one.wait_for_timestamps("the cluster issues timestamps")?;
    wait_for_three_servers([&one, &two, &three])?;

    // The change needs responses from both remaining servers, so every attempt fails after it has sealed them.
    let seals = Arc::new(AtomicUsize::new(0));
    for node in [&mut one, &mut two] {
        let handler = LostSeals { timestamps: node.timestamps.clone(), count: seals.clone() };
        node.process.register_handler(Service::Timestamps, Arc::new(handler));
    }
    drop(three);
    let three = start(&network, 3, empty_dir.path())?;
    eventually("the new node votes", || [&one, &two].iter().all(|node| node.consensus.voters().len() == 3))?;
    let earlier = seals.load(Ordering::SeqCst);
    eventually("a later attempt has sealed a server", || seals.load(Ordering::SeqCst) > earlier + 2)?;

    drop(three);
    for node in [&mut one, &mut two] {
        node.process.register_handler(Service::Timestamps, node.timestamps.clone());
    }
    issued.extend(one.wait_for_timestamps("two nodes finish the change")?);

    let three = start(&network, 3, empty_dir.path())?;
    wait_for_three_servers([&one, &two, &three])?;
    drop(one);
    issued.extend(three.wait_for_timestamps("the node that was down acts as a server")?);
    assert!(issued.is_sorted_by(|a, b| a < b), "{issued:?}");
    Ok(())
}

#[test]
fn leaving_server_is_replaced_before_its_removal() -> TestResult {
    let network = Network::default();
    let dir = tempfile::tempdir()?;
    let mut nodes = (1..=3).map(|id| start(&network, id, dir.path())).collect::<Result<Vec<_>>>()?;
    let mut issued = nodes[0].wait_for_timestamps("the cluster issues timestamps")?;
    wait_for_three_servers([&nodes[0], &nodes[1], &nodes[2]])?;
    nodes.push(start(&network, 4, dir.path())?);
    eventually("the fourth node votes", || nodes.iter().all(|node| node.consensus.voters().len() == 4))?;

    let prepares = |node: &Node| node.process.handle().block_on(node.timestamps.prepare_removal(NodeId(1))).is_ok();
    eventually("the coordinator replaces the first node", || nodes.iter().any(prepares))?;
    let choice = |node: &Node| node.consensus.value(b"timestamps/generation");
    eventually("all nodes have the choice", || nodes.iter().all(|node| choice(node) == choice(&nodes[0])))?;

    // Only one of the old servers remains.
    eventually("the third node knows the fourth", || nodes[2].process.members.is_alive(NodeId(4)))?;
    let remaining = nodes.split_off(2);
    drop(nodes);
    issued.extend(remaining[0].wait_for_timestamps("the last two nodes issue timestamps")?);
    assert!(issued.is_sorted_by(|a, b| a < b), "{issued:?}");
    Ok(())
}

#[test]
fn tolerates_loss_of_first_server_after_growing_to_three_nodes() -> TestResult {
    let network = Network::default();
    let dir = tempfile::tempdir()?;
    let one = start(&network, 1, dir.path())?;
    let mut issued = one.wait_for_timestamps("a single node issues timestamps")?;
    let others = [start(&network, 2, dir.path())?, start(&network, 3, dir.path())?];
    for other in &others {
        issued.extend(other.wait_for_timestamps("the new nodes get timestamps")?);
        issued.extend(one.wait_for_timestamps("the first node gets timestamps")?);
    }
    others[0].wait_for_new_generation(None)?;
    drop(one);
    issued.extend(others[0].wait_for_timestamps("the remaining nodes issue timestamps")?);
    assert!(issued.is_sorted_by(|a, b| a < b), "{issued:?}");
    Ok(())
}

#[test]
fn no_request_fails_while_any_one_server_is_silent() -> TestResult {
    let network = Network::default();
    let dir = tempfile::tempdir()?;
    let nodes = (1..=3)
        .map(|id| start_with(&network, id, dir.path(), Options::default().timeout))
        .collect::<Result<Vec<_>>>()?;
    wait_for_three_servers([&nodes[0], &nodes[1], &nodes[2]])?;
    let mut issued = vec![];
    for silent in 0..3 {
        for node in &nodes {
            issued.extend(node.wait_for_timestamps("all nodes get timestamps")?);
        }
        let _resume = nodes[silent].process.pause()?;
        for offset in [1, 2] {
            issued.extend(nodes[(silent + offset) % 3].generate(3)?);
        }
    }
    assert!(issued.is_sorted_by(|a, b| a < b), "{issued:?}");
    Ok(())
}

#[test]
fn timestamps_continue_after_the_only_server_is_removed() -> TestResult {
    let network = Network::default();
    let dir = tempfile::tempdir()?;
    let one = start(&network, 1, dir.path())?;
    let mut issued = one.wait_for_timestamps("a single node issues timestamps")?;
    let two = start(&network, 2, dir.path())?;
    issued.extend(two.wait_for_timestamps("the second node gets timestamps")?);
    two.process.handle().block_on(two.consensus.remove(NodeId(1)))?;
    eventually("the first node is removed", || two.consensus.members().len() == 1)?;
    drop(one);
    issued.extend(two.wait_for_timestamps("the second node issues timestamps")?);
    assert!(issued.is_sorted_by(|a, b| a < b), "{issued:?}");
    Ok(())
}
