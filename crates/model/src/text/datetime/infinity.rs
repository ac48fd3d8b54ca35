//! Infinite dates and timestamps, and the conversions to and from PostgreSQL's epoch, 2000-01-01.
//!
//! Invariant: for both epochs, the infinities are the least and the greatest integer.

use std::ops::RangeInclusive;

use super::DAY;
use crate::datetime::calendar::{POSTGRES_EPOCH_MICROS, UNIX_EPOCH};
use crate::value::{TIMESTAMP_INFINITY, TIMESTAMP_NEG_INFINITY};
use crate::{Error, ErrorKind, Result};

/// The date `infinity`.
pub const DATE_INFINITY: i32 = i32::MAX;
/// The date `-infinity`.
pub const DATE_NEG_INFINITY: i32 = i32::MIN;

const INFINITE_DATES: [i32; 2] = [DATE_NEG_INFINITY, DATE_INFINITY];
const INFINITE_TIMESTAMPS: [i64; 2] = [TIMESTAMP_NEG_INFINITY, TIMESTAMP_INFINITY];

/// PostgreSQL's epoch, counted from 1970-01-01.
const EPOCH_DAYS: i32 = -UNIX_EPOCH as i32;

/// The finite timestamps: from the start of the first supported date to the limit of an `i64` of microseconds.
pub const TIMESTAMPS: RangeInclusive<i64> = -2_440_588 * DAY..=TIMESTAMP_INFINITY - 1;

/// PostgreSQL's dates, from 4714-11-24 BC to 5874897-12-31, as days since 1970.
pub const DATES: RangeInclusive<i64> = -2_440_588..=2_145_042_905;

/// Converts a date from PostgreSQL's binary format.
///
/// # Errors
/// 22008 for a finite date outside [`DATES`].
pub fn date_from_postgres(days: i32) -> Result<i32> {
    if INFINITE_DATES.contains(&days) {
        return Ok(days);
    }
    let days = days.checked_add(EPOCH_DAYS).filter(|days| DATES.contains(&i64::from(*days)));
    days.ok_or_else(|| Error::new(ErrorKind::DatetimeOverflow, "date out of range"))
}

/// Converts a date to PostgreSQL's binary format.
pub fn date_to_postgres(days: i32) -> i32 {
    if INFINITE_DATES.contains(&days) { days } else { days.saturating_sub(EPOCH_DAYS) }
}

/// Converts a timestamp from PostgreSQL's binary format.
///
/// # Errors
/// 22008 for a finite timestamp outside [`TIMESTAMPS`].
pub fn timestamp_from_postgres(micros: i64) -> Result<i64> {
    if INFINITE_TIMESTAMPS.contains(&micros) {
        return Ok(micros);
    }
    let micros = micros.checked_add(POSTGRES_EPOCH_MICROS).filter(|micros| TIMESTAMPS.contains(micros));
    micros.ok_or_else(|| Error::new(ErrorKind::DatetimeOverflow, "timestamp out of range"))
}

/// Converts a timestamp to PostgreSQL's binary format.
pub fn timestamp_to_postgres(micros: i64) -> i64 {
    if INFINITE_TIMESTAMPS.contains(&micros) { micros } else { micros.saturating_sub(POSTGRES_EPOCH_MICROS) }
}
