//! The threads that serve connections.
//!
//! Each thread has its own event loop and processes a connection's messages on the thread where they arrive. The tasks
//! that those messages wake are usually on the same thread, so a short statement needs no cross-thread handoff (thread
//! per core, as in Seastar). Longer statements are offloaded; see [`super::workers`].
//!
//! A new connection goes to the thread that has the fewest, and a busy thread migrates some of its connections to a less
//! busy one. Connections on one thread share wake-ups, and their requests to other servers are batched. Under a light
//! load, active connections therefore gather on the first threads. [`balance`] decides on all migrations.
//!
//! Invariants: code on these threads blocks only to read the disk, and never runs for long without yielding. A
//! connection and its task migrate only while the task is not waiting for anything.

mod balance;
mod meter;

use atoll_ports::session::STACK_BYTES;
use atoll_ports::task::TaskScope;
use balance::{ALL_ACTIVE, Balance, Load, Migration};
use futures::future::BoxFuture;
use meter::{Counters, Meter};
use parking_lot::Mutex;
use std::future::{Future, poll_fn};
use std::io;
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, mpsc};
use std::task::Poll;
use std::time::Duration;
use tokio::runtime::{Builder, Handle};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Interval at which a thread measures its load.
const TICK: Duration = Duration::from_millis(100);

/// The number of ticks to wait after a migration before starting another, so that the new loads of both threads can be
/// measured.
const COOLDOWN_TICKS: u32 = 12;
/// The number of ticks that an idle thread takes to measure a new load.
const WARM_UP_TICKS: u32 = 3;

/// The number of threads that are started only for connections that wait for the disk.
const SPARE_THREADS: usize = 32;

/// The pool of connection threads. Dropping it stops them.
pub(super) struct ConnectionThreads {
    pool: Arc<Pool>,
}

struct Pool {
    /// The regular threads, and then the spare ones.
    threads: Box<[Thread]>,
    regular: usize,
    /// Is held while a thread starts.
    starting: Mutex<()>,
    stop: CancellationToken,
}

#[derive(Default)]
struct Thread {
    /// Is set once the thread has started, which precedes its first connection.
    handle: OnceLock<Handle>,
    connections: AtomicUsize,
    /// Wakes the thread's load monitor when a connection is active, or the thread becomes the target of a migration.
    wake_monitor: Notify,
    load: Mutex<Load>,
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

/// The assignment of a connection to a thread.
pub(super) struct ThreadPlacement {
    pool: Arc<Pool>,
    thread_index: AtomicUsize,
    /// The last tick in which the connection was active.
    last_active_tick: AtomicUsize,
}

impl ConnectionThreads {
    /// Starts `count` regular threads.
    ///
    /// # Errors
    /// Fails if a thread or its event queue cannot be created.
    pub(super) fn start(count: NonZeroUsize) -> io::Result<Self> {
        let regular = count.get();
        let threads = (0..regular + SPARE_THREADS).map(|_| Thread::default()).collect();
        let pool = Pool { threads, regular, starting: Mutex::default(), stop: CancellationToken::new() };
        // If a later thread fails to start, dropping this stops the earlier ones.
        let threads = ConnectionThreads { pool: Arc::new(pool) };
        (0..regular).try_for_each(|index| threads.pool.start_thread(index))?;
        Ok(threads)
    }

    /// Assigns a connection to a thread and spawns its task there, tracked by `tasks`.
    pub(super) fn serve<F>(&self, tasks: &TaskTracker, connection_task: impl FnOnce(Arc<ThreadPlacement>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let threads = self.pool.threads[..self.pool.regular].iter().enumerate();
        let emptiest = threads.min_by_key(|(_, thread)| thread.connections.load(Relaxed)).map_or(0, |(index, _)| index);
        let placement = Arc::new(ThreadPlacement::new(self.pool.clone(), emptiest));
        let connection_task = Box::pin(connection_task(placement.clone()));
        spawn_on_assigned_thread(tasks.clone(), placement, connection_task);
    }

    /// Stops the threads and all tasks still running on them.
    pub(super) fn shut_down(&self) {
        self.pool.stop.cancel();
    }
}

impl Drop for ConnectionThreads {
    fn drop(&mut self) {
        self.shut_down();
    }
}

impl Pool {
    /// Starts a thread and its load monitor, unless it is running.
    fn start_thread(self: &Arc<Self>, index: usize) -> io::Result<()> {
        let _starting = self.starting.lock();
        if self.threads[index].handle.get().is_some() {
            return Ok(());
        }
        let (handle_tx, handle_rx) = mpsc::channel();
        let stop = self.stop.clone();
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
        let handle = handle_rx.recv().map_err(io::Error::other)??;
        let handle = self.threads[index].handle.get_or_init(|| handle);
        TaskScope::on(handle.clone()).spawn(monitor_load(self.clone(), index));
        Ok(())
    }

