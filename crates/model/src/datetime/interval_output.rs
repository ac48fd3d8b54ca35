//! The text formats of intervals in each `IntervalStyle`.
//!
//! Invariant: the text shows months, days and time separately. It never converts one into another.

use super::calendar::{Clock, MINUTE, SECOND};
use super::output::{write_clock, write_integer, write_seconds};
use super::{Interval, IntervalStyle};
use crate::output::Sink;

pub(super) fn write(interval: Interval, style: IntervalStyle, out: &mut impl Sink) {
    let months = i64::from(interval.months);
    let date = [months / 12, months % 12, i64::from(interval.days)];
    match style {
        _ if interval == Interval::INFINITY => out.push_str("infinity"),
        _ if interval == Interval::NEG_INFINITY => out.push_str("-infinity"),
        IntervalStyle::Postgres => write_postgres(date, interval.micros, out),
        IntervalStyle::PostgresVerbose => write_verbose(date, interval.micros, out),
        IntervalStyle::SqlStandard => write_sql_standard(date, interval.micros, out),
        IntervalStyle::Iso8601 => write_iso_8601(date, interval.micros, out),
    }
}

/// Writes a number and its unit, in the plural unless the number is 1.
fn write_quantity(value: i64, unit: &str, out: &mut impl Sink) {
    write_integer(value, 0, out);
    out.push_all([" ", unit, if value == 1 { "" } else { "s" }]);
}

fn write_postgres(date: [i64; 3], micros: i64, out: &mut impl Sink) {
    let separator = |previous: i64, value: i64| match previous {
        0 => "",
        _ if previous < 0 && value > 0 => " +",
        _ => " ",
    };
    let mut previous = 0;
    for (value, unit) in date.into_iter().zip(["year", "mon", "day"]).filter(|(value, _)| *value != 0) {
        out.push_str(separator(previous, value));
        write_quantity(value, unit, out);
        previous = value;
    }
    if previous == 0 || micros != 0 {
        out.push_all([separator(previous, micros), if micros < 0 { "-" } else { "" }]);
        write_clock(Clock::from_micros(micros), 2, out);
    }
}

fn write_verbose([years, months, days]: [i64; 3], micros: i64, out: &mut impl Sink) {
    let clock = Clock::from_micros(micros);
    let fields = [(years, "year"), (months, "mon"), (days, "day"), (clock.hour, "hour"), (clock.minute, "min")];
    // The first field decides whether the text ends with "ago", which negates all fields.
    let sign = [years, months, days, micros].into_iter().find(|value| *value != 0).map_or(0, i64::signum);
    out.push('@');
    for (value, unit) in fields.into_iter().filter(|(value, _)| *value != 0) {
        out.push(' ');
        write_quantity(value * sign, unit, out);
    }
    let seconds = micros % MINUTE * sign;
    if seconds != 0 {
        out.push_str(if seconds < 0 { " -" } else { " " });
        write_seconds(clock, 0, out);
        out.push_str(if seconds.abs() == SECOND { " sec" } else { " secs" });
    }
    match sign {
        0 => out.push_str(" 0"),
        -1 => out.push_str(" ago"),
        _ => {}
    }
}

fn write_sql_standard<S: Sink>([years, months, days]: [i64; 3], micros: i64, out: &mut S) {
    let total_months = years * 12 + months;
    let write_year_month = |out: &mut S| {
        write_integer(years.abs(), 0, out);
        out.push('-');
        write_integer(months.abs(), 0, out);
    };
    let has_day_time = days != 0 || micros != 0;
    if (total_months != 0 && has_day_time) || days.signum() * micros.signum() < 0 {
        // The standard has no form for this value, so every part gets a sign.
        let sign = |value: i64| if value < 0 { "-" } else { "+" };
        out.push_str(sign(total_months));
        write_year_month(out);
        out.push_all([" ", sign(days)]);
        write_integer(days.abs(), 0, out);
        out.push_all([" ", sign(micros)]);
        write_clock(Clock::from_micros(micros), 0, out);
        return;
    }
    if total_months < 0 || days < 0 || micros < 0 {
        out.push('-');
    }
    if total_months != 0 {
        write_year_month(out);
    } else if has_day_time {
        if days != 0 {
            write_integer(days.abs(), 0, out);
            out.push(' ');
        }
        write_clock(Clock::from_micros(micros), 0, out);
    } else {
        out.push('0');
    }
}

fn write_iso_8601<S: Sink>(date: [i64; 3], micros: i64, out: &mut S) {
    let write_fields = |values: &[i64], designators: &str, out: &mut S| {
        for (value, designator) in values.iter().zip(designators.chars()).filter(|(value, _)| **value != 0) {
            write_integer(*value, 0, out);
            out.push(designator);
        }
    };
    out.push('P');
    write_fields(&date, "YMD", out);
    if micros == 0 && date != [0; 3] {
        return;
    }
    let clock = Clock::from_micros(micros);
    out.push('T');
    write_fields(&[clock.hour, clock.minute], "HM", out);
    if micros == 0 || micros % MINUTE != 0 {
        out.push_str(if micros < 0 { "-" } else { "" });
        write_seconds(clock, 0, out);
        out.push('S');
    }
}
