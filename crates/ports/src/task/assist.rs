//! Lets another thread do the next step of an event loop's task, where waking the loop would cost more than the step.
//!
//! A task opts in with [`assistable`]. If code under [`assist`] wakes it, that thread polls it once the code has
//! returned, and then the assistable tasks that those polls wake. Every other wake-up goes to the event loop.
//!
//! Invariants:
//! - No wake-up is lost: a task that the thread does not poll is left to its event loop.
//!   Tests: `thread_leaves_a_busy_task_to_its_event_loop`, `event_loop_returns_after_a_concurrent_poll`.
//! - Only the task itself drops its future, after any poll in progress. Test: `waking_thread_does_the_next_step`.

use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::task::AtomicWaker;
use parking_lot::{Mutex, MutexGuard};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, ThreadId};
use tokio::runtime::Handle;
use tokio::task::coop;

/// The size of a message up to which sending it costs less than waking a thread.
pub const MAX_ASSISTED_BYTES: usize = 32 << 10;

/// The number of polls after which a thread returns to its own work.
const MAX_POLLS: usize = 16;

thread_local! {
    static EVENT_LOOP: Cell<Option<ThreadId>> = const { Cell::new(None) };
    /// Present while the thread assists.
    static WOKEN: RefCell<Option<VecDeque<Arc<SharedTask>>>> = const { RefCell::new(None) };
}

/// Declares that the calling thread runs the node's event loop, and nothing else.
pub fn mark_event_loop() {
    EVENT_LOOP.set(Some(thread::current().id()));
}

/// Returns the thread of the [node's event loop](mark_event_loop), if the calling code runs in one of its tasks.
pub fn event_loop() -> Option<ThreadId> {
    EVENT_LOOP.get()
}

/// Runs `work`, and lets other threads [`assist`] if the caller is a task of the node's event loop. Each poll of `work`
/// must be short, and must not block.
pub async fn assistable<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> T {
    let mut work = work.boxed();
    let Some(home) = event_loop() else { return work.await };
    let output = Arc::new(Mutex::new(None));
    let slot = output.clone();
    let future = poll_fn(move |context| work.poll_unpin(context).map(|value| *slot.lock() = Some(value))).boxed();
    let owner = Owner(Arc::new(SharedTask {
        state: Mutex::new(State { future: Some(future), outcome: None }),
        is_awaited: AtomicBool::new(false),
        waker: AtomicWaker::new(),
        runtime: Handle::current(),
        home,
    }));
    let waker = Waker::from(owner.0.clone());
    let outcome = poll_fn(|context| {
        owner.0.waker.register(context.waker());
        let Some(mut state) = owner.0.lock_at_home() else { return Poll::Pending };
        state.poll(&waker);
        let Some(outcome) = state.outcome.take() else { return Poll::Pending };
        state.future = None;
        Poll::Ready(outcome)
    })
    .await;
    if let Err(panic) = outcome {
        resume_unwind(panic);
    }
    let value = output.lock().take();
    value.expect("work that ends without a panic has stored its output")
}

/// Calls `wake`, and then polls the [`assistable`] tasks that it has woken. The caller must hold no lock that they use.
pub fn assist(wake: impl FnOnce()) {
    if event_loop().is_some() || thread::panicking() || WOKEN.with_borrow(Option::is_some) {
        return wake();
    }
    WOKEN.set(Some(VecDeque::new()));
    let _guard = Assistance;
    wake();
    for _ in 0..MAX_POLLS {
        let Some(task) = WOKEN.with_borrow_mut(|woken| woken.as_mut()?.pop_front()) else { break };
        task.poll_here();
    }
}

