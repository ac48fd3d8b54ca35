//! Reads and verifies the files of the LSM engine's trees, and edits those of a closed tree.
//!
//! A tree is a directory. Each change to its set of tables writes a *manifest* `vN` with the next version N, and then
//! replaces the file `current`, which has that version and the manifest's checksum. The manifest has the checksum of
//! each table. The engine verifies neither checksum, but only those of the blocks that it reads.
//!
//! Invariant: this module reads what the engine writes. Test: `trees_have_the_expected_format`.

use super::format::replace_file;
use crate::error::{damage_error, io_error, read_error};
use crate::paced_reader::{CHUNK_BYTES, PacedReader, open_file};
use atoll_model::{Error, ErrorKind, Result};
use lsm_tree::file::{CURRENT_VERSION_FILE, TABLES_FOLDER};
use lsm_tree::{Cache, Checksum, InternalValue, Table};
use parking_lot::Mutex;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::{fs, io, thread};
use xxhash_rust::xxh3::{Xxh3Default, xxh3_128};

/// The engine's directory in a data directory.
pub(super) const LSM_DIRECTORY: &str = "lsm";
const TREES_DIRECTORY: &str = "keyspaces";

/// The tree in which the engine keeps the names and options of the others.
pub(super) const OPTIONS_TREE: u64 = 0;

/// Manifests and tables end in a table of contents and a trailer of this size.
const TRAILER_BYTES: u64 = 38;

/// The most threads that help to open tables, and the number of tables for which one is started.
const MAX_OPENING_THREADS: usize = 16;
const TABLES_PER_THREAD: usize = 16;

/// The engine needs a cache to open a table, although nothing here reads through it.
static NO_CACHE: LazyLock<Arc<Cache>> = LazyLock::new(|| Arc::new(Cache::with_capacity_bytes(0)));

/// The table at which the last search for damage ended. The next one starts there, so that repeated failures get
/// through a large tree, and then find the file at once.
static SEARCH_POSITION: Mutex<PathBuf> = Mutex::new(PathBuf::new());

pub(super) fn tree_path(lsm: &Path, tree: u64) -> PathBuf {
    lsm.join(TREES_DIRECTORY).join(tree.to_string())
}

/// Returns the IDs of the trees that have a directory.
pub(super) fn list_trees(lsm: &Path) -> Result<Vec<u64>> {
    list_numbered(&lsm.join(TREES_DIRECTORY), "", "")
}

/// Returns the numbers in the names of a directory's entries, in ascending order. A missing directory has none.
pub(super) fn list_numbered(dir: &Path, prefix: &str, suffix: &str) -> Result<Vec<u64>> {
    let entries = match fs::read_dir(dir).and_then(|entries| entries.collect::<io::Result<Vec<_>>>()) {
        Ok(entries) => entries,
        Err(e) if e.kind() == io::ErrorKind::NotFound => vec![],
        Err(e) => return Err(read_error(dir, &e)),
    };
    let number =
        |entry: &fs::DirEntry| entry.file_name().to_str()?.strip_prefix(prefix)?.strip_suffix(suffix)?.parse().ok();
    let mut numbers: Vec<u64> = entries.iter().filter_map(number).collect();
    numbers.sort_unstable();
    Ok(numbers)
}

/// Removes `N` bytes from the start of `rest`.
pub(super) fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    let (taken, remainder) = rest.split_first_chunk()?;
    *rest = remainder;
    Some(*taken)
}

/// Returns the versions of the manifests in a tree's directory.
pub(super) fn list_manifests(tree: &Path) -> Result<Vec<u64>> {
    list_numbered(tree, "v", "")
}

pub(super) fn manifest_path(tree: &Path, version: u64) -> PathBuf {
    tree.join(format!("v{version}"))
}

/// Returns all tables in a tree's directory, without what a manifest says about them.
pub(super) fn list_tables(tree: &Path) -> Result<Vec<TableFile>> {
    let ids = list_numbered(&tree.join(TABLES_FOLDER), "", "")?;
    Ok(ids.into_iter().map(|id| TableFile { tree: tree.to_owned(), id, checksum: 0, global_seqno: 0 }).collect())
}

