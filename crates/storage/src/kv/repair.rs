//! Repairs the damaged tables of a stopped store whose data also exists elsewhere.
//!
//! Each table is replaced by one with its readable entries. The lost entries may have hidden older versions of their
//! keys, so nothing in their fragment can be trusted afterwards. The caller must first make sure that the fragment is
//! not used until it has been purged. All other fragments keep their keys.
//!
//! Invariant: a table is replaced only after the caller has given up the fragments that lose entries. Until then, its
//! damage stays detectable. Test: `only_the_fragment_of_a_damaged_block_is_given_up`.

use super::error::{lsm_error, panic_text};
use super::keys::ANCHOR_KEY;
use super::record;
use super::salvage::{fragment_of, read_blocks};
use super::space::{RECORDS_TREE, SITE_PREFIX};
use super::survey::{OPENING_TABLE_BYTES, Survey};
use super::tree_files::{LSM_DIRECTORY, TableFile};
use super::value::stamped;
use crate::log;
use crate::paced_reader::{PacedReader, open_file};
use atoll_model::{Error, ErrorKind, Result, catch_library_panic};
use fjall::{CompressionType, Database, Keyspace, KeyspaceCreateOptions, Slice};
use lsm_tree::table::Writer;
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

/// The number of bytes that are lost together if the disk cannot read one of them.
const READ_BYTES: usize = 4096;

/// The key space of a site in a stopped store.
pub struct StoppedSpace {
    name: String,
    keyspace: Keyspace,
}

impl StoppedSpace {
    /// Returns the space's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the keys from `first` on, in order.
    ///
    /// # Errors
    /// `DataCorrupted`, `Io`.
    pub fn keys_from(&self, first: &[u8]) -> Result<Vec<Slice>> {
        let keys = self.keyspace.range(first..).map(|entry| entry.key());
        keys.collect::<fjall::Result<_>>().map_err(|error| lsm_error("reading", self.keyspace.path(), &error))
    }

    /// Deletes keys, atomically and durably.
    ///
    /// # Errors
    /// `DiskFull`, `Io`.
    pub fn delete(&self, keys: &BTreeSet<Vec<u8>>) -> Result<()> {
        // Only the committer writes to the journal. The anchor also keeps the tree's highest sequence number, which a
        // lost block or a dropped tombstone must not lower: recovery replays the journal from there.
        let ingest = || -> fjall::Result<()> {
            let mut ingestion = self.keyspace.start_ingestion()?;
            ingestion.write(ANCHOR_KEY, stamped(0, &[], &mut Vec::new()))?;
            keys.iter().try_for_each(|key| ingestion.write_tombstone(key.as_slice()))?;
            ingestion.finish()
        };
        ingest().map_err(|error| lsm_error("writing", self.keyspace.path(), &error))
    }
}

/// Replaces the damaged tables of a store whose lock the caller holds. Blocks the calling thread.
///
/// `is_suspect` gets the path of each table in `dir`. A large store is read in full only if no suspect is damaged.
/// `give_up` gets each space that loses entries, with their fragments.
///
/// # Errors
/// `NotInPrerequisiteState` if no table is damaged, if the damage is not confined to single fragments of sites, or if a
/// large commit must still be undone. The error of any other damaged file, or of `give_up`. `DiskFull`, `Io`.
pub fn repair_tables(
    dir: &Path,
    is_suspect: &dyn Fn(&str) -> bool,
    give_up: &mut dyn FnMut(&StoppedSpace, &BTreeSet<u32>) -> Result<()>,
) -> Result<()> {
    let survey = find_damage(dir, is_suspect)?;
    let damaged_trees = survey.trees.values().filter(|tree| !tree.table_errors.is_empty());
    let mut spaces = Vec::new();
    for tree in damaged_trees {
        let site = tree.name.strip_prefix(SITE_PREFIX).ok_or_else(|| refusal("the store's own records are damaged"))?;
        let tables = tree.tables().filter(|table| tree.table_errors.contains_key(&table.id));
        spaces.push((&tree.name, site, tables.map(Replacement::write).collect::<Result<Vec<_>>>()?));
    }
    survey.prepare_directory()?;
    let db = open_without_workers(&dir.join(LSM_DIRECTORY))?;
    // Undoing them could restore the keys that `give_up` deletes, such as the position of a member.
    if has_interrupted_changes(&db).map_err(|error| lsm_error("reading", dir, &error))? {
        return Err(refusal("a large commit was interrupted"));
    }
    for (tree, site, replacements) in &spaces {
        let keyspace = db.keyspace(tree, KeyspaceCreateOptions::default).map_err(|e| lsm_error("opening", dir, &e))?;
        let lost: BTreeSet<u32> = replacements.iter().flat_map(|replacement| &replacement.lost).copied().collect();
        give_up(&StoppedSpace { name: (*site).to_owned(), keyspace }, &lost)?;
    }
    drop(db);
    for Replacement { table, path, checksum, .. } in spaces.iter().flat_map(|(.., replacements)| replacements) {
        table.replace(path, *checksum)?;
    }
    Ok(())
}