/// Awaits the response of a thread, which then [assists](assist) the caller's task. That thread must hold no lock when
/// it responds.
pub async fn assisted<F: Future>(response: F) -> F::Output {
    // Otherwise a scheduler could call the waker, in order to make the task yield.
    let mut response = pin!(coop::unconstrained(response));
    poll_fn(|context| {
        let waker = Waker::from(Arc::new(AssistingWaker(context.waker().clone())));
        response.as_mut().poll(&mut Context::from_waker(&waker))
    })
    .await
}

struct AssistingWaker(Waker);

impl Wake for AssistingWaker {
    fn wake(self: Arc<Self>) {
        assist(|| self.0.wake_by_ref());
    }
}

/// Drop guard that leaves the remaining tasks to their event loop.
struct Assistance;

impl Drop for Assistance {
    fn drop(&mut self) {
        for task in WOKEN.take().into_iter().flatten() {
            task.waker.wake();
        }
    }
}

struct SharedTask {
    state: Mutex<State>,
    /// True if the event loop has found the state locked, and must be woken afterwards.
    is_awaited: AtomicBool,
    /// Wakes the task on its event loop.
    waker: AtomicWaker,
    runtime: Handle,
    home: ThreadId,
}

struct State {
    /// `None` once the task has ended.
    future: Option<BoxFuture<'static, ()>>,
    outcome: Option<thread::Result<()>>,
}

impl State {
    fn poll(&mut self, waker: &Waker) {
        if self.outcome.is_some() {
            return;
        }
        let Some(future) = &mut self.future else { return };
        let poll = catch_unwind(AssertUnwindSafe(|| future.poll_unpin(&mut Context::from_waker(waker))));
        if !matches!(poll, Ok(Poll::Pending)) {
            self.outcome = Some(poll.map(drop));
        }
    }
}

impl SharedTask {
    /// Returns `None` if another thread is polling the task. That thread may be preempted, so the loop does not block.
    fn lock_at_home(&self) -> Option<MutexGuard<'_, State>> {
        self.state.try_lock().or_else(|| {
            self.is_awaited.store(true, Ordering::SeqCst);
            // Pairs with the fence in `poll_here`. Either this thread sees the release, or that one sees the flag.
            fence(Ordering::SeqCst);
            self.state.try_lock()
        })
    }

    /// Polls the task as its event loop would, unless another thread is polling it.
    fn poll_here(self: &Arc<Self>) {
        let Some(mut state) = self.state.try_lock() else { return self.waker.wake() };
        let _runtime = self.runtime.enter();
        EVENT_LOOP.set(Some(self.home));
        state.poll(&Waker::from(self.clone()));
        EVENT_LOOP.set(None);
        let has_ended = state.outcome.is_some();
        drop(state);
        fence(Ordering::SeqCst);
        if self.is_awaited.swap(false, Ordering::SeqCst) || has_ended {
            self.waker.wake();
        }
    }
}

impl Wake for SharedTask {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        // The queue is gone if a destructor wakes the task while its thread exits.
        let is_queued = WOKEN.try_with(|woken| {
            let mut woken = woken.borrow_mut();
            let Some(queue) = woken.as_mut() else { return false };
            if !queue.iter().any(|task| Arc::ptr_eq(task, self)) {
                queue.push_back(self.clone());
            }
            true
        });
        if !is_queued.unwrap_or(false) {
            self.waker.wake();
        }
    }
}

/// Drop guard that drops the future with its task, although wakers still refer to it.
struct Owner(Arc<SharedTask>);

