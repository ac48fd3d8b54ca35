//! Reads the footer of a Parquet file: the schema, and the positions of the columns in each row group.
//!
//! The library's reader would allocate the counts that a footer declares, and rejects defects in statistics and other
//! fields that a load does not need.

use super::memory::MemoryShare;
use super::schema::{check_arrow_schema, read_schema};
use super::source::{Source, damaged};
use super::thrift::{Kind, Reader};
use atoll_model::{Error, Result};
use parquet::arrow::ARROW_SCHEMA_META_KEY;
use parquet::file::metadata::KeyValue;
use parquet::schema::types::SchemaDescPtr;

const MAX_FOOTER_BYTES: usize = 64 << 20;
/// The footer's length and the magic number, which end a file.
const TAIL_BYTES: usize = 8;
/// The offset of the first page, after the magic number.
const FIRST_PAGE_OFFSET: u64 = 4;

pub(super) struct Footer {
    pub(super) schema: SchemaDescPtr,
    /// The Arrow schema, if the file has one.
    pub(super) arrow_schema: Option<KeyValue>,
    pub(super) groups: Vec<RowGroup>,
}

#[derive(Default)]
pub(super) struct RowGroup {
    pub(super) rows: u64,
    /// One for each leaf of the schema.
    pub(super) chunks: Vec<Chunk>,
}

/// The pages of one leaf in one row group.
#[derive(Clone, Copy, Default)]
pub(super) struct Chunk {
    pub(super) offset: u64,
    pub(super) stored_bytes: u64,
    pub(super) plain_bytes: u64,
    pub(super) values: u64,
    pub(super) codec: i32,
    pub(super) is_encrypted: bool,
    /// True if the pages are in another file, as for the file `_metadata` of a dataset.
    pub(super) is_external: bool,
}

impl Footer {
    pub(super) fn read(source: &Source, memory: &mut MemoryShare) -> Result<Footer> {
        let length = read_length(source)?;
        // The schemas are copied for the library.
        memory.grow(3 * length)?;
        let bytes = source.read(source.length.saturating_sub((length + TAIL_BYTES) as u64), length)?;
        let mut schema = None;
        let mut arrow_schema = None;
        let mut groups = Vec::new();
        let mut rows = 0_i64;
        Reader::new(&bytes).fields(Kind::Struct, |reader, id, kind| {
            match id {
                2 => schema = Some(read_schema(reader, kind, memory)?),
                3 => rows = reader.integer(kind)?,
                4 => groups = read_row_groups(reader, kind, memory)?,
                5 => arrow_schema = find_value(reader, kind, ARROW_SCHEMA_META_KEY)?,
                _ => reader.skip(kind)?,
            }
            Ok(())
        })?;
        let schema = schema.ok_or_else(|| damaged("the footer has no schema"))?;
        // Some writers declare too few rows for the file. The count of each row group is checked when it is read.
        let group_rows: i128 = groups.iter().map(|group| i128::from(group.rows)).sum();
        if group_rows < i128::from(rows) || groups.iter().any(|group| group.chunks.len() != schema.num_columns()) {
            return Err(damaged("the footer is inconsistent"));
        }
        let arrow_schema = arrow_schema.map(|encoded| check_arrow_schema(encoded, memory)).transpose()?;
        Ok(Footer { schema, arrow_schema, groups })
    }
}

fn read_length(source: &Source) -> Result<usize> {
    let tail = source.read(source.length.saturating_sub(TAIL_BYTES as u64), TAIL_BYTES)?;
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
    if (length + TAIL_BYTES) as u64 > source.length {
        return Err(damaged("the footer is longer than the file"));
    }
    Ok(length)
}

/// Reads a list of keys and values, and returns the value of `wanted`.
fn find_value<'a>(reader: &mut Reader<'a>, kind: Kind, wanted: &str) -> Result<Option<&'a [u8]>> {
    let mut found = None;
    reader.elements(kind, |reader, kind| {
        let mut is_wanted = false;
        reader.fields(kind, |reader, id, kind| {
            match id {
                1 => is_wanted = reader.binary(kind)? == wanted.as_bytes(),
                2 if is_wanted => found = Some(reader.binary(kind)?),
                _ => reader.skip(kind)?,
            }
            Ok(())
        })
    })?;
    Ok(found)
}

fn read_row_groups(reader: &mut Reader<'_>, kind: Kind, memory: &mut MemoryShare) -> Result<Vec<RowGroup>> {
    let mut groups = Vec::new();
    reader.elements(kind, |reader, kind| {
        let mut group = RowGroup::default();
        reader.fields(kind, |reader, id, kind| match id {
            1 => reader.elements(kind, |reader, kind| push(&mut group.chunks, read_chunk(reader, kind)?, memory)),
            3 => reader.integer(kind).map(|rows| group.rows = rows),
            _ => reader.skip(kind),
        })?;
        push(&mut groups, group, memory)
    })?;
    Ok(groups)
}

/// Appends an item, after reserving the memory by which the list grows.
fn push<T>(list: &mut Vec<T>, item: T, memory: &mut MemoryShare) -> Result<()> {
    if list.len() == list.capacity() {
        let added = list.len().max(1);
        memory.grow(added * size_of::<T>())?;
        list.reserve_exact(added);
    }
    list.push(item);
    Ok(())
}

fn read_chunk(reader: &mut Reader<'_>, kind: Kind) -> Result<Chunk> {
    let mut chunk = Chunk::default();
    reader.fields(kind, |reader, id, kind| match id {
        1 => reader.binary(kind).map(|path| chunk.is_external = !path.is_empty()),
        3 => read_chunk_metadata(reader, kind, &mut chunk),
        8 => reader.skip(kind).map(|()| chunk.is_encrypted = true),
        _ => reader.skip(kind),
    })?;
    Ok(chunk)
}

fn read_chunk_metadata(reader: &mut Reader<'_>, kind: Kind, chunk: &mut Chunk) -> Result<()> {
    let mut offsets = [0_i64; 2];
    reader.fields(kind, |reader, id, kind| {
        match id {
            4 => chunk.codec = reader.integer(kind)?,
            5 => chunk.values = reader.integer(kind)?,
            6 => chunk.plain_bytes = reader.integer(kind)?,
            7 => chunk.stored_bytes = reader.integer(kind)?,
            9 => offsets[0] = reader.integer(kind)?,
            11 => offsets[1] = reader.integer(kind)?,
            _ => reader.skip(kind)?,
        }
        Ok(())
    })?;
    // These are the offsets of the first data page and of the dictionary. Some writers store zero for a missing one.
    let offsets = offsets.into_iter().filter_map(|offset| u64::try_from(offset).ok());
    chunk.offset = offsets.filter(|offset| *offset >= FIRST_PAGE_OFFSET).min().unwrap_or_default();
    Ok(())
}
