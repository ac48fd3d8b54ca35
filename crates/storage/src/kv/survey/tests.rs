//! Tests of damaged stores, of stores after a power failure, and of what the survey assumes about the LSM engine.

use crate::StoppedStore;
use crate::kv::journal_file::{JournalFile, journal_path};
use crate::kv::tree_files::{Manifest, find_damaged_table, manifest_path};
use crate::kv::{Space, Store, StoreOptions, TxnOptions};
use crate::log::{LogChange, LogId, StoredLog};
use crate::paced_reader::PacedReader;
use atoll_model::{Error, ErrorKind};
use fjall::{AbstractTree as _, Database, KeyspaceCreateOptions, PersistMode};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{Rng as _, RngExt as _, SeedableRng as _};
use std::collections::BTreeMap;
use std::ops::{Bound, Range, RangeInclusive};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};
use tempfile::TempDir;

type TestResult<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// The contents of a directory's files, by their relative paths.
type Files = BTreeMap<PathBuf, Vec<u8>>;
type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

const JOURNAL: &str = "lsm/0.jnl";

/// The unit in which a file system loses unsynced data.
const PAGE: usize = 4096;

fn options() -> StoreOptions {
    let sync_interval = Duration::from_secs(3600);
    StoreOptions { bulk_keys: 100, cache_bytes: 1 << 20, disk_reserve: 0, sync_interval, ..StoreOptions::default() }
}

fn read_into(files: &mut Files, root: &Path, dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(root.join(dir))? {
        let path = dir.join(entry?.file_name());
        if root.join(&path).is_dir() {
            read_into(files, root, &path)?;
        } else {
            files.insert(path.clone(), fs::read(root.join(&path))?);
        }
    }
    Ok(())
}

/// Returns the files as a killed process would leave them.
fn read_files(dir: &Path) -> Files {
    let mut previous = None;
    loop {
        let mut files = Files::new();
        // A compaction may be running.
        if read_into(&mut files, dir, Path::new("")).is_ok() && previous.replace(files.clone()).as_ref() == Some(&files)
        {
            return files;
        }
    }
}

fn write_files(files: &Files) -> TestResult<TempDir> {
    let dir = tempfile::tempdir()?;
    for (path, contents) in files {
        let path = dir.path().join(path);
        fs::create_dir_all(path.parent().ok_or("a file should have a parent")?)?;
        fs::write(path, contents)?;
    }
    Ok(dir)
}

fn key(fragment: u32, row: u32) -> Vec<u8> {
    [fragment.to_be_bytes(), row.to_be_bytes()].concat()
}

fn read_rows(store: &Store) -> Result<Rows, Error> {
    let rows =
        store.begin(TxnOptions::default()).scan(&store.space("main")?, Bound::Unbounded, Bound::Unbounded, false);
    rows.map(|row| row.map(|(key, value)| (key.to_vec(), value.payload().to_vec()))).collect()
}

fn is_damage_of(error: &Error, path: &Path) -> bool {
    error.kind() == ErrorKind::DataCorrupted && error.message().contains(&*path.to_string_lossy())
}

struct Fixture {
    space: Arc<Space>,
    store: Store,
    dir: TempDir,
}

impl Fixture {
    fn new(options: StoreOptions) -> TestResult<Fixture> {
        let dir = tempfile::tempdir()?;
        // Reopening removes the journal's preallocated space, which keeps the copies small.
        drop(Store::open(dir.path(), options.clone())?);
        let store = Store::open(dir.path(), options)?;
        store.use_local_clock(true);
        Ok(Fixture { space: store.space("main")?, store, dir })
    }

    async fn commit(&self, fragment: u32, rows: Range<u32>, value: u8, synchronous_commit: bool) -> Result<(), Error> {
        let txn = self.store.begin(TxnOptions { synchronous_commit, ..TxnOptions::default() });
        for row in rows {
            txn.put(&self.space, &key(fragment, row), &[value; 60])?;
        }
        txn.record_size_change(&self.space, fragment, 1, 1);
        txn.commit().await.map(drop)
    }

