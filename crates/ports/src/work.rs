//! Counts the rows, requests and round trips of a statement, for EXPLAIN ANALYZE and `atoll.progress`.
//!
//! A [`Chain`] follows code that runs in sequence. It is current while that code is polled, so the code that sends a
//! request needs no argument for it, and does nothing if there is none. A response extends the chain to one round trip
//! beyond the [`Position`] at which its request was sent. Concurrent futures each get a [`fork`], and their caller
//! continues from the longest. Other nodes count in chains of their own, and report them with their responses.
//!
//! Invariant: the length of a chain depends only on which requests waited for which, not on when responses arrive. A
//! future that runs beside others, or in another task, must therefore be forked. Work that the first of them does for
//! all must be [`shared`].

use atoll_model::effort;
use futures::future::{self, Either, JoinAll, TryJoinAll};
use futures::{Stream, ready};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

/// The interval at which counted work that returns nothing reports the rows that it has read.
pub const REPORT_INTERVAL: Duration = Duration::from_millis(500);

thread_local! {
    static CURRENT: RefCell<Option<Chain>> = const { RefCell::new(None) };
}

/// The work of a statement, or of a part of it. Nodes exchange it, so its fields never change.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct WorkCounts {
    /// The rows that were read from embedded storage, or received from external databases.
    pub rows_read: u64,
    /// The requests to other nodes and to external databases.
    pub requests: u64,
    /// The length of the longest chain of requests that waited for one another.
    pub round_trips: u64,
    /// Always false. It keeps the encoding that release 0.5.0 expects.
    pub retired: bool,
}

/// Counts the work of code that runs in sequence. Clones are the same chain.
#[derive(Clone, Default)]
pub struct Chain {
    /// Common to all forks. Its round trips are those of the [`shared`] work.
    totals: Arc<Mutex<WorkCounts>>,
    round_trips: Arc<AtomicU64>,
    is_selective: bool,
}

impl Chain {
    /// Returns a new chain that does not count the work that is set [`aside`].
    pub fn selective() -> Chain {
        Chain { is_selective: true, ..Chain::default() }
    }

    /// Returns the chain of the calling code, if its work is counted.
    pub fn current() -> Option<Chain> {
        CURRENT.with_borrow(Clone::clone)
    }

    /// Returns a chain that begins where this one is now, and adds to the same rows and requests.
    #[must_use]
    pub fn fork(&self) -> Chain {
        let round_trips = Arc::new(AtomicU64::new(self.round_trips()));
        Chain { totals: self.totals.clone(), round_trips, is_selective: self.is_selective }
    }

    /// Returns the length of the chain.
    pub fn round_trips(&self) -> u64 {
        self.round_trips.load(Ordering::Relaxed)
    }

    /// Counts the work of a function.
    pub fn enter<T>(&self, function: impl FnOnce() -> T) -> T {
        let outer_chain = CURRENT.replace(Some(self.clone()));
        let _guard = EnterGuard { chain: self, outer_chain, outer_rows: effort::replace_rows_read(0) };
        function()
    }

    /// Counts the work of a future or a stream.
    pub fn count<T>(&self, inner: T) -> Counted<T> {
        Counted { inner: Box::pin(inner), chain: self.clone(), ending: Ending::Nothing }
    }

    /// Returns the rows and requests since the last call, and the whole length. Call it outside the chain.
    pub fn take_report(&self) -> WorkCounts {
        let mut totals = self.totals.lock();
        let report = WorkCounts { round_trips: totals.round_trips + self.round_trips(), ..*totals };
        *totals = WorkCounts { round_trips: totals.round_trips, ..WorkCounts::default() };
        report
    }

    /// Returns the rows that have not been reported yet. Unlike round trips, they can be reported at any time.
    pub fn take_rows(&self) -> u64 {
        std::mem::take(&mut self.totals.lock().rows_read)
    }

    /// Like [`Chain::take_report`], for a statement. Its work also counts for any statement that has called it.
    pub fn finish(&self) -> WorkCounts {
        let report = self.take_report();
        Position::here().receive(report);
        report
    }

    fn extend_to(&self, round_trips: u64) {
        self.round_trips.fetch_max(round_trips, Ordering::Relaxed);
    }
}

