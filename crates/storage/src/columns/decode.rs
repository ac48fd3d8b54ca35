//! Decodes the selected rows of a chunk into an Arrow array.
//!
//! Invariant: [`decode`] returns what [`ColumnBuilder`] makes of the same cells. Numbers, times and strings have their
//! own loops, and everything else goes through that builder.

use super::chunk::{Chunk, Values};
use super::corrupt;
use super::packed::{Integers, StringBuffers, Strings};
use super::selection::Selection;
use crate::rows::{Cell, ColumnBuilder};
use arrow_array::{
    ArrayRef, BinaryArray, BooleanArray, Date32Array, Decimal128Array, Float32Array, Float64Array, Int16Array,
    Int32Array, Int64Array, StringArray, Time64MicrosecondArray, TimestampMicrosecondArray,
};
use arrow_buffer::{BooleanBuffer, NullBuffer};
use arrow_schema::DataType;
use atoll_model::{Column, Result};
use std::sync::Arc;

/// Returns true if some cells of the chunk read as a default that is not NULL.
pub(super) fn needs_default(chunk: &Chunk, column: &Column) -> bool {
    chunk.missing.is_some() && !column.missing.is_null()
}

/// Like [`decode`], but leaves `jsonb` values in the [binary form](atoll_model::jsonb) if the chunk has it.
pub(super) fn decode_binary(chunk: Option<&Chunk>, column: &Column, rows: &Selection) -> Result<ArrayRef> {
    if let Some(chunk) = chunk.filter(|chunk| column.ty.is_jsonb() && !needs_default(chunk, column))
        && let Some(array) = decode_directly(chunk, column.ty.arrow(), rows)?
    {
        return Ok(array);
    }
    decode(chunk, column, rows)
}

/// Decodes the selected rows. `chunk` is `None` if all rows predate the column.
pub(super) fn decode(chunk: Option<&Chunk>, column: &Column, rows: &Selection) -> Result<ArrayRef> {
    if let Some(chunk) = chunk.filter(|chunk| !chunk.is_jsonb && !needs_default(chunk, column))
        && let Some(array) = decode_directly(chunk, column.ty.arrow(), rows)?
    {
        return Ok(array);
    }
    let mut builder = ColumnBuilder::new(&column.ty, &column.missing, rows.len())?;
    let mut scratch = [0; 8];
    for row in rows.to_vec() {
        builder.push(match chunk {
            Some(chunk) => chunk.cell(usize::from(row), &mut scratch)?,
            None => Cell::Missing,
        })?;
    }
    builder.finish()
}

/// Returns the entries of a chunk's dictionary as an array, if Arrow represents the column's values as strings.
pub(super) fn decode_entries(chunk: &Chunk, entries: &Strings, column: &Column) -> Result<Option<ArrayRef>> {
    let ty = column.ty.arrow();
    let nulls = chunk.valid.as_ref().map(|_| BooleanBuffer::collect_bool(entries.len(), |code| code != 0).into());
    is_string(&ty).then(|| string_array(&ty, entries.all(), nulls)).transpose()
}

fn is_string(ty: &DataType) -> bool {
    matches!(ty, DataType::Utf8 | DataType::Binary)
}

fn decode_directly(chunk: &Chunk, ty: DataType, rows: &Selection) -> Result<Option<ArrayRef>> {
    let nulls = chunk.valid.as_ref().map(|valid| NullBuffer::new(rows.gather_bits(valid)));
    let nulls = nulls.filter(|nulls| nulls.null_count() > 0);
    let strings = match &chunk.values {
        Values::Offsets { cell_bytes, base, offsets } => {
            return Ok(fixed_width_array(ty, *cell_bytes, *base, offsets, rows, nulls));
        }
        _ if !is_string(&ty) => return Ok(None),
        Values::Dictionary { entries, codes } => entries.gather(&codes.gather(rows, |code| code as u16))?,
        Values::Plain(strings) if rows.len() == strings.len() => strings.all(),
        Values::Plain(strings) => strings.gather(&rows.to_vec())?,
    };
    string_array(&ty, strings, nulls).map(Some)
}

fn string_array(ty: &DataType, (offsets, bytes): StringBuffers, nulls: Option<NullBuffer>) -> Result<ArrayRef> {
    Ok(match ty {
        DataType::Utf8 => Arc::new(StringArray::try_new(offsets, bytes, nulls).map_err(corrupt)?),
        _ => Arc::new(BinaryArray::try_new(offsets, bytes, nulls).map_err(corrupt)?),
    })
}

fn fixed_width_array(
    ty: DataType,
    cell_bytes: u8,
    base: i64,
    offsets: &Integers,
    rows: &Selection,
    nulls: Option<NullBuffer>,
) -> Option<ArrayRef> {
    let value = move |offset: u64| base.wrapping_add_unsigned(offset);
    let narrow = || offsets.gather(rows, move |offset| value(offset) as i32);
    let wide = || offsets.gather(rows, value);
    Some(match (&ty, cell_bytes) {
        (DataType::Boolean, 1) => {
            let values = narrow();
            Arc::new(BooleanArray::new(BooleanBuffer::collect_bool(values.len(), |at| values[at] != 0), nulls))
        }
        (DataType::Int16, 2) => {
            Arc::new(Int16Array::new(offsets.gather(rows, move |offset| value(offset) as i16).into(), nulls))
        }
        (DataType::Int32, 2 | 4) => Arc::new(Int32Array::new(narrow().into(), nulls)),
        (DataType::Date32, 4) => Arc::new(Date32Array::new(narrow().into(), nulls)),
        (DataType::Float32, 4) => {
            Arc::new(Float32Array::new(narrow().into_iter().map(|bits| f32::from_bits(bits as u32)).collect(), nulls))
        }
        (DataType::Int64, 2 | 4 | 8) => Arc::new(Int64Array::new(wide().into(), nulls)),
        (DataType::Float64, 8) => {
            Arc::new(Float64Array::new(wide().into_iter().map(|bits| f64::from_bits(bits as u64)).collect(), nulls))
        }
        (DataType::Time64(_), 8) => Arc::new(Time64MicrosecondArray::new(wide().into(), nulls)),
        (DataType::Timestamp(..), 8) => {
            Arc::new(TimestampMicrosecondArray::new(wide().into(), nulls).with_data_type(ty))
        }
        (DataType::Decimal128(..), 8) => {
            let values = offsets.gather(rows, move |offset| i128::from(value(offset)));
            Arc::new(Decimal128Array::new(values.into(), nulls).with_data_type(ty))
        }
        _ => return None,
    })
}
