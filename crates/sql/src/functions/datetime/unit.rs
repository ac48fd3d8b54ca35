//! The unit argument of `extract`, `date_part` and `date_trunc`.
//!
//! Invariant: a word that is not a unit is reported as 22023, and a unit that the type lacks as 0A000.

use crate::types::datetime::input::{Keyword, Unit};
use atoll_model::{Error, Result};

pub(super) const DATE: &str = "date";
pub(super) const TIME: &str = "time without time zone";
pub(super) const TIME_TZ: &str = "time with time zone";
pub(super) const TIMESTAMP: &str = "timestamp without time zone";
pub(super) const TIMESTAMP_TZ: &str = "timestamp with time zone";
pub(super) const INTERVAL: &str = "interval";

/// The length to which PostgreSQL truncates a unit, as it does an identifier.
const MAX_NAME_BYTES: usize = 63;

/// A unit's name, and the name of the type to which it is applied.
pub(super) struct UnitName {
    name: String,
    type_name: &'static str,
}

impl UnitName {
    pub(super) fn new(name: &str, type_name: &'static str) -> Self {
        UnitName { name: name[..name.floor_char_boundary(MAX_NAME_BYTES)].to_ascii_lowercase(), type_name }
    }

    /// Returns the unit for `date_trunc`.
    pub(super) fn truncation_unit(&self) -> Result<Unit> {
        Unit::parse(&self.name).ok_or_else(|| self.unrecognized())
    }

    /// Returns the field for `extract`.
    pub(super) fn field(&self) -> Result<Unit> {
        match (Unit::parse(&self.name), Keyword::parse(&self.name)) {
            (Some(unit), _) | (None, Some(Keyword::Label(unit))) => Ok(unit),
            (None, Some(Keyword::Epoch)) => Ok(Unit::Epoch),
            (None, Some(word)) if word.is_value() && [DATE, TIMESTAMP, TIMESTAMP_TZ].contains(&self.type_name) => {
                Err(self.unsupported())
            }
            _ => Err(self.unrecognized()),
        }
    }

    pub(super) fn unsupported(&self) -> Error {
        Error::unsupported(format!("unit \"{}\" not supported for type {}", self.name, self.type_name))
    }

    fn unrecognized(&self) -> Error {
        Error::invalid_value(format!("unit \"{}\" not recognized for type {}", self.name, self.type_name))
    }
}
