//! Batches concurrent requests: those that arrive while a batch is running are queued and then run together.
//!
//! Running a batch requires a lane. A caller that finds a free lane takes it and runs the queued requests along with
//! its own. This is group commit (DeWitt et al., SIGMOD 1984) applied to reads. One lane is added for each millisecond
//! of average batch latency. A nearby server therefore gets large batches, and a request to a distant server does not
//! wait for two round trips.
//!
//! A caller that has just received a response usually sends another request immediately, possibly to another batcher. A
//! new batch therefore waits briefly until all of these [`Regulars`] have sent a request. Otherwise the callers would
//! split into two alternating groups, which doubles the number of batches. If callers do not return, the batcher backs
//! off from waiting.
//!
//! Waking a thread costs more than a request. All responses for another event loop are therefore sent to one caller on
//! that loop, which forwards them. A lane stays on its event loop as long as a caller is queued there.
//!
//! Invariants: a batch starts only if it has a lane. A lane is always held by a caller that is running or about to run.
//! If the holder is cancelled, the lane passes to the next queued caller, and the other callers in its batch resubmit
//! their requests. The queue is bounded by the number of callers.

use crate::nearby::event_loop;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::future::Future;
use std::sync::Arc;
use std::thread::ThreadId;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The maximum number of concurrent batches.
const MOST_LANES: u32 = 8;

/// The maximum number of requests in a batch.
const MOST: usize = 64;

/// How long a batch waits for the next expected caller.
const PATIENCE: Duration = Duration::from_micros(60);

/// How long a caller is expected to return after its last response.
const RECENT: Duration = Duration::from_millis(1);

/// The maximum number of times that a batch polls for expected callers.
const LOOKS: u32 = 64;

/// Limits the backoff. If callers never return, one batch in two to the power of this value still waits for them.
const RARELY: u32 = 6;

/// Combines concurrent requests of type `Q` into batches. Each request gets a response of type `A`.
pub(super) struct Batcher<Q, A> {
    state: Arc<Mutex<State<Q, A>>>,
    regulars: Arc<Regulars>,
}

struct State<Q, A> {
    taken: u32,
    /// The moving average of batch latency in microseconds. Each new sample has a weight of 1/8.
    took: u32,
    waiting: VecDeque<(Q, Waiting<Q, A>)>,
}

/// Tracks callers that have just received a response and are likely to send another request. Several batchers can share
/// it.
#[derive(Default)]
pub(super) struct Regulars(Mutex<Expected>);

#[derive(Default)]
struct Expected {
    /// The time of the latest response.
    last: Option<Instant>,
    /// The number of callers expected as of the latest response. The next field counts those that have not returned
    /// yet.
    answered: usize,
    away: usize,
    /// The number of unsuccessful waits since callers last returned.
    vain: u32,
    /// The number of batches started.
    begun: u32,
}

/// A queued caller.
struct Waiting<Q, A> {
    /// The event loop on which the caller runs.
    at: Option<ThreadId>,
    told: oneshot::Sender<Turn<Q, A>>,
}

/// The message that wakes a queued caller.
enum Turn<Q, A> {
    /// The caller's response, and responses that it must forward to other callers on its event loop.
    Answer(A, Vec<Answered<Q, A>>),
    /// A lane: the caller must run the next batch.
    Lane(Lane<Q, A>),
}

/// A response and its recipient.
type Answered<Q, A> = (Waiting<Q, A>, A);

/// A permit to run one batch. Dropping it passes it to a queued caller, if there is one.
struct Lane<Q, A>(Option<Arc<Mutex<State<Q, A>>>>);

impl<Q, A> Default for Batcher<Q, A> {
    fn default() -> Self {
        Batcher::among(Arc::default())
    }
}

impl<Q, A> State<Q, A> {
    fn new() -> Self {
        State { taken: 0, took: 0, waiting: VecDeque::new() }
    }

    fn lanes(&self) -> u32 {
        (1 + self.took / 1000).min(MOST_LANES)
    }

    /// Adds a batch's latency to the moving average.
    fn learn(&mut self, took: Duration) {
        let took = u32::try_from(took.as_micros()).unwrap_or(u32::MAX);
        self.took = self.took - self.took / 8 + took / 8;
    }

    /// Returns true if enough requests are queued to fill a batch.
    fn is_full(&self) -> bool {
        self.waiting.len() >= MOST - 1
    }
}

impl Expected {
    /// Stops expecting callers if the latest response is too old.
    fn forget(&mut self, now: Instant) {
        if self.last.is_none_or(|last| now - last >= RECENT) {
            self.away = 0;
        }
    }

