//! Conversion between Arrow columns and rows of Atoll values.
//!
//! Invariant: converting rows to a batch and back returns the same rows, if each value has its column's type.

use arrow::array::{
    Array, ArrayRef, AsArray, BinaryBuilder, BooleanBuilder, Date32Builder, Decimal128Builder, Float32Builder,
    Float64Builder, Int16Builder, Int32Builder, Int64Builder, IntervalMonthDayNanoBuilder, ListArray, RecordBatch,
    RecordBatchOptions, StringBuilder, Time64MicrosecondBuilder, TimestampMicrosecondBuilder,
};
use arrow::buffer::{NullBuffer, OffsetBuffer};
use arrow::compute::{CastOptions, cast_with_options};
use arrow::datatypes::{DataType, Date32Type, Decimal128Type, Field, Int32Type, Int64Type, Schema, SchemaRef};
use atoll_model::{Error, ErrorKind, Result, Row, SqlType, Value, jsonb};
use datafusion_common::ScalarValue;
use std::sync::Arc;

/// Converts a batch to rows, reading each column as the corresponding type in `types`. Columns of another Arrow type
/// are cast first.
///
/// # Errors
/// `CannotCoerce` if a column cannot be read as its type.
pub fn from_batch(batch: &RecordBatch, types: &[SqlType]) -> Result<Vec<Row>> {
    from_columns(batch.columns().iter().zip(types).map(Some), batch.num_rows())
}

