//! Driver errors, and their classification for retries.
//!
//! Invariant: after any error other than [`Error::Unknown`], nothing has been written.

use atoll_model::ErrorKind;
use atoll_model::leaderless::REQUEST_CONSTRAINT;
use std::time::Duration;

/// The reason why a statement failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A node returned an error, or the last node that was tried was unreachable.
    #[error(transparent)]
    Postgres(#[from] tokio_postgres::Error),
    /// The last node that was tried did not respond in time.
    #[error("no response within {0:?}")]
    Timeout(Duration),
    /// The write may or may not have been applied.
    #[error("outcome of the write is unknown: {0}")]
    Unknown(#[source] Box<Error>),
    /// The driver was used incorrectly.
    #[error("{0}")]
    Misuse(String),
}

/// Transient errors, after which the same statement may succeed.
const TRANSIENT_ERRORS: [ErrorKind; 8] = [
    ErrorKind::SerializationFailure,
    ErrorKind::Deadlock,
    ErrorKind::StatementCompletionUnknown,
    ErrorKind::CoordinatorChanged,
    ErrorKind::SiteUnavailable,
    ErrorKind::AdminShutdown,
    ErrorKind::CannotConnectNow,
    ErrorKind::TooManyConnections,
];

impl Error {
    /// Returns the SQLSTATE if a node rejected the statement.
    pub fn sqlstate(&self) -> Option<&str> {
        match self {
            Error::Postgres(error) => error.code().map(|code| code.code()),
            Error::Timeout(_) | Error::Unknown(_) | Error::Misuse(_) => None,
        }
    }

    fn has_kind(&self, kind: ErrorKind) -> bool {
        self.sqlstate() == Some(kind.sqlstate())
    }

    /// Returns true if the connection was lost or timed out.
    pub(crate) fn is_connection_lost(&self) -> bool {
        match self {
            Error::Timeout(_) => true,
            Error::Postgres(error) => {
                let is_io = std::error::Error::source(error).is_some_and(|source| source.is::<std::io::Error>());
                error.is_closed() || is_io || self.has_kind(ErrorKind::AdminShutdown)
            }
            Error::Unknown(_) | Error::Misuse(_) => false,
        }
    }

    /// Returns true if another attempt may succeed.
    pub(crate) fn is_retryable(&self) -> bool {
        self.is_connection_lost() || TRANSIENT_ERRORS.iter().any(|kind| self.has_kind(*kind))
    }

    /// Returns true if the retry should go to another node. Changing nodes does not help with transaction conflicts.
    pub(crate) fn is_node_failure(&self) -> bool {
        self.is_retryable() && !self.has_kind(ErrorKind::SerializationFailure) && !self.has_kind(ErrorKind::Deadlock)
    }

    /// Returns true if a write that was sent may have been applied despite this error.
    pub(crate) fn is_indeterminate(&self) -> bool {
        self.is_connection_lost() || self.has_kind(ErrorKind::StatementCompletionUnknown)
    }

    /// Returns true if the node does not support the request.
    pub(crate) fn is_unsupported(&self) -> bool {
        self.has_kind(ErrorKind::NotSupported)
    }

    /// Returns true if a replica has already recorded the write's request ID from an earlier attempt.
    pub(crate) fn is_duplicate_request(&self) -> bool {
        let Error::Postgres(error) = self else { return false };
        self.has_kind(ErrorKind::UniqueViolation)
            && error.as_db_error().and_then(|error| error.constraint()) == Some(REQUEST_CONSTRAINT)
    }
}
