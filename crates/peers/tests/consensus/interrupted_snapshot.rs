//! Tests that a node recovers if the cluster loses power at any point while the node installs a snapshot.
//!
//! A node writes all its commits in order to one journal, so a crash leaves a prefix of that journal.

use atoll_adapters::transport::memory::Network;
use atoll_model::{ClusterId, Error, ErrorKind, NodeId, Result};
use atoll_peers::consensus::{Consensus, Options, Registry as _};
use atoll_ports::site::{BranchOptions, Site};
use atoll_ports::transport::{RpcHandlers, Service};
use atoll_protocol::Incarnation;
use atoll_protocol::election::holder::{Proposal, Register};
use atoll_storage::{Store, StoreOptions};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tempfile::TempDir;

type TestResult = std::result::Result<(), Box<dyn std::error::Error>>;

/// Number of log entries between snapshots.
const SNAPSHOT_INTERVAL: u64 = 20;

/// The trailer of every commit in the journal.
const COMMIT_TRAILER: &[u8] = b"FJL\x03";

struct Node {
    consensus: Arc<Consensus>,
    store: Arc<Store>,
}

fn address(node: u16) -> String {
    format!("node{node}:1")
}

/// Opens a store, retrying while tasks of its previous owner still hold the lock.
async fn open(dir: &Path) -> Result<Arc<Store>> {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let dir = dir.to_owned();
        let options = StoreOptions { disk_reserve: 0, ..StoreOptions::default() };
        match run_blocking(move || Store::open(dir, options)).await {
            Err(error) if error.kind() == ErrorKind::CannotConnectNow && Instant::now() < deadline => {}
            opened => return opened.map(Arc::new),
        }
    }
}

/// Runs blocking file I/O on another thread, so that it does not stall the other nodes.
async fn run_blocking<T: Send + 'static>(operation: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(operation).await.unwrap_or_else(|panic| Err(Error::internal(panic.to_string())))
}

async fn start(network: &Network, node: u16, dir: &Path) -> Result<Node> {
    let store = open(dir).await?;
    let election = (Duration::from_millis(300), Duration::from_millis(600));
    let options = Options { snapshot_every: SNAPSHOT_INTERVAL, election, ..Options::new(NodeId(node), address(node)) };
    let transport = network.transport(NodeId(node), &address(node));
    let consensus = Consensus::open(options, store.clone(), transport).await?;
    network.listen(&address(node), RpcHandlers::default().with(Service::Consensus, consensus.clone()));
    Ok(Node { consensus, store })
}

async fn stop(network: &Network, node: u16, Node { consensus, store }: Node) -> Result<()> {
    network.kill(&address(node));
    consensus.close().await;
    run_blocking(move || store.close()).await
}

/// Makes a node the coordinator and returns its metadata site.
async fn make_coordinator(node: &Node, id: u16) -> Result<Arc<dyn Site>> {
    loop {
        node.consensus.wait_until_caught_up().await?;
        let expected = *node.consensus.register().borrow();
        let epoch = expected.map_or(1, |register| register.epoch + 1);
        let holder = Incarnation { node: NodeId(id), number: 1 };
        let value = Register { epoch, holder, renewal: 0, proposed_by: holder };
        node.consensus.propose(Proposal { expected, value }).await?;
        node.consensus.wait_until_caught_up().await?;
        if *node.consensus.register().borrow() == Some(value) {
            return Ok(node.consensus.metadata_site(epoch, Consensus::generate_incarnation_id()));
        }
    }
}

async fn put(metadata: &Arc<dyn Site>, key: &str, value: Vec<u8>) -> Result<()> {
    let branch = metadata.begin(BranchOptions::default()).await?;
    branch.meta().expect("the metadata site supports `Meta`").put(key.as_bytes(), Some(value));
    branch.commit().await.map(drop)
}

/// Checks that a node has all committed entries and can act as the coordinator.
async fn check_recovered(node: &Node, id: u16) -> Result<()> {
    put(&make_coordinator(node, id).await?, "again", vec![]).await
}

fn journal_path(dir: &Path) -> PathBuf {
    dir.join("lsm/0.jnl")
}

/// Reads the journal without its preallocated space.
fn read_journal(dir: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = fs::read(journal_path(dir))?;
    bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
    Ok(bytes)
}

