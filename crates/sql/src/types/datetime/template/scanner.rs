//! Matches input text against a template and collects the values of its patterns.
//!
//! Invariant: outside fixed format, white space around a value is skipped, and a separator in the template matches at
//! most one separator in the input. Strict mode is the SQL standard's: it implies fixed format, compares every literal
//! character, and requires the template and the input to end together.

use super::values::{Convention, Values, assign};
use super::{Field, Node, Pattern, ROMAN_MONTHS, Template, invalid, is_separator};
use crate::types::datetime::calendar::{MONTH_NAMES, WEEKDAY_NAMES};
use crate::types::datetime::{is_space, split_integer, split_while, strip_prefix_ignore_case};
use atoll_model::{Error, ErrorKind, Result};

const FILL_MODE_HINT: &str = "If your source string is not fixed-width, try using the \"FM\" modifier.";

/// Reads `text` according to `template`.
pub(super) fn scan(text: &str, template: &str, is_strict: bool) -> Result<Values> {
    let mut scanner = Scanner { text, rest: text, is_strict, is_fixed: is_strict, skipped: 0, is_delimited: false };
    let mut values = Values::default();
    let mut nodes = Template::new(template).enumerate().peekable();
    while !scanner.rest.is_empty() {
        let Some((index, node)) = nodes.next() else { break };
        let skips_spaces = match node {
            Node::Pattern(pattern) => pattern.field != Field::FixedFormat,
            _ => index == 0,
        };
        if skips_spaces {
            scanner.skip_spaces();
        }
        match node {
            Node::Separator(c) => scanner.match_separator(c)?,
            Node::Literal(c) | Node::Quoted(c) => scanner.match_literal(c)?,
            Node::Pattern(pattern) => {
                let precedes_digits = nodes.peek().is_some_and(|(_, next)| starts_with_digit(*next));
                scanner.is_delimited = pattern.fill_mode || pattern.ordinal.is_some() || !precedes_digits;
                values.use_convention(convention(pattern.field))?;
                scanner.read_pattern(pattern, &mut values)?;
                scanner.skipped = 0;
                scanner.skip_spaces();
            }
        }
    }
    if is_strict && nodes.peek().is_some() {
        return Err(invalid("input string is too short for datetime format"));
    }
    if is_strict && !scanner.rest.chars().all(is_space) {
        return Err(invalid("trailing characters remain in input string after datetime format"));
    }
    Ok(values)
}

struct Scanner<'a> {
    text: &'a str,
    rest: &'a str,
    is_strict: bool,
    is_fixed: bool,
    /// How many more characters the input has had than the template since the last pattern.
    skipped: i64,
    /// True if the current number may have any width, because no digits follow it directly.
    is_delimited: bool,
}

