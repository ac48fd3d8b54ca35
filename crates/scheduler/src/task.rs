//! Runs the tasks of some [`Work`]: on their runtime while it is short, and in the [pool](crate::pool) afterwards.
//!
//! Invariant: a task moves only between two polls, and never moves back. It waits for its admission only where it calls
//! [`admitted`]. At any other wait it may hold something that all sessions need, such as the lock of a sequence.

use crate::fair_queue::Group;
use crate::load;
use crate::moved;
use crate::pool::{self, Pool};
use crate::waits::{self, WaitEvent};
use crate::work::{Work, current_owner};
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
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
        // A commit finishes where it is.
        if !task.is_committing && task.work.must_move() {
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

/// Starts `future` in the pool, as a further task of the caller's work. All tasks of that work then belong there,
/// because one poll of a parallel plan can be long. Spawn the result.
pub fn inherit<T: Send + 'static>(future: BoxFuture<'static, T>) -> BoxFuture<'static, T> {
    let work = Work::current().or_else(|| current_owner().map(Work::statement));
    let work = work.unwrap_or_else(|| Work::anonymous(Group::BACKGROUND));
    work.request_move();
    let task = Tracked::new(work.clone(), future).boxed();
    match (pool::global(), moved::movable_runtime()) {
        (Some(pool), Some(runtime)) => moved::start(pool, runtime, work, task),
        _ => task,
    }
}

/// Makes the caller's statement bulk work at once, and waits for its admission. This suits a statement whose work runs
/// on other nodes, where it would otherwise never count.
pub async fn become_bulk() {
    if let Some(work) = Work::current() {
        work.make_bulk();
        admitted().await;
    }
}

/// Waits until the caller's statement may continue, if it has run long enough to need admission. The wait can be long,
/// so the caller must not be committing, and must hold nothing but the locks and the memory of its transaction.
pub async fn admitted() {
    if let Some(admission) = Work::current_admission() {
        admission.await;
    }
}

/// Lets other tasks run between two steps of a statement, and then waits until it is [`admitted`].
pub async fn yield_now() {
    tokio::task::yield_now().await;
    admitted().await;
}

/// Ends a step of a background job, which took the time `step`. The job's task continues in the pool, after a rest if
/// commits wait for the disk. The caller must hold no lock for which statements wait.
pub async fn pace(step: Duration) {
    if let Some(work) = Work::current() {
        work.request_move();
    }
    let rest = load::disk_rest(Instant::now(), step.min(MAX_STEP));
    if rest.is_zero() {
        tokio::task::yield_now().await
    } else {
        waits::during(WaitEvent::DiskBudget, tokio::time::sleep(rest)).await
    }
}

/// Makes the reading and processing of each item a step, which ends with [`pace`]. The scan of an embedded site never
/// waits, so its reader would otherwise keep its thread for a whole fragment, and could not be cancelled.
pub fn paced<T: Send + 'static>(items: BoxStream<'static, T>) -> BoxStream<'static, T> {
    let next = |(mut items, step_start): (BoxStream<'static, T>, Option<Instant>)| async move {
        if let Some(started_at) = step_start {
            pace(started_at.elapsed()).await;
        }
        let started_at = Instant::now();
        let item = items.next().await?;
        Some((item, (items, Some(started_at))))
    };
    stream::unfold((items, None), next).fuse().boxed()
}

/// A future whose polls count for its work.
struct Tracked<T> {
    work: Work,
    future: BoxFuture<'static, T>,
    is_committing: bool,
}

impl<T> Tracked<T> {
    fn new(work: Work, future: BoxFuture<'static, T>) -> Tracked<T> {
        Tracked { work, future, is_committing: false }
    }
}

