//! The input syntax of dates, times, timestamps and intervals.
//!
//! Invariant: text is first split into tokens, which a decoder then assigns to fields. No field can be given twice. The
//! text that is decoded has a bounded length, apart from white space and ignored punctuation.

mod decoder;
mod fields;
mod interval;
mod interval_sum;
pub(super) mod iso;
mod iso_duration;
mod keywords;
mod lenient;
mod numbers;
mod tokens;

pub use super::unit::Unit;
pub(super) use decoder::{parse_date_time, parse_time};
pub(super) use interval::{IntervalOptions, parse_interval};
pub use keywords::Keyword;
pub use numbers::parse_offset;

use super::zone::ZoneReference;
use crate::output::excerpt;
use crate::{Error, ErrorKind};

/// The value of a date or timestamp literal, before the range of its type is checked.
pub(crate) enum DateTimeInput {
    Infinity,
    NegativeInfinity,
    Finite { days: i64, time: i64, zone: Option<ZoneReference> },
}

/// The reason why input was rejected.
#[derive(Clone, PartialEq, Eq, Debug)]
#[allow(missing_docs, reason = "the names are self-explanatory")]
pub enum InputError {
    Syntax,
    FieldRange,
    /// The month or the day is out of range, which suggests a wrong field order.
    MonthOrDayRange,
    IntervalFieldRange,
    OffsetRange,
    UnknownZone(String),
    /// The input has a word such as `today`, but the current time is unknown.
    NoClock,
}

type InputResult<T> = Result<T, InputError>;

impl InputError {
    /// Returns the SQL error for `text`, which was read as the named type.
    pub fn report(self, type_name: &str, text: &str) -> Error {
        let text = excerpt(text);
        let error = |kind: ErrorKind, message: &str| Error::new(kind, format!("{message}: \"{text}\""));
        let field_range = || error(ErrorKind::DatetimeOverflow, "date/time field value out of range");
        match self {
            InputError::Syntax => {
                error(ErrorKind::InvalidDatetime, &format!("invalid input syntax for type {type_name}"))
            }
            InputError::NoClock => error(ErrorKind::NotSupported, "relative date or time is not supported here"),
            InputError::FieldRange => field_range(),
            InputError::MonthOrDayRange => field_range().hint("Perhaps you need a different \"datestyle\" setting."),
            InputError::IntervalFieldRange => error(ErrorKind::IntervalOverflow, "interval field value out of range"),
            InputError::OffsetRange => error(ErrorKind::InvalidZoneOffset, "time zone displacement out of range"),
            InputError::UnknownZone(name) => ZoneReference::unknown(&name),
        }
    }
}

/// Returns a syntax error unless `condition` holds.
fn require(condition: bool) -> InputResult<()> {
    if condition { Ok(()) } else { Err(InputError::Syntax) }
}
