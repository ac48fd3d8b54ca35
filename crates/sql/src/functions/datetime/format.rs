//! `to_char`, `to_date` and `to_timestamp` with a template.
//!
//! Invariant: names are in English, as in the locale `C`. An infinite value or an empty template yields NULL.

use crate::functions::kernel::Kernel;
use crate::functions::registry::{Registry, scalar_functions};
use crate::types::datetime::calendar::{
    CivilDate, Clock, DAYS_PER_MONTH, JULIAN_EPOCH, SECOND, iso_weekday, iso_year_start, period_number, weekday,
    weekday_name, year_of_era,
};
use crate::types::datetime::output::write_integer;
use crate::types::datetime::template::{self, Case, Field, Node, Pattern, ROMAN_MONTHS, Template};
use crate::types::datetime::zone::UTC;
use crate::types::{Datum, Interval, Settings, TimeZone, Timestamp, TimestampTz};
use atoll_model::{Error, ErrorKind, Result, check_value_size};
use smol_str::SmolStr;

/// The maximum length of a template whose parsed form is kept.
const MAX_PREPARED_BYTES: usize = 1024;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "timestamp_to_char" (local: Timestamp, format: &str) => format_instant(local.assume_utc(), None, format)?;
        "timestamptz_to_char" (instant: TimestampTz, format: &str) =>
            format_instant(instant, Some(&call.settings().zone), format)?;
        "interval_to_char" (span: Interval, format: &str) =>
            if span.is_finite() { Value::from_interval(span).format(format)? } else { None };
        "to_date" (text: &str, format: &str) => template::parse_date(text, format)?;
        "to_timestamp" (text: &str, format: &str) => template::parse_timestamptz(text, format, &call.settings().zone)?;
    }
}

/// Prepares `to_char` for timestamps and a constant template.
pub(in crate::functions) fn prepare<'a>(key: &str, format: &'a str, settings: &'a Settings) -> Option<Kernel<'a>> {
    if !matches!(key, "timestamp_to_char" | "timestamptz_to_char") || !(1..=MAX_PREPARED_BYTES).contains(&format.len())
    {
        return None;
    }
    let nodes = Template::new(format).collect::<Vec<_>>();
    let mut out = String::new();
    Some(Box::new(move |value: &Datum| -> Result<Datum> {
        let (instant, zone) = match value {
            Datum::Timestamp(local) => (local.assume_utc(), None),
            _ => (value.get::<TimestampTz>()?, Some(&settings.zone)),
        };
        if !instant.is_finite() {
            return Ok(Datum::Null);
        }
        out.clear();
        Value::from_instant(instant, zone).write(nodes.iter().copied(), &mut out)?;
        Ok(Datum::from(out.as_str()))
    }))
}

/// Formats a timestamp. Without a `zone`, its offset is zero and its abbreviation is empty.
pub(super) fn format_instant(instant: TimestampTz, zone: Option<&TimeZone>, format: &str) -> Result<Option<String>> {
    if instant.is_finite() { Value::from_instant(instant, zone).format(format) } else { Ok(None) }
}

/// The fields of a timestamp or an interval. Those of an interval can be zero, negative or very large.
struct Value {
    date: CivilDate,
    day_of_year: i64,
    micros: i64,
    offset: i64,
    abbreviation: SmolStr,
    is_interval: bool,
}

impl Value {
    fn from_instant(instant: TimestampTz, zone: Option<&TimeZone>) -> Value {
        let (days, micros) = instant.local_days_and_time(zone.unwrap_or(&UTC));
        let date = CivilDate::from_days(days);
        let (offset, abbreviation) = match zone.map(|zone| zone.period_at(instant.micros())) {
            Some(period) => (i64::from(period.offset), period.abbreviation),
            None => (0, SmolStr::default()),
        };
        Value { date, day_of_year: date.day_of_year(), micros, offset, abbreviation, is_interval: false }
    }

    fn from_interval(span: Interval) -> Value {
        let months = i64::from(span.months);
        let day = i64::from(span.days);
        Value {
            date: CivilDate { year: months / 12, month: months % 12, day },
            day_of_year: months * DAYS_PER_MONTH + day,
            micros: span.micros,
            offset: 0,
            abbreviation: SmolStr::default(),
            is_interval: true,
        }
    }

    fn format(&self, format: &str) -> Result<Option<String>> {
        let mut out = String::new();
        self.write(Template::new(format), &mut out)?;
        Ok((!format.is_empty()).then_some(out))
    }

