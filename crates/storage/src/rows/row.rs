//! The storage encoding of a row.
//!
//! ```text
//! [version: 4 bits, width of an end: 4 bits][slots: u16][present: 1 bit per slot][end of each slot: u8, u16 or u32][data]
//! ```
//!
//! A slot is a [`ColumnId`](atoll_model::ColumnId). Column IDs are never reused within a table, so adding or dropping a
//! column does not rewrite rows. A slot beyond the stored ones belongs to a column that was added later, and reads as
//! that column's `missing` value. The slot of a dropped column is skipped. The end offsets give a projection direct
//! access to its columns. All numbers are little-endian. Version 2 is a row with [large values](super::large).
//!
//! The cell of an integer has the width that its column had when the row was written.
//!
//! Invariant: decoding arbitrary bytes returns a value or an error and never panics.
//! Test: `row_encoding_properties_hold`, which the fuzzer also runs.

use super::key::{is_same_kind, rescale_exact};
use atoll_model::{Error, ErrorKind, Result, SqlType, UNCONSTRAINED_SCALE, Value};

const VERSION: u8 = 1;
const HEADER_LEN: usize = 3;

/// A row encoder with reusable buffers.
#[derive(Default)]
pub struct RowEncoder {
    data: Vec<u8>,
    end_offsets: Vec<u32>,
    present: Vec<u8>,
}

impl RowEncoder {
    /// Appends the encoding of `row` to `out`. `slots` gives the slot and type of each value.
    ///
    /// # Errors
    /// Returns `DatatypeMismatch` if a value does not match its column's type, and `ProgramLimit` for a row of 4 GiB or
    /// more.
    pub fn encode(&mut self, slots: &[(u16, SqlType)], row: &[Value], out: &mut Vec<u8>) -> Result<()> {
        if slots.len() != row.len() {
            return Err(Error::internal(format!(
                "row has {} values, but there are {} columns",
                row.len(),
                slots.len()
            )));
        }
        if slots.windows(2).any(|pair| pair[0].0 >= pair[1].0) {
            return self.encode_unordered(slots, row, out);
        }
        let count = slots.last().map_or(0, |(slot, _)| usize::from(*slot) + 1);
        self.encode_in_order(count, slots.iter().zip(row), out)
    }

    /// Encodes a row with `count` slots, given its cells in ascending order of their slots.
    #[inline]
    fn encode_in_order<'r>(
        &mut self,
        count: usize,
        cells: impl Iterator<Item = (&'r (u16, SqlType), &'r Value)>,
        out: &mut Vec<u8>,
    ) -> Result<()> {
        self.data.clear();
        self.end_offsets.clear();
        self.present.clear();
        self.present.resize(count.div_ceil(8), 0);
        for ((slot, ty), value) in cells {
            let slot = usize::from(*slot);
            // Slots without a column are empty.
            if self.end_offsets.len() < slot {
                self.end_offsets.resize(slot, end_offset(&self.data)?);
            }
            encode_cell(ty, value, &mut self.data)?;
            if !value.is_null() {
                self.present[slot / 8] |= 1 << (slot % 8);
            }
            self.end_offsets.push(end_offset(&self.data)?);
        }
        let width: u8 = match self.data.len() {
            0..=0xff => 1,
            0x100..=0xffff => 2,
            _ => 4,
        };
        out.reserve(HEADER_LEN + self.present.len() + count * usize::from(width) + self.data.len());
        out.push((VERSION << 4) | width);
        out.extend_from_slice(&(count as u16).to_le_bytes());
        out.extend_from_slice(&self.present);
        let ends = self.end_offsets.iter();
        match width {
            1 => out.extend(ends.map(|end| *end as u8)),
            2 => out.extend(ends.flat_map(|end| (*end as u16).to_le_bytes())),
            _ => out.extend(ends.flat_map(|end| end.to_le_bytes())),
        }
        out.extend_from_slice(&self.data);
        Ok(())
    }

    /// Encodes a row whose columns are not in slot order, as after an online change of a column's type.
    fn encode_unordered(&mut self, slots: &[(u16, SqlType)], row: &[Value], out: &mut Vec<u8>) -> Result<()> {
        let mut pairs: Vec<_> = slots.iter().zip(row).collect();
        pairs.sort_by_key(|((slot, _), _)| *slot);
        if pairs.windows(2).any(|pair| pair[0].0.0 == pair[1].0.0) {
            return Err(Error::internal("duplicate column ID"));
        }
        let count = pairs.last().map_or(0, |((slot, _), _)| usize::from(*slot) + 1);
        self.encode_in_order(count, pairs.into_iter(), out)
    }
}

