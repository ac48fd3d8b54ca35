//! Parsing and formatting of dates and times in the proleptic Gregorian calendar.
//!
//! Invariant: values count from 1970-01-01, as days in an `i32` or microseconds in an `i64`. Overflow is an error and
//! never wraps. Conversion between days and civil dates uses Hinnant's `chrono`-compatible algorithms, which work for
//! any year.

use super::{excerpt, number::write_int};
use crate::zone::offset_text;
use crate::{Error, ErrorKind, Result, Zone};
use infinity::{INFINITE_DATES, INFINITE_TIMESTAMPS};
use std::ops::RangeInclusive;

mod infinity;
mod styles;

pub use infinity::{
    DATE_INFINITY, DATE_NEG_INFINITY, TIMESTAMP_INFINITY, TIMESTAMP_NEG_INFINITY, date_from_postgres, date_to_postgres,
    timestamp_from_postgres, timestamp_to_postgres,
};
pub use styles::{DateForm, DateOrder, DateStyle};

const MICROS_PER_SECOND: i64 = 1_000_000;
const MICROS_PER_DAY: i64 = 86_400 * MICROS_PER_SECOND;
/// PostgreSQL's dates, from 4714-11-24 BC to 5874897-12-31, as days since 1970.
pub const DATES: RangeInclusive<i64> = -2_440_588..=2_145_042_905;
/// The finite timestamps: from the start of the first supported date to the limit of an `i64` of microseconds.
pub const TIMESTAMPS: RangeInclusive<i64> = -2_440_588 * MICROS_PER_DAY..=TIMESTAMP_INFINITY - 1;

/// Converts a civil date to days since 1970-01-01. Years before 1 are numbered 0, -1 and so on.
pub fn days_from_civil(year: i64, month: u32, day: u32) -> i64 {
    let y = year - i64::from(month <= 2);
    let era = y.div_euclid(400);
    let year_of_era = y.rem_euclid(400);
    let day_of_year = (153 * i64::from((month + 9) % 12) + 2) / 5 + i64::from(day) - 1;
    era * 146_097 + year_of_era * 365 + year_of_era / 4 - year_of_era / 100 + day_of_year - 719_468
}

/// The inverse of [`days_from_civil`].
pub fn civil_from_days(days: i64) -> (i64, u32, u32) {
    let z = days + 719_468;
    let era = z.div_euclid(146_097);
    let doe = z.rem_euclid(146_097);
    let yoe = (doe - doe / 1_460 + doe / 36_524 - doe / 146_096) / 365;
    let doy = doe - (365 * yoe + yoe / 4 - yoe / 100);
    let mp = (5 * doy + 2) / 153;
    let month = if mp < 10 { mp + 3 } else { mp - 9 };
    // Days are 1-31 and months 1-12.
    (yoe + era * 400 + i64::from(month <= 2), month as u32, (doy - (153 * mp + 2) / 5 + 1) as u32)
}

fn days_in_month(year: i64, month: u32) -> u32 {
    match month {
        2 if year.rem_euclid(4) == 0 && (year.rem_euclid(100) != 0 || year.rem_euclid(400) == 0) => 29,
        2 => 28,
        4 | 6 | 9 | 11 => 30,
        _ => 31,
    }
}

