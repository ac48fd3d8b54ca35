//! Writes a [`Spill`], with the memory of one partition's index and filter.

use super::{BLOCK_BYTES, Extent, KeyRange, Page, Partition, Spill, SpillDirectory, filter, push_entry};
use crate::disk_space::require_space;
use crate::kv::sorted::INDEX_PREFIX_LEN;
use crate::synced_writer::SYNC_BYTES;
use atoll_model::{costly_invariant, probes};
use fjall::Slice;
use parking_lot::Mutex;
use std::fs::File;
use std::io::{self, BufWriter, Write as _};
use std::sync::{Arc, OnceLock};

const PARTITION_BLOCKS: usize = 64;

/// The number of indexes whose bounds a spill keeps apart.
const MAX_SPANS: usize = 1024;

const BUFFER_BYTES: usize = 256 << 10;

/// The file, and the rules for its growth.
struct Output {
    directory: Arc<SpillDirectory>,
    file: BufWriter<File>,
    offset: u64,
    /// The offset at which the free space was last checked.
    checked_offset: u64,
    min_free_bytes: u64,
    syncs: bool,
}

impl Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<Extent> {
        if self.offset - self.checked_offset >= SYNC_BYTES as u64 {
            self.checked_offset = self.offset;
            require_space(self.directory.path(), self.min_free_bytes)?;
            if self.syncs {
                self.file.get_ref().sync_data()?;
            }
        }
        self.file.write_all(bytes)?;
        let extent = Extent { offset: self.offset, length: bytes.len(), checksum: crc32fast::hash(bytes) };
        self.offset += bytes.len() as u64;
        Ok(extent)
    }

    fn write_page(&mut self, bytes: &[u8]) -> io::Result<Page> {
        Ok(Page { extent: self.write(bytes)?, cached: OnceLock::new() })
    }
}

pub(crate) struct SpillWriter {
    output: Output,
    block_bytes: usize,
    partition_blocks: usize,
    block: Vec<u8>,
    /// The first key of the current partition, if it has one, the entries of its index, and the hashes of its keys.
    first_key: Option<Slice>,
    index: Vec<u8>,
    block_count: usize,
    hashes: Vec<u64>,
    last_key: Vec<u8>,
    entry_count: usize,
    partitions: Vec<Partition>,
    /// The last key of the last span is not set yet.
    spans: Vec<KeyRange>,
}

impl SpillWriter {
    /// Creates a file that leaves `min_free_bytes` of the disk free.
    ///
    /// A file that lives for long must be written with `syncs`. The operating system would otherwise write it all at
    /// once, and delay the flushes of commits. A short-lived one is deleted before it reaches the disk.
    pub(crate) fn new(directory: &Arc<SpillDirectory>, min_free_bytes: u64, syncs: bool) -> io::Result<SpillWriter> {
        require_space(directory.path(), min_free_bytes)?;
        let file = BufWriter::with_capacity(BUFFER_BYTES, tempfile::tempfile_in(directory.path())?);
        Ok(SpillWriter {
            output: Output { directory: directory.clone(), file, offset: 0, checked_offset: 0, min_free_bytes, syncs },
            block_bytes: probes::threshold("store: bytes in a block of a spill", 64, BLOCK_BYTES),
            partition_blocks: probes::threshold("store: blocks in a partition of a spill", 2, PARTITION_BLOCKS),
            block: Vec::new(),
            first_key: None,
            index: Vec::new(),
            block_count: 0,
            hashes: Vec::new(),
            last_key: Vec::new(),
            entry_count: 0,
            partitions: Vec::new(),
            spans: Vec::new(),
        })
    }

    /// Adds an entry. The keys must ascend, and not be empty.
    pub(crate) fn push(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        costly_invariant!(self.last_key[..] < *key, "the keys of a spill ascend");
        if u32::try_from(value.len()).is_err() {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let starts_index = key.first_chunk::<INDEX_PREFIX_LEN>() != self.last_key.first_chunk::<INDEX_PREFIX_LEN>();
        if self.spans.is_empty() || (starts_index && self.spans.len() < MAX_SPANS) {
            self.close_span();
            self.spans.push(KeyRange { first: Slice::new(key), last: Slice::new(key) });
        }
        self.first_key.get_or_insert_with(|| Slice::new(key));
        push_entry(&mut self.block, key, value);
        self.hashes.push(filter::hash(key));
        key.clone_into(&mut self.last_key);
        self.entry_count += 1;
        if self.block.len() >= self.block_bytes {
            self.close_block()?;
        }
        if self.block_count == self.partition_blocks {
            self.close_partition()?;
        }
        Ok(())
    }

    pub(crate) fn finish(mut self) -> io::Result<Spill> {
        if !self.block.is_empty() {
            self.close_block()?;
        }
        self.close_partition()?;
        self.close_span();
        let SpillWriter { output, entry_count, mut partitions, mut spans, .. } = self;
        partitions.shrink_to_fit();
        spans.shrink_to_fit();
        let ranges = partitions.iter().map(|partition| &partition.keys).chain(&spans);
        let key_bytes: usize = ranges.map(|range| range.first.len() + range.last.len()).sum();
        Ok(Spill {
            directory: output.directory,
            file: Some(output.file.into_inner()?),
            file_bytes: output.offset,
            entry_count,
            bytes: key_bytes + size_of_val(&partitions[..]) + size_of_val(&spans[..]),
            partitions,
            spans,
            recent_block: Mutex::new(None),
        })
    }

    fn close_span(&mut self) {
        if let Some(span) = self.spans.last_mut() {
            span.last = Slice::new(&self.last_key);
        }
    }

    fn close_block(&mut self) -> io::Result<()> {
        let extent = self.output.write(&self.block)?;
        push_entry(&mut self.index, &self.last_key, &extent.encode());
        self.block.clear();
        self.block_count += 1;
        Ok(())
    }

    fn close_partition(&mut self) -> io::Result<()> {
        let Some(first) = self.first_key.take() else { return Ok(()) };
        let index = self.output.write_page(&self.index)?;
        let filter = self.output.write_page(&filter::build(&self.hashes))?;
        self.partitions.push(Partition { keys: KeyRange { first, last: Slice::new(&self.last_key) }, index, filter });
        self.index.clear();
        self.hashes.clear();
        self.block_count = 0;
        Ok(())
    }
}