/// Appends the encoding of one row to `out`.
///
/// # Errors
/// See [`RowEncoder::encode`].
pub fn encode_row(slots: &[(u16, SqlType)], row: &[Value], out: &mut Vec<u8>) -> Result<()> {
    RowEncoder::default().encode(slots, row, out)
}

fn end_offset(data: &[u8]) -> Result<u32> {
    u32::try_from(data.len()).map_err(|_| Error::new(ErrorKind::ProgramLimit, "row is larger than 4 GiB"))
}

pub(super) fn encode_cell(ty: &SqlType, value: &Value, out: &mut Vec<u8>) -> Result<()> {
    match (ty, value) {
        (_, Value::Null) => {}
        (SqlType::Bool, Value::Bool(v)) => out.push(u8::from(*v)),
        (SqlType::Int2, Value::Int2(v)) => out.extend_from_slice(&v.to_le_bytes()),
        (SqlType::Int4, Value::Int4(v)) => out.extend_from_slice(&v.to_le_bytes()),
        (SqlType::Int8, Value::Int8(v)) => out.extend_from_slice(&v.to_le_bytes()),
        (SqlType::Float4, Value::Float4(v)) => out.extend_from_slice(&v.to_le_bytes()),
        (SqlType::Float8, Value::Float8(v)) => out.extend_from_slice(&v.to_le_bytes()),
        (SqlType::Numeric(limits), Value::Numeric(v, scale)) => {
            let column_scale = limits.map_or(UNCONSTRAINED_SCALE, |(_, s)| s);
            let v = rescale_exact(*v, *scale, column_scale).ok_or_else(|| mismatch(ty, value))?;
            // Use 8 bytes instead of 16 if the value fits, as nearly all do.
            match i64::try_from(v) {
                Ok(v) => out.extend_from_slice(&v.to_le_bytes()),
                Err(_) => out.extend_from_slice(&v.to_le_bytes()),
            }
        }
        (ty, Value::Text(v)) if ty.has_text_values() => out.extend_from_slice(v.as_bytes()),
        (SqlType::Bytea, Value::Bytea(v)) => out.extend_from_slice(v),
        (SqlType::Date, Value::Date(v)) => out.extend_from_slice(&v.to_le_bytes()),
        (SqlType::Time(_), Value::Time(v))
        | (SqlType::Timestamp(_), Value::Timestamp(v))
        | (SqlType::TimestampTz(_), Value::TimestampTz(v)) => out.extend_from_slice(&v.to_le_bytes()),
        (SqlType::Array(item), Value::Array(items)) => {
            // Each element is stored as its length (`u32::MAX` for NULL) followed by its bytes.
            for value in items {
                let offset = out.len();
                out.extend_from_slice(&u32::MAX.to_le_bytes());
                if !value.is_null() {
                    encode_cell(item, value, out)?;
                    let length = end_offset(&out[offset + 4..])?;
                    out[offset..offset + 4].copy_from_slice(&length.to_le_bytes());
                }
            }
        }
        (SqlType::Exact(exact), Value::Exact(v)) if is_same_kind(exact, v.ty()) => {
            out.extend_from_slice(v.text().as_bytes())
        }
        _ => return Err(mismatch(ty, value)),
    }
    Ok(())
}

fn mismatch(ty: &SqlType, value: &Value) -> Error {
    Error::new(ErrorKind::DatatypeMismatch, format!("{value:?} cannot be stored in a column of type {ty}"))
}

/// The content of one slot of a stored row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cell<'a> {
    /// The column did not exist when the row was written.
    Missing,
    /// NULL.
    Null,
    /// The bytes of a value.
    Bytes(&'a [u8]),
}

/// Reads the cells of a stored row.
#[derive(Clone, Copy, Debug)]
pub struct RowReader<'a> {
    slots: usize,
    width: usize,
    present: &'a [u8],
    end_offsets: &'a [u8],
    data: &'a [u8],
}

