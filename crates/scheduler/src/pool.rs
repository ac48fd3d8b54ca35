//! The threads that run bulk tasks. There are as many *turns* as processors, and a thread needs one in order to work.
//!
//! A thread can outlast its turn. It may wait for another one at a [`checkpoint`], or it may block or compute until its
//! turn expires. Other threads then take over, so the pool has more threads than turns.
//!
//! Invariants:
//! - While an entry waits, an idle thread is about to give it a turn or watches for turns that expire.
//! - No future is polled or dropped under the pool's lock, because it may wake other tasks.

use crate::fair_queue::{FairQueue, Group};
use crate::load;
use crate::system::LongSlices;
use crate::work::Work;
use crate::yielding::{QUANTUM, Yields};
use parking_lot::{Condvar, Mutex, MutexGuard};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::{Duration, Instant};

/// The time after which a turn ends with the current poll.
pub(crate) const TURN: Duration = Duration::from_millis(2);
/// The time after which a turn ends at a checkpoint. That costs a switch of threads, so most polls should end sooner.
const LONG_TURN: Duration = Duration::from_millis(20);
/// The time after which a turn expires.
const MAX_TURN: Duration = Duration::from_millis(100);

/// The time for which a thread may wait for other threads, as a multiple of its work.
const MAX_WAIT_FACTOR: u32 = 4;

/// The number of threads beyond the number of turns.
const MAX_EXTRA_THREADS: usize = 512;
/// The time after which an unneeded thread ends.
const MAX_IDLE_TIME: Duration = Duration::from_secs(10);

static POOL: OnceLock<Arc<Pool>> = OnceLock::new();

thread_local! {
    /// Present while a thread of the pool runs a task.
    static RUNNING: RefCell<Option<Running>> = const { RefCell::new(None) };
    /// The work since the thread has last considered a rest.
    static UNRESTED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    static YIELDS: RefCell<Yields> = const { RefCell::new(Yields::new(MAX_WAIT_FACTOR)) };
}

/// Starts the scheduler of this process. `quota` is the processor time, in cores, to which a container limits it.
///
/// # Errors
/// If the operating system cannot create a thread.
pub fn start(cores: NonZeroUsize, quota: Option<f64>, stack_bytes: usize) -> io::Result<()> {
    if POOL.get().is_none() {
        let pool = Pool::start(cores.get(), stack_bytes)?;
        POOL.get_or_init(|| pool);
        load::start(quota);
    }
    Ok(())
}

/// Returns the pool of this process, if the scheduler has started.
pub(crate) fn global() -> Option<&'static Arc<Pool>> {
    POOL.get()
}

/// Returns true if the calling code runs in the pool, and not on a thread of its runtime.
pub fn is_pool_thread() -> bool {
    RUNNING.with_borrow(Option::is_some)
}

/// Lets other work run, if the caller is a task in the pool. It may block, so the caller should hold no lock.
#[inline]
pub fn checkpoint(now: Instant) {
    RUNNING.with_borrow_mut(|running| {
        if let Some(running) = running {
            running.checkpoint(now);
        }
    });
}

/// Lets short work run after a poll in the pool. Returns true if the turn is over.
pub(crate) fn end_poll(now: Instant) -> bool {
    RUNNING.with_borrow_mut(|running| running.as_mut().is_none_or(|running| running.give_way(now) >= TURN))
}

/// Like [`checkpoint`], but only yields. Returns false if the caller is no task in the pool.
pub(crate) fn yield_within_turn(now: Instant) -> bool {
    RUNNING.with_borrow_mut(|running| running.as_mut().map(|running| running.yield_at(now)).is_some())
}

/// Offers the processor to other threads if short work is running. Returns the time at which this thread continues.
pub(crate) fn yield_after_work(worked: Duration, now: Instant) -> Instant {
    if load::has_short_work(now) { YIELDS.with_borrow_mut(|yields| yields.yield_after(worked, now)) } else { now }
}

/// A task that the pool can run.
pub(crate) trait Runnable: Send + Sync {
    /// Returns the terms of the next turn. It is called under the pool's lock.
    fn claim(&self) -> Claim;

    /// Works for one turn. Returns true if the task can continue at once.
    fn run(self: Arc<Self>) -> bool;
}

