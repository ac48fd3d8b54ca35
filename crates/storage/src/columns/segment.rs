//! An open segment: its footer in memory, and access to its chunks through the cache.
//!
//! Invariant: a segment holds no file descriptor. A call opens the file at its first cache miss and closes it when it
//! returns, so there are at most as many open files as reading threads. The file must outlive the segment.

use super::cache::ColumnCache;
use super::chunk::Chunk;
use super::corrupt;
use super::footer::{Block, Footer, SegmentFile, Summary};
use super::scan::{BlockRows, ChunkSource, ColumnScan};
use super::statistics::Statistics;
use crate::rows::large::inline_part;
use crate::rows::{Cell, RowReader, encode_key_cell};
use atoll_model::{ColumnId, Error, Result, SqlType};
use std::cmp::Ordering;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// An immutable file of rows in key order. A row's *position* is its number in the segment.
pub struct Segment {
    path: PathBuf,
    footer: Footer,
    checksum: u64,
    file_bytes: u64,
    cache: Arc<ColumnCache>,
    id: u64,
}

impl Segment {
    pub(super) fn new(path: PathBuf, footer: Footer, checksum: u64, file_bytes: u64, cache: &Arc<ColumnCache>) -> Self {
        Segment { path, footer, checksum, file_bytes, cache: cache.clone(), id: cache.new_segment_id() }
    }

    /// Reads the footer of the segment with the given [checksum](Segment::checksum).
    ///
    /// # Errors
    /// Returns `Io` if the file cannot be read, and `DataCorrupted` if it is damaged or belongs to another segment.
    pub fn open(path: PathBuf, checksum: u64, cache: &Arc<ColumnCache>) -> Result<Segment> {
        let (footer, file_bytes) = SegmentFile::open(&path)?.footer(checksum)?;
        Ok(Segment::new(path, footer, checksum, file_bytes, cache))
    }

    /// Returns the path of the file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the checksum of the footer, which identifies the whole content.
    pub fn checksum(&self) -> u64 {
        self.checksum
    }

    /// Returns the size of the file.
    pub fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// Returns the number of rows.
    pub fn rows(&self) -> u32 {
        self.footer.blocks.last().map_or(0, |block| block.rows.end)
    }

    /// Returns the number of blocks.
    pub fn blocks(&self) -> usize {
        self.footer.blocks.len()
    }

    /// Returns the positions of a block's rows.
    pub fn block_rows(&self, block: usize) -> Range<u32> {
        self.footer.blocks[block].rows.clone()
    }

    /// Returns the block that contains `position`, or the number of blocks if there is none.
    pub fn block_of(&self, position: u32) -> usize {
        self.footer.blocks.partition_point(|block| block.rows.end <= position)
    }

    /// Returns the key of a block's first row.
    pub fn first_key(&self, block: usize) -> &[u8] {
        &self.footer.blocks[block].first_key
    }

    /// Returns the key of a block's last row.
    pub fn last_key(&self, block: usize) -> &[u8] {
        &self.footer.blocks[block].last_key
    }

    /// Returns false if `scan` needs a column that the rows contain but the segment was built without.
    pub fn covers(&self, scan: &ColumnScan) -> bool {
        scan.column_ids().all(|id| usize::from(id.0) >= self.footer.slots || self.footer.columns.contains(&id.0))
    }

    /// Finds the position of `key`, or else the position of the first greater key, like [`slice::binary_search`].
    ///
    /// # Errors
    /// See [`Segment::open`].
    pub fn search(&self, key: &[u8]) -> Result<std::result::Result<u32, u32>> {
        let blocks = &self.footer.blocks;
        let Some(block) = blocks.get(blocks.partition_point(|block| block.last_key.as_slice() < key)) else {
            return Ok(Err(self.rows()));
        };
        match key.cmp(block.first_key.as_slice()) {
            Ordering::Less => return Ok(Err(block.rows.start)),
            Ordering::Equal => return Ok(Ok(block.rows.start)),
            Ordering::Greater => {}
        }
        let mut reader = BlockReader::new(self, block);
        let chunks = self.footer.key.iter().map(|(column, _)| reader.load(*column)).collect::<Result<Vec<_>>>()?;
        let mut candidates = block.rows.clone();
        let mut probe = Vec::with_capacity(key.len());
        while !candidates.is_empty() {
            let middle = candidates.start.midpoint(candidates.end);
            probe.clone_from(&self.footer.key_prefix);
            for (chunk, (_, ty)) in chunks.iter().zip(&self.footer.key) {
                append_key_cell(chunk.cell((middle - block.rows.start) as usize, &mut [0; 8])?, ty, &mut probe)?;
            }
            match key.cmp(probe.as_slice()) {
                Ordering::Less => candidates.end = middle,
                Ordering::Equal => return Ok(Ok(middle)),
                Ordering::Greater => candidates.start = middle + 1,
            }
        }
        Ok(Err(candidates.start))
    }

