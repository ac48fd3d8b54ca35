//! `extract`, which returns `numeric`, and `date_part`, which returns `double precision`.
//!
//! Invariant: each result is computed in its own type. A float is not the rounded exact value: it follows the order of
//! PostgreSQL's operations.

use super::unit::{DATE, INTERVAL, TIME, TIME_TZ, TIMESTAMP, TIMESTAMP_TZ, UnitName};
use crate::functions::kernel::Kernel;
use crate::functions::registry::{Registry, scalar_functions};
use crate::types::datetime::calendar::{
    CivilDate, Clock, DAY, JULIAN_EPOCH, MINUTE, SECOND, SECONDS_PER_DAY, UNIX_EPOCH, iso_weekday, period_number,
    weekday,
};
use crate::types::datetime::input::Unit;
use crate::types::datetime::zone::UTC;
use crate::types::{Date, Datum, Interval, Numeric, Settings, Time, TimeTz, TimeZone, TimestampTz};
use atoll_model::Result;

/// The seconds in an interval's year of 365.25 days.
const SECONDS_PER_YEAR: i64 = 31_557_600;
/// The seconds in an interval's month of 30 days.
const SECONDS_PER_MONTH: i64 = 2_592_000;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "extract_date" | "extract_time" | "extract_timetz" | "extract_timestamp" | "extract_timestamptz"
            | "extract_interval"
            (unit: &str, value: &Datum) => extract(unit, value, &call.settings().zone)?.to_numeric()?;
        "time_part" | "timetz_part" | "timestamp_part" | "timestamptz_part" | "interval_part"
            (unit: &str, value: &Datum) => extract(unit, value, &call.settings().zone)?.to_float();
        "date_part(text,date)" (unit: &str, date: Date) =>
            extract(unit, &Datum::Timestamp(date.to_timestamp()?), &UTC)?.to_float();
    }
}

/// Prepares `extract` or `date_part` with a constant unit.
pub(in crate::functions) fn prepare<'a>(key: &str, name: &'a str, settings: &'a Settings) -> Option<Kernel<'a>> {
    let is_numeric = match key {
        "extract_date" | "extract_timestamp" | "extract_timestamptz" | "extract_interval" => true,
        "timestamp_part" | "timestamptz_part" | "interval_part" => false,
        _ => return None,
    };
    // The name of the type matters only for errors, which `extract` reports.
    let unit = UnitName::new(name, INTERVAL).field().ok()?;
    Some(Box::new(move |value: &Datum| -> Result<Datum> {
        let part = of_value(unit, value, &settings.zone)?.map_or_else(|| extract(name, value, &settings.zone), Ok)?;
        Ok(if is_numeric { Datum::from(part.to_numeric()?) } else { Datum::from(part.to_float()) })
    }))
}

/// The value of a field.
#[derive(Clone, Copy, Debug)]
enum Part {
    Null,
    Infinite {
        is_negative: bool,
    },
    Integer(i64),
    /// `exact` with `scale` decimal places.
    Decimal {
        exact: i128,
        scale: u16,
        float: f64,
    },
    /// A Julian day number and a time of day.
    Julian(i64, i64),
    /// Microseconds since 2000 whose distance from 1970 exceeds 64 bits. PostgreSQL loses digits of these.
    DistantEpoch(i64),
}

impl Part {
    fn seconds(micros: i128, float: f64) -> Part {
        Part::Decimal { exact: micros, scale: 6, float }
    }

    fn to_numeric(self) -> Result<Option<Numeric>> {
        Ok(Some(match self {
            Part::Null => return Ok(None),
            Part::Infinite { is_negative } => Numeric::infinity(is_negative),
            Part::Integer(value) => Numeric::from(value),
            Part::Decimal { exact, scale, .. } => Numeric::from_scaled(exact, scale),
            Part::Julian(day, time) => Numeric::from(day).add(&Numeric::from(time).div(&Numeric::from(DAY))?)?,
            Part::DistantEpoch(micros) => Numeric::from(i128::from(micros) - i128::from(UNIX_EPOCH * DAY))
                .div(&Numeric::from(SECOND))?
                .round(6)?,
        }))
    }

