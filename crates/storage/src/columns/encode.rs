//! Chooses the encoding of a chunk and computes its bounds. The layout is described in `chunk`.
//!
//! Invariant: every encoding keeps the bytes of each cell, apart from the width of a widened integer. The column's type
//! only guides the choice, so a segment is correct even if it was built with a definition that was later rolled back.

use super::chunk::{DICTIONARY, JSONB, OFFSETS, PLAIN};
use super::footer::{Bounds, Summary};
use super::packed::{Integers, Strings};
use crate::rows::{Cell, integer_cell};
use arrow_buffer::BooleanBuffer;
use atoll_model::jsonb::{self, Encoder};
use atoll_model::{Result, SqlType};
use xxhash_rust::xxh3::xxh3_64;

/// A dictionary is used if the average entry occurs at least this often.
const MIN_REPETITIONS: usize = 4;
/// The maximum length of a string in the bounds, which stay in memory.
const MAX_BOUND_BYTES: usize = 64;
/// The maximum size of a `jsonb` value that gets offset tables, which can be several times as large.
const MAX_JSONB_BYTES: usize = 16 << 20;

/// An encoded chunk before compression.
pub(super) struct EncodedChunk {
    pub(super) bytes: Vec<u8>,
    pub(super) summary: Summary,
    /// True if the chunk mostly consists of strings.
    pub(super) is_text: bool,
}

pub(super) fn encode_chunk(cells: &[Cell<'_>], ty: &SqlType) -> EncodedChunk {
    let mut bytes = Vec::with_capacity(cells.len() * 4);
    let valid = BooleanBuffer::collect_bool(cells.len(), |row| matches!(cells[row], Cell::Bytes(_)));
    let has_nulls = valid.count_set_bits() < cells.len();
    let has_missing = has_nulls && cells.contains(&Cell::Missing);
    let missing = has_missing.then(|| BooleanBuffer::collect_bool(cells.len(), |row| cells[row] == Cell::Missing));
    for bitmap in [has_nulls.then_some(valid), missing] {
        bytes.push(u8::from(bitmap.is_some()));
        if let Some(bitmap) = bitmap {
            bytes.extend_from_slice(&bitmap.values()[..cells.len().div_ceil(8)]);
        }
    }
    let as_offsets = match ty {
        SqlType::Bool => write_offsets::<1>(cells, &mut bytes),
        SqlType::Int2 => write_offsets::<2>(cells, &mut bytes),
        SqlType::Int4 | SqlType::Float4 | SqlType::Date => write_offsets::<4>(cells, &mut bytes),
        SqlType::Int8
        | SqlType::Float8
        | SqlType::Numeric(_)
        | SqlType::Time(_)
        | SqlType::Timestamp(_)
        | SqlType::TimestampTz(_) => write_offsets::<8>(cells, &mut bytes),
        _ => None,
    };
    let has_strings = as_offsets.is_none();
    let bounds = as_offsets
        .or_else(|| ty.is_jsonb().then(|| write_jsonb(cells, has_nulls, &mut bytes)).flatten())
        .or_else(|| write_dictionary(cells, has_nulls, &mut bytes))
        .unwrap_or_else(|| write_plain(cells, &mut bytes));
    let is_text = has_strings && bytes.len() > cells.len() * 4;
    EncodedChunk { bytes, summary: Summary { bounds, has_nulls, has_missing }, is_text }
}

/// Encodes integers of several widths as those of the greatest among them.
///
/// # Errors
/// `DataCorrupted` if a cell is not an integer.
pub(super) fn encode_widened_chunk(cells: &[Cell<'_>]) -> Result<EncodedChunk> {
    let (width, ty) = match cells.iter().filter_map(value_of).map(<[u8]>::len).max() {
        Some(2) => (2, SqlType::Int2),
        Some(4) => (4, SqlType::Int4),
        _ => (8, SqlType::Int8),
    };
    let mut values = Vec::with_capacity(cells.len());
    for cell in cells {
        values.push(value_of(cell).map_or(Ok(0), integer_cell::<i64>)?.to_le_bytes());
    }
    let uniform = cells.iter().zip(&values).map(|(cell, value)| match cell {
        Cell::Bytes(_) => Cell::Bytes(&value[..width]),
        Cell::Null | Cell::Missing => *cell,
    });
    Ok(encode_chunk(&uniform.collect::<Vec<_>>(), &ty))
}

fn value_of<'a>(cell: &Cell<'a>) -> Option<&'a [u8]> {
    match cell {
        Cell::Bytes(bytes) => Some(*bytes),
        Cell::Null | Cell::Missing => None,
    }
}

