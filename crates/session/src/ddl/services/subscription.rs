//! Parses the options of the statements about subscriptions.
//!
//! Invariant: an option of PostgreSQL that Atoll lacks is accepted only with the value that describes Atoll's behavior.

use crate::ddl::clauses::options;
use atoll_model::{Error, Result};
use atoll_sql::syntax::tree::StorageOption;

/// The options whose value is fixed.
const FIXED: [(&str, bool); 9] = [
    ("connect", true),
    ("copy_data", true),
    ("create_slot", true),
    ("run_as_owner", true),
    ("binary", false),
    ("disable_on_error", false),
    ("failover", false),
    ("streaming", false),
    ("two_phase", false),
];

const UNSUPPORTED: [&str; 4] = ["origin", "password_required", "slot_name", "synchronous_commit"];

/// Checks the options of CREATE SUBSCRIPTION, and returns the value of `enabled`.
pub(crate) fn is_enabled(list: &[StorageOption]) -> Result<bool> {
    let mut is_enabled = true;
    for (name, value) in options::pairs(list) {
        if name == "enabled" {
            is_enabled = options::parse_boolean(&name, &value)?;
        } else {
            check_fixed(&name, &value)?;
        }
    }
    Ok(is_enabled)
}

/// Checks the options of REFRESH PUBLICATION.
pub(crate) fn check_refresh(list: &[StorageOption]) -> Result<()> {
    options::pairs(list).iter().try_for_each(|(name, value)| check_fixed(name, value))
}

/// Checks the options of ALTER SUBSCRIPTION … SET, and returns true if they have `slot_name = NONE`.
pub(crate) fn detaches_slot(list: &[StorageOption]) -> Result<bool> {
    let mut detaches = false;
    for (name, value) in options::pairs(list) {
        if name == "slot_name" && value.eq_ignore_ascii_case("none") {
            detaches = true;
        } else {
            check_fixed(&name, &value)?;
        }
    }
    Ok(detaches)
}

fn check_fixed(name: &str, value: &str) -> Result<()> {
    match FIXED.iter().find(|(known, _)| *known == name) {
        Some((_, fixed)) if options::parse_boolean(name, value).is_ok_and(|given| given == *fixed) => Ok(()),
        None if !UNSUPPORTED.contains(&name) => Err(options::unrecognized(name)),
        _ => Err(Error::unsupported(format!("subscription option {name} = {value} is not supported"))),
    }
}