/// The terms on which a task waits for a turn.
pub(crate) struct Claim {
    pub(crate) group: Group,
    /// See [`crate::fair_queue`].
    pub(crate) position: Arc<AtomicU64>,
    /// True if others wait for the task. Its turn then does not count against its group.
    pub(crate) is_urgent: bool,
}

enum Waiter {
    Task(Arc<dyn Runnable>),
    /// A thread at a checkpoint, which receives its turn.
    Thread(mpsc::SyncSender<Turn>),
}

#[derive(Clone, Copy, PartialEq)]
struct Turn {
    number: u64,
    started_at: Instant,
}

pub(crate) struct Pool {
    state: Mutex<State>,
    /// Wakes an idle thread.
    changed: Condvar,
    max_turns: usize,
    stack_bytes: usize,
}

struct State {
    /// Each task has at most one entry.
    queue: FairQueue<Waiter>,
    /// The current turns, oldest first.
    turns: VecDeque<Turn>,
    last_turn: u64,
    threads: usize,
    /// The threads that have no task, including those that are starting.
    idle_threads: usize,
    /// True if an idle thread will wake when the oldest turn expires.
    has_watcher: bool,
}

impl State {
    fn push(&mut self, claim: &Claim, waiter: Waiter) {
        if claim.is_urgent {
            self.queue.push_urgent(waiter);
        } else {
            let position = self.queue.push(claim.group.id, claim.position.load(Relaxed), waiter);
            claim.position.store(position, Relaxed);
        }
    }

    fn begin_turn(&mut self, now: Instant) -> Turn {
        self.last_turn += 1;
        let turn = Turn { number: self.last_turn, started_at: now };
        self.turns.push_back(turn);
        turn
    }

    /// Ends a turn, which may have expired.
    fn end_turn(&mut self, turn: Turn, claim: &Claim, now: Instant) {
        self.turns.retain(|other| *other != turn);
        if !claim.is_urgent {
            let time = now.saturating_duration_since(turn.started_at).min(MAX_TURN);
            claim.position.fetch_add(time.as_nanos() as u64, Relaxed);
            self.queue.charge(claim.group, time);
        }
    }
}

impl Pool {
    pub(crate) fn start(max_turns: usize, stack_bytes: usize) -> io::Result<Arc<Pool>> {
        let state = State {
            queue: FairQueue::new(),
            turns: VecDeque::new(),
            last_turn: 0,
            threads: 0,
            idle_threads: 0,
            has_watcher: false,
        };
        let pool = Arc::new(Pool { state: Mutex::new(state), changed: Condvar::new(), max_turns, stack_bytes });
        pool.add_thread(&mut pool.state.lock())?;
        Ok(pool)
    }

    /// Queues a task that is neither queued nor running.
    pub(crate) fn submit(self: &Arc<Self>, task: Arc<dyn Runnable>) {
        let mut state = self.state.lock();
        state.push(&task.claim(), Waiter::Task(task));
        self.attend_to_queue(&mut state);
    }

    /// Wakes or starts a thread, if the queue needs one.
    fn attend_to_queue(self: &Arc<Self>, state: &mut State) {
        let needs_thread = !state.queue.is_empty() && (state.turns.len() < self.max_turns || !state.has_watcher);
        if needs_thread && self.ensure_idle_thread(state) {
            self.changed.notify_one();
        }
    }

    /// Returns false if there is none, and none can be started. The queue then waits for a thread that is working.
    fn ensure_idle_thread(self: &Arc<Self>, state: &mut State) -> bool {
        state.idle_threads > 0 || (state.threads < self.max_turns + MAX_EXTRA_THREADS && self.add_thread(state).is_ok())
    }

    fn add_thread(self: &Arc<Self>, state: &mut State) -> io::Result<()> {
        let pool = self.clone();
        std::thread::Builder::new()
            .name("atoll-bulk".into())
            .stack_size(self.stack_bytes)
            .spawn(move || pool.serve())?;
        state.threads += 1;
        state.idle_threads += 1;
        Ok(())
    }

