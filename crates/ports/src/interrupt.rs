//! Stops a statement early, except while it commits.
//!
//! A statement is stopped by dropping its future. A commit can take effect although its future is dropped, and the
//! client would then get an error for a committed transaction.
//!
//! Invariant: [`interruptible`] never abandons work that is inside [`uninterruptible`].

use atoll_model::{Error, Result};
use std::cell::Cell;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::Poll;

thread_local! {
    /// True if the current poll of interruptible work has ended inside an uninterruptible part.
    static IS_PROTECTED: Cell<bool> = const { Cell::new(false) };
}

/// Runs `work`, or returns the error of `interrupt` once that completes and the work may be abandoned.
/// `interrupt` is first polled when the work has to wait, so work that never waits registers no timer or waker.
/// A timeout must therefore compute its deadline when it is created.
///
/// # Errors
/// The error of either future.
pub async fn interruptible<T>(
    mut work: Pin<&mut impl Future<Output = Result<T>>>,
    interrupt: impl Future<Output = Error>,
) -> Result<T> {
    let mut interrupt = pin!(interrupt);
    let mut is_protected = true;
    poll_fn(|cx| {
        if !is_protected && let Poll::Ready(error) = interrupt.as_mut().poll(cx) {
            return Poll::Ready(Err(error));
        }
        let was_protected = is_protected;
        let is_caller_protected = IS_PROTECTED.replace(false);
        let result = work.as_mut().poll(cx);
        is_protected = IS_PROTECTED.get();
        IS_PROTECTED.set(is_caller_protected || is_protected);
        if result.is_pending() && was_protected && !is_protected {
            return interrupt.as_mut().poll(cx).map(Err);
        }
        result
    })
    .await
}

/// Delays interrupts until `work` completes. No interrupt takes effect between two such calls unless the caller waits
/// for something else. The caller must await the result directly, not in a set that polls only the woken futures.
pub fn uninterruptible<F: Future + Unpin>(mut work: F) -> impl Future<Output = F::Output> {
    poll_fn(move |cx| {
        let result = Pin::new(&mut work).poll(cx);
        if result.is_pending() {
            IS_PROTECTED.set(true);
            atoll_scheduler::mark_committing();
        }
        result
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::ErrorKind;
    use std::time::Duration;
    use tokio::time::{Instant, sleep};

    /// Runs steps of two seconds, protected or not, with an interrupt after one. Returns the success and the duration.
    async fn run(steps: &[bool]) -> (bool, u64) {
        let started_at = Instant::now();
        let work = pin!(async {
            for is_protected in steps {
                let step = pin!(sleep(Duration::from_secs(2)));
                if *is_protected { uninterruptible(step).await } else { step.await }
            }
            Ok(())
        });
        let timeout = sleep(Duration::from_secs(1));
        let interrupt = async {
            timeout.await;
            Error::new(ErrorKind::QueryCanceled, "canceled")
        };
        (interruptible(work, interrupt).await.is_ok(), started_at.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn interrupt_takes_effect_at_the_first_unprotected_wait() {
        assert_eq!(run(&[false, true]).await, (false, 1));
        assert_eq!(run(&[true, false]).await, (false, 2));
        assert_eq!(run(&[true, true]).await, (true, 4));
    }

    #[tokio::test]
    async fn interrupt_is_polled_only_if_the_work_waits() {
        let interrupt = || std::future::ready(Error::new(ErrorKind::QueryCanceled, "canceled"));
        assert!(interruptible(pin!(std::future::ready(Ok(()))), interrupt()).await.is_ok());
        assert!(interruptible(pin!(std::future::pending::<Result<()>>()), interrupt()).await.is_err());
    }
}
