//! Decides whether a statement that met a concurrent change starts again.

use atoll_model::{Error, ErrorKind, Result};
use std::time::{Duration, Instant};

/// The number of restarts after which [`RESTART_TIMEOUT`] begins.
const UNTIMED_RESTARTS: u32 = 100;

/// How long a statement keeps starting again. Each attempt keeps its locks, so that takes a stream of new rows that
/// match and then change, or replicas that disagree.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);

/// The restarts of a large statement after which it must converge, and those after which it gives up.
const FREE_LARGE_RESTARTS: u32 = 2;
const MAX_LARGE_RESTARTS: u32 = 10;

/// Bounds the restarts of a statement.
#[derive(Default)]
pub(crate) struct Restarts {
    untimed: u32,
    large: u32,
    timed_since: Option<Instant>,
}

impl Restarts {
    /// Counts the restart of a statement that has locked many rows, in addition to [`Restarts::count`].
    pub(crate) fn count_large(&mut self) -> Result<()> {
        self.large += 1;
        if self.large > MAX_LARGE_RESTARTS { Err(too_many_restarts()) } else { Ok(()) }
    }

    /// Returns true if further attempts of a large statement must ignore the rows that begin to match meanwhile.
    pub(crate) fn must_converge(&self) -> bool {
        self.large >= FREE_LARGE_RESTARTS
    }

    /// Counts a restart, and fails if the statement must give up.
    pub(crate) async fn count(&mut self) -> Result<()> {
        if self.untimed < UNTIMED_RESTARTS {
            self.untimed += 1;
            return Ok(());
        }
        if self.timed_since.get_or_insert_with(Instant::now).elapsed() > RESTART_TIMEOUT {
            return Err(too_many_restarts());
        }
        // An attempt may never wait, but the statement must remain cancellable.
        tokio::task::yield_now().await;
        Ok(())
    }
}

fn too_many_restarts() -> Error {
    let message = "could not serialize access due to repeated concurrent updates";
    Error::new(ErrorKind::SerializationFailure, message).hint("Retry the statement.")
}
