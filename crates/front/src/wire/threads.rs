//! The threads that serve connections.
//!
//! Each thread has its own event loop and processes a connection's messages on the thread where they arrive. The tasks
//! that those messages wake are usually on the same thread, so a short statement needs no cross-thread handoff (thread
//! per core, as in Seastar). Longer statements are offloaded; see [`super::workers`].
//!
//! A new connection goes to the thread that has the fewest, and a busy thread migrates some of its connections to a less
//! busy one. Connections on one thread share wake-ups, and their requests to other servers are batched. Under a light
//! load, active connections therefore gather on the first threads.
//!
//! Invariants: code on these threads never blocks or runs for long without yielding. A connection and its task migrate
//! only while the task is not waiting for anything.

use atoll_ports::session::STACK_BYTES;
use atoll_ports::task::TaskScope;
use futures::future::BoxFuture;
use nix::time::{ClockId, clock_gettime};
use parking_lot::Mutex;
use std::future::{Future, poll_fn};
use std::io;
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, mpsc};
use std::task::Poll;
use std::time::{Duration, Instant};
use tokio::runtime::{Builder, Handle};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Interval at which a thread measures its load.
const TICK: Duration = Duration::from_millis(100);

/// Consecutive ticks without idle time after which a thread counts as fully loaded, even if other processes leave it
/// little CPU time.
const SATURATED_TICKS: u32 = 10;
/// The number of ticks to wait after a migration before starting another, so that the new loads of both threads can be
/// measured.
const COOLDOWN_TICKS: u32 = 12;
/// The number of ticks that an idle thread takes to measure a new load.
const WARM_UP_TICKS: u32 = 3;

// Loads are in thousandths of a CPU.

/// Load above which a thread migrates connections to another. Statements queue long before a thread is saturated.
const SPREAD_THRESHOLD: u32 = 400;
/// Minimum load difference between two threads for a migration.
const MIN_IMBALANCE: u32 = 200;
/// Two threads are consolidated if their combined load is below this threshold.
const CONSOLIDATION_THRESHOLD: u32 = 300;
/// Load below which a thread counts as idle.
const IDLE_THRESHOLD: u32 = 20;

/// The pool of connection threads. Dropping it stops them.
pub(super) struct ConnectionThreads {
    all: Arc<[Thread]>,
    stop: CancellationToken,
}

struct Thread {
    handle: Handle,
    connections: AtomicUsize,
    /// Wakes the thread's load monitor when a connection is active, or the thread becomes the target of a migration.
    wake_monitor: Notify,
    load: AtomicU32,
    /// The number of ticks so far.
    tick: AtomicUsize,
    tick_state: Mutex<TickState>,
}

/// Tracks the connections that are active during a tick.
#[derive(Default)]
struct TickState {
    /// The number of active connections that stay on the thread.
    staying: usize,
    planned_migration: Option<Migration>,
}

/// A planned migration: the target thread, the number of connections and their estimated load.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Migration {
    to: usize,
    count: usize,
    load: u32,
}

/// The assignment of a connection to a thread.
pub(super) struct ThreadPlacement {
    threads: Arc<[Thread]>,
    thread_index: AtomicUsize,
    /// The last tick in which the connection was active.
    last_active_tick: AtomicUsize,
}

impl ConnectionThreads {
    /// Starts `count` threads.
    ///
    /// # Errors
    /// Fails if a thread or its event queue cannot be created.
    pub(super) fn start(count: NonZeroUsize) -> io::Result<Self> {
        // If a later thread fails to start, dropping `threads` stops the earlier ones.
        let mut threads = ConnectionThreads { all: Arc::new([]), stop: CancellationToken::new() };
        let mut all = Vec::with_capacity(count.get());
        for _ in 0..count.get() {
            let (handle_tx, handle_rx) = mpsc::channel();
            let stop = threads.stop.clone();
            let body = move || {
                // Create the runtime on its own thread, so that it is also dropped there on any failure.
                let runtime = Builder::new_current_thread().enable_all().build();
                let sent =
                    handle_tx.send(runtime.as_ref().map(|runtime| runtime.handle().clone()).map_err(io::Error::kind));
                if let (Ok(()), Ok(runtime)) = (sent, runtime) {
                    runtime.block_on(stop.cancelled());
                }
            };
            std::thread::Builder::new().name("atoll-session".into()).stack_size(STACK_BYTES).spawn(body)?;
            all.push(Thread::new(handle_rx.recv().map_err(io::Error::other)??));
        }
        threads.all = all.into();
        // The connections of an only thread cannot migrate.
        if count.get() > 1 {
            for (thread_index, thread) in threads.all.iter().enumerate() {
                TaskScope::on(thread.handle.clone()).spawn(monitor_load(threads.all.clone(), thread_index));
            }
        }
        Ok(threads)
    }