    /// Commits rows that bypass the journal.
    async fn load(&self, fragment: u32, rows: u32) -> Result<(), Error> {
        let txn = self.store.begin(TxnOptions::default());
        for row in 0..rows {
            txn.put_new(&self.space, &key(fragment, row), &[9; 60])?;
        }
        txn.commit().await.map(drop)
    }

    fn update_inventory(&self) {
        let shared = &self.store.shared;
        shared.inventory.update(&shared.db, &shared.journal);
    }

    fn files(&self) -> Files {
        read_files(self.dir.path())
    }

    /// Returns the largest table of the rows.
    fn table(&self) -> TestResult<PathBuf> {
        let tables = Manifest::read(self.space.keyspace.path())?.tables;
        Ok(tables.iter().max_by_key(|table| table.bytes()).ok_or("the tree should have a table")?.path())
    }
}

/// The files of a store at several times, and its final rows.
struct History {
    earlier: Vec<Files>,
    killed: Files,
    closed: Files,
    rows: Rows,
}

async fn history() -> TestResult<History> {
    let fixture = Fixture::new(options())?;
    let mut earlier = vec![fixture.files()];
    for round in 1..=2 {
        for fragment in 1..=3 {
            fixture.commit(fragment, 0..90, round, true).await?;
        }
        let shared = &fixture.store.shared;
        for tree in [&fixture.space.keyspace, &shared.undo.keyspace, &shared.metadata] {
            tree.rotate_memtable_and_wait()?;
        }
        fixture.store.space(&format!("other{round}"))?;
        fixture.commit(1, 0..5, 10 + round, true).await?;
        fixture.update_inventory();
        earlier.push(fixture.files());
    }
    // The inventory knows nothing of the rest until the store closes.
    fixture.load(4, 300).await?;
    for row in 0..3 {
        earlier.push(fixture.files());
        fixture.commit(2, row..row + 1, 20, true).await?;
    }
    let killed = fixture.files();
    let rows = read_rows(&fixture.store)?;
    fixture.store.close()?;
    Ok(History { earlier, killed, closed: fixture.files(), rows })
}

/// Returns the names of some kinds of damage to a file, with the contents that they leave.
fn damages(rng: &mut StdRng, history: &History, path: &Path, intact: &[u8]) -> Vec<(String, Option<Vec<u8>>)> {
    let mut damages = vec![("deleted".to_owned(), None)];
    if intact.is_empty() {
        return damages;
    }
    let mut add = |name: String, change: &dyn Fn(&mut Vec<u8>)| {
        let mut contents = intact.to_vec();
        change(&mut contents);
        damages.push((name, Some(contents)));
    };
    let offset = rng.random_range(0..intact.len());
    add(format!("zeroed from {offset}"), &|contents| contents[offset..].fill(0));
    add(format!("truncated to {offset}"), &|contents| contents.truncate(offset));
    let mut bits = vec![rng.random_range(0..8 * intact.len())];
    if path == Path::new(JOURNAL) {
        // One bit in the sequence number of each batch.
        for start in (0..intact.len()).filter(|start| *start == 0 || intact[..*start].ends_with(b"FJL\x03")) {
            let bits_in_use = if rng.random() { 6 } else { 64 };
            bits.push(8 * (start + 5) + rng.random_range(0..bits_in_use));
        }
    }
    for bit in bits {
        add(format!("bit {bit} flipped"), &|contents| contents[bit / 8] ^= 1 << (bit % 8));
    }
    let mut earlier: Vec<&Vec<u8>> = history.earlier.iter().filter_map(|files| files.get(path)).collect();
    earlier.dedup();
    for (step, contents) in earlier.into_iter().enumerate().filter(|(_, contents)| *contents != intact) {
        damages.push((format!("rolled back to state {step}"), Some(contents.clone())));
    }
    damages
}