/// Returns the offset `from`, followed by the end offset of each later commit in the journal.
fn commit_offsets(journal: &[u8], from: usize) -> Vec<usize> {
    (from..=journal.len()).filter(|end| *end == from || journal[..*end].ends_with(COMMIT_TRAILER)).collect()
}

/// Copies a data directory, and replaces the copy's journal with `bytes`.
fn copy_with_journal(from: &Path, bytes: &[u8]) -> io::Result<TempDir> {
    fn copy_recursively(from: &Path, to: &Path) -> io::Result<()> {
        fs::create_dir_all(to)?;
        for entry in fs::read_dir(from)? {
            let path = entry?.path();
            let to = to.join(path.file_name().unwrap_or_default());
            if path.is_dir() {
                copy_recursively(&path, &to)?;
            } else if path.extension().is_none_or(|extension| extension != "jnl") {
                fs::copy(&path, to)?;
            }
        }
        Ok(())
    }
    let copy = tempfile::tempdir()?;
    copy_recursively(from, copy.path())?;
    fs::write(journal_path(copy.path()), bytes)?;
    // These files would show that the lost commits had been synced.
    ["INVENTORY", "journal.end"].iter().try_for_each(|name| fs::remove_file(copy.path().join(name)))?;
    Ok(copy)
}

#[tokio::test(flavor = "multi_thread")]
async fn recovers_from_power_failure_during_snapshot_install() -> TestResult {
    let network = Network::default();
    let dirs = [tempfile::tempdir()?, tempfile::tempdir()?, tempfile::tempdir()?];
    let one = start(&network, 1, dirs[0].path()).await?;
    one.consensus.create_cluster(ClusterId(7), vec![]).await?;
    let two = start(&network, 2, dirs[1].path()).await?;
    two.consensus.join(&[address(1)]).await?;
    let three = start(&network, 3, dirs[2].path()).await?;
    three.consensus.join(&[address(1)]).await?;
    let metadata = make_coordinator(&one, 1).await?;
    put(&metadata, "small", vec![]).await?;
    three.consensus.wait_until_caught_up().await?;

    // While the node is down, the other nodes eventually compact their logs. The snapshot is as large as a real
    // catalog, so storing it takes some time.
    stop(&network, 3, three).await?;
    let mut full_journal = vec![];
    let mut crash_offsets = vec![];
    let mut attempts = 0;
    // Catching up from the log adds one commit to the node's journal. Installing a snapshot adds more.
    while crash_offsets.len() < 3 {
        attempts += 1;
        assert!(attempts < 20, "no snapshot was installed");
        let before = read_journal(dirs[2].path())?.len();
        put(&metadata, "large", vec![7; 4 << 20]).await?;
        for n in 0..4 * SNAPSHOT_INTERVAL {
            put(&metadata, "small", vec![n as u8]).await?;
        }
        let three = start(&network, 3, dirs[2].path()).await?;
        // The node may need a message from the leader before it detects that its log is outdated.
        let deadline = Instant::now() + Duration::from_secs(3);
        while crash_offsets.len() < 3 && Instant::now() < deadline {
            three.consensus.wait_until_caught_up().await?;
            crash_offsets = commit_offsets(&read_journal(dirs[2].path())?, before);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        stop(&network, 3, three).await?;
        full_journal = read_journal(dirs[2].path())?;
        crash_offsets = commit_offsets(&full_journal, before);
    }
    drop(metadata);
    for (id, node) in [(2, two), (1, one)] {
        stop(&network, id, node).await?;
    }
    let peer_journal = read_journal(dirs[1].path())?;

    let mut failures = vec![];
    for (step, end) in crash_offsets.iter().enumerate() {
        let dirs = [
            copy_with_journal(dirs[1].path(), &peer_journal)?,
            copy_with_journal(dirs[2].path(), &full_journal[..*end])?,
        ];
        // Node 1 stays down, so that no majority is possible without node 3.
        let three = start(&network, 3, dirs[1].path()).await?;
        let two = start(&network, 2, dirs[0].path()).await?;
        if let Err(error) = check_recovered(&three, 3).await {
            failures.push(format!("after {step} of {} commits: {error}", crash_offsets.len() - 1));
        }
        stop(&network, 3, three).await?;
        stop(&network, 2, two).await?;
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}