impl Scanner<'_> {
    fn skip_char(&mut self) {
        let mut chars = self.rest.chars();
        chars.next();
        self.rest = chars.as_str();
    }

    fn skip_spaces(&mut self) {
        if !self.is_fixed {
            let (spaces, rest) = split_while(self.rest, is_space);
            self.skipped += spaces.len() as i64;
            self.rest = rest;
        }
    }

    fn match_separator(&mut self, separator: char) -> Result<()> {
        if self.is_strict && !self.rest.starts_with(separator) {
            return Err(invalid(format!("unmatched format separator \"{separator}\"")));
        }
        if self.is_fixed || self.rest.starts_with(is_separator) {
            self.skip_char();
        } else {
            self.skipped -= 1;
        }
        Ok(())
    }

    fn match_literal(&mut self, literal: char) -> Result<()> {
        if self.is_strict && !self.rest.starts_with(literal) {
            return Err(invalid(format!("unmatched format character \"{literal}\"")));
        }
        if !self.is_fixed && self.skipped > 0 {
            self.skipped -= 1;
        } else {
            self.skip_char();
        }
        Ok(())
    }

    fn read_pattern(&mut self, pattern: Pattern<'_>, values: &mut Values) -> Result<()> {
        let name = pattern.name;
        match pattern.field {
            Field::FixedFormat => self.is_fixed = true,
            Field::Meridiem(words) => {
                assign(&mut values.is_pm, self.read_word(words.iter().copied(), name)?, name)?;
                values.has_12_hour_clock = true;
            }
            Field::Era(words) => assign(&mut values.is_bc, self.read_word(words.iter().copied(), name)?, name)?,
            Field::MonthName | Field::ShortMonthName | Field::RomanMonth => {
                let index = match pattern.field {
                    Field::MonthName => self.read_word(MONTH_NAMES, name)?,
                    Field::ShortMonthName => self.read_word(MONTH_NAMES.map(|month| &month[..3]), name)?,
                    // Larger numerals come first, because smaller ones can be their prefixes.
                    _ => 11 - self.read_word(ROMAN_MONTHS.into_iter().rev(), name)?,
                };
                assign(&mut values.month, index + 1, name)?;
            }
            Field::DayName | Field::ShortDayName => {
                let is_short = pattern.field == Field::ShortDayName;
                let index = self.read_word(WEEKDAY_NAMES.map(|day| if is_short { &day[..3] } else { day }), name)?;
                assign(&mut values.weekday, index, name)?;
                values.weekday += 1;
            }
            Field::ZoneAbbreviation | Field::ZoneOffset => {
                return Err(Error::unsupported(format!("formatting field \"{name}\" is only supported in to_char")));
            }
            Field::ZoneHour => {
                values.zone_sign = self.read_zone_sign();
                self.read_into(&mut values.zone_hour, 2, name)?;
            }
            Field::ZoneMinute => {
                if values.zone_sign == 0 {
                    values.zone_sign = 1;
                }
                self.read_into(&mut values.zone_minute, 2, name)?;
            }
            _ => {
                self.read_numeric_pattern(pattern, values)?;
                if pattern.ordinal.is_some() {
                    self.skip_char();
                    self.skip_char();
                }
            }
        }
        Ok(())
    }

    fn read_numeric_pattern(&mut self, pattern: Pattern<'_>, values: &mut Values) -> Result<()> {
        let name = pattern.name;
        let mut ignored = 0;
        let (target, width) = match pattern.field {
            Field::Millisecond => return self.read_fraction(&mut values.millisecond, 3, 3, name),
            Field::Microsecond => return self.read_fraction(&mut values.microsecond, 6, 6, name),
            Field::Fraction(digits) => {
                values.precision = Some(digits as i32);
                return self.read_fraction(&mut values.microsecond, digits as usize, 6, name);
            }
            Field::Year(digits) | Field::IsoYear(digits) => return self.read_year(values, digits, name),
            Field::YearWithComma => return self.read_year_with_comma(values, name),
            Field::IsoDayOfWeek => {
                self.read_into(&mut values.weekday, 1, name)?;
                values.weekday = if values.weekday >= 7 { 1 } else { values.weekday + 1 };
                return Ok(());
            }
            Field::Hour12 | Field::Hour24 => {
                values.has_12_hour_clock |= pattern.field == Field::Hour12;
                (&mut values.hour, 2)
            }
            Field::Minute => (&mut values.minute, 2),
            Field::Second => (&mut values.second, 2),
            Field::SecondOfDay => (&mut values.second_of_day, name.len()),
            Field::Century => (&mut values.century, 2),
            Field::Month => (&mut values.month, 2),
            Field::WeekOfMonth => (&mut values.week_of_month, 1),
            Field::WeekOfYear | Field::IsoWeek => (&mut values.week, 2),
            Field::DayOfMonth => (&mut values.day, 2),
            Field::DayOfYear | Field::IsoDayOfYear => (&mut values.day_of_year, 3),
            Field::DayOfWeek => (&mut values.weekday, 1),
            Field::JulianDay => (&mut values.julian_day, 1),
            // The quarter does not determine a date.
            _ => (&mut ignored, 1),
        };
        self.read_into(target, width, name).map(|_| ())
    }

    /// Reads the sign of a zone offset. A minus sign may already have been skipped as a separator.
    fn read_zone_sign(&mut self) -> i64 {
        let is_negative = if self.rest.starts_with(['+', '-', ' ']) {
            let is_minus = self.rest.starts_with('-');
            self.skip_char();
            is_minus
        } else {
            self.skipped > 0 && self.text[..self.text.len() - self.rest.len()].ends_with('-')
        };
        if is_negative { -1 } else { 1 }
    }

    /// Reads the digits after a decimal point, and scales them to `scale` digits.
    fn read_fraction(&mut self, target: &mut i64, width: usize, scale: usize, name: &str) -> Result<()> {
        let length = self.read_into(target, width, name)?;
        *target *= 10_i64.pow(scale.saturating_sub(length) as u32);
        Ok(())
    }

    fn read_year(&mut self, values: &mut Values, digits: u32, name: &str) -> Result<()> {
        let length = self.read_into(&mut values.year, digits as usize, name)?;
        values.has_full_century = digits > 2;
        if digits < 4 && length < 4 {
            // An incomplete year is the one nearest to 2020.
            values.year += match values.year {
                ..70 | 100..520 => 2000,
                70..100 => 1900,
                520..1000 => 1000,
                _ => 0,
            };
        }
        Ok(())
    }

    fn read_year_with_comma(&mut self, values: &mut Values, name: &str) -> Result<()> {
        let malformed = || invalid("invalid input string for \"Y,YYY\"");
        let (thousands, rest) = split_integer(self.rest.trim_start_matches(is_space)).ok_or_else(malformed)?;
        let rest = rest.strip_prefix(',').ok_or_else(malformed)?.trim_start_matches(is_space);
        let (window, _) = rest.split_at(rest.floor_char_boundary(3));
        let (years, unread) = split_integer(window).ok_or_else(malformed)?;
        self.rest = &rest[window.len() - unread.len()..];
        values.has_full_century = true;
        assign(&mut values.year, to_int4(thousands, name)? * 1000 + to_int4(years, name)?, name)
    }

    /// Reads an integer, which has `width` characters unless it is delimited. Returns the number of bytes consumed.
    fn read_into(&mut self, target: &mut i64, width: usize, name: &str) -> Result<usize> {
        let start = self.rest.trim_start_matches(is_space);
        let (window, _) = start.split_at(start.floor_char_boundary(width));
        if !self.is_delimited && start.len() < width {
            return Err(invalid(format!("source string too short for \"{name}\" formatting field"))
                .detail(format!("Field requires {width} characters, but only {} remain.", start.len()))
                .hint(FILL_MODE_HINT));
        }
        let source = if self.is_delimited { start } else { window };
        let (value, unread) =
            split_integer(source).ok_or_else(|| invalid_value(window, name).detail("Value must be an integer."))?;
        let used = source.len() - unread.len();
        if !self.is_delimited && used < width {
            return Err(invalid_value(window, name)
                .detail(format!("Field requires {width} characters, but only {used} could be parsed."))
                .hint(FILL_MODE_HINT));
        }
        assign(target, to_int4(value, name)?, name)?;
        let consumed = self.rest.len() - start.len() + used;
        self.rest = &start[used..];
        Ok(consumed)
    }

    /// Reads the first of `words` that matches in any case, and returns its index.
    fn read_word(&mut self, words: impl IntoIterator<Item = &'static str>, name: &str) -> Result<i64> {
        for (index, word) in words.into_iter().enumerate() {
            if let Some(rest) = strip_prefix_ignore_case(self.rest, word) {
                self.rest = rest;
                return Ok(index as i64);
            }
        }
        Err(invalid_value(split_while(self.rest, |c| !is_space(c)).0, name)
            .detail("The given value did not match any of the allowed values for this field."))
    }
}

