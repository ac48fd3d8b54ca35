//! Rows that expire by a column (`ttl_column` and `ttl_interval`).
//!
//! The column itself holds the [`Lifetime`], which therefore follows renames and rewrites, and ends with the column.

use crate::datetime::calendar::{self, CivilDate, DAY, POSTGRES_EPOCH_MICROS, SECOND};
use serde::{Deserialize, Serialize};

/// The time for which a row outlives the value of its `ttl_column`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lifetime {
    /// Calendar months, in UTC.
    pub months: u32,
    /// The remaining time.
    pub seconds: u64,
}

impl Lifetime {
    /// Returns the latest value that has expired at `now`. Both are in microseconds since 1970.
    pub fn cutoff(self, now: i64) -> i64 {
        // An interval adds its months first, so they are subtracted last.
        let earlier = now - self.seconds.cast_signed() * SECOND;
        let (days, time) = calendar::split_days(earlier - POSTGRES_EPOCH_MICROS);
        let days = CivilDate::from_days(days).add_months(-i64::from(self.months)).to_days();
        days * DAY + time + POSTGRES_EPOCH_MICROS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn midnight(year: i64, month: i64, day: i64) -> i64 {
        CivilDate { year, month, day }.to_days() * DAY + POSTGRES_EPOCH_MICROS
    }

    #[test]
    fn months_have_their_calendar_length() {
        assert_eq!(Lifetime { months: 12, seconds: 0 }.cutoff(midnight(2025, 1, 10)), midnight(2024, 1, 10));
        assert_eq!(Lifetime { months: 1, seconds: 86_400 }.cutoff(midnight(2025, 3, 1)), midnight(2025, 1, 28));
        assert_eq!(Lifetime::default().cutoff(17), 17);
    }
}
