//! Batches concurrent requests: those that arrive while a batch is running are queued and then run together.
//!
//! Running a batch requires a permit, called a lane. A caller that finds a free lane takes it and runs the queued
//! requests along with its own. This is group commit (DeWitt et al., SIGMOD 1984) applied to reads. One lane is added
//! for each millisecond that every batch takes. A nearby server therefore gets large batches, and a request to a
//! distant server does not wait for two round trips. A full batch does not wait for another either. A new
//! batch waits briefly for its [`ExpectedCallers`].
//!
//! Waking a thread costs more than a request. All responses for another event loop are therefore sent to one caller on
//! that loop, which forwards them. A lane stays on its event loop as long as a caller is queued there.
//!
//! Invariants: a batch starts only if it has a lane. A lane is always held by a caller that is running or about to run.
//! If the holder is cancelled, the lane passes to the next queued caller, and the other callers in its batch resubmit
//! their requests. The queue is bounded by the number of callers.

use super::expected_callers::ExpectedCallers;
use crate::per_event_loop::current_event_loop;
use atoll_ports::work;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::future::Future;
use std::sync::Arc;
use std::thread::ThreadId;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The maximum number of concurrent batches.
const MAX_LANES: u32 = 8;

/// The maximum number of requests in a batch.
const MAX_BATCH_SIZE: usize = 64;

/// Combines concurrent requests of type `Q` into batches. Each request gets a response of type `A`.
pub(super) struct Batcher<Q, A> {
    state: Arc<Mutex<State<Q, A>>>,
    expected_callers: Arc<ExpectedCallers>,
}

struct State<Q, A> {
    lanes_in_use: u32,
    /// The latency of a batch that nothing delays, in microseconds.
    base_latency_micros: u32,
    waiting: VecDeque<(Q, Waiter<Q, A>)>,
}

/// A queued caller.
struct Waiter<Q, A> {
    /// The event loop on which the caller runs.
    loop_id: Option<ThreadId>,
    sender: oneshot::Sender<Wakeup<Q, A>>,
}

/// The message that wakes a queued caller.
enum Wakeup<Q, A> {
    /// The caller's response, and responses that it must forward to other callers on its event loop.
    Response(A, Vec<Delivery<Q, A>>),
    /// A lane: the caller must run the next batch.
    Lane(Lane<Q, A>),
}

/// A response and its recipient.
type Delivery<Q, A> = (Waiter<Q, A>, A);

/// A permit to run one batch. Dropping it passes it to a queued caller, if there is one.
struct Lane<Q, A>(Option<Arc<Mutex<State<Q, A>>>>);

impl<Q, A> Default for Batcher<Q, A> {
    fn default() -> Self {
        Batcher::with_expected_callers(Arc::default())
    }
}

impl<Q, A> State<Q, A> {
    fn new() -> Self {
        State { lanes_in_use: 0, base_latency_micros: 0, waiting: VecDeque::new() }
    }

    fn max_lanes(&self) -> u32 {
        if self.is_full() { MAX_LANES } else { (1 + self.base_latency_micros / 1000).min(MAX_LANES) }
    }

    /// Updates the base latency, which rises slowly and falls at once. An average would include waits for a busy CPU,
    /// and would add lanes just when large batches are most needed.
    fn record_latency(&mut self, latency: Duration) {
        let latency = u32::try_from(latency.as_micros()).unwrap_or(u32::MAX);
        self.base_latency_micros = latency.min(self.base_latency_micros - self.base_latency_micros / 8 + latency / 8);
    }

    /// Returns true if enough requests are queued to fill a batch.
    fn is_full(&self) -> bool {
        self.waiting.len() >= MAX_BATCH_SIZE - 1
    }
}

impl<Q, A> Batcher<Q, A> {
    /// Creates a batcher that shares its expected callers with other batchers.
    pub(super) fn with_expected_callers(expected_callers: Arc<ExpectedCallers>) -> Self {
        Batcher { state: Arc::new(Mutex::new(State::new())), expected_callers }
    }
}

