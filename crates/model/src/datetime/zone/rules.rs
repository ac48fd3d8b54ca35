//! The rules of time zones, and the parser of POSIX specifications such as `CET-1CEST,M3.5.0,M10.5.0/3`.
//!
//! Invariant: a specification counts offsets west of Greenwich, and its rules apply to all years. As in PostgreSQL, the
//! standard abbreviation may be empty, and an offset may have up to 167 hours.

use crate::datetime::calendar::{CivilDate, DAY, SECOND, SECONDS_PER_DAY, weekday};
use crate::datetime::{split_digits, split_while};
use smol_str::SmolStr;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// The rules of the United States, which apply if a specification has a daylight saving abbreviation but no rules.
const DEFAULT_RULES: &str = ",M3.2.0,M11.1.0";
/// The time of a transition whose rule specifies none.
const DEFAULT_TIME: i32 = 2 * 3600;

/// The state of a zone between two transitions.
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "the names are self-explanatory")]
pub struct Period {
    pub offset: i32,
    pub abbreviation: SmolStr,
    pub is_daylight: bool,
}

#[derive(Clone, Debug)]
pub(super) enum Rules {
    Fixed(Period),
    Seasonal(Arc<SeasonalRules>),
    Database(jiff::tz::TimeZone),
}

/// A zone that alternates between standard time and daylight saving time.
#[derive(Debug)]
pub(super) struct SeasonalRules {
    standard: Period,
    daylight: Period,
    start: Transition,
    end: Transition,
}

/// A yearly transition.
#[derive(Debug)]
struct Transition {
    day: TransitionDay,
    /// The local time before the transition, in seconds since midnight.
    time: i32,
}

#[derive(Debug)]
enum TransitionDay {
    /// `Jn`: a day from 1, not counting February 29.
    WithoutLeapDay(i64),
    /// `n`: a day from 0.
    WithLeapDay(i64),
    /// `Mm.w.d`: week 5 means the last occurrence of the weekday.
    InMonth { month: i64, week: i64, day: i64 },
}

impl SeasonalRules {
    pub(super) fn period_at(&self, instant: i64) -> &Period {
        let second = instant.div_euclid(SECOND);
        let year = CivilDate::from_days(instant.div_euclid(DAY)).year;
        // A rule's time and offset can move its transition into an adjacent year.
        let latest = (year - 2..=year + 1)
            .flat_map(|year| {
                [(self.start.second(year, &self.standard), true), (self.end.second(year, &self.daylight), false)]
            })
            .filter(|(transition, _)| *transition <= second)
            .max();
        if latest.is_some_and(|(_, is_start)| is_start) { &self.daylight } else { &self.standard }
    }
}

impl Transition {
    /// Returns the instant of the transition in `year`, in seconds since 2000-01-01.
    fn second(&self, year: i64, before: &Period) -> i64 {
        let days = match self.day {
            TransitionDay::WithoutLeapDay(day) if day < 60 => CivilDate { year, month: 1, day }.to_days(),
            TransitionDay::WithoutLeapDay(day) => CivilDate { year, month: 3, day: day - 59 }.to_days(),
            TransitionDay::WithLeapDay(day) => CivilDate::start_of_year(year).to_days() + day,
            TransitionDay::InMonth { month, week, day } => {
                let first = CivilDate { year, month, day: 1 };
                let index = (day - weekday(first.to_days())).rem_euclid(7) + (week - 1) * 7;
                first.to_days() + if index < first.days_in_month() { index } else { index - 7 }
            }
        };
        days * SECONDS_PER_DAY + i64::from(self.time - before.offset)
    }
}

/// Parses a specification in upper case.
pub(super) fn parse_posix(text: &str) -> Option<Rules> {
    let mut parser = Parser { rest: text };
    let abbreviation = parser.abbreviation()?;
    let standard = Period { offset: -parser.seconds()?, abbreviation, is_daylight: false };
    if parser.rest.is_empty() {
        return Some(Rules::Fixed(standard));
    }
    let abbreviation = parser.abbreviation().filter(|abbreviation| !abbreviation.is_empty())?;
    let has_offset = !parser.rest.is_empty() && !parser.rest.starts_with([',', ';']);
    let offset = if has_offset { -parser.seconds()? } else { standard.offset + 3600 };
    let daylight = Period { offset, abbreviation, is_daylight: true };
    if parser.rest.is_empty() {
        parser.rest = DEFAULT_RULES;
    }
    parser.rest = parser.rest.strip_prefix([',', ';'])?;
    let start = parser.transition()?;
    parser.rest = parser.rest.strip_prefix(',')?;
    let end = parser.transition()?;
    parser.rest.is_empty().then(|| Rules::Seasonal(Arc::new(SeasonalRules { standard, daylight, start, end })))
}

struct Parser<'a> {
    rest: &'a str,
}

impl Parser<'_> {
    fn accept(&mut self, c: char) -> bool {
        let Some(rest) = self.rest.strip_prefix(c) else { return false };
        self.rest = rest;
        true
    }

    fn abbreviation(&mut self) -> Option<SmolStr> {
        let (name, rest) = match self.rest.strip_prefix('<') {
            Some(quoted) => quoted.split_once('>')?,
            None => split_while(self.rest, |c| !matches!(c, '0'..='9' | ',' | '+' | '-')),
        };
        self.rest = rest;
        Some(SmolStr::new(name))
    }

    fn number(&mut self, range: RangeInclusive<i32>) -> Option<i32> {
        let (digits, rest) = split_digits(self.rest);
        self.rest = rest;
        digits.parse::<i32>().ok().filter(|number| range.contains(number))
    }

    /// Reads `[±]hh[:mm[:ss]]`.
    fn seconds(&mut self) -> Option<i32> {
        let is_negative = !self.accept('+') && self.accept('-');
        let mut seconds = self.number(0..=167)? * 3600;
        if self.accept(':') {
            seconds += self.number(0..=59)? * 60;
            if self.accept(':') {
                seconds += self.number(0..=60)?;
            }
        }
        Some(if is_negative { -seconds } else { seconds })
    }

    fn transition(&mut self) -> Option<Transition> {
        let day = if self.accept('J') {
            TransitionDay::WithoutLeapDay(self.number(1..=365)?.into())
        } else if self.accept('M') {
            let month = self.number(1..=12)?.into();
            self.rest = self.rest.strip_prefix('.')?;
            let week = self.number(1..=5)?.into();
            self.rest = self.rest.strip_prefix('.')?;
            TransitionDay::InMonth { month, week, day: self.number(0..=6)?.into() }
        } else {
            TransitionDay::WithLeapDay(self.number(0..=365)?.into())
        };
        let time = if self.accept('/') { self.seconds()? } else { DEFAULT_TIME };
        Some(Transition { day, time })
    }
}
