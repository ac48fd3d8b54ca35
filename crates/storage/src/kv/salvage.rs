//! Makes a store that opens from what is readable in a damaged one.
//!
//! Intact tables are only linked, because the LSM engine never writes to an existing table. A damaged tree is built
//! anew from its readable blocks, and the readable batches of all journals form one journal.
//!
//! Invariant: a fragment whose keys in the copy may differ from those before the damage is reported.
//! Test: `damaged_store_is_right_or_names_the_file`.

use super::format;
use super::journal_file::{Batch, JournalFile, MAX_NUMBER, journal_path, list_journals};
use super::record_file;
use super::space::{SITE_PREFIX, UNDO_TREE};
use super::survey::{ENGINE_VERSION, ENGINE_VERSION_FILE, Survey, Tree};
use super::tree_files::{
    LSM_DIRECTORY, Manifest, TableFile, list_manifests, list_tables, manifest_path, raise_version, tree_path,
};
use crate::error::io_error;
use crate::paced_reader::PacedReader;
use atoll_model::Result;
use fjall::CompressionType;
use lsm_tree::coding::Decode as _;
use lsm_tree::file::{CURRENT_VERSION_FILE, MAGIC_BYTES, TABLES_FOLDER};
use lsm_tree::table::block::decoder::ParsedItem as _;
use lsm_tree::table::block::{BlockType, Header};
use lsm_tree::table::{Block, DataBlock};
use lsm_tree::{AbstractTree as _, AnyTree, InternalValue, SeqNo, SequenceNumberCounter};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write as _};
use std::ops::RangeInclusive;
use std::os::unix::fs::symlink;
use std::path::Path;
use xxhash_rust::xxh3::xxh3_128;

/// The IDs of some fragments. The keys of a fragment start with its ID.
pub type Fragments = RangeInclusive<u32>;

pub(super) const ALL_FRAGMENTS: Fragments = 0..=u32::MAX;

/// The size of the tables of a rebuilt tree.
const TABLE_BYTES: u64 = 64 << 20;

/// Writes what is readable in a surveyed store to the empty directory `to`. Returns the fragments that may have lost
/// writes. `skips_batches` decides whether the journals continue after a damaged batch.
///
/// # Errors
/// `DiskFull` or `Io` if the copy cannot be written.
pub(crate) fn copy_readable(survey: &Survey, to: &Path, skips_batches: bool) -> Result<Vec<Fragments>> {
    format::create(to)?;
    let original = survey.dir.join(LSM_DIRECTORY);
    let copy = to.join(LSM_DIRECTORY);
    let write_copy = || -> io::Result<Vec<Fragments>> {
        record_file::link_all(&survey.dir, to)?;
        fs::create_dir(&copy)?;
        fs::write(copy.join(ENGINE_VERSION_FILE), ENGINE_VERSION)?;
        // The batches after a torn one were not durable.
        let is_damaged = !survey.journals.errors.is_empty();
        let min_versions = copy_journals(&original, &copy, skips_batches && is_damaged)?;
        let mut lost = Vec::from_iter(is_damaged.then_some(ALL_FRAGMENTS));
        for (id, tree) in &survey.trees {
            lost.extend(copy_tree(tree, &tree_path(&original, *id), &tree_path(&copy, *id))?);
            // A rebuilt tree counts its versions anew, and would appear to lack the loads that the journal records.
            if let Some(version) = min_versions.get(id) {
                raise_version(&tree_path(&copy, *id), *version)?;
            }
        }
        Ok(lost)
    };
    write_copy().map_err(|e| io_error("writing", &copy, &e))
}

