//! Writes the rows of a result as a Parquet file.
//!
//! Invariant: the file's schema depends only on the types of the columns, and its values on no setting of the session.
//! At most one row group is held in memory.

use super::{Annotation, UNCONSTRAINED_DECIMAL, annotate};
use crate::cells::{Cell, Column, item_type};
use crate::copy::builder::Builder;
use crate::encode::{write_binary, write_text};
use arrow_array::{Array, ArrayRef, RecordBatch};
use arrow_schema::{DataType, Field, Schema, SchemaRef};
use atoll_model::memory::Reservation;
use atoll_model::text::{self, ArrayValue};
use atoll_model::{Error, ErrorKind, Result, SqlType, Value, Zone};
use atoll_ports::copy::Compression;
use atoll_ports::session::ResultColumn;
use bytes::Buf as _;
use parquet::arrow::arrow_writer::ArrowWriterOptions;
use parquet::arrow::{ArrowSchemaConverter, ArrowWriter};
use parquet::basic::{self, ConvertedType, GzipLevel, LogicalType, ZstdLevel};
use parquet::file::properties::{EnabledStatistics, WriterProperties};
use std::fmt::Display;
use std::sync::Arc;

/// The memory at which a row group is written.
const ROW_GROUP_BYTES: usize = 32 << 20;
/// The OID of `box[]`, the only array type whose elements are not separated by commas. It is written as text.
const BOX_ARRAY_OID: u32 = 1020;

pub(in crate::copy) struct ParquetWriter {
    writer: ArrowWriter<Vec<u8>>,
    schema: SchemaRef,
    types: Vec<SqlType>,
    memory: Reservation,
}

impl ParquetWriter {
    pub(in crate::copy) fn new(columns: &[ResultColumn], compression: Compression) -> Result<Self> {
        let mut types = Vec::new();
        let mut fields = Vec::<Field>::new();
        for ResultColumn { name, ty, codec, .. } in columns {
            if fields.iter().any(|field| field.name() == name) {
                let message = format!("column \"{name}\" specified more than once");
                return Err(Error::new(ErrorKind::DuplicateColumn, message));
            }
            let has_boxes = codec.as_ref().is_some_and(|codec| codec.oid() == BOX_ARRAY_OID);
            let ty = if has_boxes { SqlType::Text } else { ty.base() };
            fields.push(Field::new(name, file_type(&ty), true));
            types.push(ty);
        }
        let schema = Arc::new(Schema::new(fields));
        let plain = ArrowSchemaConverter::new().convert(&schema).map_err(failed)?;
        let properties = WriterProperties::builder()
            .set_compression(match compression {
                Compression::None => basic::Compression::UNCOMPRESSED,
                Compression::Gzip => basic::Compression::GZIP(GzipLevel::default()),
                Compression::Zstd => basic::Compression::ZSTD(ZstdLevel::default()),
                Compression::Snappy => basic::Compression::SNAPPY,
            })
            // The indexes of all pages would stay in memory until the end.
            .set_statistics_enabled(EnabledStatistics::Chunk)
            .set_offset_index_disabled(true);
        let options = ArrowWriterOptions::new()
            .with_properties(properties.build())
            .with_skip_arrow_metadata(true)
            .with_parquet_schema(annotate(&plain, &mut types.iter().map(annotation)).map_err(failed)?);
        let writer = ArrowWriter::try_new_with_options(Vec::new(), schema.clone(), options).map_err(failed)?;
        Ok(ParquetWriter { writer, schema, types, memory: Reservation::default() })
    }

    /// Adds rows, and returns the next bytes of the file.
    pub(in crate::copy) fn write(&mut self, batch: &RecordBatch) -> Result<Vec<u8>> {
        let mut arrays = Vec::new();
        for ((array, ty), field) in batch.columns().iter().zip(&self.types).zip(self.schema.fields()) {
            let context = |error: Error| error.context(format!("could not write column \"{}\"", field.name()));
            arrays.push(convert(array, ty, field.data_type()).map_err(context)?);
        }
        self.writer.write(&RecordBatch::try_new(self.schema.clone(), arrays).map_err(failed)?).map_err(failed)?;
        // A row group is copied when it is written.
        self.memory.try_resize(2 * self.writer.memory_size())?;
        if self.writer.memory_size() >= ROW_GROUP_BYTES {
            self.writer.flush().map_err(failed)?;
        }
        Ok(std::mem::take(self.writer.inner_mut()))
    }

    /// Returns the rest of the file.
    pub(in crate::copy) fn finish(self) -> Result<Vec<u8>> {
        self.writer.into_inner().map_err(failed)
    }
}

fn failed(cause: impl Display) -> Error {
    Error::internal(format!("could not write Parquet file: {cause}"))
}

/// Returns the type of the results of [`file_value`].
fn value_type(ty: &SqlType) -> SqlType {
    match ty {
        SqlType::Array(item) => SqlType::Array(Box::new(value_type(item))),
        SqlType::Numeric(None) => SqlType::Numeric(Some(UNCONSTRAINED_DECIMAL)),
        SqlType::Uuid | SqlType::Interval => SqlType::Bytea,
        _ if ty.has_text_values() => SqlType::Text,
        _ => ty.clone(),
    }
}