/// One version of a tree.
pub(super) struct Manifest {
    pub(super) version: u64,
    pub(super) tables: Vec<TableFile>,
    /// The position of the first table of each run. The tables of a run have disjoint keys, and ascend.
    run_starts: Vec<usize>,
}

impl Manifest {
    /// Reads and verifies the current manifest of the tree in a directory.
    pub(super) fn read(tree: &Path) -> Result<Manifest> {
        let current = tree.join(CURRENT_VERSION_FILE);
        let contents = fs::read(&current).map_err(|e| read_error(&current, &e))?;
        let (version, checksum) = parse_current(&contents).ok_or_else(|| damage_error(&current, "is damaged"))?;
        let path = manifest_path(tree, version);
        // A crash leaves at most one manifest that has not become current.
        let newest = list_manifests(tree)?.pop().unwrap_or_default();
        if newest.saturating_sub(version) > 1 {
            return Err(damage_error(&current, format_args!("is outdated: it names version {version} of {newest}")));
        }
        let mismatch =
            |problem: &str| damage_error(&path, format_args!("{problem}, or file {} is damaged", current.display()));
        let bytes = fs::read(&path).map_err(|e| match e.kind() {
            io::ErrorKind::NotFound => mismatch("is missing"),
            _ => read_error(&path, &e),
        })?;
        let manifest = (xxh3_128(&bytes) == checksum).then(|| Manifest::parse(tree, version, &bytes));
        manifest.flatten().ok_or_else(|| mismatch("is damaged"))
    }

    /// Parses a manifest without verifying it.
    pub(super) fn parse(tree: &Path, version: u64, bytes: &[u8]) -> Option<Manifest> {
        let mut rest = section(bytes, b"tables")?;
        let mut tables = Vec::new();
        let mut run_starts = Vec::new();
        let [levels] = take(&mut rest)?;
        for _ in 0..levels {
            let [runs] = take(&mut rest)?;
            for _ in 0..runs {
                run_starts.push(tables.len());
                for _ in 0..u32::from_le_bytes(take(&mut rest)?) {
                    let id = u64::from_le_bytes(take(&mut rest)?);
                    let [_checksum_type] = take(&mut rest)?;
                    let checksum = u128::from_le_bytes(take(&mut rest)?);
                    let global_seqno = u64::from_le_bytes(take(&mut rest)?);
                    tables.push(TableFile { tree: tree.to_owned(), id, checksum, global_seqno });
                }
            }
        }
        rest.is_empty().then_some(Manifest { version, tables, run_starts })
    }

    /// Returns the tables before and after a position, if its run has both.
    pub(super) fn neighbors(&self, position: usize) -> Option<(&TableFile, &TableFile)> {
        if self.run_starts.iter().any(|start| [position, position + 1].contains(start)) {
            return None;
        }
        self.tables.get(position.checked_sub(1)?).zip(self.tables.get(position + 1))
    }
}

/// Renumbers the current manifest of a closed tree, if its version is below `min_version`.
pub(super) fn raise_version(tree: &Path, min_version: u64) -> io::Result<()> {
    let current = tree.join(CURRENT_VERSION_FILE);
    let mut contents = fs::read(&current)?;
    let (version, _) = parse_current(&contents).ok_or(io::ErrorKind::InvalidData)?;
    if version >= min_version {
        return Ok(());
    }
    fs::rename(manifest_path(tree, version), manifest_path(tree, min_version))?;
    contents[..size_of::<u64>()].copy_from_slice(&min_version.to_le_bytes());
    fs::write(current, contents)
}

/// Returns the version and the checksum in a file `current`.
fn parse_current(mut rest: &[u8]) -> Option<(u64, u128)> {
    let version = u64::from_le_bytes(take(&mut rest)?);
    let checksum = u128::from_le_bytes(take(&mut rest)?);
    // The last byte is the type of the checksum.
    (rest == [0]).then_some((version, checksum))
}

/// Returns the offset and the checksum of the table of contents, given the trailer and its offset.
fn parse_trailer(mut rest: &[u8], trailer_offset: u64) -> Option<(u64, u128)> {
    let [b'S', b'F', b'A', b'!', 1, 0] = take(&mut rest)? else { return None };
    let checksum = u128::from_le_bytes(take(&mut rest)?);
    let offset = u64::from_le_bytes(take(&mut rest)?);
    let length = u64::from_le_bytes(take(&mut rest)?);
    (offset.checked_add(length) == Some(trailer_offset)).then_some((offset, checksum))
}

