//! Ends a session whose transaction exceeds `transaction_timeout`.
//!
//! Invariant: the timer stops before a commit begins, so it never makes the outcome of a transaction unknown.

use crate::statement::SessionState;
use atoll_model::{Error, ErrorKind};
use atoll_ports::task::{self, Task};
use std::time::Duration;

#[derive(Default)]
pub(super) struct TransactionTimer(Option<Task<()>>);

impl TransactionTimer {
    /// Starts the timer unless it is running. A timeout of zero stops it.
    pub(super) fn ensure(&mut self, session: &SessionState, timeout: Duration) {
        if timeout.is_zero() {
            self.stop();
        } else if self.0.is_none() {
            let mailbox = session.mailbox.clone();
            let canceller = session.canceller.clone();
            self.0 = Some(task::spawn_unboxed(async move {
                tokio::time::sleep(timeout).await;
                mailbox.close(Error::new(
                    ErrorKind::TransactionTimeout,
                    "terminating connection due to transaction timeout",
                ));
                canceller.cancel();
            }));
        }
    }

    pub(super) fn stop(&mut self) {
        if let Some(task) = self.0.take() {
            task.abort();
        }
    }
}

impl Drop for TransactionTimer {
    fn drop(&mut self) {
        self.stop();
    }
}