    /// The body of a thread.
    fn serve(self: Arc<Self>) {
        let _slices = LongSlices::request();
        let mut state = self.state.lock();
        loop {
            let now = Instant::now();
            state.turns.retain(|turn| now < turn.started_at + MAX_TURN);
            let waiter = if state.turns.len() < self.max_turns { state.queue.pop() } else { None };
            match waiter {
                Some(Waiter::Thread(thread)) => {
                    let turn = state.begin_turn(now);
                    // The channel has room, and its thread is waiting.
                    let _ = thread.send(turn);
                }
                Some(Waiter::Task(task)) => {
                    let turn = state.begin_turn(now);
                    state.idle_threads -= 1;
                    self.attend_to_queue(&mut state);
                    let (running, unfinished) = MutexGuard::unlocked(&mut state, || self.run(task, turn));
                    state.idle_threads += 1;
                    state.end_turn(running.turn, &running.claim, Instant::now());
                    if let Some(task) = unfinished {
                        state.push(&task.claim(), Waiter::Task(task));
                    }
                }
                None if self.wait(&mut state) => {}
                None => break,
            }
        }
        state.threads -= 1;
        state.idle_threads -= 1;
    }

    /// Returns the task's last turn, and the task itself if it can continue at once.
    fn run(self: &Arc<Self>, task: Arc<dyn Runnable>, turn: Turn) -> (Running, Option<Arc<dyn Runnable>>) {
        RUNNING.set(Some(Running { pool: self.clone(), claim: task.claim(), turn, resumed_at: turn.started_at }));
        let can_continue = task.clone().run();
        let running = RUNNING.take().expect("only this function removes the running task");
        (running, can_continue.then_some(task))
    }

    /// Waits until there may be something to do. Returns false if the thread must end.
    fn wait(&self, state: &mut MutexGuard<'_, State>) -> bool {
        let expiry = state.turns.front().map(|oldest| oldest.started_at + MAX_TURN);
        if let Some(expiry) = expiry.filter(|_| !state.queue.is_empty() && !state.has_watcher) {
            state.has_watcher = true;
            self.changed.wait_until(state, expiry);
            state.has_watcher = false;
            return true;
        }
        if state.idle_threads == 1 {
            self.changed.wait(state);
            return true;
        }
        let is_unneeded = self.changed.wait_for(state, MAX_IDLE_TIME).timed_out();
        !is_unneeded || !state.queue.is_empty() || state.idle_threads == 1
    }

    /// Ends a turn, and blocks until the next one.
    fn renew(self: &Arc<Self>, turn: Turn, claim: &Claim, now: Instant) -> Turn {
        let mut state = self.state.lock();
        state.end_turn(turn, claim, now);
        let is_uncontested = state.queue.is_empty() && state.turns.len() < self.max_turns;
        // Only an idle thread could give this one its next turn.
        if is_uncontested || !self.ensure_idle_thread(&mut state) {
            return state.begin_turn(now);
        }
        let (sender, receiver) = mpsc::sync_channel(1);
        state.push(claim, Waiter::Thread(sender));
        self.attend_to_queue(&mut state);
        drop(state);
        receiver.recv().expect("an entry leaves the queue only with a turn")
    }
}

/// A thread's current task.
struct Running {
    pool: Arc<Pool>,
    claim: Claim,
    turn: Turn,
    /// The time up to which the thread has accounted for its work.
    resumed_at: Instant,
}

impl Running {
    fn checkpoint(&mut self, now: Instant) {
        // A recent yield must not hide the end of the turn.
        let is_due = now >= self.resumed_at + QUANTUM || now >= self.turn.started_at + LONG_TURN;
        if is_due && self.give_way(now) >= LONG_TURN {
            self.claim.is_urgent = Work::current().is_some_and(|work| work.blocks_others());
            self.turn = self.pool.renew(self.turn, &self.claim, Instant::now());
            self.resumed_at = Instant::now();
        }
    }

    fn yield_at(&mut self, now: Instant) {
        let worked = now.saturating_duration_since(self.resumed_at);
        self.resumed_at = yield_after_work(worked, now);
        UNRESTED.set(UNRESTED.get() + worked);
    }

    /// Yields to short work, and returns the length of the turn so far. A rest is part of the turn, because no other
    /// bulk work may use that time.
    fn give_way(&mut self, now: Instant) -> Duration {
        self.yield_at(now);
        let rest = UNRESTED.with(|unrested| {
            if unrested.get() < TURN { Duration::ZERO } else { load::quota_rest(now, unrested.take().min(LONG_TURN)) }
        });
        if !rest.is_zero() {
            std::thread::sleep(rest);
            self.resumed_at = Instant::now();
        }
        self.resumed_at.saturating_duration_since(self.turn.started_at)
    }
}
