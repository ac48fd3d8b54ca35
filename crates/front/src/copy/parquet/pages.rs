//! Reads the pages of a row group, and passes them to the library for decoding.
//!
//! Invariant: the memory for a page, and for all that the library makes of it, is reserved before the library gets it.

use super::compression::Codec;
use super::footer::{Chunk, RowGroup};
use super::footprint::Footprint;
use super::header::{Header, PageKind};
use super::memory::MemoryShare;
use super::source::{Source, damaged};
use atoll_model::{Error, Result};
use parquet::arrow::arrow_reader::RowGroups;
use parquet::column::page::{Page, PageIterator, PageMetadata, PageReader};
use parquet::errors::ParquetError;
use parquet::file::metadata::{ParquetMetaData, RowGroupMetaData};
use parquet::schema::types::ColumnDescPtr;

/// The length by which a page may exceed its chunk. Early versions of parquet-mr did not count the dictionary's header.
const MAX_OVERRUN_BYTES: u64 = 100;

/// The library's view of one row group.
pub(super) struct GroupPages<'a> {
    pub(super) source: &'a Source,
    /// The schema, without any row groups.
    pub(super) metadata: &'a ParquetMetaData,
    pub(super) group: &'a RowGroup,
    pub(super) batch_rows: usize,
    pub(super) memory: &'a MemoryShare,
}

impl RowGroups for GroupPages<'_> {
    fn num_rows(&self) -> usize {
        self.group.rows as usize
    }

    fn column_chunks(&self, index: usize) -> Result<Box<dyn PageIterator>, ParquetError> {
        let leaf = self.metadata.file_metadata().schema_descr().column(index);
        let pages = ChunkPages::open(self, leaf, self.group.chunks[index]);
        Ok(Box::new(OnlyChunk(Some(pages.map_err(|error| self.source.record_failure(error))?))))
    }

    fn row_groups(&self) -> Box<dyn Iterator<Item = &RowGroupMetaData> + '_> {
        Box::new(self.metadata.row_groups().iter())
    }

    fn metadata(&self) -> &ParquetMetaData {
        self.metadata
    }
}

struct OnlyChunk(Option<ChunkPages>);

impl Iterator for OnlyChunk {
    type Item = Result<Box<dyn PageReader>, ParquetError>;

    fn next(&mut self) -> Option<Self::Item> {
        Some(Ok(Box::new(self.0.take()?)))
    }
}

impl PageIterator for OnlyChunk {}

struct ChunkPages {
    source: Source,
    codec: Option<Codec>,
    /// The end of the chunk in the file.
    end: u64,
    /// The header of the next page, or `None` after the last one.
    next: Option<Header>,
    footprint: Footprint,
    memory: MemoryShare,
}

impl ChunkPages {
    fn open(group: &GroupPages<'_>, leaf: ColumnDescPtr, chunk: Chunk) -> Result<ChunkPages> {
        if chunk.is_encrypted {
            return Err(Error::unsupported(format!("encrypted Parquet column {} is not supported", leaf.path())));
        }
        if chunk.is_external {
            return Err(Error::unsupported("Parquet files whose rows are in other files are not supported")
                .hint("Load the files that have the rows."));
        }
        let mut pages = ChunkPages {
            source: group.source.clone(),
            codec: Codec::from_number(chunk.codec)?,
            end: chunk.offset.saturating_add(chunk.stored_bytes),
            next: None,
            footprint: Footprint::new(leaf, group.batch_rows),
            memory: group.memory.sibling(),
        };
        pages.next = pages.find_page(chunk.offset)?;
        Ok(pages)
    }

    /// Skips the pages without values, which the library would take for the end of the chunk.
    fn find_page(&self, mut offset: u64) -> Result<Option<Header>> {
        while offset < self.end {
            let header = Header::read(&self.source, offset)?;
            offset = header.offset + u64::from(header.stored_bytes);
            if offset > self.source.length.min(self.end.saturating_add(MAX_OVERRUN_BYTES)) {
                return Err(damaged("a page is longer than its column"));
            }
            if header.values > 0 || header.kind == PageKind::Dictionary {
                return Ok(Some(header));
            }
        }
        Ok(None)
    }

    fn read_page(&mut self) -> Result<Option<Page>> {
        let Some(header) = self.next.take() else { return Ok(None) };
        self.next = self.find_page(header.offset + u64::from(header.stored_bytes))?;
        let content = self.read_content(&header)?;
        let page = header.into_page(content.into())?;
        self.footprint.reserve(&page, &mut self.memory)?;
        Ok(Some(page))
    }

    fn read_content(&mut self, header: &Header) -> Result<Vec<u8>> {
        self.memory.grow(header.stored_bytes as usize)?;
        let stored = self.source.read(header.offset, header.stored_bytes as usize)?;
        if header.checksum.is_some_and(|expected| expected.cast_unsigned() != checksum(&stored)) {
            return Err(damaged(format!("the checksum of the page at offset {} does not match", header.offset)));
        }
        let Some(codec) = self.codec.filter(|_| !header.is_plain) else { return Ok(stored) };
        let level_bytes = header.level_bytes();
        let plain_bytes = header.plain_bytes as usize;
        if level_bytes > stored.len().min(plain_bytes) {
            return Err(damaged("a page is shorter than its levels"));
        }
        self.memory.grow(plain_bytes)?;
        let mut plain = vec![0; plain_bytes];
        plain[..level_bytes].copy_from_slice(&stored[..level_bytes]);
        // A page with only NULLs may have no compressed data.
        if plain_bytes > level_bytes {
            codec.decompress(&stored[level_bytes..], &mut plain[level_bytes..])?;
        }
        Ok(plain)
    }
}

fn checksum(bytes: &[u8]) -> u32 {
    let mut crc = flate2::Crc::new();
    crc.update(bytes);
    crc.sum()
}

impl Iterator for ChunkPages {
    type Item = Result<Page, ParquetError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.get_next_page().transpose()
    }
}

impl PageReader for ChunkPages {
    fn get_next_page(&mut self) -> Result<Option<Page>, ParquetError> {
        self.read_page().map_err(|error| self.source.record_failure(error))
    }

    fn peek_next_page(&mut self) -> Result<Option<PageMetadata>, ParquetError> {
        // Without a number of rows, the library finds the end of a row from the levels, as `Footprint` does.
        Ok(self.next.as_ref().map(|header| PageMetadata {
            num_rows: None,
            num_levels: None,
            is_dict: header.kind == PageKind::Dictionary,
        }))
    }

    fn skip_next_page(&mut self) -> Result<(), ParquetError> {
        self.get_next_page().map(drop)
    }
}