/// Restores the outer chain, also after a panic.
struct EnterGuard<'a> {
    chain: &'a Chain,
    outer_chain: Option<Chain>,
    outer_rows: u64,
}

impl Drop for EnterGuard<'_> {
    fn drop(&mut self) {
        self.chain.totals.lock().rows_read += effort::replace_rows_read(self.outer_rows);
        CURRENT.set(self.outer_chain.take());
    }
}

/// The number of round trips that precede some work, if that work is counted.
#[derive(Clone, Copy, Default)]
pub struct Position(Option<u64>);

impl Position {
    /// Returns the end of the current chain.
    pub fn here() -> Position {
        Position(CURRENT.with_borrow(|chain| chain.as_ref().map(Chain::round_trips)))
    }

    /// Returns true if the work is counted.
    pub fn is_counted(self) -> bool {
        self.0.is_some()
    }

    /// Counts a request that is sent from this position, and returns the position of its response.
    #[must_use]
    pub fn send_request(self) -> Position {
        self.update_current(|chain, _| chain.totals.lock().requests += 1);
        Position(self.0.map(|round_trips| round_trips + 1))
    }

    /// Records that the current chain has waited for this position.
    pub fn reach(self) {
        self.receive(WorkCounts::default());
    }

    /// Records that the current chain has waited for other work, which began at this position.
    pub fn receive(self, report: WorkCounts) {
        self.update_current(|chain, start| {
            chain.extend_to(start + report.round_trips);
            let mut totals = chain.totals.lock();
            totals.rows_read += report.rows_read;
            totals.requests += report.requests;
        });
    }

    fn update_current(self, update: impl FnOnce(&Chain, u64)) {
        if let Some(round_trips) = self.0
            && let Some(chain) = Chain::current()
        {
            update(&chain, round_trips);
        }
    }
}

/// Returns true if the work of the calling code is counted.
pub fn is_counted() -> bool {
    Position::here().is_counted()
}

/// Counts rows that were [taken](Chain::take_rows) from unfinished work for which the current chain waits.
pub fn receive_rows(rows: u64) {
    if let Some(chain) = Chain::current() {
        chain.totals.lock().rows_read += rows;
    }
}

/// Counts a request that is sent now. The caller must [reach](Position::reach) the result when it has the response.
pub fn send_request() -> Position {
    Position::here().send_request()
}

/// A future or a stream that is polled in a chain.
pub struct Counted<T> {
    inner: Pin<Box<T>>,
    chain: Chain,
    ending: Ending,
}

/// What the end of a future means for other chains.
enum Ending {
    Nothing,
    /// This chain continues from it.
    Join(Chain),
    /// All forks have waited for it.
    Shared,
}

impl<F: Future> Future for Counted<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let Counted { inner, chain, ending } = self.get_mut();
        let output = ready!(chain.enter(|| inner.as_mut().poll(context)));
        match ending {
            Ending::Nothing => {}
            Ending::Join(parent) => parent.extend_to(chain.round_trips()),
            Ending::Shared => chain.totals.lock().round_trips += chain.round_trips(),
        }
        Poll::Ready(output)
    }
}

impl<S: Stream> Stream for Counted<S> {
    type Item = S::Item;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<S::Item>> {
        let Counted { inner, chain, .. } = self.get_mut();
        chain.enter(|| inner.as_mut().poll_next(context))
    }
}

/// Counts the work of a future in `chain`, if there is one.
pub fn within<F: Future>(chain: Option<&Chain>, future: F) -> Either<F, Counted<F>> {
    match chain {
        None => Either::Left(future),
        Some(chain) => Either::Right(chain.count(future)),
    }
}

/// Hides work from a [selective](Chain::selective) chain, because it does not advance the scans of the statement.
pub fn aside<F: Future + Unpin>(future: F) -> Aside<F> {
    Aside(future)
}

/// The future of [`aside`].
pub struct Aside<F>(F);

impl<F: Future + Unpin> Future for Aside<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let future = Pin::new(&mut self.get_mut().0);
        let Some(chain) = CURRENT.with_borrow_mut(|current| current.take_if(|chain| chain.is_selective)) else {
            return future.poll(context);
        };
        let rows = effort::replace_rows_read(0);
        // After a panic, the guard of the chain restores the outer one.
        let poll = future.poll(context);
        effort::replace_rows_read(rows);
        CURRENT.set(Some(chain));
        poll
    }
}

