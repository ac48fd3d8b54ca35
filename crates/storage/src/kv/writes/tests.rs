//! Tests of the memory that a write set takes.

use super::{KeyState, WriteSet};
use crate::kv::{Store, StoreOptions};
use atoll_model::Result;
use std::path::Path;

const SHARE_BYTES: usize = 512 << 10;

fn open(dir: &Path) -> Result<Store> {
    Store::open(dir, StoreOptions { transaction_bytes: SHARE_BYTES, disk_reserve: 0, ..StoreOptions::default() })
}

/// Updates rows and replaces their index entries, with a savepoint now and then. Returns the most memory in use.
fn update_rows(store: &Store, writes: &mut WriteSet, rows: u32) -> Result<usize> {
    let space = store.space("main")?;
    let limits = &store.shared.write_limits;
    let key = |index: u8, number: u32| [&[0, 0, 0, 1, 0, index][..], &number.to_be_bytes()[..]].concat();
    writes.record_size_change(&space, 1, 0, 0);
    let mut max_bytes = 0;
    for row in 0..rows {
        if row.is_multiple_of(97) {
            writes.savepoint();
        }
        let entry = row.wrapping_mul(2_654_435_761);
        writes.set(limits, &space, &key(1, entry), None, KeyState::Unknown)?;
        writes.set(limits, &space, &key(0, row), Some(&[7; 200]), KeyState::Unknown)?;
        writes.set(limits, &space, &key(1, !entry), Some(&[]), KeyState::Absent)?;
        max_bytes = max_bytes.max(writes.bytes());
    }
    Ok(max_bytes)
}

#[test]
fn memory_of_a_large_change_is_bounded() -> Result<()> {
    let dir = tempfile::tempdir().expect("should create a directory");
    let store = open(dir.path())?;
    store.allow_ingested_changes();
    let mut writes = WriteSet::default();
    let max_bytes = update_rows(&store, &mut writes, 60_000)?;
    assert!(max_bytes < SHARE_BYTES && writes.spilled() > 20 * SHARE_BYTES as u64, "{max_bytes}");
    // Only a merge makes a spill of this size.
    assert!(writes.parts[0].layers.spills().any(|spill| spill.file_bytes() > SHARE_BYTES as u64));
    Ok(())
}

#[test]
fn changes_stay_in_memory_until_they_may_be_ingested() -> Result<()> {
    let dir = tempfile::tempdir().expect("should create a directory");
    let store = open(dir.path())?;
    for (is_allowed, needs_stamp) in [(false, false), (true, true), (true, false)] {
        if is_allowed {
            store.allow_ingested_changes();
        }
        let mut writes = WriteSet { journals_changes: needs_stamp, ..WriteSet::default() };
        update_rows(&store, &mut writes, 1000)?;
        assert_eq!(writes.parts[0].layers.contents().has_changes, is_allowed && !needs_stamp);
    }
    Ok(())
}

#[test]
fn spill_keeps_no_versions_for_released_savepoints() -> Result<()> {
    let dir = tempfile::tempdir().expect("should create a directory");
    let store = open(dir.path())?;
    store.allow_ingested_changes();
    let space = store.space("main")?;
    let limits = &store.shared.write_limits;
    let mut writes = WriteSet::default();
    writes.set(limits, &space, b"counter", Some(b"first"), KeyState::Unknown)?;
    let outer = writes.savepoint();
    for _ in 0..20_000 {
        writes.savepoint();
        writes.set(limits, &space, b"counter", Some(&[7; 200]), KeyState::Unknown)?;
        writes.release_after(outer);
    }
    assert!((1..32 << 10).contains(&writes.spilled()), "{} bytes", writes.spilled());
    writes.rollback_to(outer);
    assert_eq!(writes.get(&space, b"counter")?.flatten().as_deref(), Some(&b"first"[..]));
    Ok(())
}