    fn to_float(self) -> Option<f64> {
        Some(match self {
            Part::Null => return None,
            Part::Infinite { is_negative: true } => f64::NEG_INFINITY,
            Part::Infinite { is_negative: false } => f64::INFINITY,
            Part::Integer(value) => value as f64,
            Part::Decimal { float, .. } => float,
            Part::Julian(day, time) => day as f64 + float_seconds(time) / SECONDS_PER_DAY as f64,
            Part::DistantEpoch(micros) => (micros as f64 - (UNIX_EPOCH * DAY) as f64) / 1e6,
        })
    }
}

/// Converts microseconds to seconds by adding the fraction to the whole seconds.
fn float_seconds(micros: i64) -> f64 {
    (micros / SECOND) as f64 + (micros % SECOND) as f64 / 1e6
}

fn extract(unit: &str, value: &Datum, zone: &TimeZone) -> Result<Part> {
    let name = UnitName::new(
        unit,
        match value {
            Datum::Date(_) => DATE,
            Datum::Time(_) => TIME,
            Datum::TimeTz(_) => TIME_TZ,
            Datum::Timestamp(_) => TIMESTAMP,
            Datum::TimestampTz(_) => TIMESTAMP_TZ,
            _ => INTERVAL,
        },
    );
    of_value(name.field()?, value, zone)?.ok_or_else(|| name.unsupported())
}

/// Returns a field, or `None` if the value's type lacks it.
fn of_value(unit: Unit, value: &Datum, zone: &TimeZone) -> Result<Option<Part>> {
    Ok(match value {
        Datum::Date(date) => of_date(unit, *date),
        Datum::Time(time) => of_time(unit, *time),
        Datum::TimeTz(zoned) => of_zoned_time(unit, *zoned),
        Datum::Timestamp(local) => of_instant(unit, local.assume_utc(), None),
        Datum::TimestampTz(instant) => of_instant(unit, *instant, Some(zone)),
        _ => of_interval(unit, value.get()?),
    })
}

fn of_date(unit: Unit, date: Date) -> Option<Part> {
    let days = i64::from(date.days());
    let value = match unit {
        Unit::Epoch => (days - UNIX_EPOCH) * SECONDS_PER_DAY,
        Unit::Julian => days - JULIAN_EPOCH,
        _ => calendar_field(unit, days)?,
    };
    Some(if date.is_finite() { Part::Integer(value) } else { of_infinity(unit, days < 0) })
}

fn of_time(unit: Unit, time: Time) -> Option<Part> {
    match unit {
        Unit::Epoch => Some(Part::seconds(time.micros().into(), time.micros() as f64 / 1e6)),
        _ => clock_field(unit, time.micros()),
    }
}

fn of_zoned_time(unit: Unit, zoned: TimeTz) -> Option<Part> {
    let micros = zoned.time.micros();
    match unit {
        Unit::Epoch => Some(Part::seconds(zoned.utc_micros().into(), micros as f64 / 1e6 - f64::from(zoned.offset))),
        _ => clock_field(unit, micros).or_else(|| zone_field(unit, zoned.offset)),
    }
}

/// Returns a field of a timestamp. Only one with a `zone` has the zone's fields.
fn of_instant(unit: Unit, instant: TimestampTz, zone: Option<&TimeZone>) -> Option<Part> {
    if !instant.is_finite() {
        return Some(of_infinity(unit, instant.micros() < 0));
    }
    let (days, time) = instant.local_days_and_time(zone.unwrap_or(&UTC));
    match unit {
        Unit::Epoch => Some(match instant.to_unix_micros().filter(|micros| *micros < i64::MAX) {
            Some(micros) => Part::seconds(micros.into(), micros as f64 / 1e6),
            None => Part::DistantEpoch(instant.micros()),
        }),
        Unit::Julian => Some(Part::Julian(days - JULIAN_EPOCH, time)),
        Unit::Zone | Unit::ZoneHour | Unit::ZoneMinute => zone_field(unit, zone?.offset_at(instant.micros())),
        _ => clock_field(unit, time).or_else(|| calendar_field(unit, days).map(Part::Integer)),
    }
}

