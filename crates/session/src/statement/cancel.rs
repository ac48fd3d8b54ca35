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
            Err(_) => Error::new(ErrorKind::QueryCanceled, "canceling statement due to statement timeout"),
        }
    }
}

pub(crate) fn cancelled_error() -> Error {
    Error::new(ErrorKind::QueryCanceled, "canceling statement due to user request")
}

/// Wraps a stream so that it fails when it is [`interrupted`]. The stream ends after its first error.
pub(crate) fn cancellable(stream: BatchStream, canceller: Arc<Canceller>, timeout: Duration) -> BatchStream {
    let stop = Box::pin(async move { interrupted(&canceller, timeout).await });
    stream::unfold((stream, stop, false), |(mut stream, mut stop, has_failed)| async move {
        if has_failed {
            return None;
        }
        let item = tokio::select! {
            biased;
            error = &mut stop => Err(error),
            item = stream.next() => item?,
        };
        let has_failed = item.is_err();
        Some((item, (stream, stop, has_failed)))
    })
    .boxed()
}
