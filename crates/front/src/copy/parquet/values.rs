//! Prints the values of a Parquet file in PostgreSQL's input formats.
//!
//! Invariant: the text identifies the value within its type, except that nanoseconds are cut off.

use super::UNCONSTRAINED_DECIMAL;
use super::source::damaged;
use crate::copy::decode::MAX_RECORD;
use crate::params::utf8;
use arrow_array::cast::AsArray;
use arrow_array::types::{Date32Type, Decimal128Type, Decimal256Type, Float32Type, Float64Type, Int64Type, UInt64Type};
use arrow_array::{Array, ArrayRef, ArrowPrimitiveType};
use arrow_buffer::{NullBuffer, OffsetBuffer, ScalarBuffer};
use arrow_schema::{DataType, TimeUnit};
use atoll_model::text::{self, Interval};
use atoll_model::{Error, ErrorKind, Result, Zone};
use parquet::basic::{ConvertedType, LogicalType};
use parquet::schema::types::{ColumnDescPtr, ColumnDescriptor};
use std::ops::Range;

const MICROS_PER_DAY: i64 = 86_400_000_000;
/// The memory that a value takes on its way to a table: its text, and its parsed and stored forms.
const LOADED_VALUE_BYTES: usize = 128;
/// The number of copies of a string on that way. Escapes and hexadecimal digits count as copies.
const STRING_COPIES: usize = 8;

/// The types of table columns that affect how a value is read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ColumnKind {
    /// A list is read as an array. For columns that are not arrays, it is read as JSON.
    Array,
    /// Like [`ColumnKind::Array`], with elements like [`ColumnKind::Text`].
    TextArray,
    /// A string is read as its bytes.
    Bytea,
    /// Bytes are read as a string, because some writers do not mark their strings.
    Text,
    /// Any other type.
    Other,
}

/// The leaves of a schema, in depth-first order.
pub(super) type Leaves<'a> = std::slice::Iter<'a, ColumnDescPtr>;

/// Appends the value in a row, which is not NULL.
type Printer = Box<dyn Fn(usize, &mut Vec<u8>) -> Result<()> + Send>;

/// A column of a batch, or a nested part of one.
pub(super) struct Values {
    nulls: Option<NullBuffer>,
    shape: Shape,
}

enum Shape {
    Scalar { print: Printer, is_json: bool, lengths: Lengths },
    List { offsets: OffsetBuffer<i32>, items: Box<Values>, is_array: bool },
    Struct(Vec<(String, Values)>),
    Map { offsets: OffsetBuffer<i32>, keys: Box<Values>, values: Box<Values> },
}

/// The lengths of the strings or byte arrays in a column.
enum Lengths {
    Fixed(usize),
    /// Arrow's views, whose low 32 bits are a length.
    Views(ScalarBuffer<u128>),
}

impl Lengths {
    fn of(array: &ArrayRef) -> Lengths {
        match array.data_type() {
            DataType::Utf8View => Lengths::Views(array.as_string_view().views().clone()),
            DataType::BinaryView => Lengths::Views(array.as_binary_view().views().clone()),
            DataType::FixedSizeBinary(length) => Lengths::Fixed(length.unsigned_abs() as usize),
            _ => Lengths::Fixed(0),
        }
    }

    fn sum(&self, rows: Range<usize>) -> usize {
        match self {
            Lengths::Fixed(length) => length * rows.len(),
            Lengths::Views(views) => views[rows].iter().map(|view| *view as u32 as usize).sum(),
        }
    }
}

