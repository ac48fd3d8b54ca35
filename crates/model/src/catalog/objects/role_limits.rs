//! The settings that give a role its part of a node's resources.
//!
//! They are stored like the other [settings of roles](SessionDefault), but no session holds a value of its own.

use super::namespace::SessionDefault;
use crate::{Error, Result};
use serde::{Deserialize, Serialize};

/// The value that means no limit, as for PostgreSQL's `temp_file_limit`.
const UNLIMITED: &str = "-1";
const DEFAULT_CPU_SHARE: u32 = 100;
const MAX_CPU_SHARE: u64 = 10_000;
const MAX_BULK_STATEMENTS: u64 = 10_000;
const MIN_MEMORY_BYTES: u64 = 1 << 20;
const MAX_BYTES: u64 = 1 << 50;
/// The units of sizes, from the largest. A size without a unit is in the last.
const UNITS: [(&str, u64); 4] = [("TB", 1 << 40), ("GB", 1 << 30), ("MB", 1 << 20), ("kB", 1 << 10)];

/// One of the settings.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RoleLimit {
    /// The weight of the role's bulk work against that of other roles.
    CpuShare,
    /// The number of bulk statements that run at a time.
    BulkStatements,
    /// The memory of all statements and transactions.
    Memory,
    /// The size of all spill files.
    Spill,
}

impl RoleLimit {
    const ALL: [RoleLimit; 4] = [RoleLimit::CpuShare, RoleLimit::BulkStatements, RoleLimit::Memory, RoleLimit::Spill];

    /// Looks up a setting by its name, in any case.
    pub fn named(name: &str) -> Option<RoleLimit> {
        RoleLimit::ALL.into_iter().find(|limit| limit.name().eq_ignore_ascii_case(name))
    }

    /// Returns the name of the setting.
    pub const fn name(self) -> &'static str {
        match self {
            RoleLimit::CpuShare => "atoll.cpu_share",
            RoleLimit::BulkStatements => "atoll.max_bulk_statements",
            RoleLimit::Memory => "atoll.memory_limit",
            RoleLimit::Spill => "atoll.spill_limit",
        }
    }

    /// Validates a value, and returns it as it is stored and shown.
    ///
    /// # Errors
    /// `InvalidParameterValue`.
    pub fn normalize(self, value: &str) -> Result<String> {
        if self != RoleLimit::CpuShare && value.trim() == UNLIMITED {
            return Ok(UNLIMITED.to_owned());
        }
        let number = self.parse(value).ok_or_else(|| {
            let message = format!("invalid value for parameter \"{}\": \"{value}\"", self.name());
            Error::invalid_value(message).hint(self.valid_values())
        })?;
        let unit = UNITS.iter().find(|(_, bytes)| self.is_size() && number > 0 && number.is_multiple_of(*bytes));
        Ok(unit.map_or_else(|| number.to_string(), |(unit, bytes)| format!("{}{unit}", number / bytes)))
    }

    /// Returns the value that is stored for a role, or else for all roles.
    pub fn stored_value<'a>(self, defaults: &'a [SessionDefault], role: &str) -> Option<&'a str> {
        let applies = |default: &&SessionDefault| {
            default.name == self.name() && default.role.as_ref().is_none_or(|own| own == role)
        };
        let default = defaults.iter().filter(applies).max_by_key(|default| default.role.is_some())?;
        Some(&default.value)
    }

    fn is_size(self) -> bool {
        matches!(self, RoleLimit::Memory | RoleLimit::Spill)
    }

    /// Returns a count or a number of bytes, or `None` if the value is no valid limit.
    fn parse(self, value: &str) -> Option<u64> {
        let value = value.trim();
        let with_unit = UNITS.iter().find_map(|(unit, bytes)| Some((value.strip_suffix(unit)?, *bytes)));
        let (digits, factor) = if self.is_size() { with_unit.unwrap_or((value, 1 << 10)) } else { (value, 1) };
        let number = digits.trim_end().parse::<u64>().ok()?.checked_mul(factor)?;
        let range = match self {
            RoleLimit::CpuShare => 1..=MAX_CPU_SHARE,
            RoleLimit::BulkStatements => 1..=MAX_BULK_STATEMENTS,
            RoleLimit::Memory => MIN_MEMORY_BYTES..=MAX_BYTES,
            RoleLimit::Spill => 0..=MAX_BYTES,
        };
        range.contains(&number).then_some(number)
    }

    fn valid_values(self) -> String {
        match self {
            RoleLimit::CpuShare => format!("Use a number from 1 to {MAX_CPU_SHARE}."),
            RoleLimit::BulkStatements => format!("Use a number from 1 to {MAX_BULK_STATEMENTS}, or -1 for no limit."),
            RoleLimit::Memory => "Use a size from 1MB to 1024TB, or -1 for no limit.".to_owned(),
            RoleLimit::Spill => "Use a size from 0 to 1024TB, or -1 for no limit.".to_owned(),
        }
    }
}

/// The values of all settings for one role. `None` means no limit. Nodes exchange it, so its fields never change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RoleLimits {
    /// See [`RoleLimit::CpuShare`].
    pub cpu_share: u32,
    /// See [`RoleLimit::BulkStatements`].
    pub bulk_statements: Option<u64>,
    /// See [`RoleLimit::Memory`].
    pub memory_bytes: Option<u64>,
    /// See [`RoleLimit::Spill`].
    pub spill_bytes: Option<u64>,
}

impl RoleLimits {
    /// Reads the limits of a role from the stored settings of a catalog.
    pub fn of(defaults: &[SessionDefault], role: &str) -> RoleLimits {
        let number = |limit: RoleLimit| limit.parse(limit.stored_value(defaults, role)?);
        RoleLimits {
            cpu_share: number(RoleLimit::CpuShare).map_or(DEFAULT_CPU_SHARE, |share| share as u32),
            bulk_statements: number(RoleLimit::BulkStatements),
            memory_bytes: number(RoleLimit::Memory),
            spill_bytes: number(RoleLimit::Spill),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_normalized_or_rejected() {
        let memory = |value| RoleLimit::Memory.normalize(value).ok();
        assert_eq!(["2048", " 1024 MB", "-1"].map(memory), ["2MB", "1GB", "-1"].map(|shown| Some(shown.to_owned())));
        assert_eq!(["0", "-2", "1.5GB", "1mb", "99999999999TB"].map(memory), [const { None }; 5]);
        assert_eq!(RoleLimit::Spill.normalize("0GB").ok().as_deref(), Some("0"));
        assert_eq!(RoleLimit::CpuShare.normalize("1024").ok().as_deref(), Some("1024"));
        assert!(["-1", "0", "1MB"].iter().all(|value| RoleLimit::CpuShare.normalize(value).is_err()));
    }

    #[test]
    fn own_value_of_a_role_precedes_that_of_all_roles() {
        let default = |role: Option<&str>, value: &str| SessionDefault {
            database: None,
            role: role.map(str::to_owned),
            name: RoleLimit::Memory.name().to_owned(),
            value: value.to_owned(),
        };
        let defaults = [default(Some("ann"), "2MB"), default(Some("bob"), "-1"), default(None, "1MB")];
        let memory = |role| RoleLimits::of(&defaults, role).memory_bytes;
        assert_eq!(["ann", "bob", "eve"].map(memory), [Some(2 << 20), None, Some(1 << 20)]);
    }
}
