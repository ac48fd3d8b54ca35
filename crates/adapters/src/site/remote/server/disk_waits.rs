//! Gives the requests of other nodes *spare* threads while they often wait for the disk.
//!
//! A read from the disk blocks its thread. On the event loop it delays every commit, and on the workers the disk gets
//! only one request for each core. Spare threads cost two switches of threads, so cached requests do not use them.
//!
//! Each wait adds a multiple of its length to a *debt*, which the passing time pays off. The server is *disk-bound*
//! while the debt is high. Waits count on all threads, so it stays so until the reads themselves have become rare.

use super::state::SharedState;
use atoll_ports::scheduler;
use atoll_ports::session::STACK_BYTES;
use atoll_ports::task::{Task, TaskScope};
use std::future::poll_fn;
use std::num::NonZeroUsize;
use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, LazyLock};
use std::vec;
use tokio::runtime::{Builder, Runtime};

/// The number of spare threads beyond one for each core.
const EXTRA_THREADS: usize = 32;

/// A shorter poll has not waited long enough to justify the system call that would tell.
const MIN_WAIT_MICROS: u64 = 100;
/// The most that one poll counts. It may have been long for other reasons as well.
const MAX_WAIT_MICROS: u64 = 10_000;
/// The debt grows if the waits would take more than this share of one thread's time.
const MAX_WAIT_PERCENT: u64 = 20;
/// The debt above which the server is disk-bound.
const TOLERATED_DEBT_MICROS: u64 = 100_000;
const MAX_DEBT_MICROS: u64 = 1_000_000;

/// Starts when it is first needed. It never stops, because requests leave commits and connections running there.
static SPARE_RUNTIME: LazyLock<Option<Runtime>> = LazyLock::new(|| {
    let threads = std::thread::available_parallelism().map_or(1, NonZeroUsize::get) + EXTRA_THREADS;
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(threads).thread_name("atoll-spare").thread_stack_size(STACK_BYTES).enable_all();
    builder.build().inspect_err(|error| tracing::warn!(%error, "could not start the spare threads")).ok()
});

/// Returns true if requests belong on the spare threads.
pub(super) fn is_disk_bound(server: &SharedState, now: u64) -> bool {
    server.disk_debt_until.load(Relaxed) > now + TOLERATED_DEBT_MICROS
}

/// Records that the calling thread has worked for a request from `start` until `end`.
pub(super) fn record(server: &SharedState, start: u64, end: u64) {
    if end >= start + MIN_WAIT_MICROS && scheduler::has_read_disk() {
        charge(server, start, end);
    }
}

fn charge(server: &SharedState, start: u64, end: u64) {
    let debt = (end - start).min(MAX_WAIT_MICROS) * 100 / MAX_WAIT_PERCENT;
    let add = |until: u64| Some((until.max(start) + debt).min(end + MAX_DEBT_MICROS));
    let _ = server.disk_debt_until.try_update(Relaxed, Relaxed, add);
}

/// Starts a request on the workers, or on the spare threads if the server is disk-bound.
pub(super) fn spawn<T: Send + 'static>(
    server: &Arc<SharedState>,
    request: impl Future<Output = T> + Send + 'static,
) -> Task<T> {
    let recorded = record_polls(server.clone(), request);
    if is_disk_bound(server, server.now())
        && let Some(spare) = &*SPARE_RUNTIME
    {
        return TaskScope::on(spare.handle().clone()).spawn_unboxed(recorded);
    }
    server.workers.spawn_unboxed(recorded)
}

/// Like [`spawn`], for independent reads. They share one task, unless each may wait for the disk. The tasks are in the
/// order of the reads.
pub(super) fn spawn_reads<R, T: Send + 'static, F: Future<Output = T> + Send + 'static>(
    server: &Arc<SharedState>,
    mut reads: vec::IntoIter<R>,
    run: impl Fn(Vec<R>) -> F,
) -> Vec<Task<T>> {
    let reads_per_task = if is_disk_bound(server, server.now()) { 1 } else { reads.len() };
    let mut tasks = vec![];
    while reads.len() > 0 {
        tasks.push(spawn(server, run(reads.by_ref().take(reads_per_task).collect())));
    }
    tasks
}

async fn record_polls<F: Future>(server: Arc<SharedState>, request: F) -> F::Output {
    let mut request = pin!(request);
    poll_fn(|context| {
        let start = server.now();
        let poll = request.as_mut().poll(context);
        record(&server, start, server.now());
        poll
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::super::fixture::{Observed, TestResult};
    use super::*;
    use std::sync::Barrier;
    use std::time::Duration;

    fn make_disk_bound(server: &SharedState) {
        server.disk_debt_until.store(u64::MAX, Relaxed);
    }

    #[tokio::test]
    async fn server_is_disk_bound_only_while_waits_are_frequent() {
        // A wait starts in each millisecond of one second.
        let after_waits = |micros: u64| {
            let server = Observed::new(|| ()).state();
            (0..1000).for_each(|millis| charge(&server, millis * 1000, millis * 1000 + micros));
            [1_000_000, 2_000_000].map(|now| is_disk_bound(&server, now))
        };
        assert_eq!(after_waits(150), [false, false]);
        assert_eq!(after_waits(500), [true, false]);

        let server = Observed::new(|| ()).state();
        charge(&server, 0, 80_000);
        assert!(!is_disk_bound(&server, 80_000));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn reads_of_a_disk_bound_server_wait_at_the_same_time() -> TestResult {
        let server = Observed::new(|| ()).state();
        let numbers = Vec::from_iter(0..8);
        assert_eq!(spawn_reads(&server, numbers.clone().into_iter(), std::future::ready).len(), 1);

        make_disk_bound(&server);
        let disk = Arc::new(Barrier::new(numbers.len()));
        let read = |part: Vec<u8>| {
            let disk = disk.clone();
            async move {
                disk.wait();
                part
            }
        };
        let mut results = vec![];
        for task in spawn_reads(&server, numbers.clone().into_iter(), read) {
            results.extend(tokio::time::timeout(Duration::from_secs(60), task).await??);
        }
        assert_eq!(results, numbers);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn branch_at_a_disk_bound_server_runs_on_a_spare_thread() -> TestResult {
        let server = Observed::new(|| std::thread::current().name() == Some("atoll-spare"));
        assert_eq!(server.observe_branch().await?, [false]);
        make_disk_bound(&server.state());
        assert_eq!(server.observe_branch().await?, [true]);
        Ok(())
    }
}