fn file_type(ty: &SqlType) -> DataType {
    match ty {
        SqlType::Array(item) => DataType::List(Arc::new(Field::new("element", file_type(item), true))),
        SqlType::Uuid => DataType::FixedSizeBinary(16),
        SqlType::Interval => DataType::FixedSizeBinary(12),
        _ => value_type(ty).arrow(),
    }
}

fn annotation(ty: &SqlType) -> Option<Annotation> {
    match item_type(ty) {
        SqlType::Uuid => Some((ConvertedType::NONE, Some(LogicalType::Uuid))),
        SqlType::Json | SqlType::Jsonb => Some((ConvertedType::JSON, Some(LogicalType::Json))),
        SqlType::Interval => Some((ConvertedType::INTERVAL, None)),
        _ => None,
    }
}

fn convert(array: &ArrayRef, ty: &SqlType, to: &DataType) -> Result<ArrayRef> {
    let is_plain = to.is_numeric() || matches!(ty, SqlType::Text | SqlType::Varchar(_) | SqlType::Bytea);
    if is_plain && array.data_type() == to {
        return Ok(array.clone());
    }
    let column = Column::new(array)?;
    let mut builder = Builder::new(&value_type(ty));
    for row in 0..array.len() {
        builder.push_value(file_value(ty, column.cell(row))?)?;
    }
    arrow_cast::cast(&builder.finish(), to).map_err(failed)
}

/// Converts a value, which may be given as its text.
fn file_value(ty: &SqlType, cell: Cell<'_>) -> Result<Value> {
    Ok(match (ty, cell) {
        (_, Cell::Null) => Value::Null,
        (SqlType::Array(item), Cell::List(items)) => {
            Value::Array(items.iter().map(|cell| file_value(item, cell)).collect::<Result<_>>()?)
        }
        (SqlType::Array(_), Cell::Text(literal)) => {
            let ArrayValue { dimensions, elements } = ArrayValue::parse(&SqlType::Text, literal, &Zone::UTC)?;
            if !matches!(dimensions.as_slice(), [] | [(1, _)]) {
                return Err(unsupported_array());
            }
            let list = Value::Array(elements);
            file_value(ty, Cell::from(&list))?
        }
        (_, Cell::List(_)) => return Err(unsupported_array()),
        (SqlType::Numeric(limits), _) => decimal(&text_of(ty, cell)?, limits.unwrap_or(UNCONSTRAINED_DECIMAL))?,
        (SqlType::Uuid | SqlType::Interval, _) => {
            let mut bytes = Vec::new();
            write_binary(ty, cell, &Zone::UTC, &mut bytes)?;
            Value::Bytea(if *ty == SqlType::Uuid { bytes } else { interval(&bytes)? })
        }
        _ if ty.has_text_values() => Value::Text(text_of(ty, cell)?),
        (_, Cell::Text(literal)) => {
            let parsed = text::parse_in(ty, literal, &Zone::UTC)?;
            file_value(ty, Cell::from(&parsed))?
        }
        // DuckDB's negative infinity is the negated maximum.
        (SqlType::Date, Cell::Date(days)) => Value::Date(days.max(-i32::MAX)),
        (SqlType::Timestamp(_), Cell::Timestamp(micros)) => Value::Timestamp(micros.max(-i64::MAX)),
        (SqlType::TimestampTz(_), Cell::Timestamp(micros)) => Value::TimestampTz(micros.max(-i64::MAX)),
        _ => text::parse(ty, &text_of(ty, cell)?)?,
    })
}

fn text_of(ty: &SqlType, cell: Cell<'_>) -> Result<String> {
    let mut bytes = Vec::new();
    write_text(ty, cell, &Zone::UTC, &mut bytes);
    String::from_utf8(bytes).map_err(failed)
}

fn unsupported_array() -> Error {
    Error::unsupported("a Parquet list must have one dimension that starts at 1").hint("Cast the column to text.")
}

fn decimal(literal: &str, (precision, scale): (u8, i8)) -> Result<Value> {
    let digits = literal.split_once('.').map_or(0, |(_, fraction)| fraction.trim_end_matches('0').len());
    if let Ok((unscaled, _)) = text::parse_numeric(literal, Some((precision, scale)))
        && digits <= usize::from(scale.unsigned_abs())
    {
        return Ok(Value::Numeric(unscaled, scale));
    }
    let message = format!("value {literal:.100} does not fit Parquet type DECIMAL({precision},{scale})");
    Err(Error::new(ErrorKind::NumericOutOfRange, message)
        .hint("Cast the column to numeric with a precision and a scale, to double precision or to text."))
}

/// Converts PostgreSQL's binary format to Parquet's unsigned months, days and milliseconds.
fn interval(mut binary: &[u8]) -> Result<Vec<u8>> {
    let micros = binary.get_i64();
    let days = binary.get_i32();
    let months = binary.get_i32();
    match (u32::try_from(months), u32::try_from(days), u32::try_from(micros / 1_000), micros % 1_000) {
        (Ok(months), Ok(days), Ok(millis), 0) => Ok([months, days, millis].map(u32::to_le_bytes).concat()),
        _ => Err(Error::new(ErrorKind::IntervalOverflow, "value does not fit Parquet type INTERVAL")
            .detail("That type has no negative fields, no fractions of a millisecond and at most 1193 hours.")
            .hint("Cast the column to text.")),
    }
}
