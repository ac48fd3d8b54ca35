//! Builds Arrow columns directly from stored cells, without an intermediate [`Value`].
//!
//! Invariant: each appended value equals the result of [`super::RowReader::value`] for the same cell, in the Arrow
//! representation given by [`SqlType::arrow`]. Tests: `row_encoding_properties_hold`, `scans_agree_with_gets`.

use super::row::{Cell, corrupt, encode_row, fixed, integer_cell, next_element, numeric, utf8};
use arrow_array::builder::{
    BinaryBuilder, BooleanBuilder, Date32Builder, Decimal128Builder, Float32Builder, Float64Builder, Int16Builder,
    Int32Builder, Int64Builder, IntervalMonthDayNanoBuilder, StringBuilder, Time64MicrosecondBuilder,
    TimestampMicrosecondBuilder,
};
use arrow_array::{ArrayRef, ListArray};
use arrow_buffer::{IntervalMonthDayNano, NullBufferBuilder, OffsetBuffer};
use arrow_schema::{DataType, Field};
use atoll_model::{Error, Result, SqlType, UNCONSTRAINED_SCALE, Value, text};
use std::sync::Arc;

/// Initial buffer capacity per text or binary value, in bytes. The buffers grow as needed.
const ESTIMATED_TEXT_BYTES: usize = 16;

/// A builder for one Arrow column.
pub(crate) struct ColumnBuilder {
    builder: TypedBuilder,
    /// The encoded value for rows that were written before the column was added.
    missing: Option<Vec<u8>>,
}

enum TypedBuilder {
    Bool(BooleanBuilder),
    Int2(Int16Builder),
    Int4(Int32Builder),
    Int8(Int64Builder),
    Float4(Float32Builder),
    Float8(Float64Builder),
    Numeric(Decimal128Builder),
    Text(StringBuilder),
    Bytea(BinaryBuilder),
    Date(Date32Builder),
    Time(Time64MicrosecondBuilder),
    Timestamp(TimestampMicrosecondBuilder),
    Interval(IntervalMonthDayNanoBuilder),
    List { field: Arc<Field>, item: Box<TypedBuilder>, ends: Vec<i32>, nulls: NullBufferBuilder },
}

impl ColumnBuilder {
    pub(crate) fn new(ty: &SqlType, missing: &Value, rows: usize) -> Result<ColumnBuilder> {
        let missing = if missing.is_null() {
            None
        } else {
            // Encode the value as it would be stored in a row.
            let mut row = Vec::new();
            encode_row(&[(0, ty.clone())], std::slice::from_ref(missing), &mut row)?;
            match super::RowReader::new(&row)?.cell(0)? {
                Cell::Bytes(bytes) => Some(bytes.to_vec()),
                Cell::Null | Cell::Missing => None,
            }
        };
        Ok(ColumnBuilder { builder: TypedBuilder::new(ty, rows)?, missing })
    }

    #[inline]
    pub(crate) fn push(&mut self, cell: Cell<'_>) -> Result<()> {
        match cell {
            Cell::Bytes(bytes) => self.builder.push(Some(bytes)),
            Cell::Null => self.builder.push(None),
            Cell::Missing => self.builder.push(self.missing.as_deref()),
        }
    }

    pub(crate) fn finish(&mut self) -> Result<ArrayRef> {
        self.builder.finish()
    }
}

/// Parses a stored interval, which is text, into Arrow's representation.
fn interval(stored: &str) -> Result<IntervalMonthDayNano> {
    let span = text::parse_interval(stored)?;
    Ok(IntervalMonthDayNano::new(span.months, span.days, span.nanos()?))
}

macro_rules! scalar {
    ($builder:expr, $bytes:expr, $decode:expr) => {
        match $bytes {
            #[allow(clippy::redundant_closure_call)]
            Some(bytes) => $builder.append_value($decode(bytes)?),
            None => $builder.append_null(),
        }
    };
}

