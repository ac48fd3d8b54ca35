//! Verifies the files of the key-value layer without changing them.
//!
//! The LSM engine trusts its files, and repairs what a crash may have left. It creates a journal if there is none, skips
//! the batches of unknown trees, deletes a tree that has no name or no file `current`, and deletes the tables that the
//! manifest does not list. After damage, each of these loses data silently. A survey therefore precedes every opening.
//!
//! | Files | Checked against |
//! |---|---|
//! | Journals | Their checksums and order, `journal.end` and the inventory |
//! | The set of trees | Their names, the journals and the inventory |
//! | A tree's `current` | The later manifests, the journals' load marks and the inventory |
//! | Manifests and tables | The checksums in `current` and in the manifest |
//! | The files of prepared transactions | Their checksums |
//!
//! Checksums cannot show that a file is missing or outdated, so the store also records what must exist. Each record
//! states only what was already durable. An outdated record therefore proves less, but never reports false damage.
//!
//! Invariants:
//! - A store whose survey finds damage is not changed. Test: `damaged_store_is_right_or_names_the_file`.
//! - The engine behaves as described here. Test: `the_engine_loses_data_silently_after_damage`.

mod journals;
#[cfg(test)]
mod tests;

use self::journals::Journals;
use super::inventory::{Inventory, TreeState};
use super::journal_file::{JournalFile, list_journals};
use super::space::METADATA_TREE;
use super::tree_files::{
    LSM_DIRECTORY, Manifest, OPTIONS_TREE, TableFile, list_tables, list_trees, open_all, tree_path,
};
use super::{format, journal_end, record_file, tracking};
use crate::error::{damage_error, io_error, read_error};
use crate::paced_reader::PacedReader;
use atoll_model::{Error, ErrorKind, Result};
use lsm_tree::file::CURRENT_VERSION_FILE;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

/// The files in the engine's directory with its format version, and for its lock.
pub(super) const ENGINE_VERSION_FILE: &str = "version";
pub(super) const ENGINE_VERSION: &[u8] = b"FJL\x03";
const ENGINE_LOCK_FILE: &str = "lock";

/// The bytes of tables that are read in full when a store opens. The blocks of the others are verified as they are read.
pub(super) const OPENING_TABLE_BYTES: u64 = 256 << 20;

/// How often the files of a running store are surveyed before their inconsistency counts as damage.
const RUNNING_ATTEMPTS: usize = 3;

/// The state of a store's files.
#[derive(Default)]
pub(crate) struct Survey {
    pub(super) dir: PathBuf,
    /// True if the store does not exist, or its creation was interrupted.
    is_new: bool,
    pub(super) inventory: Inventory,
    pub(super) journals: Journals,
    pub(super) trees: BTreeMap<u64, Tree>,
    /// The errors of the other files.
    other_errors: Vec<Error>,
}

/// The state of a tree's files.
#[derive(Default)]
pub(super) struct Tree {
    pub(super) name: String,
    pub(super) manifest: Option<Manifest>,
    /// Set if the tree's set of tables is unknown or outdated.
    pub(super) error: Option<Error>,
    pub(super) table_errors: BTreeMap<u64, Error>,
}

impl Tree {
    pub(super) fn is_intact(&self) -> bool {
        self.error.is_none() && self.table_errors.is_empty()
    }

    pub(super) fn errors(&self) -> impl Iterator<Item = &Error> {
        self.error.iter().chain(self.table_errors.values())
    }

    pub(super) fn tables(&self) -> impl Iterator<Item = &TableFile> {
        self.manifest.iter().flat_map(|manifest| &manifest.tables)
    }
}

impl Survey {
    /// Surveys a store whose lock the caller holds.
    ///
    /// # Errors
    /// `DataCorrupted` for the first damaged file, `NotSupported` or `Io`.
    pub(super) fn before_opening(dir: &Path) -> Result<Survey> {
        let survey = Survey::of_stopped(dir, OPENING_TABLE_BYTES)?;
        let first_error = survey.errors().next().cloned();
        first_error.map_or(Ok(survey), Err)
    }

    /// Surveys a stopped store, and reads its smallest tables in full, up to `table_bytes`.
    ///
    /// # Errors
    /// `NotSupported` if a later release has written the store. `Io`.
    pub(crate) fn of_stopped(dir: &Path, table_bytes: u64) -> Result<Survey> {
        if is_new(dir)? {
            return Ok(Survey { dir: dir.to_owned(), is_new: true, ..Survey::default() });
        }
        if let Err(error) = format::check(dir)
            && error.kind() == ErrorKind::NotSupported
        {
            return Err(error);
        }
        let reader = &mut PacedReader::default();
        let mut survey = Survey::of_structure(dir, reader);
        survey.verify_tables(table_bytes, reader);
        survey.other_errors.extend(record_file::verify_all(dir, reader));
        Ok(survey)
    }

