//! Tests for the guarantees of the key-value layer.

mod builds;
mod durability;
mod epochs;
mod isolation;
mod large;
mod loads;
mod lock_modes;
mod lock_spills;
mod locking;
mod model;
mod prepared;
mod prepared_model;
mod replication;
mod undo;

use atoll_defects as _;
use atoll_storage::{Isolation, LockWait, Space, Store, StoreOptions, Txn, TxnOptions};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

type TestResult = Result<(), Box<dyn std::error::Error>>;

const WAIT: LockWait = LockWait::Timeout(Duration::from_secs(20));

fn options() -> StoreOptions {
    // Use a small memtable so that flushes and compactions occur during tests. Disable the disk reserve so that the
    // tests run on any volume.
    StoreOptions { memtable_bytes: 256 << 10, bulk_keys: 1000, disk_reserve: 0, ..StoreOptions::default() }
}

fn open(dir: &std::path::Path) -> Result<(Store, Arc<Space>), atoll_model::Error> {
    let store = Store::open(dir, options())?;
    let space = store.space("main")?;
    Ok((store, space))
}

fn write_context(isolation: Isolation) -> TxnOptions {
    TxnOptions { isolation, ..TxnOptions::default() }
}

fn read_number(txn: &Txn, space: &Space, key: &[u8]) -> Result<i64, atoll_model::Error> {
    Ok(txn.get(space, key)?.map_or(0, |v| parse(v.payload())))
}

fn parse(payload: &[u8]) -> i64 {
    payload.try_into().map_or(i64::MIN, i64::from_le_bytes)
}

async fn put(store: &Store, space: &Arc<Space>, key: &[u8], value: i64) -> Result<u64, atoll_model::Error> {
    let txn = store.begin(TxnOptions::default());
    txn.put(space, key, &value.to_le_bytes())?;
    txn.commit().await
}

fn full_scan_plan(txn: &Txn, space: &Arc<Space>, reverse: bool) -> Vec<(Vec<u8>, Vec<u8>)> {
    txn.scan(space, Bound::Unbounded, Bound::Unbounded, reverse)
        .map(|e| e.map(|(k, v)| (k.to_vec(), v.payload().to_vec())).expect("scan"))
        .collect()
}
