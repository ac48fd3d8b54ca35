//! The errors of replica groups.

use atoll_model::{Error, ErrorKind};

/// Returns the error for an unknown commit outcome (40003).
pub(crate) fn unknown_outcome(group: &str, reason: &str) -> Error {
    let message = format!("the outcome of a commit in replica group \"{group}\" is unknown: {reason}");
    Error::new(ErrorKind::StatementCompletionUnknown, message)
        .hint("Check whether the transaction took effect before retrying it.")
        .indeterminate()
}

/// Returns the error for an unavailable group (08006).
pub(crate) fn unavailable(group: &str, reason: impl std::fmt::Display) -> Error {
    Error::group_outage(group, format_args!("is unavailable: {reason}"))
        .hint("Run SELECT * FROM atoll.group_members to see the state of each member.")
}