/// Lets a future run beside others, or in another task. The current chain continues from its end.
pub fn fork<F: Future>(future: F) -> impl Future<Output = F::Output> {
    // The type is opaque because the compiler cannot prove that a join of `Either`s with borrowed outputs is `Send`.
    match Chain::current() {
        None => Either::Left(future),
        Some(parent) => {
            Either::Right(Counted { inner: Box::pin(future), chain: parent.fork(), ending: Ending::Join(parent) })
        }
    }
}

/// Counts work for which all forks wait, such as taking the statement's snapshot. Whichever fork does that work, its
/// round trips add to those of the longest.
pub fn shared<F: Future>(future: F) -> impl Future<Output = F::Output> {
    let Some(Chain { totals, is_selective, .. }) = Chain::current() else { return Either::Left(future) };
    let chain = Chain { totals, round_trips: Arc::default(), is_selective };
    Either::Right(Counted { inner: Box::pin(future), chain, ending: Ending::Shared })
}

/// Like [`future::join_all`], with a [`fork`] for each future.
pub fn join_all<F: Future>(futures: impl IntoIterator<Item = F>) -> JoinAll<impl Future<Output = F::Output>> {
    future::join_all(futures.into_iter().map(fork))
}

/// Like [`future::try_join_all`], with a [`fork`] for each future.
pub fn try_join_all<T, E, F: Future<Output = Result<T, E>>>(
    futures: impl IntoIterator<Item = F>,
) -> TryJoinAll<impl Future<Output = Result<T, E>>> {
    future::try_join_all(futures.into_iter().map(fork))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends requests one after another. Each takes the given time, and reads one row.
    async fn requests(seconds: &[u64]) {
        for seconds in seconds {
            let response = send_request();
            tokio::time::sleep(Duration::from_secs(*seconds)).await;
            response.receive(WorkCounts { rows_read: 1, ..WorkCounts::default() });
        }
    }

    #[tokio::test(start_paused = true)]
    async fn round_trips_do_not_depend_on_the_order_of_responses() {
        let cases: [[&[u64]; 2]; 3] = [[&[1, 1, 1], &[9, 9]], [&[9, 9, 9], &[1, 1]], [&[1, 9, 1], &[2, 2]]];
        for branches in cases {
            let chain = Chain::default();
            let statement = async {
                requests(&[1]).await;
                join_all(branches.map(requests)).await;
                let task = tokio::spawn(fork(requests(&[1])));
                task.await.expect("the task should not panic");
            };
            chain.count(statement).await;
            assert_eq!(chain.finish(), WorkCounts { rows_read: 7, requests: 7, round_trips: 5, retired: false });
        }
    }

    #[tokio::test(start_paused = true)]
    async fn shared_work_precedes_all_forks() {
        let chain = Chain::default();
        let statement =
            async { future::join(fork(async { shared(requests(&[1])).await }), fork(requests(&[1, 1]))).await };
        chain.count(statement).await;
        assert_eq!([chain.take_report().round_trips, chain.take_report().round_trips], [3, 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_selective_chain_omits_the_work_that_is_set_aside() {
        for (chain, expected) in [(Chain::default(), 112), (Chain::selective(), 101)] {
            let statement = async {
                effort::add_rows_read(100);
                let nested = async {
                    effort::add_rows_read(10);
                    requests(&[1]).await;
                };
                aside(Box::pin(nested)).await;
                requests(&[1]).await;
            };
            chain.count(statement).await;
            assert_eq!(chain.take_rows(), expected);
        }
    }

    #[test]
    fn rows_count_once_and_only_in_their_chain() {
        let outer = Chain::default();
        let inner = Chain::default();
        effort::add_rows_read(100);
        outer.enter(|| {
            effort::add_rows_read(1);
            inner.enter(|| effort::add_rows_read(10));
            effort::add_rows_read(1);
            assert_eq!(inner.finish().rows_read, 10);
        });
        assert!(!is_counted());
        assert_eq!([outer.take_report().rows_read, outer.take_report().rows_read], [12, 0]);
    }
}
