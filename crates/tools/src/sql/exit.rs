//! The ways in which the shell can end.

use std::io;
use std::process::ExitCode;

use atoll_cli::client::ClientError;

/// An error that terminates the shell.
#[derive(Debug, thiserror::Error)]
pub(super) enum ShellError {
    /// A connection error, as opposed to a statement error.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// Standard output is closed, or a file cannot be read.
    #[error("{0}")]
    Io(#[from] io::Error),
}

/// The exit status of the shell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ShellExit {
    Done,
    Failed,
    NoConnection,
    ScriptFailed,
}

impl From<ShellExit> for ExitCode {
    fn from(end: ShellExit) -> Self {
        Self::from(match end {
            ShellExit::Done => 0,
            ShellExit::Failed => 1,
            ShellExit::NoConnection => 2,
            ShellExit::ScriptFailed => 3,
        })
    }
}
