//! The request batcher: while some are being answered, those that come wait, and are answered together.
//!
//! Who comes while a lane is free takes it and asks for all that wait; its batch is as large as what came while the lanes were taken
//! (group commit, DeWitt et al., SIGMOD 1984, applied to reads). There is one lane more for each millisecond
//! that a batch takes: who is near gets large batches, who is far away is not waited for twice.
//!
//! Whoever was just answered mostly asks again at once, as programs do that read row after row, but perhaps elsewhere. So a batch waits a moment until all of these
//! [`Regulars`] have asked for something again: otherwise those of one batch and those of another take turns, with twice as many batches. Where they do not come,
//! that is soon given up.
//!
//! To wake a thread costs more than a request does. So answers for another event loop travel together, to one who passes them on to the others there, and a lane
//! stays on its event loop while somebody waits there.
//!
//! Invariants: no more batches are begun than there are lanes. A lane is always held by somebody who runs or is about to, also when one
//! who holds it goes away: it passes to the next who waits, and whose batch went away asks anew. Of those who wait there are at
//! most as many as there are callers.

use crate::nearby::event_loop;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::future::Future;
use std::sync::Arc;
use std::thread::ThreadId;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Batches that are under way at once, at most.
const MOST_LANES: u32 = 8;

/// Requests in a batch at most.
const MOST: usize = 64;

/// How long a batch waits for the next of those who are to come.
const PATIENCE: Duration = Duration::from_micros(60);

/// Who was answered longer ago is not expected.
const RECENT: Duration = Duration::from_millis(1);

/// How often it looks for them at most.
const LOOKS: u32 = 64;

/// Where nobody comes again, one batch in so many waits for them, as a power of two.
const RARELY: u32 = 6;

/// Where requests of one kind meet.
pub(super) struct Batcher<Q, A> {
    state: Arc<Mutex<State<Q, A>>>,
    regulars: Arc<Regulars>,
}

struct State<Q, A> {
    taken: u32,
    /// How long a batch takes, in microseconds: the mean, to which each new one contributes an eighth.
    took: u32,
    waiting: VecDeque<(Q, Waiting<Q, A>)>,
}

/// Those who were answered a moment ago and are likely to ask again, at whichever batcher.
#[derive(Default)]
pub(super) struct Regulars(Mutex<Expected>);

#[derive(Default)]
struct Expected {
    /// When somebody was answered last.
    last: Option<Instant>,
    /// How many were on their way then, and how many of them have not come again.
    answered: usize,
    away: usize,
    /// How often they were waited for in vain since they last came.
    vain: u32,
    /// Counts the batches.
    begun: u32,
}

/// One who waits.
struct Waiting<Q, A> {
    /// The event loop on which they do.
    at: Option<ThreadId>,
    told: oneshot::Sender<Turn<Q, A>>,
}

/// What one who waited is told.
enum Turn<Q, A> {
    /// With those for others on the same event loop, which are to be passed on.
    Answer(A, Vec<Answered<Q, A>>),
    /// It is for them to ask.
    Lane(Lane<Q, A>),
}

/// An answer, and whom it is for.
type Answered<Q, A> = (Waiting<Q, A>, A);

/// The right to run a batch.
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

    /// How long a batch took.
    fn learn(&mut self, took: Duration) {
        let took = u32::try_from(took.as_micros()).unwrap_or(u32::MAX);
        self.took = self.took - self.took / 8 + took / 8;
    }

    /// Whether a batch would take no more.
    fn is_full(&self) -> bool {
        self.waiting.len() >= MOST - 1
    }
}

impl Expected {
    /// Gives up those who were answered too long ago.
    fn forget(&mut self, now: Instant) {
        if self.last.is_none_or(|last| now - last >= RECENT) {
            self.away = 0;
        }
    }

    /// So many more were answered.
    fn answer(&mut self, now: Instant, count: usize) {
        self.forget(now);
        self.last = Some(now);
        self.away += count;
        self.answered = self.away;
    }

    /// How often a batch that begins is to look for them.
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