/// Returns the least version that the copied marks of loads require of each tree.
fn copy_journals(original: &Path, copy: &Path, skips_batches: bool) -> io::Result<BTreeMap<u64, u64>> {
    let mut writer = JournalWriter {
        file: BufWriter::new(File::create_new(journal_path(copy, 0))?),
        written: None,
        pending: None,
        min_versions: BTreeMap::new(),
        error: None,
    };
    // The survey already has the errors of the original files.
    for number in list_journals(original).unwrap_or_default() {
        let tail = JournalFile::open(original, number).and_then(|file| {
            file.read(&mut PacedReader::default(), |_, batch| {
                writer.add(batch);
                Ok(())
            })
        });
        match tail {
            Ok(tail) if skips_batches => tail.later_batches().for_each(|batch| writer.add(&batch)),
            Ok(tail) if tail.bytes.is_empty() => {}
            Err(_) if skips_batches => {}
            _ => break,
        }
    }
    writer.write_pending();
    writer.error.map_or(Ok(()), Err)?;
    writer.file.flush()?;
    Ok(writer.min_versions)
}

/// Writes the batches whose numbers are in order.
struct JournalWriter {
    file: BufWriter<File>,
    /// The number of the last batch in the file.
    written: Option<u64>,
    /// The next batch with its number. Only its successor can show that the number is too high.
    pending: Option<(u64, Vec<u8>)>,
    min_versions: BTreeMap<u64, u64>,
    error: Option<io::Error>,
}

impl JournalWriter {
    fn add(&mut self, batch: &Batch<'_>) {
        if self.pending.as_ref().is_some_and(|(number, _)| batch.follows(Some(*number))) {
            self.write_pending();
        }
        if batch.follows(self.written) {
            self.pending = Some((batch.number, batch.bytes.to_vec()));
            self.min_versions.extend(batch.load_marks().map(|mark| (mark.tree, mark.version)));
        }
    }

    fn write_pending(&mut self) {
        let Some((number, bytes)) = self.pending.take() else { return };
        self.written = Some(number);
        if let Err(error) = self.file.write_all(&bytes) {
            self.error = Some(error);
        }
    }
}

/// Returns the fragments that may have lost writes.
fn copy_tree(tree: &Tree, original: &Path, copy: &Path) -> io::Result<Vec<Fragments>> {
    if let Some(manifest) = tree.manifest.as_ref().filter(|_| tree.is_intact()) {
        return link_tree(manifest, original, copy).map(|()| vec![]);
    }
    let tables = tree.manifest.as_ref().map_or_else(|| guess_tables(original), |manifest| manifest.tables.clone());
    let lost = rebuild_tree(tree, &tables, copy).map_err(|error| match error {
        lsm_tree::Error::Io(e) => e,
        other => io::Error::other(other),
    })?;
    Ok(match tree.name.as_str() {
        // It has only earlier values.
        UNDO_TREE => vec![],
        name if name.starts_with(SITE_PREFIX) && tree.error.is_none() => lost,
        _ => vec![ALL_FRAGMENTS],
    })
}

fn link_tree(manifest: &Manifest, original: &Path, copy: &Path) -> io::Result<()> {
    let tables = copy.join(TABLES_FOLDER);
    fs::create_dir_all(&tables)?;
    fs::copy(original.join(CURRENT_VERSION_FILE), copy.join(CURRENT_VERSION_FILE))?;
    fs::copy(manifest_path(original, manifest.version), manifest_path(copy, manifest.version))?;
    for table in &manifest.tables {
        symlink(fs::canonicalize(table.path())?, tables.join(table.id.to_string()))?;
    }
    Ok(())
}

/// Returns the tables of the newest manifest if that looks intact, and otherwise all in the tree's directory.
fn guess_tables(tree: &Path) -> Vec<TableFile> {
    let parse = |version| Manifest::parse(tree, version, &fs::read(manifest_path(tree, version)).ok()?);
    let newest = list_manifests(tree).unwrap_or_default().pop().and_then(parse);
    let is_plausible = |table: &TableFile| table.global_seqno < MAX_NUMBER && table.path().exists();
    match newest {
        Some(manifest) if manifest.tables.iter().all(is_plausible) => manifest.tables,
        _ => list_tables(tree).unwrap_or_default(),
    }
}

