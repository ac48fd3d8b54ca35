//! The text formats of dates, times and timestamps in each `DateStyle`.
//!
//! Invariant: fractional seconds have no trailing zeros, and a year before AD 1 ends the text with ` BC`.

use super::calendar::{CivilDate, Clock, SECOND, split_days, weekday_name, year_of_era};
use super::style::{DateFormat, DateOrder, DateStyle};
use super::zone::TimeZone;
use crate::output::Sink;

/// The number of characters of a zone abbreviation that a timestamp shows.
const MAX_ABBREVIATION_CHARS: usize = 10;

/// Writes an integer with leading zeros up to `width`, which includes a minus sign.
#[inline]
pub fn write_integer(value: i64, width: usize, out: &mut impl Sink) {
    let digit = |unit: u16| b'0' + (value as u16 / unit % 10) as u8;
    match (width, value) {
        (2, 0..100) => out.push_ascii([digit(10), digit(1)]),
        (4, 0..10_000) => out.push_ascii([digit(1000), digit(100), digit(10), digit(1)]),
        _ => write_padded(value, width, out),
    }
}

fn write_padded(value: i64, width: usize, out: &mut impl Sink) {
    let mut buffer = itoa::Buffer::new();
    let digits = buffer.format(value.unsigned_abs());
    if value < 0 {
        out.push('-');
    }
    out.push_all(std::iter::repeat_n("0", width.saturating_sub(digits.len() + usize::from(value < 0))));
    out.push_str(digits);
}

pub(super) fn write_infinity(negative: bool, out: &mut impl Sink) {
    out.push_str(if negative { "-infinity" } else { "infinity" });
}

/// Writes the magnitude of the seconds and their fraction. `width` applies to the whole seconds.
pub(super) fn write_seconds(clock: Clock, width: usize, out: &mut impl Sink) {
    write_integer(clock.second.abs(), width, out);
    if clock.micro != 0 {
        out.push('.');
        // The added digit preserves the leading zeros.
        out.push_str(itoa::Buffer::new().format(SECOND + clock.micro.abs())[1..].trim_end_matches('0'));
    }
}

/// Writes the magnitude of a duration as `H:MM:SS` with an optional fraction.
pub(super) fn write_clock(clock: Clock, hour_width: usize, out: &mut impl Sink) {
    write_integer(clock.hour.abs(), hour_width, out);
    out.push(':');
    write_integer(clock.minute.abs(), 2, out);
    out.push(':');
    write_seconds(clock, 2, out);
}

pub(super) fn write_time(micros: i64, out: &mut impl Sink) {
    write_clock(Clock::from_micros(micros), 2, out);
}

/// Writes an offset as `±HH[:MM[:SS]]`.
pub(super) fn write_offset(offset: i32, with_minutes: bool, out: &mut impl Sink) {
    let seconds = i64::from(offset).abs();
    out.push(if offset < 0 { '-' } else { '+' });
    write_integer(seconds / 3600, 2, out);
    if with_minutes || seconds % 3600 != 0 {
        out.push(':');
        write_integer(seconds / 60 % 60, 2, out);
    }
    if seconds % 60 != 0 {
        out.push(':');
        write_integer(seconds % 60, 2, out);
    }
}

pub(super) fn write_date(date: CivilDate, style: DateStyle, out: &mut impl Sink) {
    write_numeric_date(date, style, out);
    write_era(date, out);
}

/// Writes a timestamp, or an instant as the local time in `zone`.
pub(super) fn write_timestamp(micros: i64, zone: Option<&TimeZone>, style: DateStyle, out: &mut impl Sink) {
    let offset = zone.map_or(0, |zone| zone.offset_at(micros));
    let (days, time) = split_days(micros.saturating_add(i64::from(offset) * SECOND));
    let date = CivilDate::from_days(days);
    if style.format == DateFormat::Postgres {
        write_named_day(days, date, style.order, out);
        write_time(time, out);
        out.push(' ');
        write_integer(year_of_era(date.year), 4, out);
    } else {
        write_numeric_date(date, style, out);
        out.push(' ');
        write_time(time, out);
    }
    match zone {
        Some(_) if style.format == DateFormat::Iso => write_offset(offset, false, out),
        Some(zone) => {
            out.push(' ');
            zone.period_at(micros).abbreviation.chars().take(MAX_ABBREVIATION_CHARS).for_each(|c| out.push(c));
        }
        None => {}
    }
    write_era(date, out);
}

/// Writes a local time in the ISO 8601 form of `to_json`.
pub(super) fn write_json_timestamp(local: i64, offset: Option<i32>, out: &mut impl Sink) {
    let (days, time) = split_days(local);
    let date = CivilDate::from_days(days);
    write_numeric_date(date, DateStyle::default(), out);
    out.push('T');
    write_time(time, out);
    if let Some(offset) = offset {
        write_offset(offset, true, out);
    }
    write_era(date, out);
}

/// Writes the start of a timestamp in the Postgres style, such as `Wed Dec 17 `.
fn write_named_day(days: i64, date: CivilDate, order: DateOrder, out: &mut impl Sink) {
    let month = &date.month_name()[..3];
    out.push_all([&weekday_name(days)[..3], " "]);
    if order == DateOrder::Dmy {
        write_integer(date.day, 2, out);
        out.push_all([" ", month]);
    } else {
        out.push_all([month, " "]);
        write_integer(date.day, 2, out);
    }
    out.push(' ');
}

fn write_numeric_date(date: CivilDate, style: DateStyle, out: &mut impl Sink) {
    let year = (year_of_era(date.year), 4);
    let month = (date.month, 2);
    let day = (date.day, 2);
    let ordered = if style.order == DateOrder::Dmy { [day, month, year] } else { [month, day, year] };
    let (fields, separator) = match style.format {
        DateFormat::Iso => ([year, month, day], '-'),
        DateFormat::German => ([day, month, year], '.'),
        DateFormat::Sql => (ordered, '/'),
        DateFormat::Postgres => (ordered, '-'),
    };
    for (index, (value, width)) in fields.into_iter().enumerate() {
        if index > 0 {
            out.push(separator);
        }
        write_integer(value, width, out);
    }
}

fn write_era(date: CivilDate, out: &mut impl Sink) {
    if date.year <= 0 {
        out.push_str(" BC");
    }
}