/// Returns a field of an infinite value: infinity if the field grows with time, and NULL if it repeats.
fn of_infinity(unit: Unit, is_negative: bool) -> Part {
    match unit {
        Unit::Year | Unit::Decade | Unit::Century | Unit::Millennium | Unit::IsoYear | Unit::Julian | Unit::Epoch => {
            Part::Infinite { is_negative }
        }
        _ => Part::Null,
    }
}

fn of_interval(unit: Unit, span: Interval) -> Option<Part> {
    if !span.is_finite() {
        // Hours and days do not carry into a larger field, so they also grow without bound.
        let like = if matches!(unit, Unit::Hour | Unit::Day) { Unit::Epoch } else { unit };
        return of_interval(unit, Interval::default()).map(|_| of_infinity(like, span.months < 0));
    }
    let years = i64::from(span.months / 12);
    let months = i64::from(span.months % 12);
    let days = i64::from(span.days);
    Some(Part::Integer(match unit {
        Unit::Day => days,
        Unit::Month => months,
        Unit::Quarter => months / 3 + 1,
        Unit::Year => years,
        Unit::Decade => years / 10,
        Unit::Century => years / 100,
        Unit::Millennium => years / 1000,
        Unit::Epoch => {
            let seconds = [years * SECONDS_PER_YEAR, months * SECONDS_PER_MONTH, days * SECONDS_PER_DAY];
            let exact = i128::from(seconds.iter().sum::<i64>()) * i128::from(SECOND) + i128::from(span.micros);
            let float = seconds.iter().fold(span.micros as f64 / 1e6, |sum, term| sum + *term as f64);
            return Some(Part::seconds(exact, float));
        }
        _ => return clock_field(unit, span.micros),
    }))
}

fn calendar_field(unit: Unit, days: i64) -> Option<i64> {
    let date = CivilDate::from_days(days);
    Some(match unit {
        Unit::Day => date.day,
        Unit::Week => date.iso_week().1,
        Unit::Month => date.month,
        Unit::Quarter => (date.month + 2) / 3,
        Unit::Year => period_number(date.year, 1),
        Unit::Decade => date.year.div_euclid(10),
        Unit::Century => period_number(date.year, 100),
        Unit::Millennium => period_number(date.year, 1000),
        Unit::IsoYear => period_number(date.iso_week().0, 1),
        Unit::DayOfWeek => weekday(days),
        Unit::IsoDayOfWeek => iso_weekday(days),
        Unit::DayOfYear => date.day_of_year(),
        _ => return None,
    })
}

fn clock_field(unit: Unit, micros: i64) -> Option<Part> {
    let clock = Clock::from_micros(micros);
    let in_minute = micros % MINUTE;
    Some(match unit {
        Unit::Microsecond => Part::Integer(in_minute),
        Unit::Millisecond => {
            let float = clock.second as f64 * 1e3 + clock.micro as f64 / 1e3;
            Part::Decimal { exact: in_minute.into(), scale: 3, float }
        }
        Unit::Second => Part::seconds(in_minute.into(), float_seconds(in_minute)),
        Unit::Minute => Part::Integer(clock.minute),
        Unit::Hour => Part::Integer(clock.hour),
        _ => return None,
    })
}

fn zone_field(unit: Unit, offset: i32) -> Option<Part> {
    let value = match unit {
        Unit::Zone => offset,
        Unit::ZoneHour => offset / 3600,
        Unit::ZoneMinute => offset / 60 % 60,
        _ => return None,
    };
    Some(Part::Integer(value.into()))
}