impl TypedBuilder {
    fn new(ty: &SqlType, rows: usize) -> Result<TypedBuilder> {
        Ok(match ty {
            SqlType::Bool => TypedBuilder::Bool(BooleanBuilder::with_capacity(rows)),
            SqlType::Int2 => TypedBuilder::Int2(Int16Builder::with_capacity(rows)),
            SqlType::Int4 => TypedBuilder::Int4(Int32Builder::with_capacity(rows)),
            SqlType::Int8 => TypedBuilder::Int8(Int64Builder::with_capacity(rows)),
            SqlType::Float4 => TypedBuilder::Float4(Float32Builder::with_capacity(rows)),
            SqlType::Float8 => TypedBuilder::Float8(Float64Builder::with_capacity(rows)),
            SqlType::Numeric(limits) => {
                let (precision, scale) = limits.unwrap_or((38, UNCONSTRAINED_SCALE));
                let builder = Decimal128Builder::with_capacity(rows)
                    .with_precision_and_scale(precision, scale)
                    .map_err(|e| Error::internal(e.to_string()))?;
                TypedBuilder::Numeric(builder)
            }
            SqlType::Text
            | SqlType::Varchar(_)
            | SqlType::Char(_)
            | SqlType::Uuid
            | SqlType::Json
            | SqlType::Jsonb
            | SqlType::Inet
            | SqlType::Exact(_) => TypedBuilder::Text(StringBuilder::with_capacity(rows, rows * ESTIMATED_TEXT_BYTES)),
            SqlType::Bytea => TypedBuilder::Bytea(BinaryBuilder::with_capacity(rows, rows * ESTIMATED_TEXT_BYTES)),
            SqlType::Date => TypedBuilder::Date(Date32Builder::with_capacity(rows)),
            SqlType::Time(_) => TypedBuilder::Time(Time64MicrosecondBuilder::with_capacity(rows)),
            SqlType::Timestamp(_) => TypedBuilder::Timestamp(TimestampMicrosecondBuilder::with_capacity(rows)),
            SqlType::TimestampTz(_) => {
                TypedBuilder::Timestamp(TimestampMicrosecondBuilder::with_capacity(rows).with_data_type(ty.arrow()))
            }
            SqlType::Interval => TypedBuilder::Interval(IntervalMonthDayNanoBuilder::with_capacity(rows)),
            SqlType::Array(item) => {
                let DataType::List(field) = ty.arrow() else {
                    return Err(Error::internal("array type does not map to an Arrow list"));
                };
                TypedBuilder::List {
                    field,
                    item: Box::new(TypedBuilder::new(item, rows)?),
                    ends: vec![0],
                    nulls: NullBufferBuilder::new(rows),
                }
            }
        })
    }

    #[inline]
    fn push(&mut self, bytes: Option<&[u8]>) -> Result<()> {
        match self {
            TypedBuilder::Bool(b) => scalar!(b, bytes, |x| fixed::<1>(x).map(|x| x[0] != 0)),
            TypedBuilder::Int2(b) => scalar!(b, bytes, integer_cell::<i16>),
            TypedBuilder::Int4(b) => scalar!(b, bytes, integer_cell::<i32>),
            TypedBuilder::Int8(b) => scalar!(b, bytes, integer_cell::<i64>),
            TypedBuilder::Float4(b) => scalar!(b, bytes, |x| fixed(x).map(f32::from_le_bytes)),
            TypedBuilder::Float8(b) => scalar!(b, bytes, |x| fixed(x).map(f64::from_le_bytes)),
            TypedBuilder::Numeric(b) => scalar!(b, bytes, numeric),
            TypedBuilder::Text(b) => scalar!(b, bytes, utf8),
            TypedBuilder::Bytea(b) => scalar!(b, bytes, Ok::<_, Error>),
            TypedBuilder::Date(b) => scalar!(b, bytes, |x| fixed(x).map(i32::from_le_bytes)),
            TypedBuilder::Time(b) => scalar!(b, bytes, |x| fixed(x).map(i64::from_le_bytes)),
            TypedBuilder::Timestamp(b) => scalar!(b, bytes, |x| fixed(x).map(i64::from_le_bytes)),
            TypedBuilder::Interval(b) => scalar!(b, bytes, |x| utf8(x).and_then(interval)),
            TypedBuilder::List { item, ends, nulls, .. } => {
                let mut count = 0i32;
                let mut rest = bytes.unwrap_or_default();
                while let Some(element) = next_element(&mut rest)? {
                    item.push(element)?;
                    count += 1;
                }
                let end = ends.last().and_then(|end| end.checked_add(count)).ok_or_else(|| corrupt("array size"))?;
                ends.push(end);
                nulls.append(bytes.is_some());
            }
        }
        Ok(())
    }

    fn finish(&mut self) -> Result<ArrayRef> {
        Ok(match self {
            TypedBuilder::Bool(b) => Arc::new(b.finish()),
            TypedBuilder::Int2(b) => Arc::new(b.finish()),
            TypedBuilder::Int4(b) => Arc::new(b.finish()),
            TypedBuilder::Int8(b) => Arc::new(b.finish()),
            TypedBuilder::Float4(b) => Arc::new(b.finish()),
            TypedBuilder::Float8(b) => Arc::new(b.finish()),
            TypedBuilder::Numeric(b) => Arc::new(b.finish()),
            TypedBuilder::Text(b) => Arc::new(b.finish()),
            TypedBuilder::Bytea(b) => Arc::new(b.finish()),
            TypedBuilder::Date(b) => Arc::new(b.finish()),
            TypedBuilder::Time(b) => Arc::new(b.finish()),
            TypedBuilder::Timestamp(b) => Arc::new(b.finish()),
            TypedBuilder::Interval(b) => Arc::new(b.finish()),
            TypedBuilder::List { field, item, ends, nulls } => {
                let offsets = OffsetBuffer::new(std::mem::replace(ends, vec![0]).into());
                let array = ListArray::try_new(field.clone(), offsets, item.finish()?, nulls.finish())
                    .map_err(|e| Error::internal(e.to_string()))?;
                Arc::new(array)
            }
        })
    }
}
