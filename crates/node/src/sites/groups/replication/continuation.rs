//! Lets the thread that completes a batch's quorum start the work that waits for the batch.
//!
//! That work is a local commit, which only queues a request for the store's thread. Waking the proposer for it would add
//! a thread switch while the transaction holds its locks. The work is instead polled once with the proposer's waker, so
//! the proposer next wakes when it has the store's response.
//!
//! Invariant: the work starts only after its batch is committed. Test: `proposer_wakes_only_for_the_result`.

use atoll_protocol::group::Index;
use futures::FutureExt as _;
use futures::future::{BoxFuture, MaybeDone};
use parking_lot::Mutex;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker, ready};

/// The driver's side of a [`Continuation`].
pub(crate) trait CommitWaiter: Send + Sync {
    /// Records that the entry is committed in the batch `index`.
    fn record_commit(&self, index: Index);

    /// Starts the work after [`CommitWaiter::record_commit`]. The driver's state must not be locked.
    fn resume(&self);
}

/// The work that follows the commit of an entry.
pub(super) struct Continuation<T> {
    index: OnceLock<Index>,
    state: Mutex<State<T>>,
}

struct State<T> {
    work: MaybeDone<BoxFuture<'static, T>>,
    proposer: Waker,
}

impl<T> Continuation<T> {
    /// The first poll of `work` must be short, because it may run on an event loop.
    pub(super) fn new(work: BoxFuture<'static, T>) -> Arc<Self> {
        let state = State { work: MaybeDone::Future(work), proposer: Waker::noop().clone() };
        Arc::new(Continuation { index: OnceLock::new(), state: Mutex::new(state) })
    }

    pub(super) fn is_committed(&self) -> bool {
        self.index.get().is_some()
    }

    /// Waits until the entry is committed, and returns the index of its batch.
    pub(super) async fn committed(&self) -> Index {
        poll_fn(|context| {
            self.state.lock().proposer.clone_from(context.waker());
            self.index.get().copied().map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Completes the work of a committed entry.
    pub(super) async fn finish(&self) -> T {
        poll_fn(|context| {
            let mut state = self.state.lock();
            state.proposer.clone_from(context.waker());
            ready!(state.work.poll_unpin(context));
            Poll::Ready(Pin::new(&mut state.work).take_output().expect("the result is taken only once"))
        })
        .await
    }

    /// Drops the work, which the driver's queue would otherwise keep.
    pub(super) fn abandon(&self) {
        self.state.lock().work = MaybeDone::Gone;
    }
}

impl<T: Send> CommitWaiter for Continuation<T> {
    fn record_commit(&self, index: Index) {
        self.index.get_or_init(|| index);
    }

    fn resume(&self) {
        let mut state = self.state.lock();
        let State { work, proposer } = &mut *state;
        // The proposer may have finished or abandoned the work.
        if matches!(work, MaybeDone::Future(_)) && work.poll_unpin(&mut Context::from_waker(proposer)).is_ready() {
            proposer.wake_by_ref();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::Wake;
    use tokio::sync::oneshot;

    #[derive(Default)]
    struct WakeCounter(AtomicUsize);

    impl Wake for WakeCounter {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn proposer_wakes_only_for_the_result() {
        for is_immediate in [false, true] {
            let (start, mut started) = oneshot::channel();
            let (respond, response) = oneshot::channel();
            let work = async move { start.send(()).is_ok() && (is_immediate || response.await == Ok(())) };
            let continuation = Continuation::new(work.boxed());
            let wakes = Arc::new(WakeCounter::default());
            let waker = Waker::from(wakes.clone());
            let context = &mut Context::from_waker(&waker);
            let mut proposer = pin!(async { (continuation.committed().await, continuation.finish().await) });
            assert!(proposer.poll_unpin(context).is_pending());
            assert!(started.try_recv().is_err());

            continuation.record_commit(7);
            continuation.resume();
            assert_eq!(started.try_recv(), Ok(()));
            assert_eq!(wakes.0.load(Ordering::Relaxed), usize::from(is_immediate));

            assert_eq!(respond.send(()).is_err(), is_immediate);
            assert_eq!(wakes.0.load(Ordering::Relaxed), 1);
            assert_eq!(proposer.poll_unpin(context), Poll::Ready((7, true)));
        }
    }

    #[test]
    fn proposer_may_overtake_the_driver() {
        let continuation = Continuation::new(async { true }.boxed());
        continuation.record_commit(7);
        assert_eq!(continuation.committed().now_or_never(), Some(7));
        assert_eq!(continuation.finish().now_or_never(), Some(true));
        continuation.resume();
    }

    #[test]
    fn abandoned_work_never_starts() {
        let (start, mut started) = oneshot::channel();
        let continuation = Continuation::new(async move { start.send(()) }.boxed());
        continuation.abandon();
        continuation.record_commit(7);
        continuation.resume();
        assert_eq!(started.try_recv(), Err(oneshot::error::TryRecvError::Closed));
    }
}
