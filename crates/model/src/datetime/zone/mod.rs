//! Time zones: those of the bundled IANA database, POSIX specifications, and fixed offsets.
//!
//! Invariant: a zone has an offset for every instant. Beyond the years that the database library supports, the rules
//! repeat with the 400-year Gregorian cycle.

mod reference;
mod rules;

pub use reference::{ZoneReference, abbreviations};
pub use rules::Period;

use super::calendar::{DAY, DAYS_PER_CYCLE, SECOND, SECONDS_PER_DAY, UNIX_EPOCH};
use rules::Rules;
use smol_str::SmolStr;
use std::fmt;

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

impl TimeZone {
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
        rules::parse_posix(&name).map(|rules| TimeZone { name: SmolStr::new(&name), rules })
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
