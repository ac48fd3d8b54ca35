//! What a statement can end with, and what follows from that for another attempt.
//!
//! Invariant: after any error but [`Error::Unknown`], nothing is written.

use atoll_model::ErrorKind;
use atoll_model::leaderless::REQUEST_CONSTRAINT;
use std::time::Duration;

/// Why a statement has no answer.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A node has refused it, or the last one that was tried could not be reached.
    #[error(transparent)]
    Postgres(#[from] tokio_postgres::Error),
    /// The last node that was tried has not answered in time.
    #[error("no answer within {0:?}")]
    Timeout(Duration),
    /// The write may have been made, or not.
    #[error("it is not known whether the write was made: {0}")]
    Unknown(#[source] Box<Error>),
    /// The driver cannot be used in this way.
    #[error("{0}")]
    Misuse(String),
}

/// Errors after which the same statement may succeed.
const PASSING: [ErrorKind; 8] = [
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
    /// The code with which a node has refused the statement.
    pub fn sqlstate(&self) -> Option<&str> {
        match self {
            Error::Postgres(error) => error.code().map(|code| code.code()),
            Error::Timeout(_) | Error::Unknown(_) | Error::Misuse(_) => None,
        }
    }

    fn is(&self, kind: ErrorKind) -> bool {
        self.sqlstate() == Some(kind.sqlstate())
    }

    /// Whether the connection is gone, or silent.
    pub(crate) fn is_loss(&self) -> bool {
        match self {
            Error::Timeout(_) => true,
            Error::Postgres(error) => {
                let is_io = std::error::Error::source(error).is_some_and(|source| source.is::<std::io::Error>());
                error.is_closed() || is_io || self.is(ErrorKind::AdminShutdown)
            }
            Error::Unknown(_) | Error::Misuse(_) => false,
        }
    }

    /// Whether another attempt may succeed.
    pub(crate) fn may_pass(&self) -> bool {
        self.is_loss() || PASSING.iter().any(|kind| self.is(*kind))
    }

    /// Whether it should be made at another node. A conflict between transactions is the same at each.
    pub(crate) fn is_of_node(&self) -> bool {
        self.may_pass() && !self.is(ErrorKind::SerializationFailure) && !self.is(ErrorKind::Deadlock)
    }

    /// Whether a write that was sent, and has ended with this, may have been made.
    pub(crate) fn leaves_doubt(&self) -> bool {
        self.is_loss() || self.is(ErrorKind::StatementCompletionUnknown)
    }

    /// Whether a node does not do what was asked of it.
    pub(crate) fn is_unsupported(&self) -> bool {
        self.is(ErrorKind::NotSupported)
    }

    /// Whether a copy knows the write's request id from an earlier attempt.
    pub(crate) fn is_done_before(&self) -> bool {
        let Error::Postgres(error) = self else { return false };
        self.is(ErrorKind::UniqueViolation)
            && error.as_db_error().and_then(|error| error.constraint()) == Some(REQUEST_CONSTRAINT)
    }
}