    /// Reads the rows at the positions `rows` that pass the scan's filters and are not in the sorted list `deleted`.
    /// Returns `None` if there are none. The positions must be in one block, and the segment must cover the scan.
    ///
    /// # Errors
    /// Those of [`Segment::open`] and of the scan's predicates.
    pub fn read(&self, scan: &ColumnScan, rows: Range<u32>, deleted: &[u32]) -> Result<Option<BlockRows>> {
        if rows.is_empty() {
            return Ok(None);
        }
        let block = self.footer.blocks.get(self.block_of(rows.start));
        let Some(block) = block.filter(|block| rows.end <= block.rows.end && self.covers(scan)) else {
            return Err(Error::internal("column segment has no block with the requested rows and columns"));
        };
        scan.read(&mut BlockReader::new(self, block), block.rows.start, rows, deleted)
    }

    /// Returns a reader for single cells of a block.
    pub(crate) fn block(&self, block: usize) -> BlockReader<'_> {
        BlockReader::new(self, &self.footer.blocks[block])
    }

    /// Reads the sketches and the sample from the file.
    ///
    /// # Errors
    /// See [`Segment::open`].
    pub fn statistics(&self) -> Result<Statistics> {
        Statistics::decode(&SegmentFile::open(&self.path)?.read(&self.footer.statistics)?)
    }

    /// Verifies all checksums of the file, bypassing the cache.
    ///
    /// # Errors
    /// See [`Segment::open`].
    pub fn verify(&self) -> Result<()> {
        let file = SegmentFile::open(&self.path)?;
        let (footer, _) = file.footer(self.checksum)?;
        let chunks = footer.blocks.iter().flat_map(|block| &block.chunks).map(|(extent, _)| extent);
        chunks.chain([&footer.statistics]).try_for_each(|extent| file.read(extent).map(drop))
    }

    /// Like [`Segment::verify`], but bypasses the page cache.
    pub(crate) fn verify_on_disk(&self) -> Result<()> {
        crate::page_cache::evict_path(&self.path);
        self.verify()
    }
}

impl Drop for Segment {
    fn drop(&mut self) {
        for (extent, _) in self.footer.blocks.iter().flat_map(|block| &block.chunks) {
            self.cache.evict((self.id, extent.offset));
        }
    }
}

/// Appends the key encoding of a key column's cell.
pub(super) fn append_key_cell(cell: Cell<'_>, ty: &SqlType, key: &mut Vec<u8>) -> Result<()> {
    let Cell::Bytes(bytes) = cell else { return Err(corrupt("key column without a value")) };
    encode_key_cell(ty, bytes, key)
}

/// Loads each chunk of one block at most once, even if the cache does not admit it.
pub(crate) struct BlockReader<'a> {
    segment: &'a Segment,
    block: &'a Block,
    file: Option<SegmentFile<'a>>,
    loaded: Vec<Option<Arc<Chunk>>>,
}

impl<'a> BlockReader<'a> {
    fn new(segment: &'a Segment, block: &'a Block) -> Self {
        BlockReader { segment, block, file: None, loaded: vec![None; block.chunks.len()] }
    }

    /// Returns false only if the stored row `row` has the same cell in `column` as the row at `position`. The segment
    /// must [cover](Segment::covers) the column, and the row must not store its value apart.
    pub(crate) fn differs(&mut self, position: u32, column: ColumnId, row: &[u8]) -> Result<bool> {
        let chunk = self.chunk(column)?;
        let mut scratch = [0; 8];
        let own = match &chunk {
            Some(chunk) => chunk.cell((position - self.block.rows.start) as usize, &mut scratch)?,
            None => Cell::Missing,
        };
        Ok(own != RowReader::new(inline_part(row, column.0)?)?.cell(column.0)?)
    }

    fn index_of(&self, column: ColumnId) -> Option<usize> {
        self.segment.footer.columns.iter().position(|stored| *stored == column.0)
    }

    fn load(&mut self, index: usize) -> Result<Arc<Chunk>> {
        if let Some(chunk) = &self.loaded[index] {
            return Ok(chunk.clone());
        }
        let segment = self.segment;
        let block = self.block;
        let (extent, _) = &block.chunks[index];
        let chunk = segment.cache.get_or_load((segment.id, extent.offset), || {
            let file = self.file.take().map_or_else(|| SegmentFile::open(&segment.path), Ok)?;
            Chunk::parse(self.file.insert(file).read(extent)?, block.rows.len())
        })?;
        Ok(self.loaded[index].insert(chunk).clone())
    }
}

impl ChunkSource for BlockReader<'_> {
    fn summary(&self, column: ColumnId) -> Option<&Summary> {
        self.index_of(column).map(|index| &self.block.chunks[index].1)
    }

    fn chunk(&mut self, column: ColumnId) -> Result<Option<Arc<Chunk>>> {
        self.index_of(column).map(|index| self.load(index)).transpose()
    }
}