    fn write<'t>(&self, template: impl Iterator<Item = Node<'t>>, out: &mut String) -> Result<()> {
        for node in template {
            match node {
                Node::Pattern(pattern) => self.write_pattern(pattern, out)?,
                Node::Separator(c) | Node::Literal(c) | Node::Quoted(c) => out.push(c),
            }
            check_value_size(out.len())?;
        }
        Ok(())
    }

    fn write_pattern(&self, pattern: Pattern<'_>, out: &mut String) -> Result<()> {
        if self.is_interval {
            self.check_interval_field(pattern)?;
        }
        let start = out.len();
        if let Some((value, width)) = self.number(pattern.field) {
            let is_fraction = matches!(pattern.field, Field::Fraction(_) | Field::Millisecond | Field::Microsecond);
            write_integer(value, if pattern.fill_mode && !is_fraction { 0 } else { width }, out);
            write_ordinal_suffix(start, pattern.ordinal, out);
        } else if let Some((word, width)) = self.word(pattern.field) {
            let is_padded = !pattern.fill_mode && (!pattern.translated || pattern.field == Field::RomanMonth);
            write_word(word, pattern.case, if is_padded { width } else { 0 }, out);
        } else if pattern.field == Field::YearWithComma {
            let year = self.displayed_year(self.date.year);
            write_integer(year / 1000, 0, out);
            out.push(',');
            write_integer(year % 1000, 3, out);
            write_ordinal_suffix(start, pattern.ordinal, out);
        } else {
            self.write_offset(pattern, out);
        }
        Ok(())
    }

    /// Rejects the patterns that need a calendar date or a zone.
    fn check_interval_field(&self, pattern: Pattern<'_>) -> Result<()> {
        match pattern.field {
            Field::Era(_)
            | Field::MonthName
            | Field::ShortMonthName
            | Field::DayName
            | Field::ShortDayName
            | Field::DayOfWeek
            | Field::IsoDayOfWeek
            | Field::ZoneAbbreviation
            | Field::ZoneHour
            | Field::ZoneMinute
            | Field::ZoneOffset => {
                Err(Error::new(ErrorKind::InvalidDatetime, "invalid format specification for an interval value")
                    .hint("Intervals are not tied to specific calendar dates."))
            }
            // PostgreSQL treats the interval as a date here. For these values its result is not that of any calendar.
            Field::JulianDay | Field::IsoWeek | Field::IsoYear(_) | Field::IsoDayOfYear
                if self.date.month < -9 || !(-4700..5_000_000).contains(&self.date.year) =>
            {
                Err(Error::unsupported(format!(
                    "formatting field \"{}\" is not supported for this interval",
                    pattern.name
                )))
            }
            _ => Ok(()),
        }
    }

    fn displayed_year(&self, year: i64) -> i64 {
        if self.is_interval { year } else { year_of_era(year) }
    }

    /// Returns the value of a numeric field, and its width including a minus sign.
    fn number(&self, field: Field) -> Option<(i64, usize)> {
        let date = self.date;
        let clock = Clock::from_micros(self.micros);
        let two_digits = |value: i64| (value, 2 + usize::from(value < 0));
        let year = |year: i64, digits: u32| {
            let year = self.displayed_year(year);
            let width = digits as usize + usize::from(digits > 1 && self.displayed_year(date.year) < 0);
            (if digits < 4 { year % 10_i64.pow(digits) } else { year }, width)
        };
        Some(match field {
            Field::Hour12 => (if clock.hour % 12 == 0 { 12 } else { clock.hour % 12 }, two_digits(clock.hour).1),
            Field::Hour24 => two_digits(clock.hour),
            Field::Minute => two_digits(clock.minute),
            Field::Second => two_digits(clock.second),
            Field::Millisecond => (clock.micro / 1000, 3),
            Field::Microsecond => (clock.micro, 6),
            Field::Fraction(digits) => (clock.micro / 10_i64.pow(6 - digits), digits as usize),
            Field::SecondOfDay => (self.micros / SECOND, 0),
            Field::Year(digits) => year(date.year, digits),
            Field::IsoYear(digits) => year(date.iso_week().0, digits),
            Field::Century if self.is_interval => two_digits(date.year / 100),
            Field::Century => two_digits(period_number(date.year, 100)),
            Field::Quarter if date.month != 0 => ((date.month - 1) / 3 + 1, 0),
            Field::Month => two_digits(date.month),
            Field::WeekOfMonth => ((date.day - 1) / 7 + 1, 0),
            Field::WeekOfYear => ((self.day_of_year - 1) / 7 + 1, 2),
            Field::IsoWeek => (date.iso_week().1, 2),
            Field::DayOfMonth => (date.day, 2),
            Field::DayOfYear => (self.day_of_year, 3),
            Field::IsoDayOfYear => (date.to_days() - iso_year_start(date.iso_week().0) + 1, 3),
            Field::DayOfWeek => (weekday(date.to_days()) + 1, 0),
            Field::IsoDayOfWeek => (iso_weekday(date.to_days()), 0),
            Field::JulianDay => (date.to_days() - JULIAN_EPOCH, 0),
            _ => return None,
        })
    }

    /// Returns the text of a field that is a word, and the width to which it is padded.
    fn word(&self, field: Field) -> Option<(&str, usize)> {
        let date = self.date;
        Some(match field {
            Field::Meridiem(words) => (words[usize::from(Clock::from_micros(self.micros).hour % 24 >= 12)], 0),
            Field::Era(words) => (words[usize::from(date.year <= 0)], 0),
            Field::MonthName => (date.month_name(), 9),
            Field::ShortMonthName => (&date.month_name()[..3], 0),
            Field::DayName => (weekday_name(date.to_days()), 9),
            Field::ShortDayName => (&weekday_name(date.to_days())[..3], 0),
            Field::RomanMonth if date.month != 0 || date.year != 0 => {
                // A negative interval counts back from December.
                let is_negative = date.month < 0 || (date.month == 0 && date.year < 0);
                (ROMAN_MONTHS[(date.month - i64::from(!is_negative)).rem_euclid(12) as usize], 4)
            }
            Field::ZoneAbbreviation => (self.abbreviation.as_str(), 0),
            _ => return None,
        })
    }

    /// Writes the parts of the zone offset that the pattern stands for, if any.
    fn write_offset(&self, pattern: Pattern<'_>, out: &mut String) {
        let hours = self.offset.abs() / 3600;
        let seconds = self.offset.abs() % 3600;
        let is_whole_offset = pattern.field == Field::ZoneOffset;
        if is_whole_offset || pattern.field == Field::ZoneHour {
            out.push(if self.offset < 0 { '-' } else { '+' });
            write_integer(hours, if is_whole_offset && pattern.fill_mode { 0 } else { 2 }, out);
        }
        if is_whole_offset && seconds != 0 {
            out.push(':');
            write_integer(seconds / 60, 2, out);
        } else if pattern.field == Field::ZoneMinute {
            write_integer(seconds / 60, 2, out);
        }
    }
}