/// Like [`from_batch`], for columns of `count` values each. An absent column is NULL in all rows.
pub(crate) fn from_columns<'a>(
    columns: impl Iterator<Item = Option<(&'a ArrayRef, &'a SqlType)>>,
    count: usize,
) -> Result<Vec<Row>> {
    /// Rows are filled column by column, in groups that fit in the processor's cache.
    const GROUP_ROWS: usize = 64;
    let cast = |(array, ty): (&ArrayRef, &'a SqlType)| cast_to_sql_type(array, ty).map(|array| (array, ty));
    let columns = columns.map(|column| column.map(cast).transpose()).collect::<Result<Vec<_>>>()?;
    let mut rows: Vec<Row> = Vec::with_capacity(count);
    for first in (0..count).step_by(GROUP_ROWS) {
        rows.resize_with(count.min(first + GROUP_ROWS), || Vec::with_capacity(columns.len()));
        for column in &columns {
            match column {
                Some((array, ty)) => push_column(array, ty, first, &mut rows[first..])?,
                None => rows[first..].iter_mut().for_each(|row| row.push(Value::Null)),
            }
        }
    }
    Ok(rows)
}

/// Appends one element to each row, starting with the element `first` of an array that has the Arrow type for `ty`.
fn push_column(array: &ArrayRef, ty: &SqlType, first: usize, rows: &mut [Row]) -> Result<()> {
    macro_rules! push {
        ($typed:expr, $convert:expr) => {{
            let typed = $typed;
            let convert = $convert;
            for (row, index) in rows.iter_mut().zip(first..) {
                row.push(if typed.is_null(index) { Value::Null } else { convert(typed.value(index)) });
            }
        }};
    }
    match ty {
        SqlType::Int4 => push!(array.as_primitive::<Int32Type>(), Value::Int4),
        SqlType::Int8 => push!(array.as_primitive::<Int64Type>(), Value::Int8),
        SqlType::Date => push!(array.as_primitive::<Date32Type>(), Value::Date),
        SqlType::Numeric(Some((_, scale))) => {
            push!(array.as_primitive::<Decimal128Type>(), |unscaled| Value::Numeric(unscaled, *scale))
        }
        SqlType::Text | SqlType::Varchar(_) | SqlType::Char(_) => {
            push!(array.as_string::<i32>(), |text: &str| Value::Text(text.to_owned()))
        }
        _ => {
            for (row, index) in rows.iter_mut().zip(first..) {
                row.push(read(array, index, ty)?);
            }
        }
    }
    Ok(())
}

/// Converts a count to a `bigint` value, saturating at its maximum.
pub fn number(n: u64) -> Value {
    Value::Int8(i64::try_from(n).unwrap_or(i64::MAX))
}

/// Reads one element of an array as the given SQL type.
///
/// # Errors
/// `CannotCoerce`.
pub fn value_at(array: &ArrayRef, index: usize, ty: &SqlType) -> Result<Value> {
    read(&cast_to_sql_type(array, ty)?, index, ty)
}

/// Casts an array to the Arrow type that represents a SQL type. A `jsonb` value becomes its text.
///
/// # Errors
/// `CannotCoerce`, or `DataCorrupted` for a damaged `jsonb` value.
pub fn cast_to_sql_type(column: &ArrayRef, ty: &SqlType) -> Result<ArrayRef> {
    let target = ty.arrow();
    if ty.is_jsonb() {
        return jsonb_texts(&cast_to_sql_type(column, &SqlType::Text)?);
    }
    if *column.data_type() == target || matches!(ty, SqlType::Array(_)) {
        return Ok(column.clone());
    }
    // With `safe: true`, values that cannot be cast would become NULL instead of raising an error.
    let options = CastOptions { safe: false, ..CastOptions::default() };
    cast_with_options(column, &target, &options)
        .map_err(|e| Error::new(ErrorKind::CannotCoerce, format!("cannot read {} as {ty}: {e}", column.data_type())))
}

/// Replaces the values in the [binary form](atoll_model::jsonb) of `jsonb` with their text.
pub(crate) fn jsonb_texts(column: &ArrayRef) -> Result<ArrayRef> {
    let values = column.as_string_opt::<i32>();
    let values = values.filter(|values| values.iter().flatten().any(|value| jsonb::is_binary(value.as_bytes())));
    let Some(values) = values else { return Ok(column.clone()) };
    let offsets = values.value_offsets();
    let mut texts = StringBuilder::with_capacity(values.len(), (offsets[values.len()] - offsets[0]) as usize);
    for value in values {
        texts.append_option(value.map(jsonb::text_of).transpose()?);
    }
    Ok(Arc::new(texts.finish()))
}

/// Reads one element of an array that has the Arrow type for `ty`.
pub fn read(array: &ArrayRef, index: usize, ty: &SqlType) -> Result<Value> {
    match ty {
        // The elements' Arrow type may differ from the one for the declared item type.
        SqlType::Array(item) if !array.is_null(index) => {
            let list = array.as_list_opt::<i32>().ok_or_else(|| {
                Error::new(ErrorKind::CannotCoerce, format!("cannot read {} as {ty}", array.data_type()))
            })?;
            let items = cast_to_sql_type(&list.value(index), item)?;
            Ok(Value::Array((0..items.len()).map(|i| read(&items, i, item)).collect::<Result<_>>()?))
        }
        _ => atoll_ports::rows::value_at(array, index, ty),
    }
}

/// Returns an Arrow schema for the given column names and types.
pub fn schema_of<'a>(columns: impl IntoIterator<Item = (&'a str, &'a SqlType)>) -> SchemaRef {
    Arc::new(Schema::new(columns.into_iter().map(|(name, ty)| ty.field(name, true)).collect::<Vec<Field>>()))
}

/// Converts rows to a batch. `schema` must be the result of [`schema_of`] for the same types.
///
/// # Errors
/// `Internal` if a value does not have its column's type.
pub fn to_batch(schema: &SchemaRef, types: &[SqlType], rows: &[impl AsRef<[Value]>]) -> Result<RecordBatch> {
    let columns = types
        .iter()
        .enumerate()
        .map(|(index, ty)| build(ty, rows.len(), rows.iter().map(|r| &r.as_ref()[index])))
        .collect::<Result<Vec<_>>>()?;
    let options = RecordBatchOptions::new().with_row_count(Some(rows.len()));
    RecordBatch::try_new_with_options(schema.clone(), columns, &options)
        .map_err(|e| Error::internal(format!("rows do not match their schema: {e}")))
}

