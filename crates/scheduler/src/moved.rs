//! A future that has moved from its task to the [pool](crate::pool). The task stays behind and awaits the result.
//!
//! The future is polled in the context of the task's runtime. That runtime still drives its timers and sockets, and
//! runs the tasks that it spawns, so none of those wait behind bulk work.
//!
//! Invariant: when the task is dropped, so is the future, after any poll in progress.

use crate::fair_queue::Group;
use crate::pool::{self, Claim, Pool, Runnable, TURN};
use crate::work::{self, Work};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread;
use std::time::{Duration, Instant};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::oneshot;
use tokio::task::{block_in_place, coop};

/// The bit of a future that is queued, is running or has ended.
const ACTIVE: u8 = 1;
/// The bit of a future that has been woken since its last poll began.
const WOKEN: u8 = 2;

/// Tokio's budget: the number of its operations after which a poll ends. Each can stand for a whole batch of rows.
const FULL_BUDGET: u8 = 128;
const FIRST_BUDGET: u8 = 8;
const MIN_BUDGET: u8 = 4;

/// The work after which a future asks again whether it blocks others.
const BLOCKING_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the current runtime, if a future can leave it. The tasks of an event loop rely on their thread.
pub(crate) fn movable_runtime() -> Option<Handle> {
    Handle::try_current().ok().filter(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread)
}

/// Calls a function that blocks or computes for long. A worker first hands its other tasks to another thread.
pub fn run_blocking<T>(function: impl FnOnce() -> T) -> T {
    // Outside a worker, `block_in_place` removes the budget for the rest of the poll, which might then never end.
    if movable_runtime().is_some() && !pool::is_pool_thread() { block_in_place(function) } else { function() }
}

/// Starts `future` in the pool at once, and returns a future for its result.
pub(crate) fn start<T: Send + 'static>(
    pool: &Arc<Pool>,
    runtime: Handle,
    work: Work,
    future: BoxFuture<'static, T>,
) -> BoxFuture<'static, T> {
    let output = Arc::new(Mutex::new(None));
    let slot = output.clone();
    let (report, outcome) = oneshot::channel();
    let group = work.group();
    let position = work.position();
    let body = Body {
        work,
        future: future.map(move |value| *slot.lock() = Some(value)).boxed(),
        report,
        budget: FIRST_BUDGET,
        since_blocking_check: Duration::ZERO,
        blocks_others: false,
    };
    let owner = AbandonOnDrop(Arc::new(Moved {
        pool: pool.clone(),
        runtime,
        group,
        position,
        body: Mutex::new(Some(body)),
        flags: AtomicU8::new(0),
        is_urgent: AtomicBool::new(false),
        is_abandoned: AtomicBool::new(false),
    }));
    owner.0.wake_by_ref();
    Box::pin(async move {
        let outcome: thread::Result<()> = outcome.await.expect("only the owner drops a future before it has ended");
        drop(owner);
        if let Err(panic) = outcome {
            resume_unwind(panic);
        }
        let value = output.lock().take();
        value.expect("a future that ends without a panic has stored its output")
    })
}

struct Moved {
    pool: Arc<Pool>,
    runtime: Handle,
    group: Group,
    position: Arc<AtomicU64>,
    /// `None` once the future has ended.
    body: Mutex<Option<Body>>,
    flags: AtomicU8,
    is_urgent: AtomicBool,
    is_abandoned: AtomicBool,
}

/// What ends with the future. Its wakers can last much longer.
struct Body {
    work: Work,
    future: BoxFuture<'static, ()>,
    report: oneshot::Sender<thread::Result<()>>,
    budget: u8,
    since_blocking_check: Duration,
    blocks_others: bool,
}

impl Body {
    fn poll(&mut self, runtime: &Handle, waker: &Waker) -> Poll<()> {
        let mut context = Context::from_waker(waker);
        // Only `block_on` gives a thread outside the runtime a budget.
        runtime.block_on(poll_fn(|_| {
            for _ in self.budget..FULL_BUDGET {
                if let Poll::Ready(unit) = coop::poll_proceed(&mut context) {
                    unit.made_progress();
                }
            }
            Poll::Ready(self.future.poll_unpin(&mut context))
        }))
    }

    /// Adapts the budget so that a poll fits into a turn, and finds out whether others wait for the work.
    fn record_poll(&mut self, time: Duration) {
        if time > TURN {
            self.budget = (self.budget / 4).max(MIN_BUDGET);
        } else if time < TURN / 4 {
            self.budget = (self.budget + self.budget / 4).min(FULL_BUDGET);
        }
        self.since_blocking_check += time;
        if self.since_blocking_check >= BLOCKING_CHECK_INTERVAL {
            self.since_blocking_check = Duration::ZERO;
            self.blocks_others = self.work.blocks_others();
        }
    }
}

impl Moved {
    /// Polls the future once. Returns the time at which the poll has ended, or `None` if the future has ended.
    fn poll(&self, waker: &Waker) -> Option<Instant> {
        if self.is_abandoned.load(Ordering::Relaxed) {
            return None;
        }
        let mut slot = self.body.lock();
        let body = slot.as_mut()?;
        let started_at = Instant::now();
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            let poll = body.poll(&self.runtime, waker);
            let now = Instant::now();
            body.record_poll(now - started_at);
            poll.is_pending().then_some(now)
        }));
        if let Ok(Some(now)) = outcome {
            self.is_urgent.store(body.blocks_others || work::was_committing(), Ordering::Relaxed);
            return Some(now);
        }
        let Body { work, future, report, .. } = slot.take()?;
        let _runtime = self.runtime.enter();
        let dropped = catch_unwind(AssertUnwindSafe(|| drop((future, work))));
        drop(slot);
        let _ = report.send(outcome.and(dropped));
        None
    }
}

impl Runnable for Moved {
    fn claim(&self) -> Claim {
        Claim { group: self.group, position: self.position.clone(), is_urgent: self.is_urgent.load(Ordering::Relaxed) }
    }

    fn run(self: Arc<Self>) -> bool {
        let waker = Waker::from(self.clone());
        loop {
            self.flags.swap(ACTIVE, Ordering::AcqRel);
            let Some(now) = self.poll(&waker) else { return false };
            let is_turn_over = pool::end_poll(now);
            if self.flags.compare_exchange(ACTIVE, 0, Ordering::AcqRel, Ordering::Acquire).is_ok() {
                return false;
            }
            if is_turn_over {
                return true;
            }
        }
    }
}

impl Wake for Moved {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let was_active = self.flags.fetch_or(ACTIVE | WOKEN, Ordering::AcqRel) & ACTIVE != 0;
        if !was_active {
            self.pool.submit(self.clone());
        }
    }
}

/// Drop guard that ends the future with its task.
struct AbandonOnDrop(Arc<Moved>);

impl Drop for AbandonOnDrop {
    fn drop(&mut self) {
        self.0.is_abandoned.store(true, Ordering::Relaxed);
        let body = match self.0.body.try_lock() {
            Some(mut body) => body.take(),
            None => run_blocking(|| self.0.body.lock().take()),
        };
        drop(body);
    }
}