/// The reason why a date or time could not be parsed.
enum ParseFailure {
    /// The text is malformed.
    Syntax,
    /// A field is out of range.
    Range,
    /// The time zone is unknown.
    Zone(String),
    /// The input is valid in PostgreSQL but not supported by Atoll.
    Unsupported(&'static str),
}

impl ParseFailure {
    fn error(self, type_name: &str, text: &str) -> Error {
        match self {
            ParseFailure::Syntax => Error::new(
                ErrorKind::InvalidDatetime,
                format!("invalid input syntax for type {type_name}: \"{}\"", excerpt(text)),
            ),
            ParseFailure::Range => Error::new(
                ErrorKind::DatetimeOverflow,
                format!("date/time field value out of range: \"{}\"", excerpt(text)),
            ),
            ParseFailure::Zone(zone) => {
                Error::new(ErrorKind::InvalidParameterValue, format!("time zone \"{}\" not recognized", excerpt(&zone)))
                    .hint("Specify the zone's full name, such as Europe/Berlin, or its offset from UTC, such as +02.")
            }
            ParseFailure::Unsupported(reason) => {
                Error::unsupported(format!("{type_name} \"{}\": {reason}", excerpt(text)))
            }
        }
    }
}

/// The date, time of day and UTC offset found in the input.
#[derive(Default)]
struct DateTimeFields {
    days: Option<i64>,
    micros: Option<i64>,
    offset: Option<Offset>,
}

/// A UTC offset, given as seconds east of UTC or as a named zone.
enum Offset {
    Seconds(i64),
    Named(Zone),
}

/// A cursor over date and time input.
struct Scanner<'a> {
    rest: &'a [u8],
}

impl<'a> Scanner<'a> {
    fn peek(&self) -> Option<u8> {
        self.rest.first().copied()
    }
    fn eat(&mut self, byte: u8) -> bool {
        let parsed = self.peek() == Some(byte);
        if parsed {
            self.rest = &self.rest[1..];
        }
        parsed
    }
    fn take_while(&mut self, predicate: impl Fn(u8) -> bool) -> &'a [u8] {
        let len = self.rest.iter().position(|b| !predicate(*b)).unwrap_or(self.rest.len());
        let (run, rest) = self.rest.split_at(len);
        self.rest = rest;
        run
    }
    /// Reads a number of at most nine digits. Returns its value and digit count.
    fn number(&mut self) -> Result<(i64, usize), ParseFailure> {
        let digits = self.take_while(|b| b.is_ascii_digit());
        match digits.len() {
            0 => Err(ParseFailure::Syntax),
            1..=9 => Ok((digits.iter().fold(0, |n, d| n * 10 + i64::from(d - b'0')), digits.len())),
            _ => Err(ParseFailure::Range),
        }
    }
}

/// Parses exactly `YYYY-MM-DD`, by far the most common date format.
fn iso_date(bytes: &[u8]) -> Option<(i64, u32, u32)> {
    let &[y1, y2, y3, y4, b'-', m1, m2, b'-', d1, d2] = bytes else { return None };
    let digit = |b: u8| b.is_ascii_digit().then(|| u32::from(b - b'0'));
    let year = digit(y1)? * 1000 + digit(y2)? * 100 + digit(y3)? * 10 + digit(y4)?;
    Some((i64::from(year), digit(m1)? * 10 + digit(m2)?, digit(d1)? * 10 + digit(d2)?))
}

fn checked_days(year: i64, month: i64, day: i64, bc: bool) -> Result<i64, ParseFailure> {
    let year = if bc { 1 - year } else { year };
    let (Ok(month), Ok(day)) = (u32::try_from(month), u32::try_from(day)) else { return Err(ParseFailure::Range) };
    if (!bc && year < 1)
        || (bc && year > 0)
        || !(1..=12).contains(&month)
        || !(1..=days_in_month(year, month)).contains(&day)
    {
        return Err(ParseFailure::Range);
    }
    let days = days_from_civil(year, month, day);
    if DATES.contains(&days) { Ok(days) } else { Err(ParseFailure::Range) }
}

/// Returns true if the text ends with BC or AD.
fn ends_with_era(body: &[u8]) -> bool {
    let era = body.get(body.len().saturating_sub(3)..).unwrap_or_default();
    era.eq_ignore_ascii_case(b" bc") || era.eq_ignore_ascii_case(b" ad")
}