/// Writes cells of `N` bytes as offsets from their minimum. Writes nothing if a cell has another length.
fn write_offsets<const N: usize>(cells: &[Cell<'_>], out: &mut Vec<u8>) -> Option<Bounds> {
    let integer = |cell: &[u8]| {
        let mut bytes = [0; 8];
        bytes[8 - N..].copy_from_slice(<&[u8; N]>::try_from(cell).ok()?);
        Some(i64::from_le_bytes(bytes) >> (64 - 8 * N))
    };
    let mut min = i64::MAX;
    let mut max = i64::MIN;
    for cell in cells.iter().filter_map(value_of) {
        let value = integer(cell)?;
        (min, max) = (min.min(value), max.max(value));
    }
    let (base, bounds) = if min <= max { (min, Bounds::Integers(min, max)) } else { (0, Bounds::Empty) };
    let offset = |cell: &Cell<'_>| value_of(cell).and_then(integer).map_or(0, |value| value.abs_diff(base));
    out.extend_from_slice(&[OFFSETS, N as u8]);
    out.extend_from_slice(&base.to_le_bytes());
    Integers::write(&cells.iter().map(offset).collect::<Vec<_>>(), out);
    Some(bounds)
}

/// Writes each value in its binary form, if it has one. Writes nothing if a cell could not be restored from that.
fn write_jsonb(cells: &[Cell<'_>], has_nulls: bool, out: &mut Vec<u8>) -> Option<Bounds> {
    let mut encoder = Encoder::default();
    let mut values = String::new();
    let mut spans = Vec::with_capacity(cells.len());
    for cell in cells {
        let value = value_of(cell).unwrap_or_default();
        let start = values.len();
        (value.len() <= MAX_JSONB_BYTES && !jsonb::is_binary(value)).then_some(())?;
        let text = std::str::from_utf8(value).ok()?;
        match encoder.encode(text) {
            Some(binary) => binary.write(&mut values),
            None => values.push_str(text),
        }
        spans.push(start..values.len());
    }
    let cells = cells.iter().zip(spans).map(|(cell, span)| match cell {
        Cell::Bytes(_) => Cell::Bytes(&values.as_bytes()[span]),
        Cell::Null | Cell::Missing => Cell::Null,
    });
    let cells: Vec<_> = cells.collect();
    out.push(JSONB);
    if write_dictionary(&cells, has_nulls, out).is_none() {
        write_plain(&cells, out);
    }
    Some(Bounds::Unknown)
}

/// Writes the distinct values and a code for each cell. Writes nothing if there are too many distinct values.
fn write_dictionary(cells: &[Cell<'_>], has_nulls: bool, out: &mut Vec<u8>) -> Option<Bounds> {
    let reserved = usize::from(has_nulls);
    let mut entries: Vec<&[u8]> = vec![&[]; reserved];
    let mut codes = vec![0u64; cells.len()];
    // A hash table of codes with linear probing. The limit on the entries keeps most of it empty.
    let mut table: Vec<Option<u16>> = vec![None; cells.len().next_power_of_two()];
    let mask = table.len() - 1;
    for (cell, code) in cells.iter().zip(&mut codes) {
        let Some(value) = value_of(cell) else { continue };
        let mut slot = xxh3_64(value) as usize & mask;
        while table[slot].is_some_and(|entry| entries[usize::from(entry)] != value) {
            slot = (slot + 1) & mask;
        }
        *code = u64::from(*table[slot].get_or_insert_with(|| {
            entries.push(value);
            entries.len() as u16 - 1
        }));
        if entries.len() * MIN_REPETITIONS > cells.len() {
            return None;
        }
    }
    out.push(DICTIONARY);
    out.extend_from_slice(&(entries.len() as u16).to_le_bytes());
    Strings::write(&entries, out);
    Integers::write(&codes, out);
    Some(string_bounds(entries[reserved..].iter().copied()))
}

fn write_plain(cells: &[Cell<'_>], out: &mut Vec<u8>) -> Bounds {
    out.push(PLAIN);
    Strings::write(&cells.iter().map(|cell| value_of(cell).unwrap_or_default()).collect::<Vec<_>>(), out);
    string_bounds(cells.iter().filter_map(value_of))
}

fn string_bounds<'a>(values: impl Iterator<Item = &'a [u8]> + Clone) -> Bounds {
    match values.clone().min().zip(values.max()) {
        Some((min, max)) if min.len().max(max.len()) <= MAX_BOUND_BYTES => Bounds::Strings(min.into(), max.into()),
        Some(_) => Bounds::Unknown,
        None => Bounds::Empty,
    }
}
