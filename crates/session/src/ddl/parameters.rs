//! Validates `WITH (…)` for views and indexes.
//!
//! Invariant: a parameter is accepted only if it cannot affect results. Parameters that PostgreSQL does not recognize
//! are rejected.

use super::BoundDdl;
use super::options::{pairs, unrecognized};
use atoll_model::text::parse_bool;
use atoll_model::{Error, Result};
use atoll_sql::syntax::tree::StorageOption;

/// Validates the options of a view.
pub(super) fn check_view_options(options: &[StorageOption], bound: &mut BoundDdl) -> Result<()> {
    for (name, value) in pairs(options) {
        match name.as_str() {
            "security_invoker" if parse_bool(&value)? => {
                return Err(Error::unsupported(
                    "security_invoker is not supported; views always use their owner's privileges",
                ));
            }
            "security_barrier" if parse_bool(&value)? => bound.warning(
                "01000",
                "security_barrier has no effect: query conditions may be evaluated on rows that the view excludes"
                    .into(),
            ),
            // Views are not updatable, so `check_option` has nothing to check.
            "security_invoker" | "security_barrier" | "check_option" => {}
            other => return Err(unrecognized(other)),
        }
    }
    Ok(())
}

/// Validates the options of an index.
pub(super) fn check_index_options(options: &[StorageOption]) -> Result<()> {
    pairs(options).iter().try_for_each(|(name, _)| match name.as_str() {
        "fillfactor" | "deduplicate_items" | "vacuum_cleanup_index_scale_factor" => Ok(()),
        other => Err(unrecognized(other)),
    })
}