/// Returns a survey in which some tables are damaged, and no other files.
fn find_damage(dir: &Path, is_suspect: &dyn Fn(&str) -> bool) -> Result<Survey> {
    if let Some(error) = log::verify_stopped(&dir.join(log::DIRECTORY)).pop() {
        return Err(error);
    }
    let mut survey = Survey::of_stopped(dir, OPENING_TABLE_BYTES)?;
    verify_tables(&mut survey, &|path| path.strip_prefix(dir).ok().and_then(Path::to_str).is_some_and(is_suspect));
    if survey.errors().next().is_none() {
        verify_tables(&mut survey, &|_| true);
    }
    let table_errors = || survey.trees.values().flat_map(|tree| tree.table_errors.values());
    if let Some(error) = table_errors().find(|error| error.kind() != ErrorKind::DataCorrupted) {
        return Err(error.clone());
    }
    let damaged_tables = table_errors().count();
    if damaged_tables == 0 || survey.errors().count() > damaged_tables {
        return Err(refusal("the damage is not confined to tables"));
    }
    Ok(survey)
}

fn verify_tables(survey: &mut Survey, is_chosen: &dyn Fn(&Path) -> bool) {
    for tree in survey.trees.values_mut() {
        let chosen = tree.tables().filter(|table| is_chosen(&table.path()));
        let verify = |table: &TableFile| Some((table.id, table.verify(&mut PacedReader::default()).err()?));
        let errors: Vec<(u64, Error)> = chosen.filter_map(verify).collect();
        tree.table_errors.extend(errors);
    }
}

/// Opens the engine so that no compaction can meet the damage.
fn open_without_workers(lsm: &Path) -> Result<Database> {
    // A damaged file can trigger assertions in the engine's recovery code.
    let opened = catch_library_panic(|| Database::builder(lsm).worker_threads_unchecked(0).open());
    let opened = opened.map_err(|payload| refusal(panic_text(payload.as_ref())))?;
    opened.map_err(|error| lsm_error("opening", lsm, &error))
}

/// Returns true if the next start [restores](super::bulk) the previous values of a large commit.
fn has_interrupted_changes(db: &Database) -> fjall::Result<bool> {
    let records = db.keyspace(RECORDS_TREE, KeyspaceCreateOptions::default)?;
    let intent = records.prefix(record::INTENT_PREFIX).next();
    Ok(intent.map(fjall::Guard::key).transpose()?.is_some())
}

fn refusal(reason: &str) -> Error {
    Error::new(ErrorKind::NotInPrerequisiteState, reason.to_owned())
}

/// A file with the readable entries of a damaged table. Dropping it deletes the file, unless it has replaced the table.
struct Replacement {
    table: TableFile,
    path: PathBuf,
    checksum: u128,
    /// The fragments of the other entries.
    lost: Vec<u32>,
}

impl Replacement {
    fn write(table: &TableFile) -> Result<Replacement> {
        let keys = table.open()?.metadata.key_range.clone();
        let path = table.replacement_path();
        let failed = |error: lsm_tree::Error| lsm_error("writing", &path, &fjall::Error::from(error));
        // An interrupted repair may have left the file.
        let _ = fs::remove_file(&path);
        let mut replacement = Replacement { table: table.clone(), path: path.clone(), checksum: 0, lost: vec![] };
        let writer = Writer::new(path.clone(), table.id, 0).map_err(failed)?;
        let mut writer = writer.use_data_block_compression(CompressionType::Lz4).use_partitioned_index();

        let mut previous = keys.min().clone();
        let mut is_sorted = true;
        let mut written = Ok(());
        let mut gaps = read_blocks(&read_remains(table)?, |entry| {
            is_sorted &= previous <= entry.key.user_key && entry.key.user_key <= *keys.max();
            previous = entry.key.user_key.clone();
            if is_sorted && written.is_ok() {
                written = writer.write(entry);
            }
        });
        written.map_err(failed)?;
        // If all blocks are valid, any of them may belong to another file.
        if gaps.is_empty() {
            gaps.push(0..=u32::MAX);
        }
        let unconfined =
            || refusal(&format!("file {} may have lost keys of several fragments", table.path().display()));
        for gap in gaps {
            let first = fragment_of(keys.min()).max(*gap.start());
            let last = fragment_of(keys.max()).min(*gap.end());
            if first != last || !is_sorted {
                return Err(unconfined());
            }
            replacement.lost.push(first);
        }
        let (_, checksum) = writer.finish().map_err(failed)?.ok_or_else(unconfined)?;
        replacement.checksum = checksum.into_u128();
        Ok(replacement)
    }
}