/// Checks a store with a damaged file, and returns true if it is rejected.
fn check_damaged(files: &Files, path: &Path, expected: &Rows, salvages: bool) -> TestResult<bool> {
    let dir = write_files(files)?;
    let stopped = StoppedStore::verify(dir.path())?;
    let damage: Vec<Error> = stopped.damage().cloned().collect();
    if salvages {
        check_salvaged(&stopped, path, expected)?;
    }
    drop(stopped);
    // An outdated `current` may show only in the loss of the tables that it lists.
    let named = dir.path().join(path.parent().filter(|_| path.ends_with("current")).unwrap_or(path));
    match Store::open(dir.path(), options()) {
        Ok(store) if read_rows(&store)? != *expected => Err("the store has other rows".into()),
        Ok(_) if !damage.is_empty() => Err(format!("the store opens despite {damage:?}").into()),
        Ok(_) => Ok(false),
        Err(error) if !is_damage_of(&error, &named) => Err(format!("wrong error: {error:?}").into()),
        Err(_) if !damage.iter().any(|error| is_damage_of(error, &named)) => Err(format!("listed: {damage:?}").into()),
        Err(_) if read_files(dir.path()) != *files => Err("the directory was changed".into()),
        Err(_) => Ok(true),
    }
}

fn check_salvaged(stopped: &StoppedStore, path: &Path, expected: &Rows) -> TestResult {
    let scratch = tempfile::tempdir()?;
    let copy = scratch.path().join("copy");
    let losses = stopped.copy_readable(&copy, true)?;
    let rows = match Store::open(copy, options()) {
        // Nothing else has the names of the trees.
        Err(error) if error.kind() == ErrorKind::DataCorrupted && path.starts_with("lsm/keyspaces/0") => return Ok(()),
        store => read_rows(&store?)?,
    };
    for fragment in (1..=4).filter(|fragment| !losses.fragments.iter().any(|lost| lost.contains(fragment))) {
        let keys = key(fragment, 0)..key(fragment + 1, 0);
        if !rows.range(keys.clone()).eq(expected.range(keys)) {
            return Err(format!("the loss in fragment {fragment} is not reported").into());
        }
    }
    Ok(())
}

/// Flips, zeroes, truncates, deletes and rolls back each file, after a crash and after an orderly stop.
#[tokio::test]
async fn damaged_store_is_right_or_names_the_file() -> TestResult {
    let seeds = std::env::var("ATOLL_DAMAGE_SEEDS").map_or(Ok(1), |seeds| seeds.parse::<u64>())?;
    let history = history().await?;
    for seed in 0..seeds {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut rejected = 0;
        for path in history.closed.keys() {
            let states = [("killed", &history.killed), ("closed", &history.closed)];
            // Most of the manifests and tables are obsolete ones of the engine's own tree.
            let is_plain = path.starts_with("lsm/keyspaces") && !path.ends_with("current");
            let count = if is_plain { 1 } else { states.len() };
            for (state, files) in states.sample(&mut rng, count) {
                let Some(intact) = files.get(path) else { continue };
                for (damage, contents) in damages(&mut rng, &history, path, intact) {
                    let mut files = (*files).clone();
                    files.remove(path);
                    files.extend(contents.map(|contents| (path.clone(), contents)));
                    let checked = check_damaged(&files, path, &history.rows, rng.random_ratio(1, 4));
                    let context = format!("seed {seed}, {state}, {} {damage}", path.display());
                    rejected += u32::from(checked.map_err(|error| format!("{context}: {error}"))?);
                }
            }
        }
        assert!(rejected > 100, "only {rejected} cases had an effect");
    }
    Ok(())
}

#[tokio::test]
async fn missing_directories_are_named() -> TestResult {
    let history = history().await?;
    let trees = (0..7).map(|tree| format!("lsm/keyspaces/{tree}"));
    for directory in trees.chain(["lsm", "lsm/keyspaces", "lsm/keyspaces/4/tables"].map(String::from)) {
        let mut files = history.closed.clone();
        files.retain(|path, _| !path.starts_with(&directory));
        let is_rejected = check_damaged(&files, Path::new(&directory), &history.rows, false);
        assert!(is_rejected.map_err(|error| format!("{directory}: {error}"))?, "{directory}");
    }
    Ok(())
}