impl Values {
    pub(super) fn new(array: &ArrayRef, kind: ColumnKind, leaves: &mut Leaves<'_>) -> Result<Values> {
        let shape = match array.data_type() {
            DataType::List(_) => {
                let list = array.as_list::<i32>();
                let is_array = matches!(kind, ColumnKind::Array | ColumnKind::TextArray);
                let items = Box::new(Values::new(list.values(), kind, leaves)?);
                Shape::List { offsets: list.offsets().clone(), items, is_array }
            }
            DataType::Struct(fields) => {
                let mut members = Vec::new();
                for (field, column) in fields.iter().zip(array.as_struct().columns()) {
                    members.push((field.name().clone(), Values::new(column, ColumnKind::Other, leaves)?));
                }
                Shape::Struct(members)
            }
            DataType::Map(..) => {
                let map = array.as_map();
                let keys = Box::new(Values::new(map.keys(), ColumnKind::Other, leaves)?);
                let values = Box::new(Values::new(map.values(), ColumnKind::Other, leaves)?);
                Shape::Map { offsets: map.offsets().clone(), keys, values }
            }
            ty => {
                let leaf = leaves.next().ok_or_else(|| damaged("the schema is inconsistent"))?;
                let is_json =
                    ty.is_numeric() || *ty == DataType::Boolean || leaf.converted_type() == ConvertedType::JSON;
                Shape::Scalar { print: scalar_printer(array, kind, leaf)?, is_json, lengths: Lengths::of(array) }
            }
        };
        Ok(Values { nulls: array.logical_nulls(), shape })
    }

    pub(super) fn is_null(&self, row: usize) -> bool {
        self.nulls.as_ref().is_some_and(|nulls| nulls.is_null(row))
    }

    /// Estimates the memory for loading some rows. A dictionary can make it far larger than the batch.
    pub(super) fn load_bytes(&self, rows: Range<usize>) -> usize {
        let count = rows.len();
        let nested = |offsets: &OffsetBuffer<i32>| offsets[rows.start] as usize..offsets[rows.end] as usize;
        let content = match &self.shape {
            Shape::Scalar { lengths, .. } => lengths.sum(rows.clone()).saturating_mul(STRING_COPIES),
            Shape::List { offsets, items, .. } => items.load_bytes(nested(offsets)),
            Shape::Struct(members) => members.iter().fold(0, |sum: usize, (name, values)| {
                sum.saturating_add(count * name.len() * STRING_COPIES).saturating_add(values.load_bytes(rows.clone()))
            }),
            // The text of a key is escaped once more.
            Shape::Map { offsets, keys, values } => {
                keys.load_bytes(nested(offsets)).saturating_mul(2).saturating_add(values.load_bytes(nested(offsets)))
            }
        };
        content.saturating_add(count * LOADED_VALUE_BYTES)
    }

    /// Appends a value that is not NULL.
    pub(super) fn write(&self, row: usize, out: &mut Vec<u8>) -> Result<()> {
        let range = |offsets: &OffsetBuffer<i32>| offsets[row] as usize..offsets[row + 1] as usize;
        match &self.shape {
            Shape::Scalar { print, .. } => print(row, out),
            Shape::List { offsets, items, is_array: true } => {
                write_all(b"{}", range(offsets), out, |item, out| items.write_element(item, out))
            }
            Shape::List { offsets, items, is_array: false } => {
                write_all(b"[]", range(offsets), out, |item, out| items.write_json(item, out))
            }
            Shape::Struct(members) => write_all(b"{}", 0..members.len(), out, |index, out| {
                let (name, values) = &members[index];
                write_json_string(name.as_bytes(), out)?;
                out.push(b':');
                values.write_json(row, out)
            }),
            Shape::Map { offsets, keys, values } => write_all(b"{}", range(offsets), out, |entry, out| {
                write_json_string(&keys.text(entry)?, out)?;
                out.push(b':');
                values.write_json(entry, out)
            }),
        }
    }

    fn text(&self, row: usize) -> Result<Vec<u8>> {
        let mut text = Vec::new();
        self.write(row, &mut text)?;
        Ok(text)
    }

    fn write_element(&self, row: usize, out: &mut Vec<u8>) -> Result<()> {
        match self.shape {
            _ if self.is_null(row) => out.extend_from_slice(b"NULL"),
            Shape::List { .. } => self.write(row, out)?,
            _ => text::write_quoted_element(&self.text(row)?, out),
        }
        Ok(())
    }

