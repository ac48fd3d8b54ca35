//! Tests that timestamps are unique and in real-time order across nodes and server failures.

use super::process::Process;
use super::{TestResult, eventually};
use atoll_adapters::transport::memory::Network;
use atoll_model::{ErrorKind, NodeId, Result, Timestamp};
use atoll_peers::timestamps::{Options, ServerList, Timestamps};
use atoll_ports::transport::Service;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, UNIX_EPOCH};

struct Node {
    timestamps: Arc<Timestamps>,
    process: Process,
}

fn start(network: &Network, node: u16, dir: &Path) -> Result<Node> {
    let mut process = Process::start(network, node, dir)?;
    let timestamps = start_timestamps(&process, &[1, 2, 3], Duration::from_secs(20))?;
    process.register_handler(Service::Timestamps, timestamps.clone());
    Ok(Node { timestamps, process })
}

fn start_timestamps(process: &Process, servers: &[u16], timeout: Duration) -> Result<Arc<Timestamps>> {
    let handle = process.handle();
    let _runtime_guard = handle.enter();
    let Process { store, transport, members, .. } = process;
    let lanes = ServerList::choose_from(servers.iter().copied().map(NodeId))?;
    let options = Options { timeout, ..Options::default() };
    Timestamps::begin(options, store, transport.clone(), members.clone(), lanes).map(Arc::new)
}

/// The timestamps that all nodes have received.
#[derive(Default)]
struct IssuedTimestamps {
    all: Mutex<BTreeSet<Timestamp>>,
    /// The highest timestamp that any node has received.
    highest: AtomicU64,
    violations: Mutex<Vec<String>>,
    stopped: AtomicBool,
}

impl IssuedTimestamps {
    async fn request_and_check(&self, timestamps: &Timestamps) -> Result<()> {
        let before = self.highest.load(Ordering::SeqCst);
        let issued = timestamps.next().await?;
        self.highest.fetch_max(issued.0, Ordering::SeqCst);
        if issued.0 <= before {
            self.violations.lock().push(format!("{issued} was issued after {before} was received"));
        }
        if !self.all.lock().insert(issued) {
            self.violations.lock().push(format!("{issued} was issued twice"));
        }
        Ok(())
    }
}

#[test]
fn timestamps_are_unique_and_ordered_across_server_restarts() -> TestResult {
    let network = Network::default();
    let dir = tempfile::tempdir()?;
    let issued = Arc::new(IssuedTimestamps::default());
    let counts: BTreeMap<u16, Arc<AtomicUsize>> = (1..=4).map(|node| (node, Arc::default())).collect();
    let start = |id: u16| -> Result<Node> {
        let node = start(&network, id, dir.path())?;
        for _ in 0..2 {
            let issued = issued.clone();
            let count = counts[&id].clone();
            let timestamps = node.timestamps.clone();
            node.process.handle().spawn(async move {
                while !issued.stopped.load(Ordering::Relaxed) {
                    count
                        .fetch_add(usize::from(issued.request_and_check(&timestamps).await.is_ok()), Ordering::Relaxed);
                }
            });
        }
        Ok(node)
    };
    let wait_for_progress = |description: &str, nodes: &BTreeMap<u16, Node>| {
        let count = |id: &u16| counts[id].load(Ordering::Relaxed);
        let target: Vec<(&u16, usize)> = nodes.keys().map(|id| (id, count(id) + 20)).collect();
        eventually(description, || target.iter().all(|(id, target)| count(id) >= *target))
    };
    let mut nodes = BTreeMap::new();
    for id in 1..=4 {
        nodes.insert(id, start(id)?);
    }
    wait_for_progress("all nodes get timestamps, including node 4, which is not a server", &nodes)?;
    for stopped_node in 1..=3 {
        nodes.remove(&stopped_node);
        wait_for_progress("two servers issue timestamps", &nodes)?;
        nodes.insert(stopped_node, start(stopped_node)?);
        wait_for_progress("all nodes get timestamps again", &nodes)?;
    }
    issued.stopped.store(true, Ordering::Relaxed);
    assert_eq!(*issued.violations.lock(), Vec::<String>::new());
    Ok(())
}

#[test]
fn restarted_server_continues_above_issued_timestamps() -> TestResult {
    let network = Network::default();
    let dir = tempfile::tempdir()?;
    let mut issued = vec![];
    for _ in 0..3 {
        let process = Process::start(&network, 1, dir.path())?;
        // The node is the only server, so it cannot recover its clock from a peer.
        let timestamps = start_timestamps(&process, &[1], Duration::from_secs(20))?;
        for _ in 0..3 {
            issued.push(process.handle().block_on(timestamps.next())?);
        }
    }
    assert!(issued.is_sorted_by(|a, b| a < b), "{issued:?}");
    Ok(())
}

#[test]
fn timestamps_follow_the_wall_clock_across_restarts() -> TestResult {
    let network = Network::default();
    let dir = tempfile::tempdir()?;
    // A restart skips the five seconds that the server has reserved, but further restarts add little to that.
    for max_lead in [1, 6, 6, 6].map(Duration::from_secs) {
        let process = Process::start(&network, 1, dir.path())?;
        let timestamps = start_timestamps(&process, &[1], Duration::from_secs(20))?;
        let before = UNIX_EPOCH.elapsed()?;
        let issued = Duration::from_micros(process.handle().block_on(timestamps.next())?.0);
        assert!(before < issued && issued < UNIX_EPOCH.elapsed()? + max_lead, "{issued:?} was issued at {before:?}");
    }
    Ok(())
}

#[test]
fn waiters_that_share_a_session_get_different_timestamps() -> TestResult {
    let network = Network::default();
    let dir = tempfile::tempdir()?;
    let nodes = (1..=3).map(|node| start(&network, node, dir.path())).collect::<Result<Vec<_>>>()?;
    let issued = IssuedTimestamps::default();
    for node in nodes.iter().cycle().take(9) {
        let requests = (0..50).map(|_| issued.request_and_check(&node.timestamps));
        node.process.handle().block_on(futures::future::try_join_all(requests))?;
    }
    assert_eq!(*issued.violations.lock(), Vec::<String>::new());
    Ok(())
}

#[test]
fn rejects_different_server_set() -> TestResult {
    let network = Network::default();
    let dir = tempfile::tempdir()?;
    let nodes = [1, 2].map(|node| start(&network, node, dir.path()));
    let [one, _two] = &nodes.into_iter().collect::<Result<Vec<_>>>()?[..] else {
        return Err("expected two nodes".into());
    };
    one.process.handle().block_on(one.timestamps.next())?;
    // Both servers have replied, so their server set is durable.
    let other = start_timestamps(&one.process, &[1], Duration::from_secs(20)).map_err(|error| error.kind());
    assert_eq!(other.map(drop), Err(ErrorKind::CantChangeParameter));

    let four = Process::start(&network, 4, dir.path())?;
    let misconfigured = start_timestamps(&four, &[2], Duration::from_millis(300))?;
    let result = four.handle().block_on(misconfigured.next()).map_err(|error| error.kind());
    assert_eq!(result, Err(ErrorKind::SiteUnavailable));
    Ok(())
}
