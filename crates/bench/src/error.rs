//! The errors of a benchmark run.

use std::io;

use atoll_cli::client::ClientError;

use crate::servers;

/// An error that aborts a benchmark.
#[derive(Debug, thiserror::Error)]
pub enum BenchError {
    /// A server could not be started.
    #[error(transparent)]
    Server(#[from] servers::ServerError),
    /// A statement failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// A program failed.
    #[error("{program} failed: {output}")]
    Program {
        /// The program's name.
        program: String,
        /// The program's output.
        output: String,
    },
    /// The disk has too little space.
    #[error("{directory} has {free_mb} MB free, but needs {needed_mb} MB; choose a smaller size, or set TMPDIR")]
    NoSpace {
        /// The directory of the servers.
        directory: String,
        /// The free megabytes.
        free_mb: u64,
        /// The megabytes that must be free.
        needed_mb: u64,
    },
    /// An I/O error.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// A server behaved unexpectedly.
    #[error("{0}")]
    Unexpected(String),
}

pub(crate) fn unexpected(error: impl ToString) -> BenchError {
    BenchError::Unexpected(error.to_string())
}