    fn write_json(&self, row: usize, out: &mut Vec<u8>) -> Result<()> {
        if self.is_null(row) {
            out.extend_from_slice(b"null");
            return Ok(());
        }
        let start = out.len();
        self.write(row, out)?;
        if matches!(self.shape, Shape::Scalar { is_json: false, .. })
            || matches!(&out[start..], b"NaN" | b"Infinity" | b"-Infinity")
        {
            let text = out.split_off(start);
            write_json_string(&text, out)?;
        }
        Ok(())
    }
}

fn write_all(
    brackets: &[u8; 2],
    items: Range<usize>,
    out: &mut Vec<u8>,
    write: impl Fn(usize, &mut Vec<u8>) -> Result<()>,
) -> Result<()> {
    out.push(brackets[0]);
    for item in items.clone() {
        if item > items.start {
            out.push(b',');
        }
        write(item, out)?;
        check_length(out.len())?;
    }
    out.push(brackets[1]);
    Ok(())
}

/// Checks the length of a row's text.
pub(super) fn check_length(bytes: usize) -> Result<()> {
    if bytes > MAX_RECORD {
        return Err(Error::new(ErrorKind::ProgramLimit, format!("COPY row is longer than {MAX_RECORD} bytes")));
    }
    Ok(())
}

fn write_json_string(text: &[u8], out: &mut Vec<u8>) -> Result<()> {
    serde_json::to_writer(out, utf8(text)?).map_err(damaged)
}

fn scalar_printer(array: &ArrayRef, kind: ColumnKind, leaf: &ColumnDescriptor) -> Result<Printer> {
    let cast = |ty: DataType| arrow_cast::cast(array, &ty).map_err(damaged);
    Ok(match *array.data_type() {
        DataType::Null => infallible(|_, _| {}),
        DataType::Boolean => {
            let array = array.as_boolean().clone();
            infallible(move |row, out| {
                out.extend_from_slice(if array.value(row) { "true" } else { "false" }.as_bytes())
            })
        }
        DataType::UInt64 => primitive::<UInt64Type>(array, text::write_int::<u64>),
        ref ty if ty.is_integer() => primitive::<Int64Type>(&cast(DataType::Int64)?, text::write_int::<i64>),
        DataType::Float16 | DataType::Float32 => primitive::<Float32Type>(&cast(DataType::Float32)?, text::write_f32),
        DataType::Float64 => primitive::<Float64Type>(array, text::write_f64),
        DataType::Decimal32(precision, scale)
        | DataType::Decimal64(precision, scale)
        | DataType::Decimal128(precision, scale) => {
            let digits = ((precision, scale) != UNCONSTRAINED_DECIMAL).then_some(scale);
            let array = cast(DataType::Decimal128(precision, scale))?;
            primitive::<Decimal128Type>(&array, move |value, out| text::write_numeric(value, scale, digits, out))
        }
        DataType::Decimal256(..) => {
            let array = array.as_primitive::<Decimal256Type>().clone();
            infallible(move |row, out| out.extend_from_slice(array.value_as_string(row).as_bytes()))
        }
        DataType::Date32 | DataType::Date64 => primitive::<Date32Type>(&cast(DataType::Date32)?, |days, out| {
            text::write_date(if days == -i32::MAX { text::DATE_NEG_INFINITY } else { days }, &Zone::UTC, out);
        }),
        DataType::Time32(unit) | DataType::Time64(unit) | DataType::Duration(unit) | DataType::Timestamp(unit, _) => {
            let is_utc = matches!(leaf.logical_type_ref(), Some(LogicalType::Time(time)) if time.is_adjusted_to_u_t_c);
            let ty = array.data_type().clone();
            let ticks = cast(DataType::Int64)?.as_primitive::<Int64Type>().clone();
            Box::new(move |row: usize, out: &mut Vec<u8>| write_time(&ty, micros(ticks.value(row), unit), is_utc, out))
        }
        DataType::Utf8View => {
            let array = array.as_string_view().clone();
            let write = bytes_writer(true, kind, leaf);
            infallible(move |row, out| write(array.value(row).as_bytes(), out))
        }
        DataType::BinaryView => {
            let is_string = leaf.converted_type() == ConvertedType::ENUM;
            let array = array.as_binary_view().clone();
            let write = bytes_writer(is_string, kind, leaf);
            infallible(move |row, out| write(array.value(row), out))
        }
        DataType::FixedSizeBinary(_) => {
            let array = array.as_fixed_size_binary().clone();
            let write = bytes_writer(false, kind, leaf);
            infallible(move |row, out| write(array.value(row), out))
        }
        ref ty => return Err(Error::unsupported(format!("type {ty} of column {} is not supported", leaf.path()))),
    })
}

