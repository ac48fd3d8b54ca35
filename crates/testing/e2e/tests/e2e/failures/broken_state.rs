//! Tests that a node exits when it finds its replica of the cluster's state broken.
//!
//! The damage is done through the store, so that no checksum detects it earlier.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::defects;
use atoll_e2e::server::Server;
use atoll_storage::{Store, StoreOptions, TxnOptions};
use futures::executor::block_on;
use std::ops::{Bound, Range};
use std::path::Path;

type TestResult<T = ()> = Result<T, Box<dyn std::error::Error>>;

const LOG: &str = "consensus.log";
const STATE: &str = "consensus.state";
/// The key of the applied position.
const HEAD: &[u8] = b"head";

/// Returns the applied position in a data directory, and the keys of its log entries.
fn read_replica(data: &Path) -> TestResult<(Vec<u8>, Vec<Vec<u8>>)> {
    let store = Store::open(data, StoreOptions::default())?;
    let txn = store.begin(TxnOptions::default());
    let log = store.space(LOG)?;
    let state = store.space(STATE)?;
    let head = txn.get(&state, HEAD)?.ok_or("the node has no state")?.payload().to_vec();
    let entries = txn.scan(&log, Bound::Included(b"e".as_slice()), Bound::Excluded(b"f".as_slice()), false);
    let keys = entries.map(|entry| entry.map(|(key, _)| key.to_vec())).collect::<Result<Vec<_>, _>>()?;
    Ok((head, keys))
}

/// Deletes log entries, and moves the applied position back to `head`.
fn lose_entries(cluster: &Cluster, head: &[u8], keys: &[Vec<u8>]) -> TestResult {
    let store = Store::open(cluster.node(1).data(), StoreOptions::default())?;
    let txn = store.begin(TxnOptions::default());
    txn.put(&store.space(STATE)?, HEAD, head)?;
    for key in keys {
        txn.delete(&store.space(LOG)?, key)?;
    }
    block_on(txn.commit())?;
    Ok(())
}

fn extend_log(cluster: &Cluster, schemas: Range<u32>) -> TestResult {
    let mut client = cluster.node(1).connect()?;
    for number in schemas {
        client.query(&format!("CREATE SCHEMA s{number}"))?;
    }
    Ok(())
}

#[test]
fn node_exits_if_its_log_lacks_an_entry() -> TestResult {
    let mut cluster = Cluster::start(1);
    // Raft bisects the log when it starts, so it rarely reads the second half.
    extend_log(&cluster, 0..20)?;
    cluster.signal(1, "-STOP")?;
    let earlier = cluster.copy_disk(1)?;
    cluster.signal(1, "-CONT")?;
    extend_log(&cluster, 20..24)?;
    cluster.stop(1)?;
    let intact = cluster.copy_disk(1)?;
    let (head, old_keys) = read_replica(earlier.path())?;
    let (_, keys) = read_replica(intact.path())?;
    let middle = keys.len() - 2..keys.len() - 1;
    let around_head = old_keys.len() - 5..old_keys.len() + 1;
    // The state machine finds a gap in the middle. Raft finds a missing first entry.
    for (lost, expected) in [(middle, "is applied in order"), (around_head, "get log at index")] {
        cluster.replace_disk(1, Some(&intact))?;
        lose_entries(&cluster, &head, &keys[lost])?;
        cluster.launch(1)?;
        assert!(!cluster.wait_for_exit(1)?);
        assert!(cluster.node(1).log_output().contains(expected), "{}", cluster.logs());
    }
    assert!(defects::take()?.iter().any(|defect| defect.contains("is applied in order")));
    Ok(())
}