impl<Q: Clone, A> Batcher<Q, A> {
    /// Submits a request and returns its response. `run` executes a batch and returns the responses in request order.
    pub(super) async fn submit<F: Future<Output = Vec<A>>>(&self, request: Q, run: impl Fn(Vec<Q>) -> F) -> A {
        // The work of a shared batch would count for the caller that happens to run it.
        if work::is_counted()
            && let Some(response) = run(vec![request.clone()]).await.pop()
        {
            return response;
        }
        self.expected_callers.record_arrival();
        loop {
            let lane = match self.acquire_or_enqueue(&request) {
                Ok(lane) => lane,
                Err(receiver) => match receiver.await {
                    Ok(Wakeup::Response(response, others)) => {
                        others.into_iter().for_each(|other| deliver(other, vec![]));
                        return response;
                    }
                    Ok(Wakeup::Lane(lane)) => lane,
                    // The caller that was running this request's batch was cancelled. Resubmit the request.
                    Err(_) => continue,
                },
            };
            self.expected_callers.wait(|| self.state.lock().is_full()).await;
            let (requests, others) = self.take_batch(request.clone());
            let start = Instant::now();
            let mut responses = run(requests).await.into_iter();
            let now = Instant::now();
            self.state.lock().record_latency(now - start);
            self.expected_callers.record_responses(now, others.len() + 1);
            let own_response = responses.next();
            drop(lane);
            distribute(others.into_iter().zip(responses));
            if let Some(own_response) = own_response {
                return own_response;
            }
        }
    }

    fn acquire_or_enqueue(&self, request: &Q) -> Result<Lane<Q, A>, oneshot::Receiver<Wakeup<Q, A>>> {
        let mut state = self.state.lock();
        if state.lanes_in_use < state.max_lanes() {
            state.lanes_in_use += 1;
            return Ok(Lane(Some(self.state.clone())));
        }
        let (sender, receiver) = oneshot::channel();
        state.waiting.push_back((request.clone(), Waiter { loop_id: current_event_loop(), sender }));
        Err(receiver)
    }

    /// Takes a batch from the queue. Returns its requests, starting with `first`, and the callers waiting for the
    /// others.
    fn take_batch(&self, first: Q) -> (Vec<Q>, Vec<Waiter<Q, A>>) {
        let mut state = self.state.lock();
        let count = state.waiting.len().min(MAX_BATCH_SIZE - 1);
        let mut requests = Vec::with_capacity(count + 1);
        let mut others = Vec::with_capacity(count);
        requests.push(first);
        for (request, other) in state.waiting.drain(..count).filter(|(_, other)| !other.sender.is_closed()) {
            requests.push(request);
            others.push(other);
        }
        (requests, others)
    }
}

/// Delivers responses directly to callers on this event loop, and through one forwarding caller on each other loop.
fn distribute<Q, A>(responses: impl Iterator<Item = Delivery<Q, A>>) {
    let current_loop = current_event_loop();
    let mut groups_by_loop: Vec<Vec<Delivery<Q, A>>> = vec![];
    for delivery in responses {
        let loop_id = delivery.0.loop_id;
        match groups_by_loop.iter_mut().find(|group| group[0].0.loop_id == loop_id) {
            _ if loop_id == current_loop => deliver(delivery, vec![]),
            Some(group) => group.push(delivery),
            None => groups_by_loop.push(vec![delivery]),
        }
    }
    for mut group in groups_by_loop {
        if let Some(first) = group.pop() {
            deliver(first, group);
        }
    }
}

/// Sends a response to one caller, together with the responses that it must forward.
fn deliver<Q, A>((mut recipient, mut response): Delivery<Q, A>, mut others: Vec<Delivery<Q, A>>) {
    while let Err(Wakeup::Response(_, undelivered)) = recipient.sender.send(Wakeup::Response(response, others)) {
        // The recipient was cancelled, so the next one has to forward the responses.
        others = undelivered;
        let Some(next) = others.pop() else { return };
        (recipient, response) = next;
    }
}