fn infallible(print: impl Fn(usize, &mut Vec<u8>) + Send + 'static) -> Printer {
    Box::new(move |row: usize, out: &mut Vec<u8>| {
        print(row, out);
        Ok(())
    })
}

fn primitive<T: ArrowPrimitiveType>(
    array: &ArrayRef,
    write: impl Fn(T::Native, &mut Vec<u8>) + Send + 'static,
) -> Printer {
    let values = array.as_primitive::<T>().values().clone();
    infallible(move |row, out| write(values[row], out))
}

/// Returns `None` on overflow. As in DuckDB, the largest values of every unit are infinite.
fn micros(ticks: i64, unit: TimeUnit) -> Option<i64> {
    match unit {
        _ if ticks == i64::MAX => Some(text::TIMESTAMP_INFINITY),
        _ if ticks <= -i64::MAX => Some(text::TIMESTAMP_NEG_INFINITY),
        TimeUnit::Second => ticks.checked_mul(1_000_000),
        TimeUnit::Millisecond => ticks.checked_mul(1_000),
        TimeUnit::Microsecond => Some(ticks),
        TimeUnit::Nanosecond => Some(ticks.div_euclid(1_000)),
    }
}

fn write_time(ty: &DataType, micros: Option<i64>, is_utc: bool, out: &mut Vec<u8>) -> Result<()> {
    match (ty, micros) {
        (DataType::Timestamp(_, None), Some(micros)) => text::write_timestamp(micros, &Zone::UTC, out),
        (DataType::Timestamp(..), Some(micros)) => text::write_timestamptz(micros, &Zone::UTC, out),
        (DataType::Duration(_), Some(micros)) if micros != i64::MIN && micros != i64::MAX => {
            text::write_interval(Interval { months: 0, days: 0, micros }, out);
        }
        (_, Some(micros @ 0..=MICROS_PER_DAY)) => {
            text::write_time(micros, out);
            if is_utc {
                out.extend_from_slice(b"+00");
            }
        }
        _ => {
            return Err(Error::new(ErrorKind::DatetimeOverflow, format!("value of Parquet type {ty} is out of range")));
        }
    }
    Ok(())
}

/// The library has checked the declared lengths of UUIDs and intervals.
fn bytes_writer(is_string: bool, kind: ColumnKind, leaf: &ColumnDescriptor) -> fn(&[u8], &mut Vec<u8>) {
    if kind == ColumnKind::Bytea {
        text::write_bytea
    } else if matches!(leaf.logical_type_ref(), Some(LogicalType::Uuid)) {
        write_uuid
    } else if leaf.converted_type() == ConvertedType::INTERVAL {
        write_interval
    } else if is_string || matches!(kind, ColumnKind::Text | ColumnKind::TextArray) {
        write_string
    } else {
        text::write_bytea
    }
}

fn write_string(bytes: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(bytes);
}

fn write_uuid(bytes: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(text::uuid_text(std::array::from_fn(|index| bytes[index])).as_bytes());
}

fn write_interval(bytes: &[u8], out: &mut Vec<u8>) {
    let [months, days, millis] = [0_usize, 1, 2].map(|index| i32::from_le_bytes(bytes.as_chunks::<4>().0[index]));
    text::write_interval(Interval { months, days, micros: i64::from(millis.cast_unsigned()) * 1_000 }, out);
}