#[tokio::test]
async fn salvage_loses_only_the_damaged_block() -> TestResult {
    let fixture = Fixture::new(options())?;
    for fragment in 1..=3 {
        fixture.commit(fragment, 0..99, 1, true).await?;
        fixture.commit(fragment, 99..198, 1, true).await?;
    }
    fixture.space.keyspace.rotate_memtable_and_wait()?;
    let table = fixture.table()?.strip_prefix(fixture.dir.path())?.to_owned();
    fixture.store.close()?;
    let mut files = fixture.files();
    let contents = files.get_mut(&table).ok_or("the table should exist")?;
    let middle = contents.len() / 2;
    contents[middle] ^= 1;
    let dir = write_files(&files)?;
    let stopped = StoppedStore::verify(dir.path())?;
    let scratch = tempfile::tempdir()?;
    assert_eq!(stopped.copy_readable(&scratch.path().join("copy"), true)?.fragments, [RangeInclusive::new(2, 2)]);
    let rows = read_rows(&Store::open(scratch.path().join("copy"), options())?)?.len();
    assert!((3 * 198 - 70..3 * 198).contains(&rows), "{rows} rows");
    Ok(())
}

#[tokio::test]
async fn salvage_finds_the_tables_that_a_damaged_manifest_misnames() -> TestResult {
    let fixture = Fixture::new(options())?;
    fixture.load(1, 300).await?;
    let rows = read_rows(&fixture.store)?;
    let tree = fixture.space.keyspace.path().strip_prefix(fixture.dir.path())?.to_owned();
    fixture.store.close()?;
    let dir = write_files(&fixture.files())?;
    let tree = dir.path().join(tree);
    let version = Manifest::read(&tree)?.version;
    let path = manifest_path(&tree, version);
    let intact = fs::read(&path)?;
    let flip = |offset: usize| {
        let mut contents = intact.clone();
        contents[offset] ^= 0x80;
        contents
    };
    let misnames_table = |contents: &Vec<u8>| {
        let manifest = Manifest::parse(&tree, version, contents);
        manifest.is_some_and(|manifest| manifest.tables.iter().any(|table| !table.path().exists()))
    };
    let damaged = (0..intact.len()).map(flip).find(misnames_table).ok_or("the manifest should list a table")?;
    fs::write(&path, damaged)?;

    let scratch = tempfile::tempdir()?;
    let copy = scratch.path().join("copy");
    StoppedStore::verify(dir.path())?.copy_readable(&copy, true)?;
    assert_eq!(read_rows(&Store::open(copy, options())?)?, rows);
    Ok(())
}

#[tokio::test]
async fn power_loss_is_never_mistaken_for_damage() -> TestResult {
    let mut rng = StdRng::seed_from_u64(1);
    for ends_with_prepare in [false, true] {
        let fixture = Fixture::new(options())?;
        fixture.commit(1, 0..50, 1, true).await?;
        let old_end = fs::read(fixture.dir.path().join("journal.end"))?;
        fixture.commit(1, 0..50, 2, true).await?;
        let durable_rows = read_rows(&fixture.store)?;
        let durable_bytes = fixture.files()[Path::new(JOURNAL)].len();
        for round in 0..3 {
            fixture.commit(2, 0..90, round, false).await?;
        }
        fixture.update_inventory();
        let before = fixture.files();
        // Both end with a sync, which the power failure interrupts.
        if ends_with_prepare {
            let txn = fixture.store.begin(TxnOptions::default());
            for row in 0..3 {
                txn.put(&fixture.space, &key(3, row), &vec![row as u8; 1 << 20])?;
            }
            txn.prepare("large").await?;
        } else {
            fixture.store.close()?;
        }
        let journal = fs::read(fixture.dir.path().join(JOURNAL))?;
        for case in 0..12 {
            let mut torn = journal.clone();
            for _ in 0..1 + case % 2 {
                let start = rng.random_range(durable_bytes..journal.len()) / PAGE * PAGE;
                torn[start.max(durable_bytes)..journal.len().min(start + PAGE)].fill(0);
            }
            let mut files = before.clone();
            files.insert(JOURNAL.into(), torn);
            files.insert("INVENTORY.new".into(), b"ato".to_vec());
            let end = files.get_mut(Path::new("journal.end")).ok_or("the file should exist")?;
            let outdated = [0, 10, old_end.len()][case % 3];
            end[..outdated].copy_from_slice(&old_end[..outdated]);
            let dir = write_files(&files)?;
            let store = Store::open(dir.path(), options()).map_err(|error| format!("case {case}: {error}"))?;
            assert!(read_rows(&store)?.range(..key(2, 0)).eq(durable_rows.iter()), "case {case}");
        }
    }
    Ok(())
}

