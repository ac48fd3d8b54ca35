//! Decides whether a statement that met a concurrent change starts again.

use atoll_model::{Error, ErrorKind, Result};
use std::time::{Duration, Instant};

/// The number of restarts after which [`RESTART_TIMEOUT`] begins.
const UNTIMED_RESTARTS: u32 = 100;

/// How long a statement keeps starting again. Each attempt keeps its locks, so that takes a stream of new rows that
/// match and then change, or replicas that disagree.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);

/// Bounds the restarts of a statement.
#[derive(Default)]
pub(crate) struct Restarts {
    untimed: u32,
    timed_since: Option<Instant>,
}

impl Restarts {
    /// Counts a restart, and fails if the statement must give up.
    pub(crate) async fn count(&mut self) -> Result<()> {
        if self.untimed < UNTIMED_RESTARTS {
            self.untimed += 1;
            return Ok(());
        }
        if self.timed_since.get_or_insert_with(Instant::now).elapsed() > RESTART_TIMEOUT {
            let message = "could not serialize access due to repeated concurrent updates";
            return Err(Error::new(ErrorKind::SerializationFailure, message).hint("Retry the statement."));
        }
        // An attempt may never wait, but the statement must remain cancellable.
        tokio::task::yield_now().await;
        Ok(())
    }
}