fn parse_fields(text: &str, order: DateOrder) -> Result<DateTimeFields, ParseFailure> {
    let body = text.trim_ascii().as_bytes();
    if let Some((y, m, d)) = body.get(..10).and_then(iso_date)
        && matches!(body.get(10), None | Some(b' ' | b'T' | b't'))
        && !ends_with_era(body)
    {
        let mut parsed = DateTimeFields {
            days: Some(checked_days(y, i64::from(m), i64::from(d), false)?),
            ..DateTimeFields::default()
        };
        if body.len() > 10 {
            let mut scanner = Scanner { rest: &body[11..] };
            scanner.take_while(|b| b == b' ');
            if scanner.peek().is_some() {
                time_of_day(&mut scanner, &mut parsed)?;
                parse_suffix(&mut scanner, &mut parsed)?;
            }
        }
        return Ok(parsed);
    }
    parse_general(body, order)
}

/// Parses any arrangement of date, time, zone and era that the ISO fast path does not handle.
fn parse_general(body: &[u8], order: DateOrder) -> Result<DateTimeFields, ParseFailure> {
    let word = String::from_utf8_lossy(body).to_ascii_lowercase();
    match word.as_str() {
        "epoch" => return Ok(DateTimeFields { days: Some(0), micros: Some(0), offset: Some(Offset::Seconds(0)) }),
        "now" | "today" | "tomorrow" | "yesterday" => {
            return Err(ParseFailure::Unsupported("use now() or current_date instead"));
        }
        _ => {}
    }
    let bc = word.ends_with(" bc");
    let era = if ends_with_era(body) { 3 } else { 0 };
    let mut scanner = Scanner { rest: &body[..body.len() - era] };
    let mut parsed = DateTimeFields::default();
    // The numeric fields with their digit counts, and the named month with its position among them.
    let mut fields: Vec<(i64, usize)> = Vec::new();
    let mut months: Option<(usize, i64)> = None;
    let mut has_slash = false;
    loop {
        scanner.take_while(|b| matches!(b, b' ' | b','));
        let Some(next) = scanner.peek() else { break };
        if next.is_ascii_digit() {
            let before = scanner.rest;
            let run = scanner.take_while(|b| b.is_ascii_digit());
            if scanner.peek() == Some(b':') && parsed.micros.is_none() {
                scanner.rest = before;
                time_of_day(&mut scanner, &mut parsed)?;
                if matches!(scanner.peek(), Some(b'+' | b'-' | b'z' | b'Z')) {
                    zone(&mut scanner, &mut parsed)?;
                }
                continue;
            }
            scanner.rest = before;
            if run.len() == 8 && fields.is_empty() && before.get(8) != Some(&b'-') {
                let (n, _) = scanner.number()?;
                fields.extend([(n / 10_000, 4), (n / 100 % 100, 2), (n % 100, 2)]);
            } else {
                fields.push(scanner.number()?);
            }
            has_slash |= scanner.peek() == Some(b'/');
            let _ = scanner.eat(b'-') || scanner.eat(b'/') || scanner.eat(b'.');
            if scanner.peek().is_some_and(|b| b.eq_ignore_ascii_case(&b't')) && fields.len() == 3 {
                scanner.rest = &scanner.rest[1..];
            }
        } else if next.is_ascii_alphabetic() {
            let name = String::from_utf8_lossy(scanner.take_while(|b| b.is_ascii_alphabetic())).to_ascii_lowercase();
            if let Some(month) = month_named(&name) {
                if months.replace((fields.len(), month)).is_some() {
                    return Err(ParseFailure::Syntax);
                }
                let _ = scanner.eat(b'-') || scanner.eat(b'/') || scanner.eat(b'.');
            } else if is_weekday(&name) {
                // As in PostgreSQL, the weekday is not checked against the date.
            } else if parsed.micros.is_some() {
                named_zone(&name, &mut scanner, &mut parsed)?;
            } else {
                return Err(ParseFailure::Syntax);
            }
        } else if matches!(next, b'+' | b'-') && parsed.micros.is_some() && parsed.offset.is_none() {
            zone(&mut scanner, &mut parsed)?;
        } else {
            return Err(ParseFailure::Syntax);
        }
        if fields.len() > 3 {
            return Err(ParseFailure::Syntax);
        }
    }
    let (year, month, day) = match (fields.as_slice(), months) {
        ([], None) if parsed.micros.is_some() => return Ok(parsed),
        (&[a, b, c], None) if a.1 >= 3 => (a, b.0, c.0),
        (&[a, b, c], None) if has_slash || c.1 >= 2 => match order {
            DateOrder::Mdy => (c, a.0, b.0),
            DateOrder::Dmy => (c, b.0, a.0),
            DateOrder::Ymd => (a, b.0, c.0),
        },
        (&[a, b], Some((position, month))) if a.1 >= 3 && position > 0 => (a, month, b.0),
        (&[a, b], Some((_, month))) if order == DateOrder::Ymd && b.1 < 3 => (a, month, b.0),
        (&[a, b], Some((_, month))) => (b, month, a.0),
        _ => return Err(ParseFailure::Syntax),
    };
    let year = match year {
        (y, 1 | 2) if !bc => y + if y < 70 { 2000 } else { 1900 },
        (y, _) => y,
    };
    parsed.days = Some(checked_days(year, month, day, bc)?);
    Ok(parsed)
}