    /// Surveys a store that is open, and reads all of its tables.
    pub(crate) fn of_running(dir: &Path, reader: &mut PacedReader<'_>) -> Survey {
        let mut survey = Survey::of_structure(dir, reader);
        for _ in 1..RUNNING_ATTEMPTS {
            // The engine may have replaced a file between two reads.
            if survey.errors().next().is_some() {
                survey = Survey::of_structure(dir, reader);
            }
        }
        survey.verify_tables(u64::MAX, reader);
        survey.other_errors.extend(record_file::verify_all(dir, reader));
        survey
    }

    /// Returns one error for each damaged, missing or unreadable file.
    pub(crate) fn errors(&self) -> impl Iterator<Item = &Error> {
        let trees = self.trees.values().flat_map(Tree::errors);
        self.other_errors.iter().chain(&self.journals.errors).chain(trees)
    }

    /// Returns the least version that the journals' marks of loads require of a tree.
    pub(super) fn loaded_version(&self, tree: u64) -> u64 {
        self.journals.trees.get(&tree).copied().unwrap_or_default()
    }

    /// Reads everything but the tables with data. Each file is read after those that make claims about it.
    fn of_structure(dir: &Path, reader: &mut PacedReader<'_>) -> Survey {
        let lsm = dir.join(LSM_DIRECTORY);
        let mut survey = Survey { dir: dir.to_owned(), ..Survey::default() };
        survey.note(format::check(dir));
        survey.note(check_engine_version(&lsm));
        survey.inventory = survey.note(Inventory::read(dir)).unwrap_or_default();
        let end = survey.note(journal_end::read(dir, survey.inventory.is_closed));
        survey.journals = Journals::read(&lsm, &survey.inventory, &end, reader);
        survey.read_trees(&lsm);
        for (id, state) in &survey.inventory.trees {
            let manifest = survey.trees.get(id).and_then(|tree| tree.manifest.as_ref());
            if let Some(batch) = state.oldest_unflushed
                && manifest.is_some_and(|manifest| manifest.version == state.version)
            {
                survey.journals.require_batch(&lsm, &survey.inventory, batch);
            }
        }
        survey
    }

    /// Records the error of a file that holds no data, and continues without its contents.
    fn note<T: Default>(&mut self, result: Result<T>) -> T {
        result.unwrap_or_else(|error| {
            self.other_errors.push(error);
            T::default()
        })
    }

    fn read_trees(&mut self, lsm: &Path) {
        // The least version of each tree that must exist.
        let mut required = self.journals.trees.clone();
        for (id, state) in &self.inventory.trees {
            let version = required.entry(*id).or_default();
            *version = state.version.max(*version);
        }
        // A tree gets its name after its directory, and before any data.
        for id in self.note(list_trees(lsm)) {
            if !self.note(list_tables(&tree_path(lsm, id))).is_empty() {
                required.entry(id).or_default();
            }
        }
        required.remove(&OPTIONS_TREE);
        let (mut options, names) = read_names(lsm);
        if let Some(unnamed) = required.keys().find(|id| !names.contains_key(id))
            && options.is_intact()
        {
            let current = tree_path(lsm, OPTIONS_TREE).join(CURRENT_VERSION_FILE);
            options.error = Some(damage_error(&current, format_args!("is outdated: it lacks tree {unnamed}")));
        }
        self.trees.insert(OPTIONS_TREE, options);
        for id in names.keys() {
            required.entry(*id).or_default();
        }
        for (id, min_version) in required {
            let name = names.get(&id).cloned().unwrap_or_default();
            self.trees.insert(id, Tree { name, ..read_tree(&tree_path(lsm, id), min_version) });
        }
    }

    fn verify_tables(&mut self, max_bytes: u64, reader: &mut PacedReader<'_>) {
        let mut tables = Vec::new();
        for (id, tree) in &self.trees {
            tables.extend(tree.tables().map(|table| (table.bytes(), *id, table.clone())));
        }
        tables.sort_by_key(|(bytes, ..)| *bytes);
        let mut total_bytes: u64 = 0;
        let mut unread = Vec::new();
        for (bytes, tree, table) in tables {
            total_bytes += bytes;
            if total_bytes > max_bytes {
                unread.push((tree, table));
                continue;
            }
            match table.verify(reader) {
                Err(error) if error.kind() == ErrorKind::QueryCanceled => return,
                Err(error) => self.note_table_error(tree, &table, error),
                Ok(()) => {}
            }
        }
        let files: Vec<&TableFile> = unread.iter().map(|(_, table)| table).collect();
        for (position, error) in open_all(&files) {
            let (tree, table) = &unread[position];
            self.note_table_error(*tree, table, error);
        }
    }

    fn note_table_error(&mut self, tree: u64, table: &TableFile, error: Error) {
        if table.is_in_use() {
            self.trees.entry(tree).or_default().table_errors.insert(table.id, error);
        }
    }