#[test]
fn interrupted_creation_is_repeated() -> TestResult {
    let steps: [(&str, &[u8]); 7] = [
        ("FORMAT", b""),
        ("FORMAT", b"atoll-storage 1\n"),
        ("lsm/lock", b""),
        (JOURNAL, &[0; PAGE]),
        ("lsm/version", b""),
        ("lsm/version", b"FJL\x03"),
        ("lsm/keyspaces/0/v0", b"incomplete"),
    ];
    let mut files = Files::new();
    for (path, contents) in steps {
        files.insert(path.into(), contents.to_vec());
        let dir = write_files(&files)?;
        drop(Store::open(dir.path(), options()).map_err(|error| format!("after {path}: {error}"))?);
        assert_eq!(StoppedStore::verify(dir.path())?.damage().count(), 0);
    }
    // The engine creates a tree's directory before it stores its name.
    let mut files = Fixture::new(options())?.files();
    files.insert("lsm/keyspaces/9/v0".into(), vec![]);
    let dir = write_files(&files)?;
    Store::open(dir.path(), options())?;
    Ok(())
}

#[tokio::test]
async fn a_release_without_an_inventory_may_use_the_store() -> TestResult {
    let mut history = history().await?;
    for files in [&history.killed, &history.closed] {
        let dir = write_files(files)?;
        let db = Database::builder(dir.path().join("lsm")).open()?;
        for name in ["site:main", "site:new", "atoll"] {
            let tree = db.keyspace(name, KeyspaceCreateOptions::default)?;
            tree.insert("key", [0; 9])?;
            tree.remove("key")?;
            tree.rotate_memtable_and_wait()?;
            tree.major_compact()?;
        }
        drop(db);
        assert_eq!(read_rows(&Store::open(dir.path(), options())?)?, history.rows);
    }

    // A store that only such a release has used gains the protection.
    history.closed.retain(|path, _| !path.ends_with("INVENTORY") && !path.ends_with("journal.end"));
    let dir = write_files(&history.closed)?;
    let store = Store::open(dir.path(), options())?;
    assert_eq!(read_rows(&store)?, history.rows);
    let mut files = read_files(dir.path());
    files.insert(JOURNAL.into(), history.killed[Path::new(JOURNAL)].clone());
    assert!(check_damaged(&files, Path::new(JOURNAL), &history.rows, false)?);
    Ok(())
}

/// If this fails after an update of the engine, a check of the survey may have become unnecessary.
#[tokio::test]
async fn the_engine_loses_data_silently_after_damage() -> TestResult {
    let history = history().await?;
    let last_commit = history.earlier.last().ok_or("the history should have steps")?[Path::new(JOURNAL)].len();
    let changes: [&dyn Fn(&mut Files); 5] = [
        &|_| {},
        &|files| drop(files.remove(Path::new(JOURNAL))),
        &|files| drop(files.remove(Path::new("lsm/keyspaces/4/current"))),
        &|files| files.retain(|path, _| !path.starts_with("lsm/keyspaces/0")),
        // The sequence number of the last commit.
        &|files| files.entry(JOURNAL.into()).or_default()[last_commit + 5..][..8].fill(0),
    ];
    for (case, change) in changes.into_iter().enumerate() {
        let mut files = history.killed.clone();
        change(&mut files);
        let dir = write_files(&files)?;
        let db = Database::builder(dir.path().join("lsm")).open()?;
        let mut rows = Rows::new();
        for entry in db.keyspace("site:main", KeyspaceCreateOptions::default)?.iter() {
            let (key, value) = entry.into_inner()?;
            rows.insert(key.to_vec(), value[8..].to_vec());
        }
        assert_eq!(rows == history.rows, case == 0, "case {case}");
    }
    Ok(())
}

