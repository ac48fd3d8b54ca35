//! Parses the options of the statements about subscriptions.
//!
//! Invariant: an option of PostgreSQL that Atoll lacks is accepted only with the value that describes Atoll's behavior.

use crate::ddl::clauses::options;
use atoll_model::{Error, Result};
use atoll_sql::syntax::tree::StorageOption;

/// The options whose value is fixed.
const FIXED: [(&str, bool); 8] = [
    ("connect", true),
    ("copy_data", true),
    ("create_slot", true),
    ("binary", false),
    ("disable_on_error", false),
    ("failover", false),
    ("streaming", false),
    ("two_phase", false),
];

const UNSUPPORTED: [&str; 4] = ["origin", "password_required", "slot_name", "synchronous_commit"];

/// The options that a statement has set.
#[derive(Default)]
pub(crate) struct Options {
    pub(crate) is_enabled: Option<bool>,
    pub(crate) run_as_owner: Option<bool>,
    /// True for `slot_name = NONE`.
    pub(crate) detaches_slot: bool,
}

/// Parses the options of CREATE SUBSCRIPTION.
pub(crate) fn of_create(list: &[StorageOption]) -> Result<Options> {
    let mut given = Options::default();
    for (name, value) in options::pairs(list) {
        match name.as_str() {
            "enabled" => given.is_enabled = Some(options::parse_boolean(&name, &value)?),
            "run_as_owner" => given.run_as_owner = Some(options::parse_boolean(&name, &value)?),
            _ => check_fixed(&name, &value)?,
        }
    }
    Ok(given)
}

/// Checks the options of REFRESH PUBLICATION.
pub(crate) fn check_refresh(list: &[StorageOption]) -> Result<()> {
    options::pairs(list).iter().try_for_each(|(name, value)| check_fixed(name, value))
}

/// Parses the options of ALTER SUBSCRIPTION … SET.
pub(crate) fn of_set(list: &[StorageOption]) -> Result<Options> {
    let mut given = Options::default();
    for (name, value) in options::pairs(list) {
        match name.as_str() {
            "slot_name" if value.eq_ignore_ascii_case("none") => given.detaches_slot = true,
            "run_as_owner" => given.run_as_owner = Some(options::parse_boolean(&name, &value)?),
            _ => check_fixed(&name, &value)?,
        }
    }
    Ok(given)
}

fn check_fixed(name: &str, value: &str) -> Result<()> {
    match FIXED.iter().find(|(known, _)| *known == name) {
        Some((_, fixed)) if options::parse_boolean(name, value).is_ok_and(|given| given == *fixed) => Ok(()),
        None if !UNSUPPORTED.contains(&name) => Err(options::unrecognized(name)),
        _ => Err(Error::unsupported(format!("subscription option {name} = {value} is not supported"))),
    }
}
