//! The error type that aborts a message or a connection.

use atoll_model::Error;
use std::io;

/// The reason why a statement or connection ends early.
#[derive(Debug)]
pub(super) enum Stop {
    /// The statement failed, and the connection stays open.
    Failed { error: Error, context: Option<String> },
    /// The error is sent to the client, and the connection is closed.
    Fatal(Error),
    /// The client has disconnected or is unreachable.
    Disconnected,
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        Stop::Failed { error, context: None }
    }
}

impl From<io::Error> for Stop {
    /// Discards the I/O error, because it cannot be reported over a broken connection.
    fn from(_: io::Error) -> Self {
        Stop::Disconnected
    }
}

impl From<crate::copy::CopyError> for Stop {
    fn from(e: crate::copy::CopyError) -> Self {
        Stop::Failed { error: e.error, context: Some(e.context) }
    }
}