/// Returns a section of a file.
fn section<'a>(file: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    let (body, trailer) = file.split_at_checked(file.len().checked_sub(TRAILER_BYTES as usize)?)?;
    let (offset, _) = parse_trailer(trailer, body.len() as u64)?;
    let mut rest = body[offset as usize..].strip_prefix(b"TOC!")?;
    for _ in 0..u32::from_le_bytes(take(&mut rest)?) {
        let start = u64::from_le_bytes(take(&mut rest)?);
        let length = u64::from_le_bytes(take(&mut rest)?);
        let name_length = u16::from_le_bytes(take(&mut rest)?);
        if rest.split_off(..usize::from(name_length))? == name {
            return body.get(start as usize..)?.get(..length as usize);
        }
    }
    None
}

/// A table as a manifest lists it.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct TableFile {
    /// The directory of its tree.
    tree: PathBuf,
    pub(super) id: u64,
    checksum: u128,
    /// The number that is added to the sequence numbers in an ingested table.
    pub(super) global_seqno: u64,
}

impl TableFile {
    pub(super) fn path(&self) -> PathBuf {
        self.tree.join(TABLES_FOLDER).join(self.id.to_string())
    }

    /// Returns the size of the file, or 0 if it is missing.
    pub(super) fn bytes(&self) -> u64 {
        fs::metadata(self.path()).map_or(0, |metadata| metadata.len())
    }

    /// Returns false if a running store has removed the table from its tree.
    pub(super) fn is_in_use(&self) -> bool {
        // The first attempt can coincide with a change of the tree.
        let manifest = Manifest::read(&self.tree).or_else(|_| Manifest::read(&self.tree));
        manifest.ok().is_none_or(|manifest| manifest.tables.contains(self))
    }

    /// Reads the whole file, and compares it with its checksum.
    pub(super) fn verify(&self, reader: &mut PacedReader<'_>) -> Result<()> {
        let path = self.path();
        let (file, length) = open_file(&path)?;
        let mut hasher = Xxh3Default::new();
        let mut chunk = Vec::new();
        for offset in (0..length).step_by(CHUNK_BYTES as usize) {
            chunk.clear();
            reader.read(&file, &path, offset..length.min(offset + CHUNK_BYTES), &mut chunk)?;
            hasher.update(&chunk);
        }
        if hasher.digest128() == self.checksum { Ok(()) } else { Err(self.damaged()) }
    }

    /// Reads and verifies only the table of contents and the metadata.
    pub(super) fn open(&self) -> Result<Table> {
        let path = self.path();
        let (file, length) = open_file(&path)?;
        let read = |range| {
            let mut bytes = Vec::new();
            PacedReader::default().read(&file, &path, range, &mut bytes).map(|()| bytes)
        };
        // The engine allocates memory for the entries of the table of contents before it verifies their count.
        let end = length.saturating_sub(TRAILER_BYTES);
        let (offset, checksum) = parse_trailer(&read(end..length)?, end).ok_or_else(|| self.damaged())?;
        if xxh3_128(&read(offset..end)?) != checksum {
            return Err(self.damaged());
        }
        let checksum = Checksum::from_raw(self.checksum);
        let table = Table::recover(path, checksum, self.global_seqno, 0, NO_CACHE.clone(), None, false, false);
        let table = table.map_err(|error| self.convert(&error))?;
        if table.id() == self.id { Ok(table) } else { Err(self.damaged()) }
    }

    /// Passes each entry to `visit`.
    pub(super) fn scan(&self, mut visit: impl FnMut(InternalValue)) -> Result<()> {
        let mut entries = self.open()?.scan().map_err(|error| self.convert(&error))?;
        entries.try_for_each(|entry| entry.map(&mut visit)).map_err(|error| self.convert(&error))
    }

    /// Returns a path for a file that is to [replace](TableFile::replace) the table. The engine ignores it.
    pub(super) fn replacement_path(&self) -> PathBuf {
        self.tree.join(format!("replacement-{}", self.id))
    }

