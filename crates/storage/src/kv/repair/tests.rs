//! Tests of repairs, with the test as the owner of the spaces.

use super::*;
use crate::kv::bulk;
use crate::kv::tables::{TableWriter, Tables};
use crate::kv::tree_files::{Manifest, manifest_path};
use crate::kv::value::stamped;
use crate::kv::{Store, StoreOptions, TxnOptions};
use lsm_tree::table::Writer;
use lsm_tree::{InternalValue, ValueType};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::path::PathBuf;

type TestResult<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// Damages the tree in a directory.
type Fault = fn(&Path) -> TestResult;

const ROWS: u32 = 1000;

/// The fragments in each table of a run.
const TABLES: [&[u32]; 3] = [&[1, 2], &[3, 4, 5], &[6, 7]];

/// Values that only the first and the middle row of fragment 4 have. Compression leaves them as they are.
const FIRST_ROW: &[u8] = b"QZJXKVWPYGMH";
const MIDDLE_ROW: &[u8] = b"HMGYPWVKXJZQ";

fn open(dir: &Path) -> Result<Store> {
    let store = Store::open(dir, StoreOptions { bulk_keys: 10, disk_reserve: 0, ..StoreOptions::default() })?;
    store.allow_ingested_changes();
    Ok(store)
}

fn key(fragment: u32, row: u32) -> Vec<u8> {
    [fragment.to_be_bytes(), row.to_be_bytes()].concat()
}

/// Creates a store whose space `main` has [`TABLES`], and returns the directory of that tree.
fn create(dir: &Path) -> TestResult<PathBuf> {
    let store = open(dir)?;
    let space = store.space("main")?;
    let mut run = Tables::default();
    for fragments in TABLES {
        let mut writer = TableWriter::new(&space.keyspace, store.shared.db.seqno());
        for (fragment, row) in fragments.iter().flat_map(|fragment| (0..ROWS).map(move |row| (*fragment, row))) {
            let payload: &[u8] = match (fragment, row) {
                (4, 0) => FIRST_ROW,
                (4, 500) => MIDDLE_ROW,
                _ => b"an ordinary row",
            };
            writer.write(key(fragment, row).into(), Some(stamped(1, payload, &mut Vec::new())))?;
        }
        run.append(writer.finish()?);
    }
    run.install(&space.keyspace)?;
    Ok(space.keyspace.path().to_owned())
}

fn table(tree: &Path, position: usize) -> TestResult<TableFile> {
    Ok(Manifest::read(tree)?.tables[position].clone())
}

fn flip(path: &Path, offset: usize) -> TestResult {
    let mut contents = fs::read(path)?;
    contents[offset] ^= 1;
    Ok(fs::write(path, contents)?)
}

fn damage_row(tree: &Path, payload: &[u8]) -> TestResult {
    let path = table(tree, 1)?.path();
    let offset = fs::read(&path)?.windows(6).position(|window| *window == payload[..6]);
    flip(&path, offset.ok_or("the row is not in the table")?)
}

fn damage_filter(tree: &Path) -> TestResult {
    let table = table(tree, 1)?;
    let filter = table.open()?.regions.filter.ok_or("the table has no filter")?;
    flip(&table.path(), filter.offset().0 as usize + 100)
}

/// Puts an intact file with the same ID and other keys in the place of a table.
fn exchange_table(tree: &Path) -> TestResult {
    let table = table(tree, 1)?;
    fs::remove_file(table.path())?;
    let mut writer = Writer::new(table.path(), table.id, 0)?;
    writer.write(InternalValue::from_components(key(4, 0), MIDDLE_ROW, 0, ValueType::Value))?;
    writer.finish()?;
    Ok(())
}

fn delete_current(tree: &Path) -> TestResult {
    Ok(fs::remove_file(tree.join("current"))?)
}