/// Builds an array from `len` values of a type.
pub fn build<'a>(ty: &SqlType, len: usize, values: impl Iterator<Item = &'a Value>) -> Result<ArrayRef> {
    macro_rules! with {
        ($builder:expr, $($variant:ident)|+) => {{
            let mut builder = $builder;
            for value in values {
                match value {
                    $(Value::$variant(v) => builder.append_value(v.clone()),)+
                    Value::Null => builder.append_null(),
                    other => return Err(mismatch(ty, other)),
                }
            }
            Arc::new(builder.finish()) as ArrayRef
        }};
    }
    Ok(match ty {
        SqlType::Bool => with!(BooleanBuilder::with_capacity(len), Bool),
        SqlType::Int2 => with!(Int16Builder::with_capacity(len), Int2),
        SqlType::Int4 => with!(Int32Builder::with_capacity(len), Int4),
        SqlType::Int8 => with!(Int64Builder::with_capacity(len), Int8),
        SqlType::Float4 => with!(Float32Builder::with_capacity(len), Float4),
        SqlType::Float8 => with!(Float64Builder::with_capacity(len), Float8),
        SqlType::Numeric(_) => {
            let mut builder = Decimal128Builder::with_capacity(len).with_data_type(ty.arrow());
            for value in values {
                match value {
                    Value::Numeric(v, _) => builder.append_value(*v),
                    Value::Null => builder.append_null(),
                    other => return Err(mismatch(ty, other)),
                }
            }
            Arc::new(builder.finish())
        }
        SqlType::Text
        | SqlType::Varchar(_)
        | SqlType::Char(_)
        | SqlType::Uuid
        | SqlType::Json
        | SqlType::Jsonb
        | SqlType::Inet => with!(StringBuilder::new(), Text),
        SqlType::Exact(_) => {
            let mut builder = StringBuilder::new();
            for value in values {
                match value {
                    Value::Exact(exact) => builder.append_value(exact.text()),
                    Value::Null => builder.append_null(),
                    other => return Err(mismatch(ty, other)),
                }
            }
            Arc::new(builder.finish())
        }
        SqlType::Bytea => with!(BinaryBuilder::new(), Bytea),
        SqlType::Date => with!(Date32Builder::with_capacity(len), Date),
        SqlType::Time(_) => with!(Time64MicrosecondBuilder::with_capacity(len), Time),
        SqlType::Timestamp(_) => with!(TimestampMicrosecondBuilder::with_capacity(len), Timestamp | TimestampTz),
        SqlType::TimestampTz(_) => {
            with!(TimestampMicrosecondBuilder::with_capacity(len).with_timezone("UTC"), TimestampTz | Timestamp)
        }
        SqlType::Interval => {
            let mut builder = IntervalMonthDayNanoBuilder::with_capacity(len);
            for value in values {
                match value {
                    Value::Text(span) => builder.append_value(atoll_ports::rows::interval(span)?),
                    Value::Null => builder.append_null(),
                    other => return Err(mismatch(ty, other)),
                }
            }
            Arc::new(builder.finish())
        }
        SqlType::Array(item) => {
            let mut items: Vec<&Value> = vec![];
            let mut lengths = vec![];
            let mut valid = vec![];
            for value in values {
                match value {
                    Value::Array(v) => {
                        items.extend(v);
                        lengths.push(v.len());
                        valid.push(true);
                    }
                    Value::Null => {
                        lengths.push(0);
                        valid.push(false);
                    }
                    other => return Err(mismatch(ty, other)),
                }
            }
            let DataType::List(field) = ty.arrow() else {
                return Err(Error::internal("array type is not represented as an Arrow list"));
            };
            let inner = build(item, items.len(), items.into_iter())?;
            Arc::new(
                ListArray::try_new(field, OffsetBuffer::from_lengths(lengths), inner, Some(NullBuffer::from(valid)))
                    .map_err(|e| Error::internal(format!("could not build array value: {e}")))?,
            )
        }
    })
}

fn mismatch(ty: &SqlType, value: &Value) -> Error {
    Error::internal(format!("column of type {ty} has a value of another type: {value:?}"))
}

/// Converts a value to a DataFusion scalar of the given SQL type.
///
/// # Errors
/// `Internal` if the value does not have that type.
pub(crate) fn to_scalar(ty: &SqlType, value: &Value) -> Result<ScalarValue> {
    let array = build(ty, 1, std::iter::once(value))?;
    ScalarValue::try_from_array(&array, 0)
        .map_err(|e| Error::internal(format!("could not convert value to scalar: {e}")))
}
