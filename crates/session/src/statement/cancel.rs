//! Ends a statement on a cancel request or when `statement_timeout` expires.
//!
//! Invariant: a timer is created only if a timeout is set.

use atoll_model::{Error, ErrorKind};
use atoll_ports::session::{BatchStream, Canceller};
use futures::{StreamExt, stream};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Waits for a cancel request or for the timeout, and returns the statement's error. The timeout starts with this call,
/// and zero disables it.
pub(crate) fn interrupted(canceller: &Canceller, timeout: Duration) -> impl Future<Output = Error> + Send {
    let deadline = (!timeout.is_zero()).then(|| Instant::now() + timeout);
    async move {
        let Some(deadline) = deadline else {
            canceller.cancelled().await;
            return cancelled_error();
        };
        match Box::pin(tokio::time::timeout_at(deadline, canceller.cancelled())).await {
            Ok(()) => cancelled_error(),
            Err(_) => timeout_error(),
        }
    }
}

pub(crate) fn cancelled_error() -> Error {
    Error::new(ErrorKind::QueryCanceled, "canceling statement due to user request")
}

fn timeout_error() -> Error {
    Error::new(ErrorKind::QueryCanceled, "canceling statement due to statement timeout")
}

/// Like [`interrupted`], for the canceller's own timeout. Does not notice one that starts while there is none.
async fn interrupted_at_deadline(canceller: &Canceller) -> Error {
    while let Some(deadline) = canceller.deadline() {
        let remaining = deadline.saturating_duration_since(std::time::Instant::now());
        if remaining.is_zero() {
            return timeout_error();
        }
        let error = interrupted(canceller, remaining).await;
        // The timeout may have stopped or restarted meanwhile, because a suspended result is read ahead.
        if canceller.is_cancelled() || canceller.deadline() == Some(deadline) {
            return error;
        }
    }
    interrupted(canceller, Duration::ZERO).await
}

/// Wraps a stream so that it fails on a cancel request, or when the canceller's timeout expires. The stream ends after
/// its first error.
pub(crate) fn cancellable(stream: BatchStream, canceller: Arc<Canceller>) -> BatchStream {
    stream::unfold((stream, canceller, false), |(mut stream, canceller, has_failed)| async move {
        if has_failed {
            return None;
        }
        let item = tokio::select! {
            biased;
            error = interrupted_at_deadline(&canceller) => Err(error),
            item = stream.next() => item?,
        };
        let has_failed = item.is_err();
        Some((item, (stream, canceller, has_failed)))
    })
    .boxed()
}