fn is_weekday(name: &str) -> bool {
    const DAYS: [&str; 7] = ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];
    DAYS.iter().any(|day| *day == name || (name.len() == 3 && day.starts_with(name)))
        || matches!(name, "tues" | "weds" | "thur" | "thurs")
}

fn month_named(name: &str) -> Option<i64> {
    const MONTHS: [&str; 12] = [
        "january",
        "february",
        "march",
        "april",
        "may",
        "june",
        "july",
        "august",
        "september",
        "october",
        "november",
        "december",
    ];
    let position = MONTHS.iter().position(|m| {
        *m == name || (name.len() == 3 && m.starts_with(name)) || (name == "sept" && *m == "september")
    })?;
    Some(position as i64 + 1)
}

/// Parses `HH:MM[:SS[.ffffff]]`.
fn time_of_day(scanner: &mut Scanner<'_>, parsed: &mut DateTimeFields) -> Result<(), ParseFailure> {
    let (hour, _) = scanner.number()?;
    if !scanner.eat(b':') {
        return Err(ParseFailure::Syntax);
    }
    // PostgreSQL accepts `03:` as `03:00`, and `03:04:` as `03:04:00`.
    let minute = if scanner.peek().is_some_and(|b| b.is_ascii_digit()) { scanner.number()?.0 } else { 0 };
    let mut micros = 0;
    if scanner.eat(b':') && scanner.peek().is_some_and(|b| b.is_ascii_digit()) {
        let (second, _) = scanner.number()?;
        if second > 60 {
            return Err(ParseFailure::Range);
        }
        micros = second * MICROS_PER_SECOND;
        if scanner.eat(b'.') {
            micros += fraction(scanner.take_while(|b| b.is_ascii_digit()));
        }
    }
    if hour > 24 || minute > 59 || (hour == 24 && (minute > 0 || micros > 0)) {
        return Err(ParseFailure::Range);
    }
    parsed.micros = Some((hour * 60 + minute) * 60 * MICROS_PER_SECOND + micros);
    Ok(())
}

/// Converts the digits after the decimal point to microseconds, with rounding.
pub(super) fn fraction(digits: &[u8]) -> i64 {
    let six = (0..6).fold(0, |n, i| n * 10 + digits.get(i).map_or(0, |d| i64::from(d - b'0')));
    six + i64::from(digits.get(6).is_some_and(|d| *d >= b'5'))
}

