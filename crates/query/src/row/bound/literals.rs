//! The settings with which a client's statement was first read. Its literals keep their values when it is bound again.

use atoll_model::Zone;
use atoll_sql::bind::LiteralDependency;
use atoll_sql::types::{Settings, TimestampTz};

/// What the literals of a statement are read with.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LiteralSettings {
    /// The time zone and the styles of dates and intervals.
    pub zone: Zone,
    /// The time that `'now'` stands for, in microseconds since the Unix epoch. `None` if no literal needs it.
    pub now: Option<i64>,
}

impl LiteralSettings {
    /// Returns true if binding the statement anew in a session with this zone gives its literals the same values.
    pub fn are_current(&self, zone: &Zone) -> bool {
        self.now.is_none() && self.zone == *zone
    }

    pub(crate) fn for_binder(&self) -> Settings {
        let settings = Settings::with_zone(&self.zone);
        Settings { now: self.now.map_or(settings.now, TimestampTz::from_unix_micros), ..settings }
    }

    /// Returns the part that literals with this dependency need.
    pub(crate) fn needed_for(self, dependency: LiteralDependency) -> Option<Self> {
        match dependency {
            LiteralDependency::None => None,
            LiteralDependency::Settings => Some(LiteralSettings { now: None, ..self }),
            LiteralDependency::Clock => Some(self),
        }
    }
}
