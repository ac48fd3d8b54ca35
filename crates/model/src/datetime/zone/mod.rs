//! Time zones: those of the bundled IANA database, POSIX specifications, and fixed offsets.
//!
//! Invariant: a zone has an offset for every instant. Beyond the years that the database library supports, the rules
//! repeat with the 400-year Gregorian cycle.

mod posix;
mod reference;

pub use reference::{ZoneReference, abbreviations};

use super::calendar::{DAY, DAYS_PER_CYCLE, SECOND, SECONDS_PER_DAY, UNIX_EPOCH};
use super::{Interval, invalid_setting, is_space, output, strip_prefix_ignore_case};
use crate::datetime::{NO_MODIFIER, Settings};
use crate::{Error, ErrorKind, Result};
use posix::SeasonalRules;
use smol_str::SmolStr;
use std::fmt;
use std::sync::Arc;

/// The length in bytes of the longest zone name or POSIX specification.
const MAX_NAME_BYTES: usize = 255;

/// Coordinated Universal Time. Timestamps without a zone use it to share the code of timestamps with a zone.
pub static UTC: TimeZone = TimeZone {
    name: SmolStr::new_inline("UTC"),
    rules: Rules::Fixed(Period { offset: 0, abbreviation: SmolStr::new_inline("UTC"), is_daylight: false }),
};

/// A time zone. The default is UTC.
#[derive(Clone, Debug)]
pub struct TimeZone {
    name: SmolStr,
    rules: Rules,
}

#[derive(Clone, Debug)]
enum Rules {
    Fixed(Period),
    Seasonal(Arc<SeasonalRules>),
    Database(jiff::tz::TimeZone),
}

/// The state of a zone between two transitions.
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "the names are self-explanatory")]
pub struct Period {
    pub offset: i32,
    pub abbreviation: SmolStr,
    pub is_daylight: bool,
}

impl TimeZone {
    /// Parses a value of `SET TimeZone`: an IANA name in any case, a POSIX specification, a number of hours east of
    /// Greenwich, or `INTERVAL '…'`.
    ///
    /// # Errors
    /// 22023 for an unknown zone or an invalid offset, and the errors of [`Interval::parse`].
    pub fn parse_setting(text: &str) -> Result<TimeZone> {
        let invalid = || invalid_setting("TimeZone", text);
        let from_offset = |seconds: i64| {
            TimeZone::from_offset(seconds).ok_or_else(|| invalid().detail("UTC timezone offset is out of range."))
        };
        if let Some(quoted) = strip_prefix_ignore_case(text, "interval") {
            let literal =
                quoted.trim_start_matches(is_space).strip_prefix('\'').and_then(|rest| rest.strip_suffix('\''));
            let interval = Interval::parse(literal.ok_or_else(invalid)?, NO_MODIFIER, &Settings::default())?;
            if interval.months != 0 || interval.days != 0 {
                let field = if interval.months != 0 { "months" } else { "days" };
                return Err(invalid().detail(format!("Cannot specify {field} in time zone interval.")));
            }
            return from_offset(interval.micros / SECOND);
        }
        if let Some(hours) = text.trim_start_matches(is_space).parse::<f64>().ok().filter(|hours| !hours.is_nan()) {
            return from_offset((hours * 3600.0) as i64);
        }
        let zone = TimeZone::lookup(text).ok_or_else(invalid)?;
        if zone.offset_at(0) % 60 != 0 {
            let message = format!("time zone \"{text}\" appears to use leap seconds");
            return Err(Error::new(ErrorKind::InvalidParameterValue, message)
                .detail("PostgreSQL does not support leap seconds."));
        }
        Ok(zone)
    }

    /// Returns the zone with an IANA name or a POSIX specification. Case is ignored.
    pub fn lookup(name: &str) -> Option<TimeZone> {
        if name.eq_ignore_ascii_case("utc") {
            return Some(TimeZone::default());
        }
        if name.len() > MAX_NAME_BYTES || name.starts_with(':') {
            return None;
        }
        if let Some(zone) = jiff::tz::TimeZone::get(name).ok().filter(|zone| !zone.is_unknown()) {
            let name = SmolStr::new(zone.iana_name().unwrap_or(name));
            return Some(TimeZone { name, rules: Rules::Database(zone) });
        }
        let name = name.to_ascii_uppercase();
        posix::parse(&name).map(|rules| TimeZone { name: SmolStr::new(&name), rules })
    }

