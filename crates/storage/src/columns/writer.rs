//! Writes a segment file from stored rows in key order, one block at a time.
//!
//! Invariants:
//! - The key of every row can be recomputed from its key columns, so only the first and last key of a block are stored.
//! - A finished file is durable. An unfinished file is removed when its writer is dropped.

use super::BLOCK_ROWS;
use super::cache::ColumnCache;
use super::encode::{encode_chunk, encode_widened_chunk};
use super::footer::{Block, Extent, Footer};
use super::segment::{Segment, append_key_cell};
use super::statistics::Statistics;
use crate::error::io_error;
use crate::rows::{RowReader, TableCodec};
use crate::synced_writer::SyncedWriter;
use atoll_model::memory::BUDGET;
use atoll_model::{Error, ErrorKind, Result};
use std::fs::{self, File};
use std::io::{self, BufWriter, Write as _};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

/// The maximum size of a row in bytes, which keeps a chunk within the 32-bit offsets of Arrow's strings.
const MAX_ROW_BYTES: usize = 1 << 30;
const WRITE_BUFFER_BYTES: usize = 256 << 10;
/// Strings are stored compressed if that leaves at most this percentage of their size.
const TEXT_COMPRESSION_PERCENT: usize = 85;
/// The percentage for other chunks. It is lower because they are small, and decompressing costs more than decoding.
const NUMBER_COMPRESSION_PERCENT: usize = 25;

/// A segment under construction.
pub struct SegmentWriter {
    codec: Arc<TableCodec>,
    output: Output,
    footer: Footer,
    statistics: Statistics,
    block_rows: usize,
    /// The concatenated rows of the current block.
    payloads: Vec<u8>,
    /// The location of each row in `payloads`.
    spans: Vec<Range<usize>>,
    first_key: Vec<u8>,
    last_key: Vec<u8>,
    rows: u32,
    row_bytes: u64,
}

impl SegmentWriter {
    /// Creates the file for a segment with the columns of `codec` and at most `block_rows` rows in a block.
    ///
    /// # Errors
    /// Returns `Io` or `DiskFull` if the file cannot be created.
    pub fn create(path: PathBuf, codec: Arc<TableCodec>, block_rows: usize) -> Result<Self> {
        let file = File::create(&path).map_err(|error| io_error("creating", &path, &error))?;
        let file = BufWriter::with_capacity(WRITE_BUFFER_BYTES, SyncedWriter::new(file));
        let columns = codec.slots.iter().map(|(slot, _)| *slot).collect();
        let key = codec.key.iter().map(|(position, ty)| (*position, ty.coded_as().clone())).collect();
        Ok(SegmentWriter {
            output: Output { path, file, length: 0, is_finished: false },
            footer: Footer { columns, key, ..Footer::default() },
            codec,
            statistics: Statistics::default(),
            block_rows: block_rows.clamp(1, BLOCK_ROWS),
            payloads: Vec::new(),
            spans: Vec::new(),
            first_key: Vec::new(),
            last_key: Vec::new(),
            rows: 0,
            row_bytes: 0,
        })
    }

    /// Appends a stored row. Keys must ascend. After an error, the writer must be dropped.
    ///
    /// # Errors
    /// Returns `DataCorrupted` for an invalid row, `ProgramLimit` for a row above 1 GiB, and `Io` or `DiskFull` if the
    /// write fails.
    pub fn push(&mut self, key: &[u8], payload: &[u8]) -> Result<()> {
        if payload.len() > MAX_ROW_BYTES {
            return Err(Error::new(ErrorKind::ProgramLimit, "row is too large for a column segment"));
        }
        self.advance_key(key, &RowReader::new(payload)?)?;
        self.statistics.push(key, payload)?;
        if self.spans.is_empty() {
            self.first_key = key.to_vec();
        }
        self.spans.push(self.payloads.len()..self.payloads.len() + payload.len());
        self.payloads.extend_from_slice(payload);
        self.rows += 1;
        self.row_bytes += payload.len() as u64;
        if self.spans.len() == self.block_rows || self.payloads.len() >= BUDGET.buffer_bytes() / 2 {
            self.write_block()?;
        }
        Ok(())
    }

    /// Returns the number of rows appended so far.
    pub fn rows(&self) -> u32 {
        self.rows
    }

    /// Returns the total size of the rows appended so far, in bytes.
    pub fn row_bytes(&self) -> u64 {
        self.row_bytes
    }

