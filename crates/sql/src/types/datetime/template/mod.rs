//! The template language of `to_char`, `to_date`, `to_timestamp` and the `datetime` method of JSON paths.
//!
//! Invariant: every text is a valid template. Characters that do not form a pattern are literal.

mod convert;
mod scanner;
mod values;

pub use convert::parse_with_template;
pub(crate) use convert::{parse_date, parse_timestamptz};

use super::is_space;
use atoll_model::{Error, ErrorKind};
use std::borrow::Cow;

/// The months in Roman numerals.
pub(crate) const ROMAN_MONTHS: [&str; 12] = ["I", "II", "III", "IV", "V", "VI", "VII", "VIII", "IX", "X", "XI", "XII"];

/// What a pattern stands for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Field {
    Hour12,
    Hour24,
    Minute,
    Second,
    Millisecond,
    Microsecond,
    /// A fraction of a second with the given number of digits.
    Fraction(u32),
    SecondOfDay,
    /// The spellings of AM and PM.
    Meridiem(&'static [&'static str; 2]),
    /// The spellings of AD and BC.
    Era(&'static [&'static str; 2]),
    /// The given number of the year's last digits. Four digits stand for the whole year.
    Year(u32),
    IsoYear(u32),
    YearWithComma,
    Century,
    Quarter,
    Month,
    MonthName,
    ShortMonthName,
    RomanMonth,
    WeekOfMonth,
    WeekOfYear,
    IsoWeek,
    DayOfMonth,
    DayOfYear,
    IsoDayOfYear,
    DayOfWeek,
    IsoDayOfWeek,
    DayName,
    ShortDayName,
    JulianDay,
    ZoneAbbreviation,
    ZoneHour,
    ZoneMinute,
    ZoneOffset,
    /// `FX`, which makes input follow the template exactly.
    FixedFormat,
}

/// The patterns in upper case. A pattern precedes those that are a prefix of it.
const PATTERNS: &[(&str, Field)] = &[
    ("A.D.", Field::Era(&["A.D.", "B.C."])),
    ("A.M.", Field::Meridiem(&["A.M.", "P.M."])),
    ("AD", Field::Era(&["AD", "BC"])),
    ("AM", Field::Meridiem(&["AM", "PM"])),
    ("B.C.", Field::Era(&["A.D.", "B.C."])),
    ("BC", Field::Era(&["AD", "BC"])),
    ("CC", Field::Century),
    ("DAY", Field::DayName),
    ("DDD", Field::DayOfYear),
    ("DD", Field::DayOfMonth),
    ("DY", Field::ShortDayName),
    ("D", Field::DayOfWeek),
    ("FF1", Field::Fraction(1)),
    ("FF2", Field::Fraction(2)),
    ("FF3", Field::Fraction(3)),
    ("FF4", Field::Fraction(4)),
    ("FF5", Field::Fraction(5)),
    ("FF6", Field::Fraction(6)),
    ("FX", Field::FixedFormat),
    ("HH24", Field::Hour24),
    ("HH12", Field::Hour12),
    ("HH", Field::Hour12),
    ("IDDD", Field::IsoDayOfYear),
    ("ID", Field::IsoDayOfWeek),
    ("IW", Field::IsoWeek),
    ("IYYY", Field::IsoYear(4)),
    ("IYY", Field::IsoYear(3)),
    ("IY", Field::IsoYear(2)),
    ("I", Field::IsoYear(1)),
    ("J", Field::JulianDay),
    ("MI", Field::Minute),
    ("MM", Field::Month),
    ("MONTH", Field::MonthName),
    ("MON", Field::ShortMonthName),
    ("MS", Field::Millisecond),
    ("OF", Field::ZoneOffset),
    ("P.M.", Field::Meridiem(&["A.M.", "P.M."])),
    ("PM", Field::Meridiem(&["AM", "PM"])),
    ("Q", Field::Quarter),
    ("RM", Field::RomanMonth),
    ("SSSSS", Field::SecondOfDay),
    ("SSSS", Field::SecondOfDay),
    ("SS", Field::Second),
    ("TZH", Field::ZoneHour),
    ("TZM", Field::ZoneMinute),
    ("TZ", Field::ZoneAbbreviation),
    ("US", Field::Microsecond),
    ("WW", Field::WeekOfYear),
    ("W", Field::WeekOfMonth),
    ("Y,YYY", Field::YearWithComma),
    ("YYYY", Field::Year(4)),
    ("YYY", Field::Year(3)),
    ("YY", Field::Year(2)),
    ("Y", Field::Year(1)),
];