impl<T> Future for Tracked<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let this = self.get_mut();
        let started_at = Instant::now();
        let (poll, is_committing) = this.work.enter(|| this.future.poll_unpin(context));
        let now = Instant::now();
        this.is_committing = is_committing;
        let used = this.work.record_poll(now - started_at);
        if used >= YIELD_AFTER && !is_committing && !pool::is_pool_thread() && moved::movable_runtime().is_some() {
            pool::yield_after_work(now - started_at, now);
        }
        poll
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::account::RoleAccount;
    use crate::waits::Waits;
    use crate::work::{ADMISSION_AFTER, Owner, Ticket};
    use parking_lot::Mutex;
    use std::future::pending;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::mpsc;
    use tokio::sync::oneshot;
    use tokio::task::JoinHandle;

    type TestResult = Result<(), Box<dyn std::error::Error>>;

    fn pool_with_one_turn() -> std::io::Result<Arc<Pool>> {
        Pool::start(1, 1 << 20)
    }

    fn spawn<T: Send + 'static>(
        pool: &Arc<Pool>,
        work: Work,
        future: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        let pool = pool.clone();
        tokio::spawn(async move { run_with(Some(&pool), Tracked::new(work, future.boxed())).await })
    }

    /// Makes the current poll long enough for a statement to become bulk.
    fn work_long() {
        std::thread::sleep(Duration::from_millis(11));
    }

    /// An owner whose ticket comes from the test.
    struct Gate(Mutex<Option<oneshot::Receiver<Ticket>>>);

    impl Owner for Gate {
        fn group(&self) -> Group {
            Group::BACKGROUND
        }

        fn admit(self: Arc<Self>) -> Option<BoxFuture<'static, Ticket>> {
            let ticket = self.0.lock().take().expect("a statement is admitted once");
            Some(ticket.map(|ticket| ticket.expect("the test sends a ticket")).boxed())
        }

        fn blocks_others(&self) -> bool {
            false
        }

        fn account(&self) -> Option<&Arc<RoleAccount>> {
            None
        }

        fn waits(&self) -> Option<&Arc<Waits>> {
            None
        }

        fn client_process_id(&self) -> Option<i32> {
            None
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn statement_moves_by_its_time_and_job_at_its_first_step() -> TestResult {
        let pool = pool_with_one_turn()?;
        for (work, expected) in
            [(Work::anonymous(Group::REMOTE), [false, true, true]), (Work::job(), [false, false, true])]
        {
            let places = spawn(&pool, work, async {
                let at_first = pool::is_pool_thread();
                work_long();
                yield_now().await;
                let after_long_poll = pool::is_pool_thread();
                pace(Duration::ZERO).await;
                tokio::time::sleep(Duration::from_millis(1)).await;
                [at_first, after_long_poll, pool::is_pool_thread()]
            });
            assert_eq!(places.await?, expected);
        }
        Ok(())
    }

    #[tokio::test]
    async fn statement_waits_for_its_ticket_only_between_its_steps() {
        let (admit, admission) = oneshot::channel::<Ticket>();
        let steps = Arc::new(AtomicUsize::new(0));
        let counted = steps.clone();
        let statement = async move {
            std::thread::sleep(ADMISSION_AFTER);
            // This stands for a request that the statement sends on behalf of other sessions.
            tokio::task::yield_now().await;
            counted.fetch_add(1, Ordering::Relaxed);
            yield_now().await;
            counted.fetch_add(1, Ordering::Relaxed);
        };
        let owner = Arc::new(Gate(Mutex::new(Some(admission))));
        let mut running = Box::pin(Work::statement(owner).run(statement.boxed()));
        for _ in 0..5 {
            assert!(running.as_mut().now_or_never().is_none());
        }
        assert_eq!(steps.load(Ordering::Relaxed), 1);

        let ticket = Arc::new(());
        assert!(admit.send(ticket.clone()).is_ok());
        running.await;
        assert_eq!([steps.load(Ordering::Relaxed), Arc::strong_count(&ticket)], [2, 1]);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn moved_future_ends_with_its_task_and_reports_its_panic() -> TestResult {
        let pool = pool_with_one_turn()?;
        let resource = Arc::new(());
        let held = resource.clone();
        let (report, has_moved) = oneshot::channel();
        let task = spawn(&pool, Work::job(), async move {
            let _held = held;
            pace(Duration::ZERO).await;
            assert!(report.send(()).is_ok());
            work_long();
            pending::<()>().await;
        });
        has_moved.await?;
        task.abort();
        assert!(task.await.is_err_and(|error| error.is_cancelled()));
        assert_eq!(Arc::strong_count(&resource), 1);

        let task = spawn(&pool, Work::job(), async {
            pace(Duration::ZERO).await;
            assert!(!pool::is_pool_thread(), "broken");
        });
        assert!(task.await.is_err_and(|error| error.is_panic()));
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn moved_future_keeps_its_budget_after_it_has_blocked() -> TestResult {
        let pool = pool_with_one_turn()?;
        let task = spawn(&pool, Work::job(), async {
            pace(Duration::ZERO).await;
            moved::run_blocking(|| ());
            (0..1000).any(|_| tokio::task::coop::consume_budget().now_or_never().is_none())
        });
        assert!(task.await?);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn job_moves_to_the_pool_during_a_scan_that_never_waits() -> TestResult {
        let pool = pool_with_one_turn()?;
        let scan = paced(stream::iter(0..3_u8).boxed());
        let is_in_pool = scan.map(|_| pool::is_pool_thread()).collect::<Vec<bool>>();
        assert_eq!(spawn(&pool, Work::job(), is_in_pool).await?, [false, true, true]);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn task_that_never_awaits_holds_up_neither_the_runtime_nor_the_pool() -> TestResult {
        let pool = pool_with_one_turn()?;
        for has_checkpoints in [true, false] {
            let (release, released) = mpsc::channel::<()>();
            let (report, has_started) = oneshot::channel();
            let first = spawn(&pool, Work::job(), async move {
                pace(Duration::ZERO).await;
                assert!(report.send(()).is_ok());
                while released.recv_timeout(Duration::from_millis(1)).is_err() {
                    if has_checkpoints {
                        pool::checkpoint(Instant::now());
                    }
                }
            });
            has_started.await?;
            let second = spawn(&pool, Work::job(), async move {
                pace(Duration::ZERO).await;
                release.send(())
            });
            second.await??;
            first.await?;
        }
        Ok(())
    }
}