impl Drop for Owner {
    fn drop(&mut self) {
        *self.0.state.lock() = State { future: None, outcome: None };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::AtomicUsize;
    use tokio::sync::oneshot;

    /// Stands for the event loop, and counts its wake-ups.
    #[derive(Default)]
    struct Wakes(AtomicUsize);

    impl Wake for Wakes {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    impl Wakes {
        fn poll<T>(self: &Arc<Self>, task: &mut BoxFuture<'static, T>) -> Poll<T> {
            task.poll_unpin(&mut Context::from_waker(&Waker::from(self.clone())))
        }

        fn count(&self) -> usize {
            self.0.load(Ordering::Relaxed)
        }
    }

    fn on_other_thread(action: impl FnOnce() + Send + 'static) -> ThreadId {
        let other = thread::spawn(action);
        let id = other.thread().id();
        other.join().expect("the thread should not panic");
        id
    }

    #[tokio::test]
    async fn waking_thread_does_the_next_step() {
        mark_event_loop();
        let wakes = Arc::new(Wakes::default());
        let (respond, response) = oneshot::channel::<()>();
        let (forward, forwarded) = oneshot::channel::<()>();
        let (report, mut reported) = oneshot::channel();
        let resource = Arc::new(());
        let held = resource.clone();
        let mut handler = assistable(async move {
            let _held = held;
            assert!(assisted(response).await.is_ok());
            drop(forward);
            std::future::pending::<()>().await;
        })
        .boxed();
        let mut connection = assistable(async move {
            assert!(forwarded.await.is_err());
            assert!(report.send((thread::current().id(), event_loop())).is_ok());
            std::future::pending::<()>().await;
        })
        .boxed();
        assert!(wakes.poll(&mut handler).is_pending());
        assert!(wakes.poll(&mut connection).is_pending());

        let responder = on_other_thread(move || assert!(respond.send(()).is_ok()));
        assert_eq!(reported.try_recv(), Ok((responder, Some(thread::current().id()))));
        assert_eq!(wakes.count(), 0);
        drop(handler);
        assert_eq!(Arc::strong_count(&resource), 1);
    }

    #[tokio::test]
    async fn event_loop_receives_the_result_or_the_panic() {
        mark_event_loop();
        for number in [7, 0] {
            let wakes = Arc::new(Wakes::default());
            let (send, received) = oneshot::channel::<u32>();
            let mut task = assistable(async move { received.await.map(|number| 14 / number) }).boxed();
            assert!(wakes.poll(&mut task).is_pending());
            on_other_thread(move || assist(|| assert!(send.send(number).is_ok())));
            assert_eq!(wakes.count(), 1);
            let result = catch_unwind(AssertUnwindSafe(|| wakes.poll(&mut task)));
            assert_eq!(result.ok(), (number > 0).then_some(Poll::Ready(Ok(2))));
        }
    }

    #[tokio::test]
    async fn event_loop_returns_after_a_concurrent_poll() {
        mark_event_loop();
        let wakes = Arc::new(Wakes::default());
        let barrier = Arc::new(std::sync::Barrier::new(2));
        let inner = barrier.clone();
        let (start, started) = oneshot::channel::<()>();
        let mut task = assistable(async move {
            assert!(started.await.is_err());
            inner.wait();
            inner.wait();
            std::future::pending::<()>().await;
        })
        .boxed();
        assert!(wakes.poll(&mut task).is_pending());
        let other = thread::spawn(move || assist(|| drop(start)));
        barrier.wait();
        assert!(wakes.poll(&mut task).is_pending());
        barrier.wait();
        assert!(other.join().is_ok());
        assert_eq!(wakes.count(), 1);
    }

    #[tokio::test]
    async fn thread_leaves_a_busy_task_to_its_event_loop() {
        mark_event_loop();
        let wakes = Arc::new(Wakes::default());
        let polls = Arc::new(AtomicUsize::new(0));
        let counted = polls.clone();
        let (start, started) = oneshot::channel::<()>();
        let spin = poll_fn(move |context| {
            counted.fetch_add(1, Ordering::Relaxed);
            context.waker().wake_by_ref();
            Poll::<()>::Pending
        });
        let mut task = assistable(started.then(move |_| spin)).boxed();
        assert!(wakes.poll(&mut task).is_pending());
        on_other_thread(move || assist(|| drop(start)));
        assert_eq!([polls.load(Ordering::Relaxed), wakes.count()], [MAX_POLLS, 1]);
    }
}
