//! Writes SSTables that do not belong to their tree yet. The LSM engine's own ingestion would finish the last file and
//! flush the memtable while it holds the journal's lock. These files are complete beforehand, so that adding them takes
//! only a new manifest.
//!
//! Invariant: files that never join their tree are deleted, after a crash by the engine when it opens.
//! Test: `abandoned_build_leaves_no_files`.

use super::keys::Prefix;
use super::tree_options::FILTER_BITS_PER_KEY;
use crate::disk_space::require_space;
use crate::synced_writer::SYNC_BYTES;
use atoll_model::probes;
use fjall::config::BloomConstructionPolicy;
use fjall::{AbstractTree as _, CompressionType, Keyspace, SeqNo, Slice};
use lsm_tree::file::TABLES_FOLDER;
use lsm_tree::table::Writer;
use lsm_tree::{InternalValue, Table, ValueType};
use std::fs::{self, File};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

/// The size of a file, as in the engine's compactions.
const FILE_BYTES: u64 = 64 << 20;

/// The size of the entries from which a file ends with its index of a fragment, so that a purge can drop it.
const MIN_SEPARATE_BYTES: usize = 4 << 20;

/// SSTables with disjoint keys, in ascending order.
#[derive(Default)]
pub(crate) struct Tables {
    tables: Vec<Table>,
    is_installed: AtomicBool,
}

impl Tables {
    pub(super) fn append(&mut self, mut other: Tables) {
        self.tables.append(&mut other.tables);
        self.tables.sort_by(|a, b| a.metadata.key_range.min().cmp(b.metadata.key_range.min()));
    }

    /// Returns the first and the last key of each file.
    pub(super) fn key_ranges(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.tables.iter().map(|table| (&table.metadata.key_range.min()[..], &table.metadata.key_range.max()[..]))
    }

    pub(super) fn file_bytes(&self) -> u64 {
        self.tables.iter().map(|table| table.metadata.file_size).sum()
    }

    /// Durably adds the files to level 0 of their tree. Existing snapshots do not see them, whatever their sequence
    /// number, because each reads the version of the tree that was current when it was taken.
    pub(super) fn install(&self, keyspace: &Keyspace) -> fjall::Result<()> {
        // The manifest may list the files even after an error.
        self.is_installed.store(true, Ordering::Relaxed);
        Ok(keyspace.tree.register_tables(&self.tables, None, None, &[], 0)?)
    }
}

impl Drop for Tables {
    fn drop(&mut self) {
        if !*self.is_installed.get_mut() {
            self.tables.iter().for_each(|table| table.is_deleted.store(true, Ordering::Release));
        }
    }
}

/// The file that is being written.
struct OpenFile {
    writer: Writer,
    /// A second descriptor, because the writer syncs only at the end.
    file: File,
    prefix: Option<Prefix>,
    /// The size of its entries.
    bytes: usize,
    synced_bytes: usize,
}

/// Writes ascending keys to compressed files. Their indexes and filters are partitioned, so only the parts in use take
/// memory.
pub(super) struct TableWriter<'a> {
    keyspace: &'a Keyspace,
    seqno: SeqNo,
    filter_bits: f32,
    min_free_bytes: u64,
    open: Option<OpenFile>,
    /// The path of the last file, until it is among `finished`.
    unfinished: Option<PathBuf>,
    finished: Tables,
}

impl<'a> TableWriter<'a> {
    /// Creates a writer whose entries all have the sequence number `seqno`.
    pub(super) fn new(keyspace: &'a Keyspace, seqno: SeqNo) -> TableWriter<'a> {
        let finished = Tables::default();
        TableWriter {
            keyspace,
            seqno,
            filter_bits: FILTER_BITS_PER_KEY,
            min_free_bytes: 0,
            open: None,
            unfinished: None,
            finished,
        }
    }

    /// Makes a write fail as on a full disk once less than `bytes` are free.
    pub(super) fn leaving_free(mut self, bytes: u64) -> TableWriter<'a> {
        self.min_free_bytes = bytes;
        self
    }

    /// Omits the Bloom filters, for a tree that is read only by ranges.
    pub(super) fn without_filters(mut self) -> TableWriter<'a> {
        self.filter_bits = 0.0;
        self
    }

    /// Writes a value, or a tombstone for `None`.
    pub(super) fn write(&mut self, key: Slice, value: Option<Slice>) -> fjall::Result<()> {
        let prefix: Option<Prefix> = key.first_chunk().copied();
        let min_bytes = || probes::threshold("store: bytes of an index with its own files", 256, MIN_SEPARATE_BYTES);
        if self.open.as_ref().is_some_and(|open| open.prefix != prefix && open.bytes >= min_bytes()) {
            self.finish_file()?;
        }
        let open = match self.open {
            Some(ref mut open) => open,
            None => {
                let open = self.start_file()?;
                self.open.insert(open)
            }
        };
        open.prefix = prefix;
        open.bytes += key.len() + value.as_ref().map_or(0, |value| value.len());
        open.writer.write(match value {
            Some(value) => InternalValue::from_components(key, value, self.seqno, ValueType::Value),
            None => InternalValue::new_tombstone(key, self.seqno),
        })?;
        if open.bytes - open.synced_bytes < SYNC_BYTES {
            return Ok(());
        }
        open.synced_bytes = open.bytes;
        open.file.sync_data()?;
        require_space(self.keyspace.path(), self.min_free_bytes)?;
        if open.file.metadata()?.len() >= FILE_BYTES { self.finish_file() } else { Ok(()) }
    }

    /// Returns the files, which are durable.
    pub(super) fn finish(mut self) -> fjall::Result<Tables> {
        self.finish_file()?;
        Ok(std::mem::take(&mut self.finished))
    }

    fn start_file(&mut self) -> fjall::Result<OpenFile> {
        let id = self.keyspace.tree.get_next_table_id();
        let path = self.keyspace.path().join(TABLES_FOLDER).join(id.to_string());
        let writer = Writer::new(path.clone(), id, 0)?
            .use_data_block_compression(CompressionType::Lz4)
            .use_partitioned_index()
            .use_partitioned_filter()
            .use_bloom_policy(BloomConstructionPolicy::BitsPerKey(self.filter_bits));
        let file = File::open(self.unfinished.insert(path))?;
        Ok(OpenFile { writer, file, prefix: None, bytes: 0, synced_bytes: 0 })
    }

    fn finish_file(&mut self) -> fjall::Result<()> {
        let Some((open, path)) = self.open.take().zip(self.unfinished.clone()) else { return Ok(()) };
        if let Some((_, checksum)) = open.writer.finish()? {
            let tree = &self.keyspace.tree;
            let cache = tree.tree_config().cache.clone();
            let descriptors = tree.tree_config().descriptor_table.clone();
            self.finished.tables.push(Table::recover(path, checksum, 0, tree.id(), cache, descriptors, false, false)?);
        }
        self.unfinished = None;
        Ok(())
    }
}

impl Drop for TableWriter<'_> {
    fn drop(&mut self) {
        self.open = None;
        if let Some(path) = &self.unfinished {
            // Otherwise the engine deletes it when it next opens.
            let _ = fs::remove_file(path);
        }
    }
}