    /// Records that `count` more callers have received a response.
    fn answer(&mut self, now: Instant, count: usize) {
        self.forget(now);
        self.last = Some(now);
        self.away += count;
        self.answered = self.away;
    }

    /// Counts a new batch and returns how many times it may poll for expected callers.
    fn looks(&mut self, now: Instant) -> u32 {
        self.forget(now);
        self.begun = self.begun.wrapping_add(1);
        if self.away == 0 {
            0
        } else if self.begun.is_multiple_of(1 << self.vain.min(RARELY)) {
            LOOKS
        } else {
            1
        }
    }

    /// Updates the backoff after a wait that was allowed the given number of polls. The wait was successful if at least
    /// half of the callers returned.
    fn looked(&mut self, looks: u32) {
        if self.away * 2 <= self.answered {
            self.vain = 0;
        } else if looks == LOOKS {
            self.vain = self.vain.saturating_add(1);
        }
    }
}

impl Regulars {
    /// Records a new request. Callers are not identified, so any request counts as a returning caller.
    fn came(&self) {
        let mut expected = self.0.lock();
        expected.away = expected.away.saturating_sub(1);
    }
}

impl<Q, A> Batcher<Q, A> {
    /// Creates a batcher that shares its expected callers with other batchers.
    pub(super) fn among(regulars: Arc<Regulars>) -> Self {
        Batcher { state: Arc::new(Mutex::new(State::new())), regulars }
    }
}

impl<Q: Clone, A> Batcher<Q, A> {
    /// Submits a request and returns its response. `run` executes a batch and returns the responses in request order.
    pub(super) async fn ask<F: Future<Output = Vec<A>>>(&self, request: Q, run: impl Fn(Vec<Q>) -> F) -> A {
        self.regulars.came();
        loop {
            let lane = match self.enter(&request) {
                Ok(lane) => lane,
                Err(coming) => match coming.await {
                    Ok(Turn::Answer(answer, others)) => {
                        others.into_iter().for_each(|other| tell(other, vec![]));
                        return answer;
                    }
                    Ok(Turn::Lane(lane)) => lane,
                    // The caller that was running this request's batch was cancelled. Resubmit the request.
                    Err(_) => continue,
                },
            };
            self.wait().await;
            let (requests, others) = self.batch(request.clone());
            let began = Instant::now();
            let mut answers = run(requests).await.into_iter();
            let now = Instant::now();
            self.state.lock().learn(now - began);
            self.regulars.0.lock().answer(now, others.len() + 1);
            let own = answers.next();
            drop(lane);
            spread(others.into_iter().zip(answers));
            if let Some(own) = own {
                return own;
            }
        }
    }

    fn enter(&self, request: &Q) -> Result<Lane<Q, A>, oneshot::Receiver<Turn<Q, A>>> {
        let mut state = self.state.lock();
        if state.taken < state.lanes() {
            state.taken += 1;
            return Ok(Lane(Some(self.state.clone())));
        }
        let (told, coming) = oneshot::channel();
        state.waiting.push_back((request.clone(), Waiting { at: event_loop(), told }));
        Err(coming)
    }

    /// Waits for expected callers as long as they keep arriving.
    async fn wait(&self) {
        let mut since = Instant::now();
        let looks = self.regulars.0.lock().looks(since);
        if looks == 0 {
            return;
        }
        let mut away = usize::MAX;
        for look in 1..=looks {
            tokio::task::yield_now().await;
            let is_full = self.state.lock().is_full();
            let (mut expected, now) = (self.regulars.0.lock(), Instant::now());
            // Restart the timeout if a caller returned or more responses were sent.
            if expected.away != away {
                (away, since) = (expected.away, now);
            }
            if away == 0 || is_full || look == looks || now - since >= PATIENCE {
                return expected.looked(looks);
            }
        }
    }

    /// Takes a batch from the queue. Returns its requests, starting with `first`, and the callers waiting for the
    /// others.
    fn batch(&self, first: Q) -> (Vec<Q>, Vec<Waiting<Q, A>>) {
        let mut state = self.state.lock();
        let count = state.waiting.len().min(MOST - 1);
        let (mut requests, mut others) = (Vec::with_capacity(count + 1), Vec::with_capacity(count));
        requests.push(first);
        for (request, other) in state.waiting.drain(..count).filter(|(_, other)| !other.told.is_closed()) {
            requests.push(request);
            others.push(other);
        }
        (requests, others)
    }
}

