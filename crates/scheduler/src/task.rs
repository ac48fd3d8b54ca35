//! Runs the tasks of some [`Work`]: on their runtime while it is short, and in the [pool](crate::pool) afterwards.
//!
//! Invariant: a task moves or waits for its admission only between two polls, and never moves back.

use crate::fair_queue::Group;
use crate::load;
use crate::moved;
use crate::pool::{self, Pool};
use crate::work::{Admission, Work};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

/// The time after which a statement that is not yet bulk yields to shorter ones. A flood of such statements would
/// otherwise keep all processors for whole time slices.
const YIELD_AFTER: Duration = Duration::from_micros(500);

/// The longest step for which a job rests. A step may have been long only because it waited.
const MAX_STEP: Duration = Duration::from_secs(1);

impl Work {
    /// Runs `future` as a task of this work. Spawn the result, because dropping it may wait for a poll to end.
    pub fn run<T: Send + 'static>(&self, future: BoxFuture<'static, T>) -> impl Future<Output = T> + Send + use<T> {
        run_with(pool::global(), Tracked::new(self.clone(), future))
    }
}

async fn run_with<T: Send + 'static>(pool: Option<&Arc<Pool>>, mut task: Tracked<T>) -> T {
    let mut destination = None;
    let output = poll_fn(|context| {
        if task.is_ready_to_move(context) {
            destination = pool.and_then(|pool| Some((pool, moved::movable_runtime()?)));
            if destination.is_some() {
                return Poll::Ready(None);
            }
        }
        task.poll_unpin(context).map(Some)
    })
    .await;
    if let Some(output) = output {
        return output;
    }
    let (pool, runtime) = destination.expect("a task without an output has a destination");
    moved::start(pool, runtime, task.work.clone(), task.boxed()).await
}

/// Starts `future` in the pool, as a further task of the caller's work. All tasks of that work then belong there, because
/// one poll of a parallel plan can be long. Spawn the result.
pub fn inherit<T: Send + 'static>(future: BoxFuture<'static, T>) -> BoxFuture<'static, T> {
    let work = Work::current().unwrap_or_else(|| Work::anonymous(Group::BACKGROUND));
    work.request_move();
    let task = Tracked::new(work.clone(), future).boxed();
    match (pool::global(), moved::movable_runtime()) {
        (Some(pool), Some(runtime)) => moved::start(pool, runtime, work, task),
        _ => task,
    }
}

/// Ends a step of a background job, which took the time `step`. The job's task continues in the pool, after a rest if
/// commits wait for the disk. The caller must hold no lock for which statements wait.
pub async fn pace(step: Duration) {
    if let Some(work) = Work::current() {
        work.request_move();
    }
    let rest = load::disk_rest(Instant::now(), step.min(MAX_STEP));
    if rest.is_zero() { tokio::task::yield_now().await } else { tokio::time::sleep(rest).await }
}

/// A future whose polls count for its work.
struct Tracked<T> {
    work: Work,
    future: BoxFuture<'static, T>,
    /// The admission for which this task is waiting.
    admission: Option<Admission>,
    is_admitted: bool,
    is_committing: bool,
}

impl<T> Tracked<T> {
    fn new(work: Work, future: BoxFuture<'static, T>) -> Tracked<T> {
        Tracked { work, future, admission: None, is_admitted: false, is_committing: false }
    }

    /// A commit finishes where it is, and a task awaits its admission on its runtime.
    fn is_ready_to_move(&mut self, context: &mut Context<'_>) -> bool {
        !self.is_committing && self.poll_admission(context).is_ready() && self.work.must_move()
    }

    fn poll_admission(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.is_admitted || self.is_committing {
            return Poll::Ready(());
        }
        if self.admission.is_none() {
            self.admission = self.work.admission().cloned();
        }
        if let Some(admission) = &mut self.admission {
            ready!(admission.poll_unpin(context));
            self.admission = None;
            self.is_admitted = true;
        }
        Poll::Ready(())
    }
}

impl<T> Future for Tracked<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let this = self.get_mut();
        ready!(this.poll_admission(context));
        let started_at = Instant::now();
        let (poll, is_committing) = this.work.enter(|| this.future.poll_unpin(context));
        let now = Instant::now();
        this.is_committing = is_committing;
        let used = this.work.record_poll(now - started_at);
        if used >= YIELD_AFTER && !is_committing && !pool::is_pool_thread() && moved::movable_runtime().is_some() {
            pool::yield_to_short_work(now - started_at, now);
        }
        poll
    }
}