/// Repairs a store, and returns the lost fragments of its one damaged space. That is emptied if they are all.
fn repair(dir: &Path) -> Result<Vec<Fragments>> {
    let mut reported = Vec::new();
    repair_trees(dir, &|_| false, &|_| true, &mut |space, lost| {
        reported.extend_from_slice(lost);
        if lost.contains(&ALL_FRAGMENTS) { space.clear() } else { space.delete(&BTreeSet::new()) }
    })?;
    Ok(reported)
}

/// Returns the keys of a space with their payloads.
fn contents(store: &Store, space: &str) -> Result<BTreeMap<Vec<u8>, Vec<u8>>> {
    let entries = store.view(store.space(space)?).scan(Bound::Excluded(ANCHOR_KEY), Bound::Unbounded, false);
    entries.map(|entry| entry.map(|(key, value)| (key.to_vec(), value.payload().to_vec()))).collect()
}

fn open_error(dir: &Path) -> Option<ErrorKind> {
    open(dir).err().map(|error| error.kind())
}

#[test]
fn damage_loses_only_the_fragments_around_it() -> TestResult {
    let cases: [(&str, Fault, Fragments); 10] = [
        ("block", |tree| damage_row(tree, MIDDLE_ROW), 4..=4),
        ("block of two fragments", |tree| damage_row(tree, FIRST_ROW), 3..=4),
        ("filter", damage_filter, 3..=5),
        ("other table", exchange_table, 2..=6),
        ("missing table", |tree| Ok(fs::remove_file(table(tree, 1)?.path())?), 2..=6),
        ("truncation", |tree| Ok(File::options().write(true).open(table(tree, 1)?.path())?.set_len(9000)?), 2..=6),
        ("missing last table", |tree| Ok(fs::remove_file(table(tree, 2)?.path())?), ALL_FRAGMENTS),
        ("manifest", |tree| flip(&manifest_path(tree, Manifest::read(tree)?.version), 10), ALL_FRAGMENTS),
        ("current", delete_current, ALL_FRAGMENTS),
        ("directory", |tree| Ok(fs::remove_dir_all(tree)?), ALL_FRAGMENTS),
    ];
    for (name, fault, lost) in cases {
        let dir = tempfile::tempdir()?;
        fault(&create(dir.path())?)?;
        assert_eq!(repair(dir.path())?, std::slice::from_ref(&lost), "{name}");

        let store = open(dir.path())?;
        assert!(store.verify_files(&mut |_| true).is_empty(), "{name}");
        let contents = contents(&store, "main")?;
        for fragment in (1..=7).filter(|fragment| !lost.contains(fragment)) {
            let rows = contents.range(key(fragment, 0)..key(fragment + 1, 0)).count();
            assert_eq!(rows, ROWS as usize, "{name}: fragment {fragment}");
        }
        assert_eq!(contents.is_empty(), lost == ALL_FRAGMENTS, "{name}");
    }
    Ok(())
}

#[test]
fn caller_reads_and_deletes_the_remaining_keys() -> TestResult {
    let dir = tempfile::tempdir()?;
    damage_filter(&create(dir.path())?)?;
    repair_trees(dir.path(), &|_| false, &|name| name == "main", &mut |space, _| {
        assert_eq!(space.name(), "main");
        assert_eq!(space.fragments()?, BTreeSet::from([1, 2, 6, 7]));
        assert_eq!(space.keys_from(&key(7, ROWS - 2))?.len(), 2);
        space.delete(&BTreeSet::from([key(7, 0)]))
    })?;
    let contents = contents(&open(dir.path())?, "main")?;
    assert_eq!(contents.len(), 4 * ROWS as usize - 1);
    assert!(!contents.contains_key(&key(7, 0)));
    Ok(())
}

#[test]
fn refused_repair_changes_nothing() -> TestResult {
    let dir = tempfile::tempdir()?;
    damage_row(&create(dir.path())?, MIDDLE_ROW)?;
    let outcome = repair_trees(dir.path(), &|_| false, &|_| false, &mut |_, _| Ok(()));
    assert_eq!(outcome.map_err(|error| error.kind()), Err(ErrorKind::NotInPrerequisiteState));
    assert_eq!(repair(dir.path())?, [Fragments::new(4, 4)]);
    Ok(())
}

