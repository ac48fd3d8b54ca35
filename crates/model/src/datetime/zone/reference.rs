//! The ways in which input text and function arguments refer to a zone, including PostgreSQL's default abbreviations.
//!
//! Invariant: an abbreviation takes precedence over a zone with the same name, so `CET` has no daylight saving time.

use super::rules::{Period, Rules};
use super::{TimeZone, database_instant};
use crate::datetime::calendar::{DAY, SECOND};
use crate::{Error, ErrorKind, Result};
use smol_str::SmolStr;
use std::sync::LazyLock;

/// An instant in 2050, after which zones introduce no abbreviations. It bounds the search through their transitions.
const SEARCH_END: i64 = 50 * 366 * DAY;

/// The abbreviations, sorted by name.
static ABBREVIATIONS: LazyLock<Vec<Abbreviation>> = LazyLock::new(|| {
    include_str!("../../../data/zone_abbreviations.tsv").lines().skip(1).filter_map(Abbreviation::from_row).collect()
});

/// A zone abbreviation, such as `PST`.
#[derive(Debug)]
pub struct Abbreviation {
    name: &'static str,
    meaning: Meaning,
}

#[derive(Debug)]
enum Meaning {
    Fixed {
        offset: i32,
        is_daylight: bool,
    },
    /// The offset has changed over time. The named zone's history defines it.
    History(&'static str),
}

/// Returns the abbreviations, sorted by name.
pub fn abbreviations() -> &'static [Abbreviation] {
    ABBREVIATIONS.as_slice()
}

impl Abbreviation {
    fn from_row(row: &'static str) -> Option<Abbreviation> {
        let mut columns = row.split('\t');
        let name = columns.next()?;
        let offset = columns.next()?;
        let daylight = columns.next()?;
        let meaning = match offset.parse::<i32>() {
            Ok(offset) => Meaning::Fixed { offset, is_daylight: daylight == "t" },
            Err(_) => Meaning::History(columns.next()?),
        };
        Some(Abbreviation { name, meaning })
    }

    /// Returns the abbreviation's meaning at an instant.
    pub fn period_at(&self, instant: i64) -> Option<Period> {
        let (offset, is_daylight) = match self.meaning {
            Meaning::Fixed { offset, is_daylight } => (offset, is_daylight),
            Meaning::History(zone) => {
                let zone = TimeZone::lookup(zone)?;
                nearest_use(self.name, &zone, instant).unwrap_or_else(|| {
                    let period = zone.period_at(instant);
                    (period.offset, period.is_daylight)
                })
            }
        };
        Some(Period { offset, abbreviation: SmolStr::new(self.name), is_daylight })
    }
}

/// A zone as a value specifies it.
#[derive(Clone, Debug)]
pub enum ZoneReference {
    /// A numeric offset, or an abbreviation with a fixed offset.
    Offset(i32),
    /// An abbreviation whose offset depends on the history of a zone.
    Abbreviation(&'static str, TimeZone),
    /// An IANA name or a POSIX specification.
    Zone(TimeZone),
}

impl ZoneReference {
    /// Resolves an abbreviation or a zone name, in any case.
    ///
    /// # Errors
    /// 22023 if it is unknown.
    pub fn resolve(name: &str) -> Result<ZoneReference> {
        ZoneReference::from_abbreviation(name)
            .map(|(reference, _)| reference)
            .or_else(|| TimeZone::lookup(name).map(ZoneReference::Zone))
            .ok_or_else(|| ZoneReference::unknown(name))
    }

    /// Looks up an abbreviation, in any case. The flag is true if it stands for a fixed offset in standard time.
    pub fn from_abbreviation(name: &str) -> Option<(ZoneReference, bool)> {
        let upper_case = || name.bytes().map(|byte| byte.to_ascii_uppercase());
        let index = abbreviations().binary_search_by(|entry| entry.name.bytes().cmp(upper_case())).ok()?;
        let entry = &abbreviations()[index];
        Some(match entry.meaning {
            Meaning::Fixed { offset, is_daylight } => (ZoneReference::Offset(offset), !is_daylight),
            Meaning::History(zone) => (ZoneReference::Abbreviation(entry.name, TimeZone::lookup(zone)?), false),
        })
    }

    /// Returns the error for an unknown zone.
    pub fn unknown(name: &str) -> Error {
        Error::new(ErrorKind::InvalidParameterValue, format!("time zone \"{name}\" not recognized"))
    }

    /// Returns the offset at an instant.
    pub fn offset_at(&self, instant: i64) -> i32 {
        match self {
            ZoneReference::Offset(offset) => *offset,
            ZoneReference::Abbreviation(name, zone) => {
                nearest_use(name, zone, instant).map_or_else(|| zone.offset_at(instant), |(offset, _)| offset)
            }
            ZoneReference::Zone(zone) => zone.offset_at(instant),
        }
    }

    /// Returns the offset of a local time.
    pub fn offset_for_local(&self, local: i64) -> i32 {
        match self {
            ZoneReference::Offset(offset) => *offset,
            ZoneReference::Abbreviation(name, zone) => {
                let zone_offset = zone.offset_for_local(local);
                let instant = local.saturating_sub(i64::from(zone_offset) * SECOND);
                nearest_use(name, zone, instant).map_or(zone_offset, |(offset, _)| offset)
            }
            ZoneReference::Zone(zone) => zone.offset_for_local(local),
        }
    }

    /// Returns the zone. An abbreviation with a history stands for its whole zone.
    pub fn into_zone(self) -> Option<TimeZone> {
        match self {
            ZoneReference::Offset(offset) => TimeZone::from_offset(offset.into()),
            ZoneReference::Abbreviation(_, zone) | ZoneReference::Zone(zone) => Some(zone),
        }
    }
}

/// Returns the offset and the daylight saving flag with which `zone` last used an abbreviation at or before `instant`,
/// or else first used it afterwards.
fn nearest_use(abbreviation: &str, zone: &TimeZone, instant: i64) -> Option<(i32, bool)> {
    let Rules::Database(rules) = &zone.rules else { return None };
    let instant = instant.min(SEARCH_END);
    let end = database_instant(SEARCH_END);
    let earlier = rules.preceding(database_instant(instant + SECOND));
    let later = rules.following(database_instant(instant)).take_while(|transition| transition.timestamp() <= end);
    let transition = earlier.chain(later).find(|transition| transition.abbreviation() == abbreviation)?;
    Some((transition.offset().seconds(), transition.dst().is_dst()))
}
