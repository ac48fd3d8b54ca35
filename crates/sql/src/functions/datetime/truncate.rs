//! `date_trunc` and `date_bin`.
//!
//! Invariant: an infinite timestamp is returned unchanged, before the other arguments are checked.

use super::unit::{INTERVAL, TIMESTAMP, TIMESTAMP_TZ, UnitName};
use crate::functions::kernel::Kernel;
use crate::functions::registry::{Registry, scalar_functions};
use crate::types::datetime::calendar::{CivilDate, HOUR, MINUTE, SECOND, week_start};
use crate::types::datetime::input::Unit;
use crate::types::datetime::out_of_range;
use crate::types::datetime::zone::{UTC, ZoneReference};
use crate::types::{Datum, Interval, Settings, TimeZone, Timestamp, TimestampTz};
use atoll_model::{Error, ErrorKind, Result};

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "timestamp_trunc" (unit: &str, local: Timestamp) =>
            truncate(&UnitName::new(unit, TIMESTAMP), local.assume_utc(), &UTC)?.without_zone();
        "timestamptz_trunc" (unit: &str, instant: TimestampTz) =>
            truncate(&UnitName::new(unit, TIMESTAMP_TZ), instant, &call.settings().zone)?;
        "timestamptz_trunc_zone" (unit: &str, instant: TimestampTz, zone: &str) =>
            truncate_in_zone(unit, instant, zone)?;
        "interval_trunc" (unit: &str, span: Interval) => truncate_interval(&UnitName::new(unit, INTERVAL), span)?;
        "timestamp_bin" (stride: Interval, local: Timestamp, origin: Timestamp) =>
            bin(stride, local.assume_utc(), origin.assume_utc())?.without_zone();
        "timestamptz_bin" (stride: Interval, instant: TimestampTz, origin: TimestampTz) =>
            bin(stride, instant, origin)?;
    }
}

/// Prepares `date_trunc` for timestamps, with a constant unit and an optional constant zone.
pub(in crate::functions) fn prepare<'a>(
    key: &str,
    unit: &str,
    zone: Option<&str>,
    settings: &Settings,
) -> Option<Kernel<'a>> {
    let (name, zone) = match key {
        "timestamp_trunc" => (UnitName::new(unit, TIMESTAMP), TimeZone::clone(&UTC)),
        "timestamptz_trunc" => (UnitName::new(unit, TIMESTAMP_TZ), settings.zone.clone()),
        "timestamptz_trunc_zone" => (UnitName::new(unit, TIMESTAMP_TZ), zone_named(zone?).ok()?),
        _ => return None,
    };
    let unit = name.truncation_unit().ok()?;
    Some(Box::new(move |value: &Datum| -> Result<Datum> {
        Ok(match value {
            Datum::Timestamp(local) => Datum::from(truncate_to(unit, &name, local.assume_utc(), &zone)?.without_zone()),
            _ => Datum::from(truncate_to(unit, &name, value.get()?, &zone)?),
        })
    }))
}

fn truncate(name: &UnitName, instant: TimestampTz, zone: &TimeZone) -> Result<TimestampTz> {
    if instant.is_finite() { truncate_to(name.truncation_unit()?, name, instant, zone) } else { Ok(instant) }
}

/// Truncates to `unit`, which `name` stands for.
fn truncate_to(unit: Unit, name: &UnitName, instant: TimestampTz, zone: &TimeZone) -> Result<TimestampTz> {
    if !instant.is_finite() {
        return Ok(instant);
    }
    let (days, time) = instant.local_days_and_time(zone);
    let step = match unit {
        Unit::Microsecond => 1,
        Unit::Millisecond => 1000,
        Unit::Second => SECOND,
        Unit::Minute => MINUTE,
        Unit::Hour => HOUR,
        unit => {
            let first = first_day(unit, days).ok_or_else(|| name.unsupported())?;
            return TimestampTz::from_local(first, 0, |local| zone.offset_for_local(local));
        }
    };
    // Units below a day keep the instant's own offset, so that a repeated hour stays distinct.
    instant.add_micros(-(time % step))
}

/// Returns the first day of the period that contains the day number `days`.
fn first_day(unit: Unit, days: i64) -> Option<i64> {
    let date = CivilDate::from_days(days);
    let (year, month) = match unit {
        Unit::Day => return Some(days),
        Unit::Week => return Some(week_start(days)),
        Unit::Month => (date.year, date.month),
        Unit::Quarter => (date.year, (date.month - 1) / 3 * 3 + 1),
        Unit::Year => (date.year, 1),
        Unit::Decade => (date.year - date.year.rem_euclid(10), 1),
        Unit::Century => (date.year - (date.year - 1).rem_euclid(100), 1),
        Unit::Millennium => (date.year - (date.year - 1).rem_euclid(1000), 1),
        _ => return None,
    };
    Some(CivilDate { year, month, day: 1 }.to_days())
}

fn truncate_in_zone(unit: &str, instant: TimestampTz, zone_name: &str) -> Result<TimestampTz> {
    if !instant.is_finite() {
        return Ok(instant);
    }
    truncate(&UnitName::new(unit, TIMESTAMP_TZ), instant, &zone_named(zone_name)?)
}

pub(super) fn zone_named(name: &str) -> Result<TimeZone> {
    ZoneReference::resolve(name)?.into_zone().ok_or_else(|| ZoneReference::unknown(name))
}

fn truncate_interval(name: &UnitName, span: Interval) -> Result<Interval> {
    match name.truncation_unit()? {
        Unit::Week => Err(name.unsupported().detail("Months usually have fractional weeks.")),
        unit => span.truncate(unit).ok_or_else(|| name.unsupported()),
    }
}

fn bin(stride: Interval, instant: TimestampTz, origin: TimestampTz) -> Result<TimestampTz> {
    if !instant.is_finite() {
        return Ok(instant);
    }
    if !origin.is_finite() {
        return Err(out_of_range("origin"));
    }
    if !stride.is_finite() {
        return Err(Error::new(ErrorKind::DatetimeOverflow, "timestamps cannot be binned into infinite intervals"));
    }
    if stride.months != 0 {
        return Err(Error::unsupported("timestamps cannot be binned into intervals containing months or years"));
    }
    let stride = i64::try_from(stride.length()).map_err(|_| out_of_range("interval"))?;
    if stride <= 0 {
        return Err(Error::new(ErrorKind::DatetimeOverflow, "stride must be greater than zero"));
    }
    let distance = instant.micros().checked_sub(origin.micros()).ok_or_else(|| out_of_range("interval"))?;
    instant.add_micros(-distance.rem_euclid(stride))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncates_like_postgresql() -> Result<()> {
        let settings = Settings { zone: TimeZone::parse_setting("Europe/Berlin")?, ..Settings::default() };
        for (unit, input, expected) in [
            ("hour", "2021-10-31 02:30+02", "2021-10-31 02:00:00+02"),
            ("day", "2021-10-31 12:00", "2021-10-31 00:00:00+02"),
            ("week", "2021-01-03 12:00", "2020-12-28 00:00:00+01"),
            ("century", "2000-06-01", "1901-01-01 00:00:00+01"),
            ("decade", "0002-06-01 BC", "0011-01-01 00:00:00+00:53:28 BC"),
        ] {
            let instant = TimestampTz::parse(input, &settings)?;
            let result = truncate(&UnitName::new(unit, TIMESTAMP_TZ), instant, &settings.zone)?;
            assert_eq!(Datum::TimestampTz(result).to_text(&settings), expected);
        }
        Ok(())
    }
}