    /// Completes the file, and syncs it and its directory.
    ///
    /// # Errors
    /// See [`SegmentWriter::push`].
    pub fn finish(mut self, cache: &Arc<ColumnCache>) -> Result<Segment> {
        if !self.spans.is_empty() {
            self.write_block()?;
        }
        self.statistics.shrink();
        self.footer.slots = self.statistics.slots();
        self.footer.statistics = self.output.append(&self.statistics.encode()?, TEXT_COMPRESSION_PERCENT)?;
        let (tail, checksum) = self.footer.encode()?;
        self.output.finish(&tail).map_err(|error| io_error("writing", &self.output.path, &error))?;
        Ok(Segment::new(self.output.path.clone(), self.footer, checksum, self.output.length, cache))
    }

    /// Recomputes `last_key` from the columns of `row`, as a reader will, and checks that it equals `key`.
    fn advance_key(&mut self, key: &[u8], row: &RowReader<'_>) -> Result<()> {
        if self.rows > 0 && key <= self.last_key.as_slice() {
            return Err(Error::internal("rows of a column segment are not in key order"));
        }
        self.last_key.clone_from(&self.footer.key_prefix);
        for (column, ty) in &self.footer.key {
            append_key_cell(row.cell(self.footer.columns[*column])?, ty, &mut self.last_key)?;
        }
        if self.rows == 0
            && let Some(prefix) = key.strip_suffix(self.last_key.as_slice())
        {
            self.footer.key_prefix = prefix.to_vec();
            self.last_key = key.to_vec();
        }
        if self.last_key != key {
            return Err(Error::new(ErrorKind::DataCorrupted, "stored row does not match its key"));
        }
        Ok(())
    }

    fn write_block(&mut self) -> Result<()> {
        let payloads = self.payloads.as_slice();
        let rows = self.spans.drain(..).map(|span| RowReader::new(&payloads[span])).collect::<Result<Vec<_>>>()?;
        let mut cells = Vec::with_capacity(rows.len());
        let mut chunks = Vec::with_capacity(self.codec.slots.len());
        for ((slot, ty), column) in self.codec.slots.iter().zip(&self.codec.table.columns) {
            cells.clear();
            for row in &rows {
                cells.push(row.cell(*slot)?);
            }
            let chunk =
                if column.widened_from.is_some() { encode_widened_chunk(&cells)? } else { encode_chunk(&cells, ty) };
            let percent = if chunk.is_text { TEXT_COMPRESSION_PERCENT } else { NUMBER_COMPRESSION_PERCENT };
            chunks.push((self.output.append(&chunk.bytes, percent)?, chunk.summary));
        }
        self.footer.blocks.push(Block {
            rows: self.rows - rows.len() as u32..self.rows,
            first_key: std::mem::take(&mut self.first_key),
            last_key: self.last_key.clone(),
            chunks,
        });
        self.payloads.clear();
        Ok(())
    }
}

/// The file that is being written.
struct Output {
    path: PathBuf,
    file: BufWriter<SyncedWriter>,
    length: u64,
    is_finished: bool,
}

impl Output {
    /// Appends `bytes`, compressed if that leaves at most `percent` of their size.
    fn append(&mut self, bytes: &[u8], percent: usize) -> Result<Extent> {
        let compressed = lz4_flex::block::compress_prepend_size(bytes);
        let is_compressed = compressed.len() * 100 <= bytes.len() * percent;
        let stored = if is_compressed { compressed.as_slice() } else { bytes };
        self.file.write_all(stored).map_err(|error| io_error("writing", &self.path, &error))?;
        let extent = Extent { offset: self.length, length: stored.len(), is_compressed, checksum: xxh3_64(stored) };
        self.length += stored.len() as u64;
        Ok(extent)
    }

    fn finish(&mut self, tail: &[u8]) -> io::Result<()> {
        self.file.write_all(tail)?;
        self.file.flush()?;
        self.file.get_ref().file().sync_all()?;
        if let Some(directory) = self.path.parent() {
            File::open(directory)?.sync_all()?;
        }
        self.length += tail.len() as u64;
        self.is_finished = true;
        Ok(())
    }
}

impl Drop for Output {
    fn drop(&mut self) {
        if !self.is_finished {
            // If this fails, the file is removed when the store is next opened.
            let _ = fs::remove_file(&self.path);
        }
    }
}