#[test]
fn journals_have_the_expected_format() -> TestResult {
    let dir = tempfile::tempdir()?;
    let db = Database::builder(dir.path()).worker_threads_unchecked(0).open()?;
    let tree = db.keyspace("tree", KeyspaceCreateOptions::default)?;
    let mut large = vec![0; 3 << 20];
    StdRng::seed_from_u64(1).fill_bytes(&mut large[..2 << 20]);
    let mut expected = vec![];
    for value in [Some(b"small".to_vec()), Some(large), None] {
        expected.push((db.seqno(), tree.id(), b"key".to_vec(), value.clone()));
        value.map_or_else(|| tree.remove("key"), |value| tree.insert("key", value))?;
    }
    db.persist(PersistMode::Buffer)?;
    let mut found = vec![];
    let tail = JournalFile::open(dir.path(), 0)?.read(&mut PacedReader::default(), |_, batch| {
        found.extend(batch.items.iter().map(|item| (batch.number, item.tree, item.key.to_vec(), item.value())));
        Ok(())
    })?;
    assert!(found == expected && tail.bytes.is_empty());
    assert!(fs::metadata(journal_path(dir.path(), 0))?.len() > tail.offset, "the rest should be preallocated");
    Ok(())
}

#[test]
fn trees_have_the_expected_format() -> TestResult {
    let dir = tempfile::tempdir()?;
    let db = Database::builder(dir.path()).worker_threads_unchecked(0).open()?;
    let tree = db.keyspace("tree", KeyspaceCreateOptions::default)?;
    for version in 1..=3 {
        let number = db.seqno();
        let mut load = tree.start_ingestion()?;
        load.write("key", "value")?;
        load.finish()?;
        let manifest = Manifest::read(tree.path())?;
        assert_eq!([manifest.version, tree.tree.current_version().id(), manifest.tables.len() as u64], [version; 3]);
        let table = manifest.tables.iter().max_by_key(|table| table.id).ok_or("the tree should have a table")?;
        table.verify(&mut PacedReader::default())?;
        let mut numbers = vec![];
        table.scan(|entry| numbers.push(entry.key.seqno))?;
        assert_eq!(numbers, [number]);
    }
    assert!(find_damaged_table(dir.path(), u64::MAX).is_none());
    Ok(())
}

/// Flips a bit in, truncates and deletes a file.
const RUNNING_DAMAGES: [fn(&Path) -> io::Result<()>; 3] = [
    |path| {
        let mut contents = fs::read(path)?;
        let offset = contents.iter().rposition(|byte| *byte != 0).unwrap_or_default() / 2;
        contents[offset] ^= 1;
        fs::write(path, contents)
    },
    |path| fs::File::options().write(true).open(path)?.set_len(20),
    |path| fs::remove_file(path),
];

#[tokio::test]
async fn reads_name_the_damaged_table() -> TestResult {
    for damage in RUNNING_DAMAGES {
        let fixture = Fixture::new(options())?;
        fixture.load(1, 2000).await?;
        let table = fixture.table()?;
        damage(&table)?;
        let error = read_rows(&fixture.store).err().ok_or("the read should fail")?;
        assert!(is_damage_of(&error, &table), "{error}");
    }
    Ok(())
}

#[tokio::test]
async fn compaction_names_the_damaged_table() -> TestResult {
    for damage in RUNNING_DAMAGES {
        let fixture = Fixture::new(StoreOptions { memtable_bytes: 4096, ..options() })?;
        fixture.load(1, 2000).await?;
        let table = fixture.table()?;
        damage(&table)?;
        let mut commits = 0;
        let error = loop {
            commits += 1;
            assert!(commits < 5000, "no compaction has failed");
            // Without a change of size, the commit reads nothing.
            let txn = fixture.store.begin(TxnOptions::default());
            (0..50).try_for_each(|row| txn.put(&fixture.space, &key(1, 40 * row), &[1; 60]))?;
            if let Err(error) = txn.commit().await {
                break error;
            }
        };
        assert!(is_damage_of(&error, &table), "{error}");
        assert!(fixture.store.write_error().is_some_and(|error| is_damage_of(&error, &table)));
    }
    Ok(())
}

