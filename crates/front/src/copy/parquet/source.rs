//! Gives the Parquet library access to a file, which may be damaged.
//!
//! Invariant: the sizes that the footer and the page headers declare are reserved before the library allocates them.

use atoll_model::memory::Reservation;
use atoll_model::{Error, ErrorKind, Result};
use bytes::Bytes;
use parking_lot::Mutex;
use parquet::errors::ParquetError;
use parquet::file::reader::{ChunkReader, Length};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::{self, BufReader, Read};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

const MAX_FOOTER_BYTES: usize = 64 << 20;
/// The approximate ratio of a decoded footer's size to its size in the file.
const FOOTER_EXPANSION: usize = 8;
/// The footer's length and the magic number, which end a file.
pub(super) const TAIL_BYTES: usize = 8;
/// Maximum number of fields at all levels. The library parses them recursively, without a limit on the depth.
const MAX_FIELDS: u32 = 8192;
/// The size of a decoded value, without the contents of a long one.
pub(super) const VALUE_BYTES: usize = 16;
const HEADER_BUFFER_BYTES: usize = 512;
const DICTIONARY_PAGE: u32 = 2;

/// The bytes with which Thrift's compact protocol starts the next field, and a list of more than 14 structs.
const INTEGER_FIELD: u8 = 0x15;
const LIST_FIELD: u8 = 0x19;
const LONG_LIST: u8 = 0xfc;

type ReadAt = dyn Fn(u64, usize) -> Result<Vec<u8>> + Send + Sync;

#[derive(Clone)]
pub(super) struct Source {
    length: u64,
    read_at: Arc<ReadAt>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// The error of a read, which the library would reduce to text.
    failure: Option<Error>,
    /// The size of the largest page so far in each column of the row group, by the column's offset.
    largest_pages: BTreeMap<u64, usize>,
    footer_memory: Reservation,
    batch_memory: Reservation,
    page_memory: Reservation,
}

pub(super) fn damaged(cause: impl Display) -> Error {
    Error::new(ErrorKind::BadCopyFormat, format!("invalid Parquet file: {cause}"))
}

impl Source {
    pub(super) fn new(length: u64, read_at: Arc<ReadAt>) -> Self {
        Source { length, read_at, state: Arc::default() }
    }

    /// Runs calls of the library, which panics on some kinds of damage. Its reader is unusable after an error.
    pub(super) fn guard<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        let result = catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|_| Err(damaged("the data is inconsistent")));
        result.map_err(|error| self.state.lock().failure.take().unwrap_or(error))
    }

    /// Reads the footer and the tail.
    pub(super) fn footer(&self) -> Result<Bytes> {
        let tail = self.read_last(TAIL_BYTES)?;
        let length = match tail.split_first_chunk::<4>() {
            Some((length, magic)) if magic == b"PAR1" => u32::from_le_bytes(*length) as usize,
            Some((_, magic)) if magic == b"PARE" => {
                return Err(Error::unsupported("encrypted Parquet files are not supported"));
            }
            _ => return Err(damaged("the footer is missing, so the file is truncated or has another format")),
        };
        if length > MAX_FOOTER_BYTES {
            return Err(damaged(format!("the footer is longer than {MAX_FOOTER_BYTES} bytes")));
        }
        self.state.lock().footer_memory.try_resize(length * FOOTER_EXPANSION)?;
        let footer = self.read_last(length + TAIL_BYTES)?;
        if field_count(&footer).ok_or_else(|| damaged("the footer has no schema"))? > MAX_FIELDS {
            return Err(Error::new(ErrorKind::ProgramLimit, format!("Parquet file has more than {MAX_FIELDS} fields")));
        }
        Ok(footer.into())
    }

    /// Starts to account for a row group whose columns begin at `offsets`.
    pub(super) fn start_row_group(&self, offsets: impl Iterator<Item = u64>, batch_bytes: usize) -> Result<()> {
        let mut state = self.state.lock();
        state.largest_pages = offsets.map(|offset| (offset, 0)).collect();
        state.batch_memory.try_resize(batch_bytes)
    }

    fn reserve_page(&self, offset: u64, header: &[u8]) -> Result<()> {
        let bytes = page_bytes(header).ok_or_else(|| damaged(format!("no page starts at offset {offset}")))?;
        let mut state = self.state.lock();
        if let Some((_, largest)) = state.largest_pages.range_mut(..=offset).next_back() {
            *largest = bytes.max(*largest);
        }
        // A column can have a dictionary besides its current page.
        let total = 2 * state.largest_pages.values().sum::<usize>();
        state.page_memory.try_resize(total)
    }

    fn read_last(&self, length: usize) -> Result<Vec<u8>> {
        self.read_range(self.length.saturating_sub(length as u64), length)
    }

    fn read_range(&self, offset: u64, length: usize) -> Result<Vec<u8>> {
        if offset.saturating_add(length as u64) > self.length {
            return Err(damaged("unexpected end of file"));
        }
        (self.read_at)(offset, length)
    }

    fn record_failure(&self, error: Error) -> io::Error {
        self.state.lock().failure = Some(error);
        io::ErrorKind::Other.into()
    }
}

