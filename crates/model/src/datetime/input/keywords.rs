//! The words of date, time and interval input, and the units of `extract` and `date_trunc`.
//!
//! Invariant: words are in lower case. As in PostgreSQL, only their first ten letters are significant.

use crate::datetime::unit::Unit;

impl Unit {
    /// Looks up a unit of interval input or `date_trunc`. `extract` also accepts [`Keyword::Label`].
    pub fn parse(word: &str) -> Option<Unit> {
        Some(match significant(word) {
            "us" | "usec" | "usecs" | "usecond" | "useconds" | "microsecon" => Unit::Microsecond,
            "ms" | "msec" | "msecs" | "msecond" | "mseconds" | "millisecon" => Unit::Millisecond,
            "s" | "sec" | "secs" | "second" | "seconds" => Unit::Second,
            "m" | "min" | "mins" | "minute" | "minutes" => Unit::Minute,
            "h" | "hr" | "hrs" | "hour" | "hours" => Unit::Hour,
            "d" | "day" | "days" => Unit::Day,
            "w" | "week" | "weeks" => Unit::Week,
            "mon" | "mons" | "month" | "months" => Unit::Month,
            "qtr" | "quarter" => Unit::Quarter,
            "y" | "yr" | "yrs" | "year" | "years" => Unit::Year,
            "dec" | "decs" | "decade" | "decades" => Unit::Decade,
            "c" | "cent" | "century" | "centuries" => Unit::Century,
            "mil" | "mils" | "millennium" | "millennia" => Unit::Millennium,
            "timezone" => Unit::Zone,
            "timezone_h" => Unit::ZoneHour,
            "timezone_m" => Unit::ZoneMinute,
            _ => return None,
        })
    }
}

/// A word of date and time input, other than a zone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(missing_docs, reason = "the names are self-explanatory")]
pub enum Keyword {
    Month(i64),
    Weekday,
    Meridiem {
        is_pm: bool,
    },
    Era {
        is_bc: bool,
    },
    /// Names the field of the following number, as in `J2451187`.
    Label(Unit),
    /// The `T` of ISO 8601.
    TimeDesignator,
    /// `DST`, which adds an hour to the preceding offset.
    Daylight,
    Ignored,
    Now,
    /// `today`, or a number of days after it.
    Today(i64),
    /// `allballs`, which is midnight UTC.
    Midnight,
    Epoch,
    Infinity,
    NegativeInfinity,
}

impl Keyword {
    /// Looks up a word.
    pub fn parse(word: &str) -> Option<Keyword> {
        Some(match significant(word) {
            "jan" | "january" => Keyword::Month(1),
            "feb" | "february" => Keyword::Month(2),
            "mar" | "march" => Keyword::Month(3),
            "apr" | "april" => Keyword::Month(4),
            "may" => Keyword::Month(5),
            "jun" | "june" => Keyword::Month(6),
            "jul" | "july" => Keyword::Month(7),
            "aug" | "august" => Keyword::Month(8),
            "sep" | "sept" | "september" => Keyword::Month(9),
            "oct" | "october" => Keyword::Month(10),
            "nov" | "november" => Keyword::Month(11),
            "dec" | "december" => Keyword::Month(12),
            "sun" | "sunday" | "mon" | "monday" | "tue" | "tues" | "tuesday" | "wed" | "weds" | "wednesday" | "thu"
            | "thur" | "thurs" | "thursday" | "fri" | "friday" | "sat" | "saturday" => Keyword::Weekday,
            "am" => Keyword::Meridiem { is_pm: false },
            "pm" => Keyword::Meridiem { is_pm: true },
            "ad" => Keyword::Era { is_bc: false },
            "bc" => Keyword::Era { is_bc: true },
            "y" => Keyword::Label(Unit::Year),
            "m" => Keyword::Label(Unit::Month),
            "d" => Keyword::Label(Unit::Day),
            "h" => Keyword::Label(Unit::Hour),
            "mm" => Keyword::Label(Unit::Minute),
            "s" => Keyword::Label(Unit::Second),
            "j" | "jd" | "julian" => Keyword::Label(Unit::Julian),
            "dow" => Keyword::Label(Unit::DayOfWeek),
            "doy" => Keyword::Label(Unit::DayOfYear),
            "isodow" => Keyword::Label(Unit::IsoDayOfWeek),
            "isoyear" => Keyword::Label(Unit::IsoYear),
            "t" => Keyword::TimeDesignator,
            "dst" => Keyword::Daylight,
            "at" | "on" => Keyword::Ignored,
            "now" => Keyword::Now,
            "yesterday" => Keyword::Today(-1),
            "today" => Keyword::Today(0),
            "tomorrow" => Keyword::Today(1),
            "allballs" => Keyword::Midnight,
            "epoch" => Keyword::Epoch,
            "infinity" | "+infinity" => Keyword::Infinity,
            "-infinity" => Keyword::NegativeInfinity,
            _ => return None,
        })
    }

    /// Returns true if the word is a value by itself, such as `now`.
    pub fn is_value(self) -> bool {
        use Keyword::{Epoch, Infinity, Midnight, NegativeInfinity, Now, Today};
        matches!(self, Now | Today(_) | Midnight | Epoch | Infinity | NegativeInfinity)
    }
}

fn significant(word: &str) -> &str {
    word.get(..10).unwrap_or(word)
}