    /// They were looked for, so often at most.
    fn looked(&mut self, looks: u32) {
        if self.away * 2 <= self.answered {
            self.vain = 0;
        } else if looks == LOOKS {
            self.vain = self.vain.saturating_add(1);
        }
    }
}

impl Regulars {
    /// One of them, or somebody else, asks.
    fn came(&self) {
        let mut expected = self.0.lock();
        expected.away = expected.away.saturating_sub(1);
    }
}

impl<Q, A> Batcher<Q, A> {
    /// One of those between which these go to and fro.
    pub(super) fn among(regulars: Arc<Regulars>) -> Self {
        Batcher { state: Arc::new(Mutex::new(State::new())), regulars }
    }
}

impl<Q: Clone, A> Batcher<Q, A> {
    /// The answer to a request; `run` answers several, in their order.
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
                    // Whoever has asked for this one, too, is gone.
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

    /// Waits for the regulars, as long as they come.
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
            // They come, or others were answered meanwhile.
            if expected.away != away {
                (away, since) = (expected.away, now);
            }
            if away == 0 || is_full || look == looks || now - since >= PATIENCE {
                return expected.looked(looks);
            }
        }
    }

    /// Requests that go together, and who waits for all but the first.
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

/// Tells those who wait on this event loop, and one on each other, who tells the rest there.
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

/// Tells one who waits, who tells the others.
fn tell<Q, A>((mut one, mut answer): Answered<Q, A>, mut others: Vec<Answered<Q, A>>) {
    while let Err(Turn::Answer(_, back)) = one.told.send(Turn::Answer(answer, others)) {
        // Nobody waits there any more, so it is up to the next.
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
                // Gone, so it is the next one's.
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

    /// Answers with the request and the size of its batch, when it is let.
    async fn sized(gate: &Semaphore, requests: Vec<u32>) -> Vec<(u32, usize)> {
        gate.acquire().await.expect("the gate stays").forget();
        let size = requests.len();
        requests.into_iter().map(|request| (request, size)).collect()
    }

    /// Has the first one begin before the others come.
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
        // The first one goes alone, and then with the others; these go again without it.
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
        // Half of them come.
        expected.away = 4;
        expected.looked(1);
        assert_eq!(expected.looks(now), LOOKS);
        // They have all had their time.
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
        // One runs, five wait. It goes, so the second is to lead the others; it goes as well, and so does the third.
        (0..3).for_each(|_| drop(asked.remove(0)));
        gate.add_permits(6);
        let answers = futures::future::join_all(asked).await;
        assert_eq!(answers, [(3, 3), (4, 3), (5, 3)]);
        assert_eq!(batcher.state.lock().taken, 0);
    }

    /// Answers with the first of the batch, when it is let.
    async fn led(gate: &Semaphore, requests: Vec<u32>) -> Vec<u32> {
        gate.acquire().await.expect("the gate stays").forget();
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
        let event_loop = || tokio::runtime::Builder::new_current_thread().build().expect("an event loop");
        let (here, there) = std::thread::scope(|scope| {
            let here = scope.spawn(|| {
                event_loop().block_on(async {
                    let mut first = Box::pin(ask(0));
                    begins(&mut first);
                    begun.wait();
                    // They come first, and yet the lane stays here.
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
            (here.join().expect("it does not panic"), there.join().expect("it does not panic"))
        });
        assert_eq!((here, there), ((0, 1), (1, 1, 1)));
    }

    #[test]
    fn who_is_gone_passes_nothing_on_and_costs_nobody_an_answer() {
        let (senders, mut receivers): (Vec<_>, Vec<_>) = (0..4).map(|_| oneshot::channel::<Turn<(), u32>>()).unzip();
        receivers.remove(3);
        let mut answers: Vec<_> = senders.into_iter().map(|told| Waiting { at: None, told }).zip(0..).collect();
        let first = answers.pop().expect("there are four");
        tell(first, answers);
        let told: Vec<_> = receivers.iter_mut().map(|one| one.try_recv().ok()).collect();
        let [None, None, Some(Turn::Answer(2, others))] = &told[..] else { panic!("the next one is told") };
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
