//! Column builders that parse the text of COPY fields.
//!
//! Invariant: between rows, all builders of a decoder have the same length.

use arrow_array::builder::{
    ArrayBuilder, BinaryBuilder, BooleanBuilder, Date32Builder, Decimal128Builder, Float32Builder, Float64Builder,
    Int16Builder, Int32Builder, Int64Builder, IntervalMonthDayNanoBuilder, StringBuilder, Time64MicrosecondBuilder,
    TimestampMicrosecondBuilder,
};
use arrow_array::{Array, ArrayRef, ListArray};
use arrow_buffer::{NullBufferBuilder, OffsetBuffer, ScalarBuffer};
use arrow_schema::{DataType, Field};
use atoll_model::text;
use atoll_model::{Error, ErrorKind, Result, SqlType, Value, Zone, round_time, round_timestamp};
use std::sync::Arc;

/// A builder for one column.
pub(super) enum Builder {
    Bool(BooleanBuilder),
    Int2(Int16Builder),
    Int4(Int32Builder),
    Int8(Int64Builder),
    Float4(Float32Builder),
    Float8(Float64Builder),
    Numeric(Decimal128Builder, Option<(u8, i8)>),
    /// Any type that is stored as text. Its values may need validation or canonicalization.
    Text(StringBuilder, SqlType),
    Bytea(BinaryBuilder),
    Date(Date32Builder),
    /// A time, with the type's fractional second precision. The timestamp variants also hold their precision.
    Time(Time64MicrosecondBuilder, Option<u8>),
    Timestamp(TimestampMicrosecondBuilder, Option<u8>),
    TimestampTz(TimestampMicrosecondBuilder, Option<u8>),
    Interval(IntervalMonthDayNanoBuilder),
    List {
        item: SqlType,
        items: Box<Builder>,
        offsets: Vec<i32>,
        nulls: NullBufferBuilder,
    },
}

macro_rules! each {
    ($self:expr, $b:ident => $body:expr, list($items:ident, $offsets:ident, $nulls:ident) => $list:expr) => {
        match $self {
            Builder::Bool($b) => $body,
            Builder::Int2($b) => $body,
            Builder::Int4($b) => $body,
            Builder::Int8($b) => $body,
            Builder::Float4($b) => $body,
            Builder::Float8($b) => $body,
            Builder::Numeric($b, _) => $body,
            Builder::Text($b, _) => $body,
            Builder::Bytea($b) => $body,
            Builder::Date($b) => $body,
            Builder::Time($b, _) => $body,
            Builder::Timestamp($b, _) => $body,
            Builder::TimestampTz($b, _) => $body,
            Builder::Interval($b) => $body,
            Builder::List { items: $items, offsets: $offsets, nulls: $nulls, .. } => $list,
        }
    };
}

impl Builder {
    /// Creates an empty builder for the given type.
    pub(super) fn new(ty: &SqlType) -> Builder {
        match ty {
            SqlType::Bool => Builder::Bool(BooleanBuilder::new()),
            SqlType::Int2 => Builder::Int2(Int16Builder::new()),
            SqlType::Int4 => Builder::Int4(Int32Builder::new()),
            SqlType::Int8 => Builder::Int8(Int64Builder::new()),
            SqlType::Float4 => Builder::Float4(Float32Builder::new()),
            SqlType::Float8 => Builder::Float8(Float64Builder::new()),
            SqlType::Numeric(limits) => Builder::Numeric(Decimal128Builder::new().with_data_type(ty.arrow()), *limits),
            SqlType::Text
            | SqlType::Varchar(_)
            | SqlType::Char(_)
            | SqlType::Uuid
            | SqlType::Json
            | SqlType::Jsonb
            | SqlType::Inet
            | SqlType::Exact(_) => Builder::Text(StringBuilder::new(), ty.clone()),
            SqlType::Bytea => Builder::Bytea(BinaryBuilder::new()),
            SqlType::Date => Builder::Date(Date32Builder::new()),
            SqlType::Time(digits) => Builder::Time(Time64MicrosecondBuilder::new(), *digits),
            SqlType::Timestamp(digits) => Builder::Timestamp(TimestampMicrosecondBuilder::new(), *digits),
            SqlType::TimestampTz(digits) => {
                Builder::TimestampTz(TimestampMicrosecondBuilder::new().with_data_type(ty.arrow()), *digits)
            }
            SqlType::Interval => Builder::Interval(IntervalMonthDayNanoBuilder::new()),
            SqlType::Array(item) => Builder::List {
                item: item.as_ref().clone(),
                items: Box::new(Builder::new(item)),
                offsets: vec![0],
                nulls: NullBufferBuilder::new(0),
            },
        }
    }

    pub(super) fn push_null(&mut self) {
        each!(self, b => b.append_null(), list(_items, offsets, nulls) => {
            offsets.push(offsets.last().copied().unwrap_or_default());
            nulls.append_null();
        });
    }