/// Delivers responses directly to callers on this event loop, and through one forwarding caller on each other loop.
fn spread<Q, A>(answers: impl Iterator<Item = Answered<Q, A>>) {
    let here = event_loop();
    let mut elsewhere: Vec<Vec<Answered<Q, A>>> = vec![];
    for answered in answers {
        let at = answered.0.at;
        match elsewhere.iter_mut().find(|group| group[0].0.at == at) {
            _ if at == here => tell(answered, vec![]),
            Some(group) => group.push(answered),
            None => elsewhere.push(vec![answered]),
        }
    }
    for mut group in elsewhere {
        if let Some(first) = group.pop() {
            tell(first, group);
        }
    }
}

/// Sends a response to one caller, together with the responses that it must forward.
fn tell<Q, A>((mut one, mut answer): Answered<Q, A>, mut others: Vec<Answered<Q, A>>) {
    while let Err(Turn::Answer(_, back)) = one.told.send(Turn::Answer(answer, others)) {
        // The recipient was cancelled, so the next one has to forward the responses.
        others = back;
        let Some(next) = others.pop() else { return };
        (one, answer) = next;
    }
}

impl<Q, A> Drop for Lane<Q, A> {
    fn drop(&mut self) {
        let Some(mut batcher) = self.0.take() else { return };
        let here = event_loop();
        loop {
            let next = {
                let mut state = batcher.lock();
                let near = state.waiting.iter().position(|(_, one)| one.at == here);
                let next = state.waiting.remove(near.unwrap_or(0));
                if next.is_none() {
                    state.taken -= 1;
                }
                next
            };
            let Some((_, next)) = next else { return };
            match next.told.send(Turn::Lane(Lane(Some(batcher)))) {
                Ok(()) => return,
                // That caller was cancelled. Offer the lane to the next one.
                Err(Turn::Lane(mut lane)) => match lane.0.take() {
                    Some(back) => batcher = back,
                    None => return,
                },
                Err(Turn::Answer(..)) => return,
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
    async fn sized(gate: &Semaphore, requests: Vec<u32>) -> Vec<(u32, usize)> {
        gate.acquire().await.expect("the semaphore is never closed").forget();
        let size = requests.len();
        requests.into_iter().map(|request| (request, size)).collect()
    }

    /// Polls `first` until it has started its batch, before any other request arrives.
    fn begins(first: &mut (impl Future + Unpin)) {
        assert!((0..2).all(|_| (&mut *first).now_or_never().is_none()));
    }

    #[tokio::test]
    async fn who_comes_alone_does_not_wait() {
        let (batcher, gate) = (Batcher::default(), Semaphore::new(1));
        assert_eq!(batcher.ask(7, |requests| sized(&gate, requests)).await, (7, 1));
        assert_eq!(batcher.state.lock().taken, 0);
    }

    #[tokio::test]
    async fn who_comes_meanwhile_goes_together() {
        let (batcher, gate) = (Batcher::default(), Semaphore::new(0));
        let mut asked: Vec<_> = (0..8).map(|n| Box::pin(batcher.ask(n, |requests| sized(&gate, requests)))).collect();
        begins(&mut asked[0]);
        let answering = futures::future::join_all(asked);
        let opening = async {
            tokio::task::yield_now().await;
            gate.add_permits(2);
        };
        let (answers, ()) = tokio::join!(answering, opening);
        assert_eq!(answers, [(0, 1), (1, 7), (2, 7), (3, 7), (4, 7), (5, 7), (6, 7), (7, 7)]);
        assert_eq!(batcher.state.lock().taken, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn who_asks_again_at_once_is_waited_for() {
        let batcher = Batcher::default();
        let ask = |n| {
            batcher.ask(n, async |requests: Vec<u32>| {
                tokio::task::yield_now().await;
                vec![requests.len(); requests.len()]
            })
        };
        let twice = (0..4).map(async |n| (ask(n).await, ask(n).await));
        // The first caller runs alone, and then with the other three. Their second requests form a third batch.
        assert_eq!(futures::future::join_all(twice).await, [(1, 4), (4, 3), (4, 3), (4, 3)]);
    }

    #[test]
    fn who_does_not_come_is_soon_waited_for_rarely() {
        let (mut expected, mut waited, mut now) = (Expected::default(), 0, Instant::now());
        for _ in 0..640 {
            now += RECENT;
            expected.answer(now, 8);
            let looks = expected.looks(now);
            expected.looked(looks);
            waited += u32::from(looks == LOOKS);
        }
        assert!((10..20).contains(&waited), "{waited}");
        // Half of the callers return.
        expected.away = 4;
        expected.looked(1);
        assert_eq!(expected.looks(now), LOOKS);
        // The callers are no longer expected.
        assert_eq!(expected.looks(now + RECENT), 0);
    }

    #[tokio::test]
    async fn who_asks_elsewhere_is_waited_for_no_more() {
        let regulars = Arc::<Regulars>::default();
        let [one, other] = [(); 2].map(|()| Batcher::among(regulars.clone()));
        let expected = |away| assert_eq!(regulars.0.lock().away, away);
        assert_eq!(one.ask(1, async |requests: Vec<u32>| requests).await, 1);
        expected(1);
        let asked = other.ask(2, async |requests: Vec<u32>| {
            expected(0);
            requests
        });
        assert_eq!(asked.await, 2);
    }

    #[tokio::test]
    async fn those_who_go_away_hold_up_nobody() {
        let (batcher, gate) = (Batcher::default(), Semaphore::new(0));
        let ask = |n| Box::pin(batcher.ask(n, |requests| sized(&gate, requests)));
        let mut asked: Vec<_> = (0..6).map(ask).collect();
        begins(&mut asked[0]);
        for one in &mut asked[1..] {
            assert!(one.now_or_never().is_none());
        }
        // One caller is running and five are queued. Cancel the first three, so that the lane passes to the fourth.
        (0..3).for_each(|_| drop(asked.remove(0)));
        gate.add_permits(6);
        let answers = futures::future::join_all(asked).await;
        assert_eq!(answers, [(3, 3), (4, 3), (5, 3)]);
        assert_eq!(batcher.state.lock().taken, 0);
    }

    /// Waits for a permit, then responds to each request with the first request of the batch.
    async fn led(gate: &Semaphore, requests: Vec<u32>) -> Vec<u32> {
        gate.acquire().await.expect("the semaphore is never closed").forget();
        vec![requests[0]; requests.len()]
    }

    #[test]
    fn a_lane_stays_on_its_event_loop_and_answers_reach_others() {
        let (batcher, gate) = (Batcher::default(), Semaphore::new(0));
        let ask = |n| batcher.ask(n, |requests| led(&gate, requests));
        let wait_for = |count| {
            while batcher.state.lock().waiting.len() < count {
                std::thread::yield_now();
            }
        };
        let begun = std::sync::Barrier::new(2);
        let event_loop = || tokio::runtime::Builder::new_current_thread().build().expect("the runtime should start");
        let (here, there) = std::thread::scope(|scope| {
            let here = scope.spawn(|| {
                event_loop().block_on(async {
                    let mut first = Box::pin(ask(0));
                    begins(&mut first);
                    begun.wait();
                    // The other loop's requests are queued first, but the lane must stay on this loop.
                    wait_for(3);
                    tokio::join!(first, ask(1))
                })
            });
            let there = scope.spawn(|| {
                begun.wait();
                event_loop().block_on(async { tokio::join!(ask(2), ask(3), ask(4)) })
            });
            wait_for(4);
            gate.add_permits(2);
            (here.join().expect("the thread should not panic"), there.join().expect("the thread should not panic"))
        });
        assert_eq!((here, there), ((0, 1), (1, 1, 1)));
    }

    #[test]
    fn who_is_gone_passes_nothing_on_and_costs_nobody_an_answer() {
        let (senders, mut receivers): (Vec<_>, Vec<_>) = (0..4).map(|_| oneshot::channel::<Turn<(), u32>>()).unzip();
        receivers.remove(3);
        let mut answers: Vec<_> = senders.into_iter().map(|told| Waiting { at: None, told }).zip(0..).collect();
        let first = answers.pop().expect("there are four responses");
        tell(first, answers);
        let told: Vec<_> = receivers.iter_mut().map(|one| one.try_recv().ok()).collect();
        let [None, None, Some(Turn::Answer(2, others))] = &told[..] else {
            panic!("the next caller should receive the responses")
        };
        assert_eq!(others.iter().map(|(_, answer)| *answer).collect::<Vec<_>>(), [0, 1]);
    }

    #[test]
    fn who_is_far_away_has_more_lanes() {
        let mut state = State::<(), ()>::new();
        for (took, lanes) in [(300, 1), (50_000, 7), (50_000, 8), (100, 8)] {
            state.learn(Duration::from_micros(took));
            assert_eq!(state.lanes(), lanes, "{took}");
        }
        (0..60).for_each(|_| state.learn(Duration::from_micros(100)));
        assert_eq!(state.lanes(), 1);
    }
}