    /// Assigns a connection to a thread and spawns its task there, tracked by `tasks`.
    pub(super) fn serve<F>(&self, tasks: &TaskTracker, connection_task: impl FnOnce(Arc<ThreadPlacement>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let threads = self.all.iter().enumerate();
        let emptiest = threads.min_by_key(|(_, thread)| thread.connections.load(Relaxed)).map_or(0, |(index, _)| index);
        let placement = Arc::new(ThreadPlacement::new(self.all.clone(), emptiest));
        let connection_task = Box::pin(connection_task(placement.clone()));
        spawn_on_assigned_thread(tasks.clone(), placement, connection_task);
    }

    /// Stops the threads and all tasks still running on them.
    pub(super) fn shut_down(&self) {
        self.stop.cancel();
    }
}

impl Drop for ConnectionThreads {
    fn drop(&mut self) {
        self.shut_down();
    }
}

/// Runs a connection's task on its assigned thread, and respawns it on the new thread whenever the assignment changes.
fn spawn_on_assigned_thread(
    tasks: TaskTracker,
    placement: Arc<ThreadPlacement>,
    mut connection_task: BoxFuture<'static, ()>,
) {
    let index = placement.thread_index.load(Relaxed);
    let thread = placement.threads[index].handle.clone();
    let next = tasks.clone();
    let task = async move {
        let is_finished = poll_fn(|cx| match connection_task.as_mut().poll(cx) {
            Poll::Ready(()) => Poll::Ready(true),
            Poll::Pending if placement.thread_index.load(Relaxed) == index => Poll::Pending,
            Poll::Pending => Poll::Ready(false),
        });
        if !is_finished.await {
            spawn_on_assigned_thread(next, placement, connection_task);
        }
    };
    TaskScope::on(thread).spawn(tasks.track_future(task));
}

impl Thread {
    fn new(handle: Handle) -> Self {
        Thread {
            handle,
            connections: AtomicUsize::new(0),
            wake_monitor: Notify::new(),
            load: AtomicU32::new(0),
            tick: AtomicUsize::new(0),
            tick_state: Mutex::default(),
        }
    }

    fn load(&self) -> u32 {
        self.load.load(Relaxed)
    }

    fn add_connection(&self) {
        self.connections.fetch_add(1, Relaxed);
    }

    fn remove_connection(&self) {
        self.connections.fetch_sub(1, Relaxed);
    }

