//! Reads values from Arrow arrays whose type is the standard representation of their SQL type.

use arrow_array::cast::AsArray;
use arrow_array::types::{
    Date32Type, Decimal128Type, Float32Type, Float64Type, Int16Type, Int32Type, Int64Type, IntervalMonthDayNano,
    IntervalMonthDayNanoType, Time64MicrosecondType, TimestampMicrosecondType,
};
use arrow_array::{Array, ArrayRef};
use atoll_model::text::{Interval, parse_interval};
use atoll_model::{Error, Result, SqlType, UNCONSTRAINED_SCALE, Value};

/// Reads one value from an array of the Arrow type [`SqlType::arrow`].
///
/// # Errors
/// `Internal` if the array has a different Arrow type.
pub fn value_at(array: &ArrayRef, index: usize, ty: &SqlType) -> Result<Value> {
    if array.is_null(index) {
        return Ok(Value::Null);
    }
    macro_rules! primitive {
        ($arrow:ty, $variant:ident) => {
            array.as_primitive_opt::<$arrow>().map(|a| Value::$variant(a.value(index)))
        };
    }
    let value = match ty {
        SqlType::Bool => array.as_boolean_opt().map(|a| Value::Bool(a.value(index))),
        SqlType::Int2 => primitive!(Int16Type, Int2),
        SqlType::Int4 => primitive!(Int32Type, Int4),
        SqlType::Int8 => primitive!(Int64Type, Int8),
        SqlType::Float4 => primitive!(Float32Type, Float4),
        SqlType::Float8 => primitive!(Float64Type, Float8),
        SqlType::Numeric(limits) => array
            .as_primitive_opt::<Decimal128Type>()
            .map(|a| Value::Numeric(a.value(index), limits.map_or(UNCONSTRAINED_SCALE, |(_, s)| s))),
        SqlType::Text
        | SqlType::Varchar(_)
        | SqlType::Char(_)
        | SqlType::Uuid
        | SqlType::Json
        | SqlType::Jsonb
        | SqlType::Inet => array.as_string_opt::<i32>().map(|a| Value::Text(a.value(index).to_owned())),
        SqlType::Exact(exact) => array.as_string_opt::<i32>().map(|a| Value::exact(exact, a.value(index).to_owned())),
        SqlType::Bytea => array.as_binary_opt::<i32>().map(|a| Value::Bytea(a.value(index).to_vec())),
        SqlType::Date => primitive!(Date32Type, Date),
        SqlType::Time(_) => primitive!(Time64MicrosecondType, Time),
        SqlType::Timestamp(_) => primitive!(TimestampMicrosecondType, Timestamp),
        SqlType::TimestampTz(_) => primitive!(TimestampMicrosecondType, TimestampTz),
        SqlType::Interval => array.as_primitive_opt::<IntervalMonthDayNanoType>().map(|a| {
            let IntervalMonthDayNano { months, days, nanoseconds } = a.value(index);
            Value::Text(Interval { months, days, micros: nanoseconds / 1000 }.to_string())
        }),
        SqlType::Array(item) => match array.as_list_opt::<i32>() {
            Some(list) => {
                let items = list.value(index);
                Some(Value::Array((0..items.len()).map(|i| value_at(&items, i, item)).collect::<Result<_>>()?))
            }
            None => None,
        },
    };
    value.ok_or_else(|| {
        Error::internal(format!("a column of type {ty} has unexpected Arrow type {}", array.data_type()))
    })
}

/// Converts the text of an interval value to its Arrow representation.
///
/// # Errors
/// 22007 for invalid text, and 22008 if the time part exceeds Arrow's limit of about 292 years.
pub fn interval(text: &str) -> Result<IntervalMonthDayNano> {
    let span = parse_interval(text)?;
    Ok(IntervalMonthDayNano::new(span.months, span.days, span.nanos()?))
}