    /// Plans a migration away from the thread at `from`, and starts its target. Without that, the connections stay.
    fn plan_migration(self: &Arc<Self>, from: usize, active_connections: usize) -> Option<Migration> {
        let loads: Vec<Load> = self.threads.iter().map(Thread::load).collect();
        let migration = Balance { loads: &loads, regular: self.regular }.plan(from, active_connections)?;
        self.start_thread(migration.to).ok().map(|()| migration)
    }
}

/// Runs a connection's task on its assigned thread, and respawns it on the new thread whenever the assignment changes.
fn spawn_on_assigned_thread(
    tasks: TaskTracker,
    placement: Arc<ThreadPlacement>,
    mut connection_task: BoxFuture<'static, ()>,
) {
    let index = placement.thread_index.load(Relaxed);
    let thread = placement.pool.threads[index].handle.get().expect("only started threads get connections").clone();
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
    fn load(&self) -> Load {
        *self.load.lock()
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
async fn monitor_load(pool: Arc<Pool>, thread_index: usize) {
    let thread = &pool.threads[thread_index];
    let mut meter = Meter::default();
    let mut previous = Load::default();
    let mut cooldown = WARM_UP_TICKS;
    loop {
        // A thread without clients may still have load, because connections to other servers do not migrate.
        if thread.load().is_idle() {
            thread.wake_monitor.notified().await;
        }
        let start = Counters::read();
        tokio::time::sleep(TICK).await;
        let last = meter.measure(start, Counters::read());
        let smoothed = thread.load().after([previous, last]);
        *thread.load.lock() = smoothed;
        previous = last;
        cooldown = cooldown.saturating_sub(1);
        let migration = |active_connections| {
            if active_connections == 0 {
                cooldown = cooldown.max(WARM_UP_TICKS);
            }
            if cooldown == 0 { pool.plan_migration(thread_index, active_connections) } else { None }
        };
        if let Some(Migration { to, count, load }) = thread.begin_tick(migration) {
            // Add the migrating load to the target thread's load now. Otherwise other threads might also choose that
            // target before it has measured the increase.
            pool.threads[to].load.lock().add_part_of(smoothed, load);
            pool.threads[to].wake_monitor.notify_one();
            if count != ALL_ACTIVE {
                cooldown = COOLDOWN_TICKS;
            }
        }
    }
}

impl ThreadPlacement {
    fn new(pool: Arc<Pool>, index: usize) -> Self {
        pool.threads[index].add_connection();
        let last_active_tick = AtomicUsize::new(usize::MAX);
        ThreadPlacement { pool, thread_index: AtomicUsize::new(index), last_active_tick }
    }

    /// Migrates the task if its thread has planned a migration. Returns true if it did, in which case the caller must
    /// reregister the stream.
    pub(super) async fn migrate_if_planned(&self) -> bool {
        let thread = &self.pool.threads[self.thread_index.load(Relaxed)];
        let tick = thread.tick.load(Relaxed);
        if tick == self.last_active_tick.load(Relaxed) {
            return false;
        }
        self.last_active_tick.store(tick, Relaxed);
        thread.wake_monitor.notify_one();
        let Some(to) = thread.tick_state.lock().record_active() else { return false };
        thread.remove_connection();
        self.pool.threads[to].add_connection();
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
        self.pool.threads[self.thread_index.load(Relaxed)].remove_connection();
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
    fn migration_takes_the_first_active_connections() {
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
        let connections: Vec<_> = threads.pool.threads.iter().map(|thread| thread.connections.load(Relaxed)).collect();
        assert_eq!(connections[..4], [3, 2, 2, 0]);
        Ok(())
    }

    #[test]
    fn connection_migrates_to_a_spare_thread_and_returns() -> io::Result<()> {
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

        let threads = ConnectionThreads::start(NonZeroUsize::MIN)?;
        threads.pool.start_thread(1)?;
        let tasks = TaskTracker::new();
        threads.serve(&tasks, async |placement| drop(report_thread_changes(stream, placement).await));
        assert!(!has_moved()?);
        // Retry, because the thread's own monitor may start a new tick and cancel the migration.
        while !has_moved()? {
            threads.pool.threads[0].begin_tick(|_| Some(Migration { to: 1, count: 1, load: 0 }));
        }
        // It does not read the disk there.
        while has_moved()? {
            std::thread::sleep(Duration::from_millis(5));
        }
        drop(client);
        tasks.close();
        futures::executor::block_on(tasks.wait());
        assert_eq!(threads.pool.threads.iter().map(|thread| thread.connections.load(Relaxed)).sum::<usize>(), 0);
        Ok(())
    }
}