    /// Starts a new tick. The callback receives the number of connections that were active in the previous tick, and
    /// returns the migration to perform, if any.
    fn begin_tick(&self, migration: impl FnOnce(usize) -> Option<Migration>) -> Option<Migration> {
        let mut state = self.tick_state.lock();
        *state = TickState { staying: 0, planned_migration: migration(state.staying) };
        self.tick.fetch_add(1, Relaxed);
        state.planned_migration
    }
}

/// Measures this thread's load on every tick and plans migrations.
async fn monitor_load(all: Arc<[Thread]>, thread_index: usize) {
    let thread = &all[thread_index];
    let mut previous_share = 0.0;
    let mut saturated_ticks = 0;
    let mut cooldown = WARM_UP_TICKS;
    loop {
        // A thread without clients may still have load, because connections to other servers do not migrate.
        if thread.load() < IDLE_THRESHOLD {
            thread.wake_monitor.notified().await;
        }
        let tick_start = Instant::now();
        let start_times = processor_time();
        tokio::time::sleep(TICK).await;
        let now = processor_time();
        let tick = tick_start.elapsed().as_secs_f64();
        let [running, waited] = [0, 1].map(|part| now[part].saturating_sub(start_times[part]).as_secs_f64() / tick);
        saturated_ticks = if running + waited > 0.985 { saturated_ticks + 1 } else { 0 };
        let share = if saturated_ticks < SATURATED_TICKS { running } else { 1.0 };
        thread.load.store(smoothed_load(thread.load(), [previous_share, share]), Relaxed);
        previous_share = share;
        let loads: Vec<_> = all.iter().map(Thread::load).collect();
        cooldown = cooldown.saturating_sub(1);
        let migration = |active_connections| {
            if active_connections == 0 {
                cooldown = cooldown.max(WARM_UP_TICKS);
            }
            planned_migration(&loads, thread_index, active_connections).filter(|_| cooldown == 0)
        };
        if let Some(Migration { to, count, load }) = thread.begin_tick(migration) {
            // Add the migrating load to the target thread's load now. Otherwise other threads might also choose that
            // target before it has measured the increase.
            all[to].load.fetch_add(load, Relaxed);
            all[to].wake_monitor.notify_one();
            if count < usize::MAX {
                cooldown = COOLDOWN_TICKS;
            }
        }
    }
}

/// Updates the smoothed load from the CPU shares of the last two ticks. The load rises within two ticks but decays
/// slowly, so that short pauses are ignored.
fn smoothed_load(load: u32, [previous_share, now]: [f64; 2]) -> u32 {
    (((previous_share + now) * 500.0) as u32).max(load - load.div_ceil(8))
}

/// Returns this thread's total CPU time and run queue wait time.
fn processor_time() -> [Duration; 2] {
    // Linux reports nanoseconds, or zeros if accounting is disabled (Documentation/scheduler/sched-stats.rst).
    let schedstat = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let mut times = schedstat.split(' ').map_while(|time| time.parse().ok().map(Duration::from_nanos));
    match (times.next(), times.next()) {
        (Some(running), Some(waited)) if !running.is_zero() => [running, waited],
        // If this clock is also unavailable, all loads are zero and active connections gather on the first thread.
        _ => [clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map_or(Duration::ZERO, Duration::from), Duration::ZERO],
    }
}

/// Plans a migration away from the thread at `thread_index`, which has `active_connections` active connections.
fn planned_migration(loads: &[u32], thread_index: usize, active_connections: usize) -> Option<Migration> {
    let load = loads[thread_index];
    if load > SPREAD_THRESHOLD && active_connections > 1 {
        let to = (0..loads.len()).min_by_key(|index| loads[*index])?;
        let half = (load - loads[to]) / 2;
        // Round up only from three quarters, or a connection could move back and forth.
        let count = (active_connections * half as usize + load as usize / 4) / load as usize;
        return (count > 0 && half > MIN_IMBALANCE / 2).then_some(Migration { to, count, load: half });
    }
    let has_room = |other: &u32| *other < IDLE_THRESHOLD || other + load < CONSOLIDATION_THRESHOLD;
    let to = loads[..thread_index].iter().position(has_room)?;
    // Migrate all connections that are active in the next tick.
    (active_connections > 0).then_some(Migration { to, count: usize::MAX, load })
}

impl ThreadPlacement {
    fn new(threads: Arc<[Thread]>, index: usize) -> Self {
        threads[index].add_connection();
        let last_active_tick = AtomicUsize::new(usize::MAX);
        ThreadPlacement { threads, thread_index: AtomicUsize::new(index), last_active_tick }
    }