impl Length for Source {
    fn len(&self) -> u64 {
        self.length
    }
}

impl ChunkReader for Source {
    type T = BufReader<HeaderReader>;

    fn get_read(&self, start: u64) -> Result<Self::T, ParquetError> {
        Ok(BufReader::with_capacity(HEADER_BUFFER_BYTES, HeaderReader { source: self.clone(), start, offset: start }))
    }

    fn get_bytes(&self, start: u64, length: usize) -> Result<Bytes, ParquetError> {
        Ok(Bytes::from(self.read_range(start, length).map_err(|error| self.record_failure(error))?))
    }
}

/// Reads the header of a page.
pub(super) struct HeaderReader {
    source: Source,
    start: u64,
    offset: u64,
}

impl Read for HeaderReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let source = &self.source;
        let length = source.length.saturating_sub(self.offset).min(buffer.len() as u64) as usize;
        let bytes = source.read_range(self.offset, length).map_err(|error| source.record_failure(error))?;
        if self.offset == self.start {
            source.reserve_page(self.start, &bytes).map_err(|error| source.record_failure(error))?;
        }
        buffer[..length].copy_from_slice(&bytes);
        self.offset += length as u64;
        Ok(length)
    }
}

/// Returns the length of the schema, which follows the version in a footer.
fn field_count(mut footer: &[u8]) -> Option<u32> {
    take_integer(&mut footer)?;
    let (&list, mut rest) = footer.strip_prefix(&[LIST_FIELD])?.split_first()?;
    if list == LONG_LIST { take_varint(&mut rest) } else { Some(u32::from(list >> 4)) }
}

/// Returns the memory that a page needs.
fn page_bytes(mut header: &[u8]) -> Option<usize> {
    let (kind, plain, stored) = (take_integer(&mut header)?, take_integer(&mut header)?, take_integer(&mut header)?);
    let _checksum = take_integer(&mut header);
    let entries = if kind == DICTIONARY_PAGE { take_integer(&mut header.get(1..)?)? } else { 0 };
    Some(plain.max(stored) as usize + entries as usize * VALUE_BYTES)
}

/// Takes the next field if it is an integer, and drops its sign.
fn take_integer(bytes: &mut &[u8]) -> Option<u32> {
    *bytes = bytes.strip_prefix(&[INTEGER_FIELD])?;
    Some(take_varint(bytes)? >> 1)
}

fn take_varint(bytes: &mut &[u8]) -> Option<u32> {
    let (digits, rest) = bytes.split_at(bytes.iter().take(5).position(|byte| *byte < 0x80)? + 1);
    *bytes = rest;
    u32::try_from(digits.iter().rfold(0_u64, |value, byte| (value << 7) | u64::from(*byte & 0x7f))).ok()
}