    /// Returns the ID and the payload of each tracked range that a stopped store has saved, as far as they are readable.
    pub(crate) fn tracked_ranges(&self) -> Vec<(u64, Vec<u8>)> {
        let Some((id, tree)) = self.trees.iter().find(|(_, tree)| tree.name == METADATA_TREE) else { return vec![] };
        // The sequence number and the value of the latest write of each key.
        let mut records = BTreeMap::<Vec<u8>, (u64, Option<Vec<u8>>)>::new();
        let mut add = |key: &[u8], number: u64, value: Option<Vec<u8>>| {
            if key.starts_with(tracking::RECORD_PREFIX) && records.get(key).is_none_or(|(latest, _)| *latest < number) {
                records.insert(key.to_vec(), (number, value));
            }
        };
        // The survey already has the errors of these files.
        for table in tree.tables() {
            let _ = table.scan(|entry| {
                add(&entry.key.user_key, entry.key.seqno, (!entry.is_tombstone()).then(|| entry.value.to_vec()));
            });
        }
        let lsm = self.dir.join(LSM_DIRECTORY);
        for file in list_journals(&lsm).into_iter().flatten().flat_map(|number| JournalFile::open(&lsm, number)) {
            let _ = file.read(&mut PacedReader::default(), |_, batch| {
                for item in batch.items.iter().filter(|item| item.tree == *id) {
                    add(item.key, batch.number, item.value());
                }
                Ok(())
            });
        }
        records.into_values().filter_map(|(_, value)| tracking::decode_payload(&value?)).collect()
    }

    /// Removes what a crash has left, so that the engine can open an intact store or create a new one.
    pub(super) fn prepare_directory(&self) -> Result<()> {
        let lsm = self.dir.join(LSM_DIRECTORY);
        if self.is_new {
            format::create(&self.dir)?;
            return match fs::remove_dir_all(&lsm) {
                Err(e) if e.kind() != io::ErrorKind::NotFound => Err(io_error("removing", &lsm, &e)),
                _ => Ok(()),
            };
        }
        if let Some((path, offset)) = &self.journals.torn_tail {
            tracing::warn!(journal = %path.display(), at = offset, "truncating incomplete journal tail left by a crash");
            let truncate = |file: File| file.set_len(*offset).and_then(|()| file.sync_all());
            File::options().write(true).open(path).and_then(truncate).map_err(|e| io_error("writing", path, &e))?;
        }
        // The engine needs this empty file, and does not create it again.
        let lock = lsm.join(ENGINE_LOCK_FILE);
        File::options().append(true).create(true).open(&lock).map(drop).map_err(|e| io_error("opening", &lock, &e))
    }
}

/// Returns true if nothing shows that a store has been opened in `dir`.
fn is_new(dir: &Path) -> Result<bool> {
    let lsm = dir.join(LSM_DIRECTORY);
    let is_unwritten = |number: u64| number == 0 && JournalFile::open(&lsm, number).is_ok_and(|file| file.length == 0);
    Ok(matches!(Inventory::read(dir), Ok(None))
        && format::is_initial(dir)?
        && list_trees(&lsm)?.into_iter().all(|tree| tree == OPTIONS_TREE)
        && list_journals(&lsm)?.into_iter().all(is_unwritten))
}

fn check_engine_version(lsm: &Path) -> Result<()> {
    let path = lsm.join(ENGINE_VERSION_FILE);
    let contents = fs::read(&path).map_err(|e| read_error(&path, &e))?;
    if contents == ENGINE_VERSION { Ok(()) } else { Err(damage_error(&path, "is damaged")) }
}

fn read_tree(path: &Path, min_version: u64) -> Tree {
    if min_version == TreeState::UNDER_REPAIR.version {
        return Tree { error: Some(damage_error(path, "is left from an interrupted repair")), ..Tree::default() };
    }
    match Manifest::read(path) {
        Ok(Manifest { version, .. }) if version < min_version => {
            let current = path.join(CURRENT_VERSION_FILE);
            let error =
                damage_error(&current, format_args!("is outdated: it names version {version} of {min_version}"));
            Tree { error: Some(error), ..Tree::default() }
        }
        Ok(manifest) => Tree { manifest: Some(manifest), ..Tree::default() },
        Err(error) => Tree { error: Some(error), ..Tree::default() },
    }
}

/// Returns the engine's own tree, and the names that it has for the others. The store never deletes a tree.
fn read_names(lsm: &Path) -> (Tree, BTreeMap<u64, String>) {
    let mut tree = read_tree(&tree_path(lsm, OPTIONS_TREE), 0);
    let mut names = BTreeMap::new();
    let mut table_errors = BTreeMap::new();
    for table in tree.tables() {
        let scanned = table.scan(|entry| {
            // The key of a name is `n` and the tree's ID.
            if let Some(id) = entry.key.user_key.strip_prefix(b"n").and_then(|id| <[u8; 8]>::try_from(id).ok()) {
                names.insert(u64::from_be_bytes(id), String::from_utf8_lossy(&entry.value).into_owned());
            }
        });
        table_errors.extend(scanned.err().map(|error| (table.id, error)));
    }
    tree.table_errors = table_errors;
    (tree, names)
}
