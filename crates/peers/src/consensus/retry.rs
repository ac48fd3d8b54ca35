//! Paces an operation that is retried without a time limit, and warns periodically while it fails.

use std::time::Duration;

use atoll_model::Error;
use tokio::time::{Instant, sleep};

/// Delay before the first warning about a long wait, and the interval between further warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(5);

/// Delay before a failed operation is retried.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Waits between attempts and periodically logs the reason.
pub(super) struct RetryLogger {
    operation: &'static str,
    next_warning: Instant,
}

impl RetryLogger {
    pub(super) fn new(operation: &'static str) -> RetryLogger {
        RetryLogger { operation, next_warning: Instant::now() + WARNING_INTERVAL }
    }

    /// Waits before the next attempt.
    pub(super) async fn wait(&mut self, cause: &Error) {
        self.warn_periodically(cause);
        sleep(RETRY_DELAY).await;
    }

    pub(super) fn warn_periodically(&mut self, cause: &Error) {
        if self.next_warning <= Instant::now() {
            tracing::warn!(error = %cause, "{} is taking a long time; retrying", self.operation);
            self.next_warning = Instant::now() + WARNING_INTERVAL;
        }
    }
}