    /// Returns the zone with a fixed offset, whose name is a POSIX specification such as `<+05:30>-05:30`.
    fn from_offset(seconds: i64) -> Option<TimeZone> {
        let mut east = String::new();
        output::write_offset(i32::try_from(seconds).ok()?, false, &mut east);
        TimeZone::lookup(&format!("<{east}>{}{}", if seconds < 0 { '+' } else { '-' }, &east[1..]))
    }

    /// Returns the zones of the bundled database.
    pub fn all() -> impl Iterator<Item = TimeZone> {
        jiff::tz::db().available().filter_map(|name| TimeZone::lookup(name.as_str()))
    }

    /// Returns the name that SHOW displays.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the offset in seconds east of Greenwich at an instant, given in microseconds since 2000-01-01.
    #[inline]
    pub fn offset_at(&self, instant: i64) -> i32 {
        match &self.rules {
            Rules::Fixed(period) => period.offset,
            Rules::Seasonal(rules) => rules.period_at(instant).offset,
            Rules::Database(zone) => zone.to_offset(database_instant(instant)).seconds(),
        }
    }

    /// Returns the offset, the abbreviation and the daylight saving flag at an instant.
    pub fn period_at(&self, instant: i64) -> Period {
        match &self.rules {
            Rules::Fixed(period) => period.clone(),
            Rules::Seasonal(rules) => rules.period_at(instant).clone(),
            Rules::Database(zone) => {
                let info = zone.to_offset_info(database_instant(instant));
                let abbreviation = SmolStr::new(info.abbreviation());
                Period { offset: info.offset().seconds(), abbreviation, is_daylight: info.dst().is_dst() }
            }
        }
    }

    /// Returns the offset of a local time. A skipped time has the offset from before the transition, and a repeated
    /// time has the offset from after it.
    pub fn offset_for_local(&self, local: i64) -> i32 {
        // Transitions are more than two days apart, so this is the offset after any transition near `local`. It applies
        // if the instant that it yields is not before that transition.
        let later = self.offset_at(local.saturating_add(DAY));
        self.offset_at(local.saturating_sub(i64::from(later) * SECOND))
    }

    /// Converts a finite instant to local time.
    pub fn to_local(&self, instant: i64) -> i64 {
        instant.saturating_add(i64::from(self.offset_at(instant)) * SECOND)
    }

    /// Returns the offset if it has never changed.
    pub fn fixed_offset(&self) -> Option<i32> {
        let first = self.offset_at(i64::MIN);
        let is_fixed = match &self.rules {
            Rules::Fixed(_) => true,
            Rules::Seasonal(_) => false,
            Rules::Database(zone) => {
                zone.following(jiff::Timestamp::MIN).all(|transition| transition.offset().seconds() == first)
            }
        };
        is_fixed.then_some(first)
    }
}

impl Default for TimeZone {
    fn default() -> Self {
        UTC.clone()
    }
}

/// Zones with the same name have the same rules.
impl PartialEq for TimeZone {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl Eq for TimeZone {}

impl fmt::Display for TimeZone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

/// Converts an instant for the database library. An instant after the year 9599 moves back by whole Gregorian cycles.
fn database_instant(instant: i64) -> jiff::Timestamp {
    const CYCLE: i64 = DAYS_PER_CYCLE * SECONDS_PER_DAY;
    const LAST_CYCLE: i64 = 18 * CYCLE;
    let second = instant.div_euclid(SECOND);
    let second = if second > LAST_CYCLE { LAST_CYCLE + second % CYCLE } else { second };
    // No zone has a transition before the library's minimum.
    jiff::Timestamp::from_second(second - UNIX_EPOCH * SECONDS_PER_DAY).unwrap_or(jiff::Timestamp::MIN)
}