impl<'a> RowReader<'a> {
    /// Parses the header of a stored row.
    ///
    /// # Errors
    /// Returns `DataCorrupted` if the header is invalid or truncated.
    #[inline]
    pub fn new(bytes: &'a [u8]) -> Result<Self> {
        let (header, rest) = bytes.split_at_checked(HEADER_LEN).ok_or_else(|| corrupt("header"))?;
        let width = usize::from(header[0] & 0xf);
        if header[0] >> 4 != VERSION || !matches!(width, 1 | 2 | 4) {
            return Err(corrupt("version"));
        }
        let slots = usize::from(u16::from_le_bytes([header[1], header[2]]));
        let (present, rest) = rest.split_at_checked(slots.div_ceil(8)).ok_or_else(|| corrupt("bitmap"))?;
        let (end_offsets, data) = rest.split_at_checked(slots * width).ok_or_else(|| corrupt("truncated offsets"))?;
        Ok(RowReader { slots, width, present, end_offsets, data })
    }

    #[inline(always)]
    fn end(&self, slot: usize) -> usize {
        match self.width {
            1 => usize::from(self.end_offsets[slot]),
            2 => usize::from(u16::from_le_bytes([self.end_offsets[slot * 2], self.end_offsets[slot * 2 + 1]])),
            _ => {
                let offset = slot * 4;
                u32::from_le_bytes([
                    self.end_offsets[offset],
                    self.end_offsets[offset + 1],
                    self.end_offsets[offset + 2],
                    self.end_offsets[offset + 3],
                ]) as usize
            }
        }
    }

    /// Returns the cell in `slot`.
    ///
    /// # Errors
    /// Returns `DataCorrupted` if its offsets are out of range.
    #[inline]
    pub fn cell(&self, slot: u16) -> Result<Cell<'a>> {
        let slot = usize::from(slot);
        if slot >= self.slots {
            return Ok(Cell::Missing);
        }
        if self.present[slot / 8] & (1 << (slot % 8)) == 0 {
            return Ok(Cell::Null);
        }
        let start = if slot == 0 { 0 } else { self.end(slot - 1) };
        self.data.get(start..self.end(slot)).map(Cell::Bytes).ok_or_else(|| corrupt("invalid offset"))
    }

    /// Decodes the value in `slot`. Returns `missing` if the row predates the column.
    ///
    /// # Errors
    /// Returns `DataCorrupted` if the cell is invalid.
    #[inline]
    pub fn value(&self, slot: u16, ty: &SqlType, missing: &Value) -> Result<Value> {
        match self.cell(slot)? {
            Cell::Missing => Ok(missing.clone()),
            Cell::Null => Ok(Value::Null),
            Cell::Bytes(bytes) => decode_cell(ty, bytes),
        }
    }

    /// Encodes the row again. For the slot of each NULL, `replace` may append a cell and return true.
    pub(super) fn with_nulls_replaced(
        &self,
        mut replace: impl FnMut(u16, &mut Vec<u8>) -> Result<bool>,
    ) -> Result<Vec<u8>> {
        const WIDTH: usize = size_of::<u32>();
        let ends_start = HEADER_LEN + self.present.len();
        let data_start = ends_start + self.slots * WIDTH;
        let mut out = vec![0; data_start];
        out[0] = (VERSION << 4) | WIDTH as u8;
        out[1..HEADER_LEN].copy_from_slice(&(self.slots as u16).to_le_bytes());
        for slot in 0..self.slots {
            let is_present = match self.cell(slot as u16)? {
                Cell::Bytes(bytes) => {
                    out.extend_from_slice(bytes);
                    true
                }
                Cell::Null | Cell::Missing => replace(slot as u16, &mut out)?,
            };
            out[HEADER_LEN + slot / 8] |= u8::from(is_present) << (slot % 8);
            let end = end_offset(&out[data_start..])?;
            out[ends_start + slot * WIDTH..][..WIDTH].copy_from_slice(&end.to_le_bytes());
        }
        Ok(out)
    }
}

pub(crate) fn corrupt(part: &str) -> Error {
    Error::new(ErrorKind::DataCorrupted, format!("stored row is corrupted ({part})"))
}