    /// Durably replaces the table of a closed tree by a synced file with the same ID and some of its entries. After a
    /// crash, the table may still count as damaged.
    pub(super) fn replace(&self, replacement: &Path, checksum: u128) -> Result<()> {
        let version = Manifest::read(&self.tree)?.version;
        let old_path = manifest_path(&self.tree, version);
        let mut manifest = fs::read(&old_path).map_err(|e| read_error(&old_path, &e))?;
        let old_checksum = self.checksum.to_le_bytes();
        let offset = manifest.windows(old_checksum.len()).position(|window| window == old_checksum);
        let offset = offset.ok_or_else(|| damage_error(&old_path, format_args!("lacks table {}", self.id)))?;
        manifest[offset..offset + old_checksum.len()].copy_from_slice(&checksum.to_le_bytes());

        let path = self.path();
        let sync_directory = |()| fs::File::open(self.tree.join(TABLES_FOLDER))?.sync_all();
        fs::rename(replacement, &path).and_then(sync_directory).map_err(|e| io_error("writing", &path, &e))?;
        let next = version + 1;
        replace_file(&manifest_path(&self.tree, next), &manifest)?;
        let current = [&next.to_le_bytes()[..], &xxh3_128(&manifest).to_le_bytes()[..], &[0][..]].concat();
        replace_file(&self.tree.join(CURRENT_VERSION_FILE), &current).map(drop)
    }

    fn convert(&self, error: &lsm_tree::Error) -> Error {
        match error {
            lsm_tree::Error::Io(e) => read_error(&self.path(), e),
            _ => self.damaged(),
        }
    }

    fn damaged(&self) -> Error {
        damage_error(&self.path(), "is damaged")
    }
}

/// [Opens](TableFile::open) tables, and returns the position and the error of each that fails. Many tables are opened
/// on several threads, because each takes a few dependent reads. That also fills the page cache for the engine, which
/// opens them one by one.
pub(super) fn open_all(tables: &[&TableFile]) -> Vec<(usize, Error)> {
    let next = AtomicUsize::new(0);
    let errors = Mutex::new(Vec::new());
    let open_remaining = || {
        loop {
            let position = next.fetch_add(1, Ordering::Relaxed);
            let Some(table) = tables.get(position) else { return };
            if let Err(error) = table.open() {
                errors.lock().push((position, error));
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..MAX_OPENING_THREADS.min(tables.len() / TABLES_PER_THREAD) {
            // Without the thread, the others do its work.
            let _ = thread::Builder::new().name("atoll-open".into()).spawn_scoped(scope, open_remaining);
        }
        open_remaining();
    });
    errors.into_inner()
}

/// Reads about `max_bytes` of the tables under `path`, and returns the error for the first damaged one. `path` is the
/// directory of a tree, of the engine or of a store.
pub(super) fn find_damaged_table(path: &Path, max_bytes: u64) -> Option<Error> {
    let trees = if path.parent().is_some_and(|parent| parent.ends_with(TREES_DIRECTORY)) {
        vec![path.to_owned()]
    } else {
        let lsm = Some(path.join(LSM_DIRECTORY)).filter(|lsm| lsm.exists()).unwrap_or_else(|| path.to_owned());
        list_trees(&lsm).ok()?.into_iter().map(|tree| tree_path(&lsm, tree)).collect()
    };
    let manifests = trees.iter().filter_map(|tree| Manifest::read(tree).or_else(|_| Manifest::read(tree)).ok());
    let mut tables: Vec<TableFile> = manifests.flat_map(|manifest| manifest.tables).collect();
    let position = SEARCH_POSITION.lock().clone();
    tables.sort_by_cached_key(|table| (table.path() < position, table.path()));
    let mut searched_bytes = 0;
    for table in tables {
        *SEARCH_POSITION.lock() = table.path();
        if searched_bytes > max_bytes {
            break;
        }
        searched_bytes += table.bytes();
        match table.verify(&mut PacedReader::default()) {
            Err(error) if error.kind() == ErrorKind::DataCorrupted && table.is_in_use() => return Some(error),
            _ => {}
        }
    }
    None
}
