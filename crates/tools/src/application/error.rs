//! The errors of the application commands.

use std::path::PathBuf;

use atoll_cli::client::ClientError;

use crate::placement::SiteError;

/// An error from an application command.
#[derive(Debug, thiserror::Error)]
pub enum ApplicationError {
    /// No application was found.
    #[error("no application found; run `atoll up DIR`, where DIR contains an atoll.toml")]
    None,
    /// A file could not be read or written.
    #[error("{path}: {source}")]
    File {
        /// The file's path.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// `atoll.toml` is invalid.
    #[error("{path}: {reason}")]
    Manifest {
        /// The file's path.
        path: PathBuf,
        /// A description of the problem.
        reason: String,
    },
    /// A `--site` argument or the `[sites]` section is invalid.
    #[error(transparent)]
    Site(#[from] SiteError),
    /// An existing embedded site cannot be redirected to an external database.
    #[error(
        "cannot redirect site {0} because it is embedded and stores its rows locally; move them with MOVE \
FRAGMENT, or start over with `atoll clean`"
    )]
    Embedded(String),
    /// The server failed to start or stop.
    #[error("{0}")]
    Process(String),
    /// Communication with the server failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// A statement in a file was rejected.
    #[error("{file}:{line}: {reason}")]
    Statement {
        /// The file's name.
        file: String,
        /// The statement's line number.
        line: usize,
        /// The server's error, or the reason why the statement was not sent.
        reason: String,
    },
    /// `checks.http` is invalid.
    #[error("checks.http:{line}: {reason}")]
    Check {
        /// The line number.
        line: usize,
        /// A description of the problem.
        reason: String,
    },
}

pub(super) type Result<T> = std::result::Result<T, ApplicationError>;
