//! Converts values between types that differ only in representation or precision.

use crate::rounding::{round_time, round_timestamp};
use crate::{ExactType, Result, SqlType, Value, text};

impl Value {
    /// Converts a value between an exact type and its base type, in either direction. Returns `None` if `to` has no
    /// equal value. If neither type is exact, the value is unchanged.
    pub fn convert_exact(&self, from: &SqlType, to: &SqlType) -> Option<Value> {
        if self.is_null() || from == to || !(from.is_exact() || to.is_exact()) {
            return Some(self.clone());
        }
        let converted = text::parse(to, &text::to_text(from, self)).ok()?;
        (converted.matches(self) && converted.fits_arrow(to)).then_some(converted)
    }

    /// Returns false for an interval that Arrow's nanoseconds cannot hold.
    fn fits_arrow(&self, ty: &SqlType) -> bool {
        match (ty, self) {
            (SqlType::Interval, Value::Text(span)) => {
                text::parse_interval(span).and_then(text::Interval::nanos).is_ok()
            }
            (SqlType::Array(item), Value::Array(items)) => items.iter().all(|value| value.fits_arrow(item)),
            _ => true,
        }
    }
}

/// Rounds a time or timestamp, or an array of them, to the precision of `ty`. Other values are returned unchanged.
///
/// # Errors
/// As [`round_timestamp`].
pub fn round_seconds(ty: &SqlType, value: Value) -> Result<Value> {
    Ok(match (ty, value) {
        (SqlType::Time(digits), Value::Time(t)) => Value::Time(round_time(t, *digits)),
        (SqlType::Timestamp(digits), Value::Timestamp(t)) => Value::Timestamp(round_timestamp(t, *digits)?),
        (SqlType::TimestampTz(digits), Value::TimestampTz(t)) => Value::TimestampTz(round_timestamp(t, *digits)?),
        (SqlType::Array(item), Value::Array(items)) if item.second_digits().is_some() => {
            Value::Array(items.into_iter().map(|v| round_seconds(item, v)).collect::<Result<_>>()?)
        }
        (SqlType::Exact(ExactType::Array(item)), Value::Exact(array)) if item.second_digits().is_some() => {
            text::parse(ty, array.text())?
        }
        (_, other) => other,
    })
}
