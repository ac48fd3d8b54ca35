//! The settings `DateStyle` and `IntervalStyle`.
//!
//! Invariant: parsing the displayed form of a setting returns the same setting.

use super::{invalid_setting, is_space, split_while};
use crate::Result;
use std::fmt;

/// The output format of dates and timestamps.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum DateFormat {
    /// `2013-02-28`
    #[default]
    Iso,
    /// `02/28/2013`
    Sql,
    /// `02-28-2013`, and `Thu Feb 28 17:00:00 2013`
    Postgres,
    /// `28.02.2013`
    German,
}

/// The order of the day, the month and the year where a format leaves it open.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum DateOrder {
    /// Month, day, year.
    #[default]
    Mdy,
    /// Day, month, year.
    Dmy,
    /// Year, month, day.
    Ymd,
}

/// A value of `DateStyle`. The default is `ISO, MDY`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct DateStyle {
    /// The output format.
    pub format: DateFormat,
    /// The order of the fields.
    pub order: DateOrder,
}

impl DateStyle {
    /// Parses a value of `SET DateStyle`. A part that `text` does not specify is taken from `current`.
    ///
    /// # Errors
    /// 22023 for unknown or conflicting key words.
    pub fn parse_setting(text: &str, current: DateStyle) -> Result<DateStyle> {
        let invalid = |detail: &str| invalid_setting("DateStyle", text).detail(detail);
        let mut format = None;
        let mut order = None;
        let mut fallback = current;
        let mut has_conflict = false;
        for word in split_list(text).ok_or_else(|| invalid("List syntax is invalid."))? {
            let word = word.to_ascii_lowercase();
            if let Some(new) = date_format(&word) {
                has_conflict |= format.replace(new).is_some_and(|old| old != new);
                if new == DateFormat::German {
                    fallback.order = DateOrder::Dmy;
                }
            } else if let Some(new) = date_order(&word) {
                has_conflict |= order.replace(new).is_some_and(|old| old != new);
            } else if word == "default" {
                fallback = DateStyle::default();
            } else {
                return Err(invalid(&format!("Unrecognized key word: \"{word}\".")));
            }
        }
        if has_conflict {
            return Err(invalid("Conflicting \"datestyle\" specifications."));
        }
        Ok(DateStyle { format: format.unwrap_or(fallback.format), order: order.unwrap_or(fallback.order) })
    }
}

fn date_format(word: &str) -> Option<DateFormat> {
    match word {
        "iso" => Some(DateFormat::Iso),
        "sql" => Some(DateFormat::Sql),
        "german" => Some(DateFormat::German),
        _ => word.starts_with("postgres").then_some(DateFormat::Postgres),
    }
}

fn date_order(word: &str) -> Option<DateOrder> {
    match word {
        "ymd" => Some(DateOrder::Ymd),
        "dmy" => Some(DateOrder::Dmy),
        "mdy" | "us" => Some(DateOrder::Mdy),
        _ if word.starts_with("euro") => Some(DateOrder::Dmy),
        _ => word.starts_with("noneuro").then_some(DateOrder::Mdy),
    }
}

/// Splits a comma-separated list of words, which may be in double quotes.
fn split_list(text: &str) -> Option<Vec<&str>> {
    let mut words = Vec::new();
    let mut rest = text.trim_matches(is_space);
    while !rest.is_empty() {
        if !words.is_empty() {
            rest = rest.strip_prefix(',')?.trim_start_matches(is_space);
        }
        let (word, after) = match rest.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"')?,
            None => Some(split_while(rest, |c| c != ',' && !is_space(c))).filter(|(word, _)| !word.is_empty())?,
        };
        words.push(word);
        rest = after.trim_start_matches(is_space);
    }
    Some(words)
}

impl fmt::Display for DateStyle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let format = match self.format {
            DateFormat::Iso => "ISO",
            DateFormat::Sql => "SQL",
            DateFormat::Postgres => "Postgres",
            DateFormat::German => "German",
        };
        let order = match self.order {
            DateOrder::Mdy => "MDY",
            DateOrder::Dmy => "DMY",
            DateOrder::Ymd => "YMD",
        };
        write!(f, "{format}, {order}")
    }
}

/// A value of `IntervalStyle`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum IntervalStyle {
    /// `1 year 2 mons 3 days 04:05:06`
    #[default]
    Postgres,
    /// `@ 1 year 2 mons 3 days 4 hours 5 mins 6 secs`
    PostgresVerbose,
    /// `+1-2 +3 +4:05:06`
    SqlStandard,
    /// `P1Y2M3DT4H5M6S`
    Iso8601,
}

impl IntervalStyle {
    /// The styles, in the order of PostgreSQL's documentation.
    pub const ALL: [IntervalStyle; 4] =
        [IntervalStyle::Postgres, IntervalStyle::PostgresVerbose, IntervalStyle::SqlStandard, IntervalStyle::Iso8601];

    /// Parses a value of `SET IntervalStyle`.
    ///
    /// # Errors
    /// 22023 for an unknown style.
    pub fn parse_setting(text: &str) -> Result<IntervalStyle> {
        Self::ALL.into_iter().find(|style| style.name().eq_ignore_ascii_case(text)).ok_or_else(|| {
            let names = Self::ALL.map(IntervalStyle::name).join(", ");
            invalid_setting("intervalstyle", text).hint(format!("Available values: {names}."))
        })
    }

    fn name(self) -> &'static str {
        match self {
            IntervalStyle::Postgres => "postgres",
            IntervalStyle::PostgresVerbose => "postgres_verbose",
            IntervalStyle::SqlStandard => "sql_standard",
            IntervalStyle::Iso8601 => "iso_8601",
        }
    }
}

impl fmt::Display for IntervalStyle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