/// The letter case of a pattern, which its output follows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Case {
    Upper,
    Lower,
    Capitalized,
}

/// A pattern with its modifiers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pattern<'a> {
    pub(crate) field: Field,
    /// The pattern as it was written, without modifiers.
    pub(crate) name: &'a str,
    pub(crate) case: Case,
    /// The prefix `FM`, which suppresses padding.
    pub(crate) fill_mode: bool,
    /// The prefix `TM`. Names are always in English, but this also suppresses their padding.
    pub(crate) translated: bool,
    /// The suffix `TH` or `th`.
    pub(crate) ordinal: Option<Case>,
}

/// An element of a template.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Node<'a> {
    Pattern(Pattern<'a>),
    /// White space or punctuation.
    Separator(char),
    /// Any other character outside quotes.
    Literal(char),
    Quoted(char),
}

/// An iterator over the elements of a template.
#[derive(Clone)]
pub(crate) struct Template<'a> {
    rest: &'a str,
    in_quotes: bool,
}

impl<'a> Template<'a> {
    /// Starts at the beginning of `template`.
    pub(crate) fn new(template: &'a str) -> Self {
        Template { rest: template, in_quotes: false }
    }

    /// Skips the first of `options` that comes next, and returns whether there was one.
    fn accept(&mut self, options: &[&str]) -> bool {
        let text = self.rest;
        let Some(rest) = options.iter().find_map(|option| text.strip_prefix(*option)) else { return false };
        self.rest = rest;
        true
    }

    fn next_char(&mut self) -> Option<char> {
        let c = self.rest.chars().next()?;
        self.rest = &self.rest[c.len_utf8()..];
        Some(c)
    }

    /// Reads a pattern with its modifiers. A prefix without a pattern is skipped.
    fn next_pattern(&mut self) -> Option<Pattern<'a>> {
        let fill_mode = self.accept(&["FM", "fm"]);
        let translated = !fill_mode && self.accept(&["TM", "tm"]);
        let text = self.rest;
        let (name, field, case) = PATTERNS.iter().find_map(|&(upper_case, field)| {
            let name = text.get(..upper_case.len()).filter(|name| name.eq_ignore_ascii_case(upper_case))?;
            Some((name, field, pattern_case(name)?))
        })?;
        self.rest = &text[name.len()..];
        let ordinal = if self.accept(&["TH"]) {
            Some(Case::Upper)
        } else if self.accept(&["th"]) {
            Some(Case::Lower)
        } else {
            // PostgreSQL accepts and ignores the suffix for spelled-out numbers.
            self.accept(&["SP"]);
            None
        };
        Some(Pattern { field, name, case, fill_mode, translated, ordinal })
    }
}

impl<'a> Iterator for Template<'a> {
    type Item = Node<'a>;

    fn next(&mut self) -> Option<Node<'a>> {
        loop {
            let pattern = if self.in_quotes { None } else { self.next_pattern() };
            if let Some(pattern) = pattern {
                return Some(Node::Pattern(pattern));
            }
            match self.next_char()? {
                '"' => self.in_quotes = !self.in_quotes,
                '\\' if self.in_quotes => return Some(Node::Quoted(self.next_char().unwrap_or('\\'))),
                c if self.in_quotes => return Some(Node::Quoted(c)),
                '\\' if self.rest.starts_with('"') => return self.next_char().map(Node::Separator),
                c if is_separator(c) => return Some(Node::Separator(c)),
                c => return Some(Node::Literal(c)),
            }
        }
    }
}

/// Returns the case of a pattern, or `None` if it mixes cases in a way that makes it literal text.
fn pattern_case(name: &str) -> Option<Case> {
    if !name.contains(|c: char| c.is_ascii_lowercase()) {
        Some(Case::Upper)
    } else if !name.contains(|c: char| c.is_ascii_uppercase()) {
        Some(Case::Lower)
    } else {
        matches!(name, "Day" | "Dy" | "Month" | "Mon").then_some(Case::Capitalized)
    }
}

fn is_separator(c: char) -> bool {
    c.is_ascii_punctuation() || is_space(c)
}

fn invalid(message: impl Into<Cow<'static, str>>) -> Error {
    Error::new(ErrorKind::InvalidDatetime, message)
}