/// Returns true if the input for `node` starts with a digit.
fn starts_with_digit(node: Node<'_>) -> bool {
    match node {
        Node::Separator(c) | Node::Literal(c) | Node::Quoted(c) => c.is_ascii_digit(),
        Node::Pattern(pattern) => !matches!(
            pattern.field,
            Field::Meridiem(_)
                | Field::Era(_)
                | Field::MonthName
                | Field::ShortMonthName
                | Field::RomanMonth
                | Field::DayName
                | Field::ShortDayName
                | Field::ZoneAbbreviation
                | Field::ZoneHour
                | Field::ZoneOffset
                | Field::FixedFormat
        ),
    }
}

/// Returns the calendar that a field belongs to, if it belongs to only one.
fn convention(field: Field) -> Option<Convention> {
    match field {
        Field::IsoYear(_) | Field::IsoWeek | Field::IsoDayOfYear | Field::IsoDayOfWeek => Some(Convention::IsoWeek),
        Field::Year(_)
        | Field::YearWithComma
        | Field::Month
        | Field::MonthName
        | Field::ShortMonthName
        | Field::RomanMonth
        | Field::WeekOfMonth
        | Field::WeekOfYear
        | Field::DayOfMonth
        | Field::DayOfYear
        | Field::DayOfWeek => Some(Convention::Gregorian),
        _ => None,
    }
}

fn to_int4(value: i128, name: &str) -> Result<i64> {
    i32::try_from(value).map(i64::from).map_err(|_| {
        Error::new(ErrorKind::DatetimeOverflow, format!("value for \"{name}\" in source string is out of range"))
            .detail(format!("Value must be in the range {} to {}.", i32::MIN, i32::MAX))
    })
}

fn invalid_value(value: &str, name: &str) -> Error {
    invalid(format!("invalid value \"{value}\" for \"{name}\""))
}