/// Parses the optional AM/PM marker and time zone after the time of an ISO timestamp.
fn parse_suffix(scanner: &mut Scanner<'_>, parsed: &mut DateTimeFields) -> Result<(), ParseFailure> {
    loop {
        scanner.take_while(|b| b == b' ');
        match scanner.peek() {
            None => return Ok(()),
            Some(b'+' | b'-') if parsed.offset.is_none() => zone(scanner, parsed)?,
            Some(b) if b.is_ascii_alphabetic() => {
                let name =
                    String::from_utf8_lossy(scanner.take_while(|b| b.is_ascii_alphabetic())).to_ascii_lowercase();
                named_zone(&name, scanner, parsed)?;
            }
            Some(_) => return Err(ParseFailure::Syntax),
        }
    }
}

/// Parses AM, PM or a time zone name. `name` is the alphabetic prefix that has already been read.
fn named_zone(name: &str, scanner: &mut Scanner<'_>, parsed: &mut DateTimeFields) -> Result<(), ParseFailure> {
    let rest = String::from_utf8_lossy(scanner.take_while(|b| !matches!(b, b' ' | b','))).into_owned();
    match name {
        "am" | "pm" if rest.is_empty() => {
            let micros = parsed.micros.ok_or(ParseFailure::Syntax)?;
            let noon = MICROS_PER_DAY / 2;
            if micros >= noon + 3600 * MICROS_PER_SECOND {
                return Err(ParseFailure::Range);
            }
            parsed.micros = Some(micros % noon + if name == "pm" { noon } else { 0 });
        }
        _ if parsed.offset.is_some() => return Err(ParseFailure::Syntax),
        "z" | "utc" if rest.is_empty() => parsed.offset = Some(Offset::Seconds(0)),
        _ => {
            let name = format!("{name}{rest}");
            parsed.offset = Some(Offset::Named(Zone::named(&name).map_err(|_| ParseFailure::Zone(name))?));
        }
    }
    Ok(())
}

/// Parses `Z`, `±HH`, `±HHMM` or `±HH:MM[:SS]`.
fn zone(scanner: &mut Scanner<'_>, parsed: &mut DateTimeFields) -> Result<(), ParseFailure> {
    if scanner.eat(b'Z') || scanner.eat(b'z') {
        parsed.offset = Some(Offset::Seconds(0));
        return Ok(());
    }
    let negative = scanner.eat(b'-');
    if !negative && !scanner.eat(b'+') {
        return Err(ParseFailure::Syntax);
    }
    let (first, len) = scanner.number()?;
    let (mut hours, mut minutes, mut seconds) = (first, 0, 0);
    match len {
        1 | 2 => {
            if scanner.eat(b':') {
                minutes = scanner.number()?.0;
                if scanner.eat(b':') {
                    seconds = scanner.number()?.0;
                }
            }
        }
        3 | 4 => (hours, minutes) = (first / 100, first % 100),
        _ => return Err(ParseFailure::Syntax),
    }
    if hours > 15 || minutes > 59 || seconds > 59 {
        return Err(ParseFailure::Range);
    }
    let offset = (hours * 60 + minutes) * 60 + seconds;
    parsed.offset = Some(Offset::Seconds(if negative { -offset } else { offset }));
    Ok(())
}

/// Parses a `date` into days since 1970-01-01, using the session's field order. A trailing time of day is ignored.
///
/// # Errors
/// 22007 or 22008. 0A000 for words such as `today` that depend on the clock.
pub fn parse_date(text: &str, zone: &Zone) -> Result<i32> {
    if let Some(infinite) = infinity::parse(text, INFINITE_DATES) {
        return Ok(infinite);
    }
    let days = parse_fields(text, zone.dates().order).and_then(|m| m.days.ok_or(ParseFailure::Syntax));
    // `checked_days` guarantees that the value fits.
    days.map(|d| d as i32).map_err(|f| f.error("date", text))
}

