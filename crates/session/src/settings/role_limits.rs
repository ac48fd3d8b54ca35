//! The rules for the [limits of roles](RoleLimit), which look like settings but belong to no session.
//!
//! Invariant: a limit is only ever read from the committed catalog, for the role that has logged in. Nothing that a
//! session sets, and no role that it assumes, can therefore change it.

use super::unlisted::permission_denied;
use super::values::read_only_error;
use atoll_model::{Error, Result, RoleLimit};
use atoll_ports::cluster::Cluster;

/// Returns the error for an attempt to change a limit in a session or a routine.
pub(super) fn not_settable(name: &str, is_superuser: bool) -> Error {
    let error = if is_superuser { read_only_error(name) } else { permission_denied(name) };
    error.hint("A superuser can set it for a role, with ALTER ROLE ... SET.")
}

/// Checks a change of a limit by ALTER ROLE or ALTER DATABASE, and returns the value to store.
///
/// # Errors
/// `InsufficientPrivilege`, `NotSupported` for a limit in one database, or `InvalidParameterValue`.
pub(crate) fn check_role_limit(
    limit: RoleLimit,
    value: Option<&str>,
    is_superuser: bool,
    names_database: bool,
) -> Result<Option<String>> {
    if !is_superuser {
        return Err(permission_denied(limit.name()));
    }
    if names_database {
        return Err(Error::unsupported(format!("parameter \"{}\" cannot be set for a database", limit.name()))
            .detail("The sessions of a role share its limits, in all databases.")
            .hint("Use ALTER ROLE ... SET without IN DATABASE."));
    }
    value.map(|value| limit.normalize(value)).transpose()
}

/// Returns the value of a limit that is stored for `user`, or `None` if there is none or `name` is another setting.
pub(crate) fn role_limit_setting(name: &str, user: &str, cluster: &dyn Cluster) -> Option<String> {
    let limit = RoleLimit::named(name)?;
    limit.stored_value(cluster.catalog().session_defaults(), user).map(str::to_owned)
}