#[inline]
pub(crate) fn fixed<const N: usize>(bytes: &[u8]) -> Result<[u8; N]> {
    bytes.try_into().map_err(|_| corrupt("invalid value length"))
}

/// Decodes an integer of any width.
///
/// # Errors
/// `SerializationFailure` if the value does not fit, which means that the reader's definition predates a widening.
#[inline]
pub(crate) fn integer_cell<T: TryFrom<i64>>(bytes: &[u8]) -> Result<T> {
    let value = match *bytes {
        [a, b] => i16::from_le_bytes([a, b]).into(),
        [a, b, c, d] => i32::from_le_bytes([a, b, c, d]).into(),
        _ => i64::from_le_bytes(fixed(bytes)?),
    };
    T::try_from(value).map_err(|_| widened_error())
}

#[cold]
pub(super) fn widened_error() -> Error {
    Error::new(ErrorKind::SerializationFailure, "an integer column was widened after the statement began")
        .hint("Retry the transaction.")
}

#[inline]
pub(crate) fn utf8(bytes: &[u8]) -> Result<&str> {
    std::str::from_utf8(bytes).map_err(|_| corrupt("invalid UTF-8"))
}

#[inline]
pub(crate) fn numeric(bytes: &[u8]) -> Result<i128> {
    if bytes.len() == 8 {
        return Ok(i128::from(i64::from_le_bytes(fixed(bytes)?)));
    }
    Ok(i128::from_le_bytes(fixed(bytes)?))
}

/// Splits the next element off an encoded array. Returns `Some(None)` for a NULL element and `None` at the end.
pub(crate) fn next_element<'a>(bytes: &mut &'a [u8]) -> Result<Option<Option<&'a [u8]>>> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let (length, rest) = bytes.split_at_checked(4).ok_or_else(|| corrupt("array"))?;
    let length = u32::from_le_bytes(fixed(length)?);
    if length == u32::MAX {
        *bytes = rest;
        return Ok(Some(None));
    }
    let (element, rest) = rest.split_at_checked(length as usize).ok_or_else(|| corrupt("array"))?;
    *bytes = rest;
    Ok(Some(Some(element)))
}

#[inline]
pub(crate) fn decode_cell(ty: &SqlType, bytes: &[u8]) -> Result<Value> {
    Ok(match ty {
        SqlType::Bool => Value::Bool(fixed::<1>(bytes)?[0] != 0),
        SqlType::Int2 => Value::Int2(integer_cell(bytes)?),
        SqlType::Int4 => Value::Int4(integer_cell(bytes)?),
        SqlType::Int8 => Value::Int8(integer_cell(bytes)?),
        SqlType::Float4 => Value::Float4(f32::from_le_bytes(fixed(bytes)?)),
        SqlType::Float8 => Value::Float8(f64::from_le_bytes(fixed(bytes)?)),
        SqlType::Numeric(limits) => {
            Value::Numeric(numeric(bytes)?, limits.map_or(UNCONSTRAINED_SCALE, |(_, scale)| scale))
        }
        SqlType::Text
        | SqlType::Varchar(_)
        | SqlType::Char(_)
        | SqlType::Uuid
        | SqlType::Json
        | SqlType::Jsonb
        | SqlType::Inet
        | SqlType::Interval => Value::Text(utf8(bytes)?.to_string()),
        SqlType::Exact(exact) => Value::exact(exact, utf8(bytes)?.to_string()),
        SqlType::Bytea => Value::Bytea(bytes.to_vec()),
        SqlType::Date => Value::Date(i32::from_le_bytes(fixed(bytes)?)),
        SqlType::Time(_) => Value::Time(i64::from_le_bytes(fixed(bytes)?)),
        SqlType::Timestamp(_) => Value::Timestamp(i64::from_le_bytes(fixed(bytes)?)),
        SqlType::TimestampTz(_) => Value::TimestampTz(i64::from_le_bytes(fixed(bytes)?)),
        SqlType::Array(item) => {
            let mut rest = bytes;
            let mut items = Vec::new();
            while let Some(element) = next_element(&mut rest)? {
                items.push(match element {
                    Some(bytes) => decode_cell(item, bytes)?,
                    None => Value::Null,
                });
            }
            Value::Array(items)
        }
    })
}