/// Parses a `time` into microseconds since midnight.
///
/// # Errors
/// As [`parse_date`].
pub fn parse_time(text: &str) -> Result<i64> {
    // Any date in the input is ignored, so the field order does not matter.
    let micros = parse_fields(text, DateOrder::Mdy).and_then(|m| m.micros.ok_or(ParseFailure::Syntax));
    micros
        .and_then(|m| if m > MICROS_PER_DAY { Err(ParseFailure::Range) } else { Ok(m) })
        .map_err(|f| f.error("time", text))
}

/// Parses a `timestamp` into microseconds since 1970-01-01 00:00. A time zone in the input is ignored, as in
/// PostgreSQL.
///
/// # Errors
/// As [`parse_date`].
pub fn parse_timestamp(text: &str, zone: &Zone) -> Result<i64> {
    if let Some(infinite) = infinity::parse(text, INFINITE_TIMESTAMPS) {
        return Ok(infinite);
    }
    parse_fields(text, zone.dates().order)
        .and_then(|parsed| micros(&parsed).filter(|m| TIMESTAMPS.contains(m)).ok_or_else(|| timestamp_failure(&parsed)))
        .map_err(|f| f.error("timestamp", text))
}

/// Parses a `timestamptz` into microseconds since 1970-01-01 00:00 UTC. Input without a time zone is interpreted in
/// `zone`.
///
/// # Errors
/// As [`parse_date`], and 22023 for an unknown time zone name.
pub fn parse_timestamptz(text: &str, zone: &Zone) -> Result<i64> {
    if let Some(infinite) = infinity::parse(text, INFINITE_TIMESTAMPS) {
        return Ok(infinite);
    }
    let read = |parsed: DateTimeFields| {
        let local = micros(&parsed).ok_or_else(|| timestamp_failure(&parsed))?;
        let instant = match &parsed.offset {
            Some(Offset::Seconds(offset_seconds)) => local.checked_sub(offset_seconds * MICROS_PER_SECOND),
            Some(Offset::Named(zone)) => Some(zone.to_instant(local)),
            None => Some(zone.to_instant(local)),
        };
        instant.filter(|m| TIMESTAMPS.contains(m)).ok_or(ParseFailure::Range)
    };
    parse_fields(text, zone.dates().order).and_then(read).map_err(|f| f.error("timestamp with time zone", text))
}

/// Returns true if the value of `text` as a `timestamptz` depends on the session time zone.
pub fn depends_on_time_zone(text: &str) -> bool {
    parse_fields(text, DateOrder::Mdy).is_ok_and(|parsed| parsed.days.is_some() && parsed.offset.is_none())
}

/// Returns true if the value or validity of `text` as a date depends on the session's field order.
pub fn depends_on_date_order(text: &str) -> bool {
    let read = |order| parse_fields(text, order).ok().map(|parsed| parsed.days);
    let mdy = read(DateOrder::Mdy);
    mdy != read(DateOrder::Dmy) || mdy != read(DateOrder::Ymd)
}

/// Returns the local timestamp in microseconds, or `None` if there is no date or the value overflows.
fn micros(parsed: &DateTimeFields) -> Option<i64> {
    parsed.days?.checked_mul(MICROS_PER_DAY)?.checked_add(parsed.micros.unwrap_or(0))
}

/// Returns the error for a parsed date or time that is not a valid timestamp.
fn timestamp_failure(parsed: &DateTimeFields) -> ParseFailure {
    if parsed.days.is_none() { ParseFailure::Syntax } else { ParseFailure::Range }
}

/// Writes a date in the session's style. The ISO style is `YYYY-MM-DD`, followed by ` BC` if needed.
pub fn write_date(days: i32, zone: &Zone, out: &mut Vec<u8>) {
    if INFINITE_DATES.contains(&days) {
        return infinity::write(days < 0, out);
    }
    if zone.dates().form != DateForm::Iso {
        return styles::write(zone.dates(), i64::from(days), None, "", out);
    }
    if write_civil(i64::from(days), out) {
        out.extend_from_slice(b" BC");
    }
}

