//! The coordinator's error messages, and the text form of its effects for logs and test scripts.

use atoll_model::{Error, ErrorKind, ParticipantId};
use std::time::Duration;

pub(super) fn participant_lost(name: &str) -> Error {
    Error::new(
        ErrorKind::SiteUnavailable,
        format!("lost connection to {name} before the commit decision; transaction rolled back"),
    )
}

pub(super) fn vote_timeout(unresponsive: impl Iterator<Item = String>, timeout: Duration) -> Error {
    let unresponsive: Vec<String> = unresponsive.collect();
    let message = format!("no vote from {} within {timeout:?}; transaction rolled back", unresponsive.join(", "));
    Error::new(ErrorKind::SiteUnavailable, message)
}

pub(super) fn admission_timeout(timeout: Duration) -> Error {
    Error::new(
        ErrorKind::LockTimeout,
        format!("commit timed out after waiting {timeout:?} for concurrent reads; transaction rolled back"),
    )
}

pub(super) fn not_recorded() -> Error {
    Error::new(ErrorKind::Io, "could not record the commit decision; transaction rolled back")
}

/// Returns the error of a commit whose outcome is unknown (40003).
pub fn outcome_unknown() -> Error {
    Error::new(ErrorKind::StatementCompletionUnknown, "could not determine whether the transaction committed")
        .hint("Check whether the transaction took effect before retrying it.")
        .indeterminate()
}

pub(super) fn resolved_externally() -> Error {
    Error::new(
        ErrorKind::StatementCompletionUnknown,
        "transaction committed, but one of its branches was resolved externally",
    )
    .hint("A prepared transaction was committed or rolled back manually. Check that the sites are consistent.")
    .indeterminate()
}

pub(super) fn list(participants: &[ParticipantId]) -> String {
    participants.iter().map(ParticipantId::to_string).collect::<Vec<_>>().join(" ")
}