impl Drop for Replacement {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// Returns the contents of a table, with zeros for what the disk cannot read.
fn read_remains(table: &TableFile) -> Result<Vec<u8>> {
    let (file, length) = open_file(&table.path())?;
    let mut contents = vec![0; length as usize];
    for (number, chunk) in contents.chunks_mut(READ_BYTES).enumerate() {
        // The checksums of the blocks show what is missing.
        let _ = file.read_exact_at(chunk, (number * READ_BYTES) as u64);
    }
    Ok(contents)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::tree_files::{list_tables, tree_path};
    use crate::kv::{Store, StoreOptions, TxnOptions};
    use fjall::{OwnedWriteBatch, PersistMode};
    use std::ops::Bound;

    type TestResult<T = ()> = Result<T, Box<dyn std::error::Error>>;

    const ROWS: u32 = 1000;

    fn open(dir: &Path) -> Result<Store> {
        Store::open(dir, StoreOptions { disk_reserve: 0, ..StoreOptions::default() })
    }

    fn key(fragment: u32, row: u32) -> Vec<u8> {
        [fragment.to_be_bytes(), row.to_be_bytes()].concat()
    }

    /// Gives a new store one table for the fragments 1 to 3, closes it, and damages the block of a row.
    async fn fill_and_damage(store: Store, dir: &Path, fragment: u32, row: u32) -> TestResult {
        let space = store.space("main")?;
        let txn = store.begin(TxnOptions::default());
        for key in (1..=3).flat_map(|fragment| (0..ROWS).map(move |row| key(fragment, row))) {
            txn.put(&space, &key, b"an ordinary row")?;
        }
        txn.put(&space, &key(fragment, row), b"QZJXKVWPYGMH")?;
        txn.commit().await?;
        space.keyspace.rotate_memtable_and_wait()?;
        let tree = tree_path(&dir.join(LSM_DIRECTORY), space.keyspace.id());
        drop((txn, space, store));
        let path = list_tables(&tree)?.pop().ok_or("the tree has no table")?.path();
        let mut contents = fs::read(&path)?;
        let offset = contents.windows(6).position(|window| window == b"QZJXKV").ok_or("the row is not in the table")?;
        contents[offset] ^= 1;
        Ok(fs::write(path, contents)?)
    }

    #[tokio::test]
    async fn only_the_fragment_of_a_damaged_block_is_given_up() -> TestResult {
        let dir = tempfile::tempdir()?;
        fill_and_damage(open(dir.path())?, dir.path(), 2, ROWS / 2).await?;
        assert!(repair_tables(dir.path(), &|_| false, &mut |_, _| Err(refusal("it is the only copy"))).is_err());
        assert_eq!(open(dir.path()).err().map(|error| error.kind()), Some(ErrorKind::DataCorrupted));

        let mut given_up = vec![];
        repair_tables(dir.path(), &|_| false, &mut |space, fragments| {
            given_up.push((space.name().to_owned(), fragments.clone()));
            assert_eq!(space.keys_from(&key(3, ROWS - 2))?.len(), 2);
            space.delete(&BTreeSet::from([key(3, 0)]))
        })?;
        assert_eq!(given_up, [("main".to_owned(), BTreeSet::from([2]))]);

        let store = open(dir.path())?;
        assert!(store.verify_files(&mut |_| true).is_empty());
        let mut rows = [0_u32; 4];
        for entry in store.view(store.space("main")?).scan(Bound::Unbounded, Bound::Unbounded, false) {
            rows[fragment_of(&entry?.0) as usize] += 1;
        }
        assert_eq!(rows[0], 1, "the anchor outlasts the tombstones");
        assert!(rows[1] == ROWS && (ROWS / 2..ROWS).contains(&rows[2]) && rows[3] == ROWS - 1, "{rows:?}");
        Ok(())
    }

    #[tokio::test]
    async fn store_with_an_interrupted_large_commit_is_not_repaired() -> TestResult {
        let dir = tempfile::tempdir()?;
        let store = open(dir.path())?;
        let (key, value) = record::intent_of_changes(1);
        let mut intent = OwnedWriteBatch::with_capacity(store.shared.db.clone(), 1);
        intent.insert(&store.shared.records, key, value);
        store.shared.journal.commit(intent.durability(Some(PersistMode::SyncData)), true)?;
        fill_and_damage(store, dir.path(), 2, ROWS / 2).await?;

        let outcome = repair_tables(dir.path(), &|_| false, &mut |_, _| Ok(()));
        let error = outcome.err().ok_or("the repair should be refused")?;
        assert_eq!(error.message(), "a large commit was interrupted");
        Ok(())
    }

    #[tokio::test]
    async fn damage_between_two_fragments_is_not_repaired() -> TestResult {
        let dir = tempfile::tempdir()?;
        fill_and_damage(open(dir.path())?, dir.path(), 2, 0).await?;
        let outcome = repair_tables(dir.path(), &|_| false, &mut |_, _| Ok(()));
        assert_eq!(outcome.map_err(|error| error.kind()), Err(ErrorKind::NotInPrerequisiteState));
        Ok(())
    }
}
