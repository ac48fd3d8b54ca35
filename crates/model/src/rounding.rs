//! Rounds times and timestamps to the fractional-second precision of their type.
//!
//! Invariant: ties round away from zero, as in PostgreSQL's `AdjustTimestampForTypmod` and `AdjustTimeForTypmod`.
//! PostgreSQL's timestamp epoch is 2000-01-01, so ties before that date round to the earlier time. Rounding is
//! idempotent.

use crate::datetime::calendar::POSTGRES_EPOCH_MICROS;
use crate::types::MAX_SECOND_DIGITS;
use crate::value::{TIMESTAMP_INFINITY, TIMESTAMP_NEG_INFINITY};
use crate::{Error, ErrorKind, Result};

/// Rounds a timestamp (microseconds since the Unix epoch) to `digits` fractional digits.
///
/// # Errors
/// `DatetimeOverflow` if rounding up exceeds the maximum timestamp.
pub fn round_timestamp(micros: i64, digits: Option<u8>) -> Result<i64> {
    let is_finite = !matches!(micros, TIMESTAMP_INFINITY | TIMESTAMP_NEG_INFINITY);
    let Some(unit) = rounding_unit(digits).filter(|_| is_finite) else { return Ok(micros) };
    let from_epoch = i128::from(micros) - i128::from(POSTGRES_EPOCH_MICROS);
    i64::try_from(round_to_multiple(from_epoch, unit.into()) + i128::from(POSTGRES_EPOCH_MICROS))
        .map_err(|_| Error::new(ErrorKind::DatetimeOverflow, "timestamp out of range"))
}

/// Rounds a time of day (microseconds since midnight) to `digits` fractional digits. The result is at most 24:00:00.
pub fn round_time(micros: i64, digits: Option<u8>) -> i64 {
    let Some(unit) = rounding_unit(digits) else { return micros };
    // A time is at most one day, so the conversion cannot overflow.
    round_to_multiple(micros.into(), unit.into()).try_into().unwrap_or(micros)
}

/// Returns the rounding unit in microseconds, or `None` if no rounding is needed.
fn rounding_unit(digits: Option<u8>) -> Option<i64> {
    digits.filter(|d| *d < MAX_SECOND_DIGITS).map(|d| 10i64.pow(u32::from(MAX_SECOND_DIGITS - d)))
}

/// Rounds to the nearest multiple of `unit`, with ties away from zero.
fn round_to_multiple(micros: i128, unit: i128) -> i128 {
    (micros + micros.signum() * (unit / 2)) / unit * unit
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{SqlType, Value, round_seconds, text};

    /// The expected values come from PostgreSQL 15.
    #[test]
    fn timestamps_round_as_in_postgresql() -> Result<()> {
        for (text, digits, expected) in [
            ("2024-01-01 00:00:00.5", 0, "2024-01-01 00:00:01"),
            ("2024-01-01 00:00:00.499999", 0, "2024-01-01 00:00:00"),
            ("2024-12-31 23:59:59.9995", 3, "2025-01-01 00:00:00"),
            ("2024-01-01 00:00:00.12345", 4, "2024-01-01 00:00:00.1235"),
            // Before 2000, ties round to the earlier time.
            ("1999-12-31 23:59:59.5", 0, "1999-12-31 23:59:59"),
            ("1999-12-31 23:59:59.500001", 0, "2000-01-01 00:00:00"),
            ("1985-06-07 08:09:10.25", 1, "1985-06-07 08:09:10.2"),
            ("1969-12-31 23:59:59.5", 0, "1969-12-31 23:59:59"),
            ("4714-11-24 00:00:00.5 BC", 0, "4714-11-24 00:00:00 BC"),
            ("infinity", 0, "infinity"),
            ("-Infinity", 3, "-infinity"),
            ("2024-01-01 00:00:00.123456", 6, "2024-01-01 00:00:00.123456"),
        ] {
            let ty = SqlType::Timestamp(Some(digits));
            let rounded = text::parse(&ty, text)?;
            assert_eq!(text::to_text(&ty, &rounded), expected, "{text} in {digits} digits");
            assert_eq!(round_seconds(&ty, rounded.clone())?, rounded);
        }
        Ok(())
    }

    #[test]
    fn times_round_up_to_end_of_day() {
        assert_eq!(round_time(86_399_500_000, Some(0)), 86_400_000_000);
        assert_eq!(round_time(86_399_499_999, Some(0)), 86_399_000_000);
        assert_eq!(round_time(86_400_000_000, Some(2)), 86_400_000_000);
        assert_eq!(round_time(1_234_567, None), 1_234_567);
    }

    #[test]
    fn rounding_overflow_is_an_error() {
        assert_eq!(round_timestamp(i64::MAX - 1, Some(0)).map_err(|e| e.kind()), Err(ErrorKind::DatetimeOverflow));
        assert_eq!(round_timestamp(i64::MAX, Some(6)).ok(), Some(i64::MAX));
        assert_eq!(round_timestamp(i64::MIN, Some(6)).ok(), Some(i64::MIN));
    }

    #[test]
    fn items_of_arrays_are_rounded() -> Result<()> {
        let ty = SqlType::Array(Box::new(SqlType::Time(Some(0))));
        let value = Value::Array(vec![Value::Time(1_500_000), Value::Null]);
        assert_eq!(round_seconds(&ty, value)?, Value::Array(vec![Value::Time(2_000_000), Value::Null]));
        Ok(())
    }
}
