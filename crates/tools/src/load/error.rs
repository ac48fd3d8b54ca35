//! The errors of `atoll load`.

use std::io;

use atoll_cli::client::ClientError;

/// An error that aborts the command, as opposed to rejecting a row.
#[derive(Debug, thiserror::Error)]
pub(super) enum LoadCommandError {
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error("{0}: {1}")]
    File(String, io::Error),
    #[error("{0}")]
    Message(String),
}