fn write_word(word: &str, case: Case, width: usize, out: &mut String) {
    out.extend(word.chars().map(|c| match case {
        Case::Upper => c.to_ascii_uppercase(),
        Case::Lower => c.to_ascii_lowercase(),
        Case::Capitalized => c,
    }));
    out.extend(std::iter::repeat_n(' ', width.saturating_sub(word.len())));
}

/// Appends the English ordinal suffix, if one was requested, for the number that starts at `start`.
fn write_ordinal_suffix(start: usize, case: Option<Case>, out: &mut String) {
    let Some(case) = case else { return };
    let suffix = match &out.as_bytes()[start..] {
        [.., b'1', _] => "th",
        [.., b'1'] => "st",
        [.., b'2'] => "nd",
        [.., b'3'] => "rd",
        _ => "th",
    };
    write_word(suffix, case, 0, out);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::NO_MODIFIER;

    #[test]
    fn formats_like_postgresql() -> Result<()> {
        let settings = Settings { zone: TimeZone::parse_setting("Asia/Kolkata")?, ..Settings::default() };
        let instant = TimestampTz::parse("2021-01-03 15:04:05.06789", &settings)?;
        for (format, expected) in [
            ("Day, FMDDth MONTH Y,YYY b.c.", "Sunday   , 3rd JANUARY   2,021 a.d."),
            ("HH12:MI:SS.FF2 pm SSSS tz OF", "03:04:05.06 pm 54245 ist +05:30"),
            ("IYYY-IW-ID IDDD CCTH J rm \"Q\"Q", "2020-53-7 371 21ST 2459218 i    Q1"),
        ] {
            assert_eq!(format_instant(instant, Some(&settings.zone), format)?.as_deref(), Some(expected));
        }
        let span = Interval::parse("-1 year -2 mon -3 days -04:05:06.789", NO_MODIFIER, &settings)?;
        let text = Value::from_interval(span).format("HH MS MM DD DDD WW Y,YYY YYYY RM J IW IYYY")?;
        assert_eq!(text.as_deref(), Some("-04 -789 -02 -3 -423 -59 0,-01 -0001 XI   1720599 39 -0002"));
        Ok(())
    }
}
