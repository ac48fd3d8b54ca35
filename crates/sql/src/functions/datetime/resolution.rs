//! How much of a timestamp a function depends on. An executor can then call it once for each day, hour or minute.
//!
//! Invariant: the function has the same result for all timestamps in one bucket.

use super::truncate::zone_named;
use super::unit::{TIMESTAMP, UnitName};
use crate::types::datetime::calendar::{DAY, HOUR, MINUTE, SECOND, UNIX_EPOCH};
use crate::types::datetime::input::Unit;
use crate::types::datetime::template::{Field, Node, Template};
use crate::types::datetime::zone::{UTC, ZoneReference};
use crate::types::{Datum, Settings, TimeZone};

/// The distance from 1970 within which timestamps have buckets. Their minutes fit in an `i32`, and no range ends there.
const MAX_MICROS: u64 = 100_000_000_000_000_000;

/// Divides timestamps into buckets of local time, each with one offset from UTC.
#[derive(Debug)]
pub struct Resolution {
    zone: TimeZone,
    minutes: i32,
    /// True if the date does not matter.
    repeats_daily: bool,
}

impl Resolution {
    /// Returns the resolution of the function with the given key. `arguments` has its constants, and `None` for the
    /// timestamp.
    pub fn of(key: &str, arguments: &[Option<&Datum>], settings: &Settings) -> Option<Resolution> {
        let mut zone = TimeZone::clone(if key.contains("timestamptz") { &settings.zone } else { &UTC });
        let mut repeats_daily = false;
        let micros = match (key, arguments) {
            ("timestamp_date" | "timestamptz_date", [None]) => DAY,
            ("timestamp_trunc" | "timestamptz_trunc", [Some(Datum::Text(unit)), None]) => {
                of_unit(UnitName::new(unit, TIMESTAMP).truncation_unit().ok()?)?
            }
            ("timestamptz_trunc_zone", [Some(Datum::Text(unit)), None, Some(Datum::Text(name))]) => {
                zone = zone_named(name).ok()?;
                of_unit(UnitName::new(unit, TIMESTAMP).truncation_unit().ok()?)?
            }
            (
                "extract_timestamp" | "extract_timestamptz" | "timestamp_part" | "timestamptz_part",
                [Some(Datum::Text(unit)), None],
            ) => {
                let micros = of_unit(UnitName::new(unit, TIMESTAMP).field().ok()?)?;
                repeats_daily = micros < DAY;
                micros
            }
            ("timestamp_to_char" | "timestamptz_to_char", [None, Some(Datum::Text(format))]) => {
                Template::new(format).try_fold(DAY, |micros, node| match node {
                    Node::Pattern(pattern) => Some(micros.min(of_field(pattern.field)?)),
                    _ => Some(micros),
                })?
            }
            _ => return None,
        };
        Some(Resolution { zone, minutes: (micros / MINUTE) as i32, repeats_daily })
    }

    /// Given the resolution of `f(local)`, returns that of `f(instant AT TIME ZONE name)`.
    pub fn at_time_zone(self, name: &str) -> Option<Resolution> {
        match ZoneReference::resolve(name).ok()? {
            ZoneReference::Abbreviation(..) => None,
            reference => Some(Resolution { zone: reference.into_zone()?, ..self }),
        }
    }

    /// Returns the bucket of each timestamp, given in microseconds since 1970. Returns `None` if one is too distant.
    pub fn buckets(&self, timestamps: &[i64]) -> Option<Vec<i64>> {
        let bucket = |micros: &i64| {
            let offset = i64::from(self.zone.offset_at(micros + UNIX_EPOCH * DAY));
            let minute = (micros + offset * SECOND).div_euclid(MINUTE) as i32;
            let minute = if self.repeats_daily { minute.rem_euclid((DAY / MINUTE) as i32) } else { minute };
            (offset << 32) + i64::from(minute.div_euclid(self.minutes))
        };
        timestamps
            .iter()
            .all(|micros| micros.unsigned_abs() < MAX_MICROS)
            .then(|| timestamps.iter().map(bucket).collect())
    }
}

fn of_unit(unit: Unit) -> Option<i64> {
    match unit {
        Unit::Microsecond | Unit::Millisecond | Unit::Second | Unit::Julian | Unit::Epoch => None,
        Unit::Minute => Some(MINUTE),
        Unit::Hour => Some(HOUR),
        _ => Some(DAY),
    }
}

fn of_field(field: Field) -> Option<i64> {
    match field {
        Field::Second | Field::Millisecond | Field::Microsecond | Field::Fraction(_) | Field::SecondOfDay => None,
        // An abbreviation can change while the offset stays.
        Field::ZoneAbbreviation => None,
        Field::Minute => Some(MINUTE),
        Field::Hour12 | Field::Hour24 | Field::Meridiem(_) => Some(HOUR),
        _ => Some(DAY),
    }
}
