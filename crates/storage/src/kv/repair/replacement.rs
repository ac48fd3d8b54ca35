//! Writes the file that takes the place of a damaged table, and finds the fragments that the table loses.
//!
//! Invariant: every key of the table that is not in its replacement belongs to a lost fragment.
//! Test: `damage_loses_only_the_fragments_around_it`.

use crate::error::damage_error;
use crate::kv::error::lsm_error;
use crate::kv::keys::{MAX_KEY, successor};
use crate::kv::salvage::{Fragments, fragment_of, has_invalid_block, read_blocks};
use crate::kv::tree_files::{Manifest, TableFile};
use crate::paced_reader::open_file;
use atoll_model::{Error, Result};
use fjall::{CompressionType, Slice};
use lsm_tree::InternalValue;
use lsm_tree::table::Writer;
use std::fs;
use std::ops::RangeInclusive;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

/// The number of bytes that are lost together if the disk cannot read one of them.
const READ_BYTES: usize = 4096;

/// A file with the readable entries of a damaged table. Dropping it deletes the file, unless it has replaced the table.
pub(super) struct Replacement {
    table: TableFile,
    path: PathBuf,
    checksum: u128,
    /// The fragments of the other entries.
    pub(super) lost: Vec<Fragments>,
}

impl Replacement {
    /// Writes the replacement of the table at a position in a manifest.
    ///
    /// # Errors
    /// `DataCorrupted` if the range of its keys is unknown. `DiskFull`, `Io`.
    pub(super) fn write(manifest: &Manifest, position: usize) -> Result<Replacement> {
        let table = &manifest.tables[position];
        let unknown = || damage_error(&table.path(), "may have had keys of any fragment");
        let Remains { keys, contents } = match Remains::of(table)? {
            Some(remains) => remains,
            None => Remains::without_entries(keys_between_neighbors(manifest, position).ok_or_else(unknown)?),
        };
        let path = table.replacement_path();
        let failed = |error: lsm_tree::Error| lsm_error("writing", &path, &fjall::Error::from(error));
        // An interrupted repair may have left the file.
        let _ = fs::remove_file(&path);
        let mut replacement = Replacement { table: table.clone(), path: path.clone(), checksum: 0, lost: vec![] };
        let writer = Writer::new(path.clone(), table.id, 0).map_err(failed)?;
        let mut writer = writer.use_data_block_compression(CompressionType::Lz4).use_partitioned_index();

        let mut written = None;
        let gaps = read_blocks(&contents, |entry| {
            if !matches!(written, Some(Err(_))) {
                written = Some(writer.write(entry));
            }
        });
        // A table cannot be empty. This key is in a lost fragment.
        let write_placeholder = || writer.write(InternalValue::new_tombstone(keys.start().clone(), 0));
        written.unwrap_or_else(write_placeholder).map_err(failed)?;
        let finished = writer.finish().map_err(failed)?;
        let (_, checksum) = finished.ok_or_else(|| Error::internal("the replacement of a table is empty"))?;
        replacement.checksum = checksum.into_u128();

        let first = fragment_of(keys.start());
        let last = fragment_of(keys.end());
        replacement.lost = gaps.into_iter().map(|gap| first.max(*gap.start())..=last.min(*gap.end())).collect();
        Ok(replacement)
    }

    /// Durably puts the file in the place of its table. The tree must be closed.
    pub(super) fn install(&self) -> Result<()> {
        self.table.replace(&self.path, self.checksum)
    }
}

impl Drop for Replacement {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// What can be trusted of a damaged table.
struct Remains {
    /// A range that includes all of its keys.
    keys: RangeInclusive<Slice>,
    /// Its file, or nothing if no entry is kept.
    contents: Vec<u8>,
}

impl Remains {
    /// Returns `None` unless invalid blocks explain the damage. The file may then be another table with the same ID,
    /// whose metadata says nothing about the lost keys.
    fn of(table: &TableFile) -> Result<Option<Remains>> {
        let Some(keys) = keys_of(table) else { return Ok(None) };
        let contents = read_remains(table)?;
        let mut previous = keys.start().clone();
        let mut is_sorted = true;
        let gaps = read_blocks(&contents, |entry| {
            is_sorted &= previous <= entry.key.user_key && entry.key.user_key <= *keys.end();
            previous = entry.key.user_key;
        });
        if !is_sorted {
            return Ok(None);
        }
        if gaps.is_empty() {
            return Ok(has_invalid_block(&contents).then(|| Remains::without_entries(keys)));
        }
        Ok(Some(Remains { keys, contents }))
    }

    fn without_entries(keys: RangeInclusive<Slice>) -> Remains {
        Remains { keys, contents: Vec::new() }
    }
}

/// Returns the first and the last key of a table, if its metadata is readable.
fn keys_of(table: &TableFile) -> Option<RangeInclusive<Slice>> {
    let keys = table.open().ok()?.metadata.key_range.clone();
    Some(keys.min().clone()..=keys.max().clone())
}

/// Returns a range that includes the keys of a table, and starts at a key that no other table in its run has.
fn keys_between_neighbors(manifest: &Manifest, position: usize) -> Option<RangeInclusive<Slice>> {
    let (previous, next) = manifest.neighbors(position)?;
    let first = Some(successor(keys_of(previous)?.end())).filter(|key| key.len() <= MAX_KEY)?;
    Some(first..=keys_of(next)?.start().clone())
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