#[tokio::test]
async fn verification_names_each_damaged_file_of_an_open_store() -> TestResult {
    let fixture = Fixture::new(options())?;
    fixture.load(1, 300).await?;
    let id = LogId { group: 1, member: 1 };
    for change in [LogChange::Set(StoredLog::default()), LogChange::Append(vec![vec![7_u8; 500].into()])] {
        fixture.store.log().write(id, move |_| Ok(change)).await?;
    }
    // The caches now have all rows.
    read_rows(&fixture.store)?;
    let mut bytes = 0;
    let mut count = |chunk| {
        bytes += chunk;
        true
    };
    assert!(fixture.store.verify_files(&mut count).is_empty());
    assert!(bytes > fs::metadata(fixture.table()?)?.len());

    let others = ["FORMAT", "INVENTORY", JOURNAL, "lsm/keyspaces/2/current", "wal/00000000000000000001.wal"];
    for path in others.map(|path| fixture.dir.path().join(path)).into_iter().chain([fixture.table()?]) {
        for damage in RUNNING_DAMAGES {
            let intact = fs::read(&path)?;
            damage(&path)?;
            let errors = fixture.store.verify_files(&mut |_| true);
            assert!(matches!(&errors[..], [error] if is_damage_of(error, &path)), "{}: {errors:?}", path.display());
            fs::write(&path, intact)?;
        }
    }
    let mut calls = 0;
    let mut stop = |_| {
        calls += 1;
        false
    };
    assert!(fixture.store.verify_files(&mut stop).is_empty());
    assert_eq!(calls, 1);
    Ok(())
}

#[tokio::test]
async fn stopped_node_log_without_its_end_is_damaged() -> TestResult {
    let fixture = Fixture::new(options())?;
    let id = LogId { group: 1, member: 1 };
    let path = Path::new("wal/00000000000000000001.wal");
    fixture.store.log().write(id, |_| Ok(LogChange::Set(StoredLog::default()))).await?;
    let earlier = fixture.files();
    fixture.store.log().write(id, |_| Ok(LogChange::Append(vec![vec![7_u8; 500].into()]))).await?;
    fixture.store.close()?;
    let intact = fixture.files();
    for (contents, is_damaged) in [(intact.get(path), false), (earlier.get(path), true), (None, true)] {
        let mut files = intact.clone();
        files.remove(path);
        files.extend(contents.map(|contents| (path.to_owned(), contents.clone())));
        let dir = write_files(&files)?;
        let stopped = StoppedStore::verify(dir.path())?;
        assert_eq!(stopped.damage().any(|error| is_damage_of(error, &dir.path().join("wal"))), is_damaged);
        let scratch = tempfile::tempdir()?;
        assert_eq!(stopped.copy_readable(&scratch.path().join("copy"), true)?.has_lost_batches, is_damaged);
    }
    Ok(())
}

#[tokio::test]
async fn verification_of_a_busy_store_finds_nothing() -> TestResult {
    let fixture = Arc::new(Fixture::new(StoreOptions { memtable_bytes: 16 << 10, ..options() })?);
    let verify = || {
        let fixture = fixture.clone();
        std::thread::spawn(move || fixture.store.verify_files(&mut |_| true))
    };
    let mut verification = verify();
    let mut verifications = 0;
    let mut commits: u32 = 0;
    while verifications < 10 || commits < 100 {
        commits += 1;
        fixture.commit(1, commits % 40..90, 1, commits.is_multiple_of(3)).await?;
        fixture.update_inventory();
        if verification.is_finished() {
            let errors =
                std::mem::replace(&mut verification, verify()).join().map_err(|_| "the thread has panicked")?;
            assert!(errors.is_empty(), "{errors:?}");
            verifications += 1;
        }
    }
    assert!(verification.join().is_ok_and(|errors| errors.is_empty()));
    Ok(())
}