/// Creates a tree with the readable entries of `tables`. Returns the fragments of the others.
fn rebuild_tree(tree: &Tree, tables: &[TableFile], copy: &Path) -> lsm_tree::Result<Vec<Fragments>> {
    let config = lsm_tree::Config::new(copy, SequenceNumberCounter::default(), SequenceNumberCounter::default());
    let rebuilt = config.open()?;
    let mut lost = Vec::new();
    for table in tables {
        let gaps = read_blocks(&fs::read(table.path()).unwrap_or_default(), |entry| insert(&rebuilt, table, entry));
        if tree.table_errors.contains_key(&table.id) {
            // If all blocks are valid, they may be those of another file.
            lost.extend(if gaps.is_empty() { vec![ALL_FRAGMENTS] } else { gaps });
        }
        if rebuilt.active_memtable().size() >= TABLE_BYTES {
            rebuilt.flush_active_memtable(0)?;
        }
    }
    rebuilt.flush_active_memtable(0)?;
    // Reads expect newer entries in newer tables, which only a merge of all restores.
    if rebuilt.table_count() > 1 {
        rebuilt.major_compact(TABLE_BYTES, SeqNo::MAX)?;
    }
    Ok(lost)
}

fn insert(tree: &AnyTree, table: &TableFile, entry: InternalValue) {
    let number = entry.key.seqno + table.global_seqno;
    if entry.is_tombstone() {
        tree.remove(entry.key.user_key, number);
    } else {
        tree.insert(entry.key.user_key, entry.value, number);
    }
}

/// Passes the entries of a table's valid blocks to `visit`, without using its index. Returns the fragments around each
/// part that is not valid.
pub(super) fn read_blocks(file: &[u8], mut visit: impl FnMut(InternalValue)) -> Vec<Fragments> {
    let headers = find_headers(file);
    let data_headers = || headers.iter().take_while(|(_, header)| header.block_type == BlockType::Data);
    let is_compressed = data_headers().any(|(_, header)| header.data_length != header.uncompressed_length);
    let compression = if is_compressed { CompressionType::Lz4 } else { CompressionType::None };
    let mut gaps = Vec::new();
    let mut last_fragment = 0;
    let mut end = 0;
    for (offset, header) in data_headers() {
        let Ok(block) = Block::from_reader(&mut &file[*offset..], compression) else { continue };
        let block = DataBlock::new(block);
        for entry in block.iter().map(|item| item.materialize(block.as_slice())) {
            let fragment = fragment_of(&entry.key.user_key);
            if end < *offset {
                gaps.push(last_fragment..=fragment);
            }
            last_fragment = fragment;
            end = offset + block_bytes(header);
            visit(entry);
        }
    }
    // The index follows the last block with entries.
    if headers.get(data_headers().count()).is_none_or(|(offset, _)| *offset != end) {
        gaps.push(last_fragment..=u32::MAX);
    }
    gaps
}

/// Returns true if a block of a table, of any type, does not match the checksum in its header.
pub(super) fn has_invalid_block(file: &[u8]) -> bool {
    find_headers(file).iter().any(|(offset, header)| {
        let data = file.get(offset + Header::serialized_len()..offset + block_bytes(header));
        data.is_none_or(|data| xxh3_128(data) != header.checksum.into_u128())
    })
}

/// Returns the valid headers of a table's blocks, with their offsets.
fn find_headers(file: &[u8]) -> Vec<(usize, Header)> {
    let mut headers = Vec::new();
    let mut offset = 0;
    while let Some(mut rest) = file.get(offset..) {
        let header = rest.starts_with(&MAGIC_BYTES).then(|| Header::decode_from(&mut rest).ok()).flatten();
        headers.extend(header.map(|header| (offset, header)));
        offset += header.as_ref().map_or(1, block_bytes);
    }
    headers
}

fn block_bytes(header: &Header) -> usize {
    Header::serialized_len() + header.data_length as usize
}

pub(super) fn fragment_of(key: &[u8]) -> u32 {
    u32::from_be_bytes(std::array::from_fn(|index| key.get(index).copied().unwrap_or_default()))
}
