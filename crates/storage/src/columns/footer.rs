//! The layout of a segment file and the footer that describes its content.
//!
//! ```text
//! [the chunks of each block][statistics][footer: postcard][length of the footer: u64][magic with the version]
//! ```
//!
//! Invariant: no bytes are parsed before their checksum is verified. The footer has the checksums of all other parts,
//! and the store records that of the footer, so another segment's file is rejected like a damaged one.

use super::corrupt;
use crate::error::io_error;
use atoll_model::{Error, Result, SqlType};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use xxhash_rust::xxh3::xxh3_64;

/// The end of every file. Any change to the format needs another version, which makes older segments unreadable. They
/// are then rebuilt. A new encoding needs none, because a release that does not know it discards the segment.
const MAGIC: [u8; 8] = *b"ATOLCOL1";
const TRAILER_BYTES: u64 = 16;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Footer {
    /// The IDs of the stored columns.
    pub(super) columns: Vec<u16>,
    /// The largest number of slots in a row. All rows predate the columns from this ID on.
    pub(super) slots: usize,
    /// The index in `columns` of each key column, and the type that it is coded as.
    pub(super) key: Vec<(usize, SqlType)>,
    /// The bytes that precede the key columns in every key.
    pub(super) key_prefix: Vec<u8>,
    pub(super) blocks: Vec<Block>,
    pub(super) statistics: Extent,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Block {
    /// The positions of the rows in the segment.
    pub(super) rows: Range<u32>,
    pub(super) first_key: Vec<u8>,
    pub(super) last_key: Vec<u8>,
    /// One for each stored column.
    pub(super) chunks: Vec<(Extent, Summary)>,
}

/// The facts about a chunk that can decide a filter without reading it.
#[derive(Serialize, Deserialize)]
pub(super) struct Summary {
    pub(super) bounds: Bounds,
    /// True if a cell is NULL or predates the column.
    pub(super) has_nulls: bool,
    /// True if a cell predates the column.
    pub(super) has_missing: bool,
}

/// The minimum and maximum of a chunk's stored values. Filters exist only for types that sort in the same order.
#[derive(Serialize, Deserialize)]
pub(super) enum Bounds {
    /// No cell has a value.
    Empty,
    Integers(i64, i64),
    Strings(Box<[u8]>, Box<[u8]>),
    Unknown,
}

/// A checksummed part of the file.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Extent {
    pub(super) offset: u64,
    pub(super) length: usize,
    pub(super) is_compressed: bool,
    pub(super) checksum: u64,
}

impl Footer {
    /// Returns the bytes that end the file, and the footer's checksum.
    pub(super) fn encode(&self) -> Result<(Vec<u8>, u64)> {
        let footer = postcard::to_vec(self).map_err(|error| Error::internal(error.to_string()))?;
        Ok(([footer.as_slice(), &(footer.len() as u64).to_le_bytes(), &MAGIC].concat(), xxh3_64(&footer)))
    }
}

/// An open segment file.
pub(super) struct SegmentFile<'a> {
    path: &'a Path,
    file: File,
}

impl<'a> SegmentFile<'a> {
    pub(super) fn open(path: &'a Path) -> Result<Self> {
        Ok(SegmentFile { path, file: File::open(path).map_err(|error| io_error("opening", path, &error))? })
    }

    /// Returns the footer and the size of the file.
    pub(super) fn footer(&self, checksum: u64) -> Result<(Footer, u64)> {
        let size = self.file.metadata().map_err(|error| io_error("reading", self.path, &error))?.len();
        let end = size.saturating_sub(TRAILER_BYTES);
        let mut trailer = [[0; 8]; 2];
        self.read_at(trailer.as_flattened_mut(), end)?;
        let length = u64::from_le_bytes(trailer[0]);
        if trailer[1] != MAGIC || length > end {
            return Err(self.corrupt("unknown format"));
        }
        let bytes =
            self.read(&Extent { offset: end - length, length: length as usize, is_compressed: false, checksum })?;
        Ok((postcard::from_bytes(&bytes).map_err(|_| self.corrupt("invalid footer"))?, size))
    }

    /// Reads, verifies and decompresses a part of the file.
    pub(super) fn read(&self, extent: &Extent) -> Result<Vec<u8>> {
        let mut bytes = vec![0; extent.length];
        self.read_at(&mut bytes, extent.offset)?;
        if xxh3_64(&bytes) != extent.checksum {
            return Err(self.corrupt("checksum mismatch"));
        }
        if extent.is_compressed {
            bytes = lz4_flex::block::decompress_size_prepended(&bytes)
                .map_err(|_| self.corrupt("invalid compressed data"))?;
        }
        Ok(bytes)
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> Result<()> {
        self.file.read_exact_at(bytes, offset).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => self.corrupt("unexpected end of file"),
            _ => io_error("reading", self.path, &error),
        })
    }

    fn corrupt(&self, cause: &str) -> Error {
        corrupt(format_args!("{cause} in {}", self.path.display()))
    }
}