#[test]
fn interrupted_repair_loses_the_tree() -> TestResult {
    let faults: [Fault; 2] = [|tree| damage_row(tree, MIDDLE_ROW), delete_current];
    for fault in faults {
        let dir = tempfile::tempdir()?;
        fault(&create(dir.path())?)?;
        assert!(repair_trees(dir.path(), &|_| false, &|_| true, &mut |_, _| Err(refusal("interrupted"))).is_err());
        assert_eq!(open_error(dir.path()), Some(ErrorKind::DataCorrupted));

        assert_eq!(repair(dir.path())?, [ALL_FRAGMENTS]);
        assert!(contents(&open(dir.path())?, "main")?.is_empty());
    }
    Ok(())
}

#[tokio::test]
async fn emptied_tree_spares_the_rest_of_the_store() -> TestResult {
    let dir = tempfile::tempdir()?;
    let store = open(dir.path())?;
    for name in ["main", "other"] {
        let space = store.space(name)?;
        // The journal has a mark for the load, which requires a version of the tree.
        let load = store.begin(TxnOptions::default());
        (0..ROWS).try_for_each(|row| load.put_new(&space, &key(1, row), b"loaded"))?;
        load.record_size_change(&space, 1, ROWS.into(), 0);
        load.commit().await?;
        let txn = store.begin(TxnOptions::default());
        txn.put(&space, &key(2, 0), b"journaled")?;
        txn.commit().await?;
    }
    let prepared = store.begin(TxnOptions::default());
    prepared.put(&store.space("main")?, &key(1, 0), b"prepared")?;
    prepared.prepare("held").await?;
    let tree = store.space("main")?.keyspace.path().to_owned();
    let expected = contents(&store, "other")?;
    drop((prepared, store));
    delete_current(&tree)?;

    repair_trees(dir.path(), &|_| false, &|_| true, &mut |space, _| {
        space.discard_prepared()?;
        space.clear()
    })?;
    for _ in 0..2 {
        let store = open(dir.path())?;
        assert!(contents(&store, "main")?.is_empty());
        assert_eq!(store.fragment_size(&*store.space("main")?, 1).rows, 0);
        assert!(store.prepared().is_empty());
        assert_eq!(contents(&store, "other")?, expected);
        assert_eq!(store.fragment_size(&*store.space("other")?, 1).rows, u64::from(ROWS));
    }
    Ok(())
}

#[tokio::test]
async fn interrupted_large_commit_restores_no_discarded_key() -> TestResult {
    let dir = tempfile::tempdir()?;
    let store = open(dir.path())?;
    let first = store.begin(TxnOptions::default());
    let txn = store.begin(TxnOptions::default());
    for name in ["main", "other"] {
        let space = store.space(name)?;
        (0..30).try_for_each(|row| first.put(&space, &key(1, row), b"old"))?;
        (0..30).try_for_each(|row| txn.put(&space, &key(1, row), b"changed"))?;
        txn.record_size_change(&space, 1, 0, 0);
    }
    first.commit().await?;
    drop(first);
    txn.begin_statement();
    let expected = contents(&store, "other")?;
    txn.build().await?;

    // The committer is idle, so the test can take its first steps.
    let ingestion = txn.plan_ingestion().ok_or("the transaction should be large")?;
    let mut intents = bulk::synced_batch(&store.shared.db);
    bulk::begin(&store.shared, &[&ingestion], &mut intents);
    store.shared.journal.commit(intents, true)?;
    for (part, tables) in ingestion.built_parts() {
        tables.install(&part.space.keyspace)?;
    }
    let tree = store.space("main")?.keyspace.path().to_owned();
    drop((ingestion, txn, store));
    delete_current(&tree)?;

    assert_eq!(repair(dir.path())?, [ALL_FRAGMENTS]);
    let store = open(dir.path())?;
    assert!(contents(&store, "main")?.is_empty());
    assert_eq!(contents(&store, "other")?, expected);
    Ok(())
}