    /// Parses and appends a field, using the session's time zone.
    ///
    /// # Errors
    /// The errors of [`text::parse`] for the type.
    #[inline]
    pub(super) fn push_text(&mut self, field: &str, zone: &Zone) -> Result<()> {
        match self {
            Builder::Bool(b) => b.append_value(text::parse_bool(field)?),
            Builder::Int2(b) => b.append_value(text::parse_i16(field)?),
            Builder::Int4(b) => b.append_value(text::parse_i32(field)?),
            Builder::Int8(b) => b.append_value(text::parse_i64(field)?),
            Builder::Float4(b) => b.append_value(text::parse_f32(field)?),
            Builder::Float8(b) => b.append_value(text::parse_f64(field)?),
            Builder::Numeric(b, limits) => b.append_value(text::parse_numeric(field, *limits)?.0),
            Builder::Text(b, SqlType::Text) => b.append_value(field),
            Builder::Text(b, ty) => match text::parse_in(ty, field, zone)? {
                Value::Exact(exact) => b.append_value(exact.text()),
                Value::Text(canonical) => b.append_value(canonical),
                other => return Err(Error::internal(format!("value of type {ty} was parsed as {other:?}"))),
            },
            Builder::Bytea(b) => b.append_value(text::parse_bytea(field)?),
            Builder::Date(b) => b.append_value(text::parse_date(field, zone)?),
            Builder::Time(b, digits) => b.append_value(round_time(text::parse_time(field, zone)?, *digits)),
            Builder::Timestamp(b, digits) => {
                b.append_value(round_timestamp(text::parse_timestamp(field, zone)?, *digits)?);
            }
            Builder::TimestampTz(b, digits) => {
                b.append_value(round_timestamp(text::parse_timestamptz(field, zone)?, *digits)?);
            }
            Builder::Interval(b) => b.append_value(atoll_ports::rows::interval(field)?),
            Builder::List { item, items, offsets, nulls } => {
                push_items(items, text::parse_array(item, field, zone)?, offsets)?;
                nulls.append_non_null();
            }
        }
        Ok(())
    }

    /// Appends a value of the column's type, or an array element.
    ///
    /// # Errors
    /// `Internal` if the value has another type.
    pub(super) fn push_value(&mut self, value: Value) -> Result<()> {
        match (self, value) {
            (builder, Value::Null) => builder.push_null(),
            (Builder::Bool(b), Value::Bool(v)) => b.append_value(v),
            (Builder::Int2(b), Value::Int2(v)) => b.append_value(v),
            (Builder::Int4(b), Value::Int4(v)) => b.append_value(v),
            (Builder::Int8(b), Value::Int8(v)) => b.append_value(v),
            (Builder::Float4(b), Value::Float4(v)) => b.append_value(v),
            (Builder::Float8(b), Value::Float8(v)) => b.append_value(v),
            (Builder::Numeric(b, _), Value::Numeric(v, _)) => b.append_value(v),
            (Builder::Text(b, _), Value::Text(v)) => b.append_value(v),
            (Builder::Text(b, _), Value::Exact(v)) => b.append_value(v.text()),
            (Builder::Bytea(b), Value::Bytea(v)) => b.append_value(v),
            (Builder::Date(b), Value::Date(v)) => b.append_value(v),
            (Builder::Time(b, _), Value::Time(v)) => b.append_value(v),
            (Builder::Timestamp(b, _), Value::Timestamp(v)) => b.append_value(v),
            (Builder::TimestampTz(b, _), Value::TimestampTz(v)) => b.append_value(v),
            (Builder::Interval(b), Value::Text(v)) => b.append_value(atoll_ports::rows::interval(&v)?),
            (Builder::List { items, offsets, nulls, .. }, Value::Array(values)) => {
                push_items(items, values, offsets)?;
                nulls.append_non_null();
            }
            (_, other) => {
                return Err(Error::internal(format!("value {other:?} does not match the type of its column")));
            }
        }
        Ok(())
    }

    /// Returns the size of a text column. It can far exceed that of the input, as for the number `1e100000`.
    pub(super) fn text_bytes(&self) -> usize {
        match self {
            Builder::Text(b, _) => b.values_slice().len(),
            _ => 0,
        }
    }

    fn len(&self) -> usize {
        each!(self, b => ArrayBuilder::len(b), list(_items, offsets, _nulls) => offsets.len() - 1)
    }

    /// Builds the array and resets the builder.
    pub(super) fn finish(&mut self) -> ArrayRef {
        each!(self, b => Arc::new(b.finish()), list(items, offsets, nulls) => {
            let values = items.finish();
            let offsets = OffsetBuffer::new(ScalarBuffer::from(std::mem::replace(offsets, vec![0])));
            let field = Field::new("item", item_data_type(&values), true);
            Arc::new(ListArray::new(Arc::new(field), offsets, values, nulls.finish()))
        })
    }
}

fn item_data_type(values: &ArrayRef) -> DataType {
    values.data_type().clone()
}

fn push_items(items: &mut Builder, values: Vec<Value>, offsets: &mut Vec<i32>) -> Result<()> {
    for value in values {
        items.push_value(value)?;
    }
    let end = i32::try_from(items.len())
        .map_err(|_| Error::new(ErrorKind::ProgramLimit, "too many array elements in one batch"))?;
    offsets.push(end);
    Ok(())
}