impl<Q, A> Drop for Lane<Q, A> {
    fn drop(&mut self) {
        let Some(mut batcher) = self.0.take() else { return };
        let current_loop = current_event_loop();
        loop {
            let next = {
                let mut state = batcher.lock();
                let same_loop_position = state.waiting.iter().position(|(_, waiter)| waiter.loop_id == current_loop);
                let next = state.waiting.remove(same_loop_position.unwrap_or(0));
                if next.is_none() {
                    state.lanes_in_use -= 1;
                }
                next
            };
            let Some((_, next)) = next else { return };
            match next.sender.send(Wakeup::Lane(Lane(Some(batcher)))) {
                Ok(()) => return,
                // That caller was cancelled. Offer the lane to the next one.
                Err(Wakeup::Lane(mut lane)) => match lane.0.take() {
                    Some(returned_state) => batcher = returned_state,
                    None => return,
                },
                Err(Wakeup::Response(..)) => return,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use tokio::sync::Semaphore;

    /// Waits for a permit, then responds to each request with its value and the batch size.
    async fn respond_with_batch_size(semaphore: &Semaphore, requests: Vec<u32>) -> Vec<(u32, usize)> {
        semaphore.acquire().await.expect("the semaphore is never closed").forget();
        let size = requests.len();
        requests.into_iter().map(|request| (request, size)).collect()
    }

    /// Polls `first` until it has started its batch, before any other request arrives.
    fn start_first_batch(first: &mut (impl Future + Unpin)) {
        assert!((0..2).all(|_| (&mut *first).now_or_never().is_none()));
    }

    #[tokio::test]
    async fn single_request_runs_immediately() {
        let batcher = Batcher::default();
        let semaphore = Semaphore::new(1);
        assert_eq!(batcher.submit(7, |requests| respond_with_batch_size(&semaphore, requests)).await, (7, 1));
        assert_eq!(batcher.state.lock().lanes_in_use, 0);
    }

    #[tokio::test]
    async fn queued_requests_share_one_batch() {
        let batcher = Batcher::default();
        let semaphore = Semaphore::new(0);
        let mut pending: Vec<_> = (0..8)
            .map(|n| Box::pin(batcher.submit(n, |requests| respond_with_batch_size(&semaphore, requests))))
            .collect();
        start_first_batch(&mut pending[0]);
        let all_responses = futures::future::join_all(pending);
        let release_permits = async {
            tokio::task::yield_now().await;
            semaphore.add_permits(2);
        };
        let (responses, ()) = tokio::join!(all_responses, release_permits);
        assert_eq!(responses, [(0, 1), (1, 7), (2, 7), (3, 7), (4, 7), (5, 7), (6, 7), (7, 7)]);
        assert_eq!(batcher.state.lock().lanes_in_use, 0);
    }

    #[tokio::test]
    async fn full_batch_gets_another_lane() {
        let batcher = Batcher::default();
        let semaphore = Semaphore::new(0);
        let submit = |n| Box::pin(batcher.submit(n, |requests| respond_with_batch_size(&semaphore, requests)));
        let mut pending: Vec<_> = (0..=MAX_BATCH_SIZE as u32).map(submit).collect();
        for submission in &mut pending {
            assert!(batcher.state.lock().lanes_in_use <= 1);
            assert!(submission.now_or_never().is_none());
        }
        assert_eq!(batcher.state.lock().lanes_in_use, 2);
        semaphore.add_permits(2);
        let responses = futures::future::join_all(pending).await;
        assert_eq!([responses[0], responses[1]], [(0, 1), (1, MAX_BATCH_SIZE)]);
        assert_eq!(batcher.state.lock().lanes_in_use, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn batch_waits_for_returning_callers() {
        let batcher = Batcher::default();
        let submit = |n| {
            batcher.submit(n, async |requests: Vec<u32>| {
                tokio::task::yield_now().await;
                vec![requests.len(); requests.len()]
            })
        };
        let twice = (0..4).map(async |n| (submit(n).await, submit(n).await));
        // The first caller runs alone, and then with the other three. Their second requests form a third batch.
        assert_eq!(futures::future::join_all(twice).await, [(1, 4), (4, 3), (4, 3), (4, 3)]);
    }

    #[tokio::test]
    async fn request_to_another_batcher_counts_as_return() {
        let expected_callers = Arc::<ExpectedCallers>::default();
        let [first_batcher, other] = [(); 2].map(|()| Batcher::with_expected_callers(expected_callers.clone()));
        let expected = |not_returned| assert_eq!(expected_callers.count(), not_returned);
        assert_eq!(first_batcher.submit(1, async |requests: Vec<u32>| requests).await, 1);
        expected(1);
        let pending = other.submit(2, async |requests: Vec<u32>| {
            expected(0);
            requests
        });
        assert_eq!(pending.await, 2);
    }

    #[tokio::test]
    async fn cancelled_callers_do_not_block_others() {
        let batcher = Batcher::default();
        let semaphore = Semaphore::new(0);
        let submit = |n| Box::pin(batcher.submit(n, |requests| respond_with_batch_size(&semaphore, requests)));
        let mut pending: Vec<_> = (0..6).map(submit).collect();
        start_first_batch(&mut pending[0]);
        for submission in &mut pending[1..] {
            assert!(submission.now_or_never().is_none());
        }
        // One caller is running and five are queued. Cancel the first three, so that the lane passes to the fourth.
        (0..3).for_each(|_| drop(pending.remove(0)));
        semaphore.add_permits(6);
        let responses = futures::future::join_all(pending).await;
        assert_eq!(responses, [(3, 3), (4, 3), (5, 3)]);
        assert_eq!(batcher.state.lock().lanes_in_use, 0);
    }

    /// Waits for a permit, then responds to each request with the first request of the batch.
    async fn respond_with_first_request(semaphore: &Semaphore, requests: Vec<u32>) -> Vec<u32> {
        semaphore.acquire().await.expect("the semaphore is never closed").forget();
        vec![requests[0]; requests.len()]
    }

    #[test]
    fn lane_stays_on_its_event_loop_and_responses_reach_other_loops() {
        let batcher = Batcher::default();
        let semaphore = Semaphore::new(0);
        let submit = |n| batcher.submit(n, |requests| respond_with_first_request(&semaphore, requests));
        let wait_for = |count| {
            while batcher.state.lock().waiting.len() < count {
                std::thread::yield_now();
            }
        };
        let first_batch_started = std::sync::Barrier::new(2);
        let event_loop = || tokio::runtime::Builder::new_current_thread().build().expect("the runtime should start");
        let (first_loop, second_loop) = std::thread::scope(|scope| {
            let first_loop = scope.spawn(|| {
                event_loop().block_on(async {
                    let mut first = Box::pin(submit(0));
                    start_first_batch(&mut first);
                    first_batch_started.wait();
                    // The other loop's requests are queued first, but the lane must stay on this loop.
                    wait_for(3);
                    tokio::join!(first, submit(1))
                })
            });
            let second_loop = scope.spawn(|| {
                first_batch_started.wait();
                event_loop().block_on(async { tokio::join!(submit(2), submit(3), submit(4)) })
            });
            wait_for(4);
            semaphore.add_permits(2);
            (
                first_loop.join().expect("the thread should not panic"),
                second_loop.join().expect("the thread should not panic"),
            )
        });
        assert_eq!((first_loop, second_loop), ((0, 1), (1, 1, 1)));
    }

    #[test]
    fn next_caller_forwards_responses_if_recipient_is_cancelled() {
        let (senders, mut receivers): (Vec<_>, Vec<_>) = (0..4).map(|_| oneshot::channel::<Wakeup<(), u32>>()).unzip();
        receivers.remove(3);
        let mut responses: Vec<_> =
            senders.into_iter().map(|sender| Waiter { loop_id: None, sender }).zip(0..).collect();
        let first = responses.pop().expect("there are four responses");
        deliver(first, responses);
        let sender: Vec<_> = receivers.iter_mut().map(|receiver| receiver.try_recv().ok()).collect();
        let [None, None, Some(Wakeup::Response(2, others))] = &sender[..] else {
            panic!("the next caller should receive the responses")
        };
        assert_eq!(others.iter().map(|(_, response)| *response).collect::<Vec<_>>(), [0, 1]);
    }

    #[test]
    fn lane_count_grows_with_latency() {
        let mut state = State::<(), ()>::new();
        for (latency, lanes) in [(300, 1), (50_000, 7), (50_000, 8), (2500, 3), (100, 1)] {
            state.record_latency(Duration::from_micros(latency));
            assert_eq!(state.max_lanes(), lanes, "{latency}");
        }
    }
}