    /// Migrates the task if its thread has planned a migration. Returns true if it did, in which case the caller must
    /// reregister the stream.
    pub(super) async fn migrate_if_planned(&self) -> bool {
        let thread = &self.threads[self.thread_index.load(Relaxed)];
        let tick = thread.tick.load(Relaxed);
        if tick == self.last_active_tick.load(Relaxed) {
            return false;
        }
        self.last_active_tick.store(tick, Relaxed);
        thread.wake_monitor.notify_one();
        let Some(to) = thread.tick_state.lock().record_active() else { return false };
        thread.remove_connection();
        self.threads[to].add_connection();
        self.thread_index.store(to, Relaxed);
        self.last_active_tick.store(usize::MAX, Relaxed);
        // Yield once, so that `spawn_on_assigned_thread` respawns the task on the new thread.
        let mut yielded = false;
        poll_fn(|_| if std::mem::replace(&mut yielded, true) { Poll::Ready(()) } else { Poll::Pending }).await;
        true
    }
}

impl Drop for ThreadPlacement {
    fn drop(&mut self) {
        self.threads[self.thread_index.load(Relaxed)].remove_connection();
    }
}

impl TickState {
    /// Records an active connection. Returns the target thread if it should migrate.
    fn record_active(&mut self) -> Option<usize> {
        match &mut self.planned_migration {
            Some(migration) if migration.count > 0 => {
                migration.count -= 1;
                Some(migration.to)
            }
            _ => {
                self.staying += 1;
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::stream::ClientStream;
    use super::*;
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[test]
    fn spreads_a_high_load_and_gathers_a_light_one() {
        const ALL: usize = usize::MAX;
        // Each case is: loads, thread, active connections, and the expected (target, count, load).
        for (loads, thread_index, active_connections, expected) in [
            (&[980, 0, 0][..], 0, 8, Some((1, 4, 490))),
            (&[980, 0, 0], 0, 1, None),
            (&[1000, 500], 0, 3, Some((1, 1, 250))),
            (&[980, 850, 960], 0, 8, None),
            (&[500, 0, 0], 0, 8, Some((1, 4, 250))),
            (&[350, 0, 0], 0, 8, None),
            // Moving one of two connections would only reverse the imbalance.
            (&[600, 300], 0, 2, None),
            (&[350, 300, 0], 1, 4, None),
            (&[150, 100, 0], 1, 4, Some((0, ALL, 100))),
            (&[150, 100, 0], 1, 0, None),
            (&[150, 100, 0], 0, 4, None),
            (&[600, 100, 100], 2, 1, Some((1, ALL, 100))),
            (&[0, 700], 1, 1, Some((0, ALL, 700))),
        ] {
            let migration = planned_migration(loads, thread_index, active_connections)
                .map(|migration| (migration.to, migration.count, migration.load));
            assert_eq!(migration, expected, "{loads:?} {thread_index} {active_connections}");
        }
        let after = |ticks: &[f64]| ticks.windows(2).fold(0, |load, two| smoothed_load(load, [two[0], two[1]]));
        assert_eq!([after(&[0.0, 1.0]), after(&[0.0, 1.0, 0.95]), after(&[1.0, 1.0, 0.0, 0.0])], [500, 975, 765]);
        assert_eq!(after(&[[1.0; 2].as_slice(), &[0.0; 60]].concat()), 0);
        let mut two = TickState { staying: 0, planned_migration: Some(Migration { to: 7, count: 2, load: 0 }) };
        assert_eq!([0; 3].map(|_| two.record_active()), [Some(7), Some(7), None]);
    }

    /// Replies to each byte with 1 if the task is on a different thread than it started on, and 0 otherwise.
    async fn report_thread_changes(stream: TcpStream, placement: Arc<ThreadPlacement>) -> io::Result<()> {
        let mut stream = ClientStream::Plain(tokio::net::TcpStream::from_std(stream)?);
        let first = std::thread::current().id();
        loop {
            stream.read_u8().await?;
            if placement.migrate_if_planned().await {
                stream.reregister()?;
            }
            stream.write_u8(u8::from(std::thread::current().id() != first)).await?;
        }
    }

    #[test]
    fn new_connections_take_turns() -> io::Result<()> {
        let threads = ConnectionThreads::start(NonZeroUsize::MIN.saturating_add(2))?;
        let tasks = TaskTracker::new();
        for _ in 0..7 {
            threads.serve(&tasks, |_| std::future::pending::<()>());
        }
        let connections: Vec<_> = threads.all.iter().map(|thread| thread.connections.load(Relaxed)).collect();
        assert_eq!(connections, [3, 2, 2]);
        Ok(())
    }

    #[test]
    fn connection_migrates_and_returns() -> io::Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let mut client = TcpStream::connect(listener.local_addr()?)?;
        let (stream, _) = listener.accept()?;
        stream.set_nonblocking(true)?;
        client.set_read_timeout(Some(Duration::from_secs(60)))?;
        let mut has_moved = || {
            let mut reply = [0];
            client.write_all(&[0])?;
            client.read_exact(&mut reply)?;
            io::Result::Ok(reply == [1])
        };

        let threads = ConnectionThreads::start(NonZeroUsize::MIN.saturating_add(1))?;
        let tasks = TaskTracker::new();
        threads.serve(&tasks, async |placement| drop(report_thread_changes(stream, placement).await));
        assert!(!has_moved()?);
        // Retry, because the thread's own monitor may start a new tick and cancel the migration.
        while !has_moved()? {
            threads.all[0].begin_tick(|_| Some(Migration { to: 1, count: 1, load: 0 }));
        }
        // The lightly loaded second thread is consolidated into the first.
        while has_moved()? {
            std::thread::sleep(Duration::from_millis(5));
        }
        drop(client);
        tasks.close();
        futures::executor::block_on(tasks.wait());
        assert_eq!(threads.all.iter().map(|thread| thread.connections.load(Relaxed)).sum::<usize>(), 0);
        Ok(())
    }
}
