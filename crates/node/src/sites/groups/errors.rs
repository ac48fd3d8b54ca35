//! The errors of replica groups, and the functions with which callers recognize them.

use atoll_model::{Error, ErrorKind};

/// The beginnings of the messages that [`is_group_outage`] recognizes. They are part of the protocol between nodes.
const GROUP_PREFIX: &str = "replica group \"";

pub(super) const MEMBER_PREFIX: &str = "member \"";

/// The end of the message that [`is_leader_change`] recognizes.
pub(super) const LEADER_LOST: &str = "that ran the transaction failed or is no longer the leader";

/// Returns the error for an unknown commit outcome (40003).
pub(crate) fn unknown_outcome(group: &str, reason: &str) -> Error {
    let message = format!("the outcome of a commit in replica group \"{group}\" is unknown: {reason}");
    Error::new(ErrorKind::StatementCompletionUnknown, message)
        .hint("Check whether the transaction took effect before retrying it.")
        .indeterminate()
}

/// Returns true for the errors of [`unavailable`] and `Member::annotate_error`, which a working host reports. Only the
/// message distinguishes them from a lost connection, because the encoding of errors is fixed across releases.
pub(crate) fn is_group_outage(error: &Error) -> bool {
    [GROUP_PREFIX, MEMBER_PREFIX].iter().any(|prefix| error.message().starts_with(prefix))
}

/// Returns the error for an unavailable group (08006).
pub(crate) fn unavailable(group: &str, reason: impl std::fmt::Display) -> Error {
    Error::new(ErrorKind::SiteUnavailable, format!("{GROUP_PREFIX}{group}\" is unavailable: {reason}"))
        .hint("Run SELECT * FROM atoll.group_members to see the state of each member.")
}

/// Returns true for the error of `Driver::leader_lost`.
pub(crate) fn is_leader_change(error: &Error) -> bool {
    error.kind() == ErrorKind::SerializationFailure && error.message().ends_with(LEADER_LOST)
}
