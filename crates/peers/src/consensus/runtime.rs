//! Runs openraft on Tokio, and moves its periodic timer onto the process's [`ticks`].
//!
//! Invariant: that timer ends at most an eighth early. Its period is 1.5 heartbeat intervals, so the leader still
//! sends a heartbeat each time.

use atoll_ports::ticks;
use openraft::{AsyncRuntime, OptionalSend, TokioRuntime};
use std::time::Duration;
use tokio::time::Instant;

/// Differs from [`TokioRuntime`] only in `sleep_until`, which nothing but the periodic timer calls.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct TickingRuntime;

impl AsyncRuntime for TickingRuntime {
    type JoinError = tokio::task::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = tokio::task::JoinHandle<T>;
    type Sleep = tokio::time::Sleep;
    type Instant = Instant;
    type TimeoutError = tokio::time::error::Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = tokio::time::Timeout<T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type OneshotSender<T: OptionalSend> = openraft::async_runtime::TokioOneShotSender<T>;
    type OneshotReceiver<T: OptionalSend> = tokio::sync::oneshot::Receiver<T>;
    type OneshotReceiverError = tokio::sync::oneshot::error::RecvError;

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        let earliest = deadline - deadline.saturating_duration_since(Instant::now()) / 8;
        TokioRuntime::sleep_until(ticks::last_before(deadline).max(earliest))
    }

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        TokioRuntime::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        tokio::time::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
        tokio::time::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        join_error.is_panic()
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn oneshot<T>() -> (Self::OneshotSender<T>, Self::OneshotReceiver<T>)
    where
        T: OptionalSend,
    {
        TokioRuntime::oneshot::<T>()
    }
}