/// Writes `YYYY-MM-DD` and returns true if the date is BC.
fn write_civil(days: i64, out: &mut Vec<u8>) -> bool {
    let (year, month, day) = civil_from_days(days);
    let bc = year <= 0;
    let year = if bc { 1 - year } else { year };
    match u32::try_from(year) {
        Ok(y @ 0..=9999) => {
            write_two_digits(y / 100, out);
            write_two_digits(y % 100, out);
        }
        _ => write_int(year, out),
    }
    out.push(b'-');
    write_two_digits(month, out);
    out.push(b'-');
    write_two_digits(day, out);
    bc
}

/// Writes a number below 100 as two digits.
pub(super) fn write_two_digits(n: u32, out: &mut Vec<u8>) {
    out.extend_from_slice(&[b'0' + (n / 10 % 10) as u8, b'0' + (n % 10) as u8]);
}

/// Writes `.ffffff` without trailing zeros, or nothing if the fraction is zero.
pub(super) fn write_fraction(micros: i64, out: &mut Vec<u8>) {
    if micros == 0 {
        return;
    }
    let mut digits = [0u8; 6];
    let mut rest = micros;
    for d in digits.iter_mut().rev() {
        *d = b'0' + (rest % 10) as u8;
        rest /= 10;
    }
    let significant_digits = digits.iter().rposition(|d| *d != b'0').map_or(0, |last| last + 1);
    out.push(b'.');
    out.extend_from_slice(&digits[..significant_digits]);
}

/// Writes `HH:MM:SS[.ffffff]`.
pub fn write_time(micros: i64, out: &mut Vec<u8>) {
    // A time outside 0 to 24 hours indicates a bug elsewhere, but must not cause a panic.
    let micros = micros.clamp(0, MICROS_PER_DAY);
    let seconds = (micros / MICROS_PER_SECOND) as u32;
    write_two_digits(seconds / 3600, out);
    out.push(b':');
    write_two_digits(seconds / 60 % 60, out);
    out.push(b':');
    write_two_digits(seconds % 60, out);
    write_fraction(micros % MICROS_PER_SECOND, out);
}

/// Writes a timestamp in the session's style. The ISO style is `YYYY-MM-DD HH:MM:SS[.ffffff]`, followed by ` BC` if
/// needed.
pub fn write_timestamp(micros: i64, zone: &Zone, out: &mut Vec<u8>) {
    if INFINITE_TIMESTAMPS.contains(&micros) {
        return infinity::write(micros < 0, out);
    }
    if zone.dates().form != DateForm::Iso {
        let (days, micros) = (micros.div_euclid(MICROS_PER_DAY), micros.rem_euclid(MICROS_PER_DAY));
        return styles::write(zone.dates(), days, Some(micros), "", out);
    }
    write_iso_timestamp(micros, "", out);
}

/// Writes the local time in `zone` and its UTC offset. The ISO style is `YYYY-MM-DD HH:MM:SS[.ffffff]+HH`.
pub fn write_timestamptz(micros: i64, zone: &Zone, out: &mut Vec<u8>) {
    if INFINITE_TIMESTAMPS.contains(&micros) {
        return infinity::write(micros < 0, out);
    }
    if zone.dates().form != DateForm::Iso {
        return styles::write_zoned(micros, zone, out);
    }
    if zone.is_utc() {
        return write_iso_timestamp(micros, "+00", out);
    }
    write_iso_timestamp(zone.to_local(micros), &offset_text(zone.offset(micros)), out);
}

fn write_iso_timestamp(micros: i64, zone: &str, out: &mut Vec<u8>) {
    let bc = write_civil(micros.div_euclid(MICROS_PER_DAY), out);
    out.push(b' ');
    write_time(micros.rem_euclid(MICROS_PER_DAY), out);
    out.extend_from_slice(zone.as_bytes());
    if bc {
        out.extend_from_slice(b" BC");
    }
}

#[cfg(test)]
mod tests;
