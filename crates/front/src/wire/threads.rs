//! The threads that serve connections.
//!
//! Each thread has its own event loop and processes a connection's messages where they arrive. The tasks that they wake
//! are usually on the same thread, so a short statement needs no cross-thread handoff (thread per core, as in Seastar).
//! Longer statements are offloaded; see [`super::workers`].
//!
//! Only as many threads are used as the load requires. Events on one thread share wake-ups, and their requests to other
//! servers are batched. Connections are therefore packed onto the first threads. A saturated thread migrates some of
//! its connections, and two lightly loaded threads are consolidated into one.
//!
//! Invariants: code on these threads never blocks or runs for long without yielding. A connection and its task migrate
//! only while the task is not waiting for anything.

use atoll_ports::session::STACK_BYTES;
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
const TURN: Duration = Duration::from_millis(100);

/// Consecutive ticks without idle time after which a thread counts as fully loaded, even if other processes leave it
/// little CPU time.
const RESTLESS: u32 = 10;
/// Ticks to wait after a migration before starting another, so that the loads of both threads can be measured.
const SETTLING: u32 = 12;

// Loads are in thousandths of a CPU.

/// Load above which a thread migrates connections to another.
const FULL: u32 = 900;
/// Minimum load difference between two threads for a migration.
const UNEVEN: u32 = 200;
/// Two threads are consolidated if their combined load is below this. New connections go to the first thread below it.
const ROOM: u32 = 750;

/// The pool of connection threads. Dropping it stops them.
pub(super) struct Threads {
    all: Arc<[Thread]>,
    stop: CancellationToken,
}

struct Thread {
    handle: Handle,
    connections: AtomicUsize,
    /// Wakes the load monitor when an idle thread gets a connection.
    busy: Notify,
    load: AtomicU32,
    /// The number of ticks so far.
    turn: AtomicUsize,
    roll: Mutex<Roll>,
}

/// Tracks the connections that are active during a tick.
#[derive(Default)]
struct Roll {
    /// The number of active connections that stay on the thread.
    staying: usize,
    leaving: Option<Leaving>,
}

/// A planned migration: the target thread, the number of connections and their estimated load.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Leaving {
    to: usize,
    count: usize,
    load: u32,
}

/// The assignment of a connection to a thread.
pub(super) struct Place {
    threads: Arc<[Thread]>,
    at: AtomicUsize,
    /// The last tick in which the connection was active.
    seen: AtomicUsize,
}

impl Threads {
    /// Starts `count` threads.
    ///
    /// # Errors
    /// Fails if a thread or its event queue cannot be created.
    pub(super) fn start(count: NonZeroUsize) -> io::Result<Self> {
        // If a later thread fails to start, dropping this stops the earlier ones.
        let mut threads = Threads { all: Arc::new([]), stop: CancellationToken::new() };
        let mut all = Vec::with_capacity(count.get());
        for _ in 0..count.get() {
            let (made, making) = mpsc::channel();
            let stop = threads.stop.clone();
            let body = move || {
                // Create the runtime on its own thread, so that it is also dropped there on any failure.
                let runtime = Builder::new_current_thread().enable_all().build();
                let sent = made.send(runtime.as_ref().map(|runtime| runtime.handle().clone()).map_err(io::Error::kind));
                if let (Ok(()), Ok(runtime)) = (sent, runtime) {
                    runtime.block_on(stop.cancelled());
                }
            };
            std::thread::Builder::new().name("atoll-session".into()).stack_size(STACK_BYTES).spawn(body)?;
            all.push(Thread::new(making.recv().map_err(io::Error::other)??));
        }
        threads.all = all.into();
        for (me, thread) in threads.all.iter().enumerate() {
            thread.handle.spawn(watch(threads.all.clone(), me));
        }
        Ok(threads)
    }

    /// Assigns a connection to a thread and spawns its task there, tracked by `tasks`.
    pub(super) fn serve<F>(&self, tasks: &TaskTracker, serving: impl FnOnce(Arc<Place>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let loads: Vec<_> = self.all.iter().map(Thread::load).collect();
        let place = Arc::new(Place::new(self.all.clone(), welcoming(&loads)));
        let serving = Box::pin(serving(place.clone()));
        run(tasks.clone(), place, serving);
    }

    /// Stops the threads and all tasks still running on them.
    pub(super) fn end(&self) {
        self.stop.cancel();
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        self.end();
    }
}

/// Runs a connection's task on its assigned thread, and respawns it there whenever the assignment changes.
fn run(tasks: TaskTracker, place: Arc<Place>, mut serving: BoxFuture<'static, ()>) {
    let at = place.at.load(Relaxed);
    let thread = place.threads[at].handle.clone();
    let next = tasks.clone();
    let task = async move {
        let served = poll_fn(|cx| match serving.as_mut().poll(cx) {
            Poll::Ready(()) => Poll::Ready(true),
            Poll::Pending if place.at.load(Relaxed) == at => Poll::Pending,
            Poll::Pending => Poll::Ready(false),
        });
        if !served.await {
            run(next, place, serving);
        }
    };
    tasks.spawn_on(task, &thread);
}

impl Thread {
    fn new(handle: Handle) -> Self {
        Thread {
            handle,
            connections: AtomicUsize::new(0),
            busy: Notify::new(),
            load: AtomicU32::new(0),
            turn: AtomicUsize::new(0),
            roll: Mutex::default(),
        }
    }

    fn load(&self) -> u32 {
        self.load.load(Relaxed)
    }

    fn enter(&self) {
        if self.connections.fetch_add(1, Relaxed) == 0 {
            self.busy.notify_one();
        }
    }

    fn leave(&self) {
        self.connections.fetch_sub(1, Relaxed);
    }

    /// Starts a new tick. The callback receives the number of connections that were active in the previous tick, and
    /// returns the migration to perform, if any.
    fn begin_turn(&self, leaving: impl FnOnce(usize) -> Option<Leaving>) -> Option<Leaving> {
        let mut roll = self.roll.lock();
        *roll = Roll { staying: 0, leaving: leaving(roll.staying) };
        self.turn.fetch_add(1, Relaxed);
        roll.leaving
    }
}

/// Measures this thread's load on every tick and plans migrations.
async fn watch(all: Arc<[Thread]>, me: usize) {
    let thread = &all[me];
    let (mut before, mut restless, mut settling) = (0.0, 0, 0u32);
    loop {
        // A thread without clients may still have load, because connections to other servers do not migrate.
        if thread.connections.load(Relaxed) == 0 && thread.load() == 0 {
            thread.busy.notified().await;
        }
        let (began, then) = (Instant::now(), processor_time());
        tokio::time::sleep(TURN).await;
        let (now, turn) = (processor_time(), began.elapsed().as_secs_f64());
        let [had, waited] = [0, 1].map(|part| now[part].saturating_sub(then[part]).as_secs_f64() / turn);
        restless = if had + waited > 0.985 { restless + 1 } else { 0 };
        let share = if restless < RESTLESS { had } else { 1.0 };
        thread.load.store(learned(thread.load(), [before, share]), Relaxed);
        before = share;
        let loads: Vec<_> = all.iter().map(Thread::load).collect();
        settling = settling.saturating_sub(1);
        let leaving = |busy| leaving(&loads, me, busy).filter(|_| settling == 0);
        if let Some(Leaving { to, count, load }) = thread.begin_turn(leaving) {
            // Charge the load to the target now, so that other threads do not also choose it before it has measured the
            // increase.
            all[to].load.fetch_add(load, Relaxed);
            all[to].busy.notify_one();
            if count < usize::MAX {
                settling = SETTLING;
            }
        }
    }
}

/// Updates the smoothed load from the CPU shares of the last two ticks. The load rises within two ticks but decays
/// slowly, so that short pauses are ignored.
fn learned(load: u32, [before, now]: [f64; 2]) -> u32 {
    (((before + now) * 500.0) as u32).max(load - load.div_ceil(8))
}

/// Returns this thread's total CPU time and run queue wait time.
fn processor_time() -> [Duration; 2] {
    // Linux reports nanoseconds, or zeros if accounting is disabled (Documentation/scheduler/sched-stats.rst).
    let told = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let mut times = told.split(' ').map_while(|time| time.parse().ok().map(Duration::from_nanos));
    match (times.next(), times.next()) {
        (Some(had), Some(waited)) if !had.is_zero() => [had, waited],
        // If this clock is also unavailable, all loads are zero and the first thread serves every connection.
        _ => [clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map_or(Duration::ZERO, Duration::from), Duration::ZERO],
    }
}

/// Chooses the thread for a new connection.
fn welcoming(loads: &[u32]) -> usize {
    let free = loads.iter().position(|load| *load < ROOM);
    free.or_else(|| (0..loads.len()).min_by_key(|at| loads[*at])).unwrap_or(0)
}

/// Plans a migration away from thread `me`, which has `busy` active connections.
fn leaving(loads: &[u32], me: usize, busy: usize) -> Option<Leaving> {
    let load = loads[me];
    if load > FULL {
        let to = (0..loads.len()).min_by_key(|at| loads[*at])?;
        let half = (load - loads[to]) / 2;
        // Moving the only active connection would just move the load.
        let count = (busy * half as usize).div_ceil(load as usize);
        return (busy > 1 && half > UNEVEN / 2).then_some(Leaving { to, count, load: half });
    }
    let to = loads[..me].iter().position(|other| other + load < ROOM)?;
    // Idle connections migrate when they next become active.
    Some(Leaving { to, count: usize::MAX, load: if busy > 0 { load } else { 0 } })
}

impl Place {
    fn new(threads: Arc<[Thread]>, at: usize) -> Self {
        threads[at].enter();
        Place { threads, at: AtomicUsize::new(at), seen: AtomicUsize::new(0) }
    }

    /// Migrates the task if its thread has planned a migration. Returns true if it did, in which case the caller must
    /// reregister the stream.
    pub(super) async fn moved(&self) -> bool {
        let thread = &self.threads[self.at.load(Relaxed)];
        let turn = thread.turn.load(Relaxed);
        if turn == self.seen.load(Relaxed) {
            return false;
        }
        self.seen.store(turn, Relaxed);
        let Some(to) = thread.roll.lock().call() else { return false };
        thread.leave();
        self.threads[to].enter();
        self.at.store(to, Relaxed);
        // Yield once, so that `run` respawns the task on the new thread.
        let mut there = false;
        poll_fn(|_| if std::mem::replace(&mut there, true) { Poll::Ready(()) } else { Poll::Pending }).await;
        true
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.threads[self.at.load(Relaxed)].leave();
    }
}

impl Roll {
    /// Records an active connection. Returns the target thread if it should migrate.
    fn call(&mut self) -> Option<usize> {
        match &mut self.leaving {
            Some(leaving) if leaving.count > 0 => {
                leaving.count -= 1;
                Some(leaving.to)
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
    fn as_few_threads_as_the_load_needs() {
        const ALL: usize = usize::MAX;
        // Each case is: loads, thread, active connections, and the expected (target, count, load).
        for (loads, me, busy, want) in [
            (&[980, 0, 0][..], 0, 8, Some((1, 4, 490))),
            (&[980, 0, 0], 0, 1, None),
            (&[1000, 500], 0, 3, Some((1, 1, 250))),
            (&[980, 850, 960], 0, 8, None),
            (&[800, 0, 0], 0, 8, None),
            (&[620, 600, 0], 1, 4, None),
            (&[400, 300, 0], 1, 4, Some((0, ALL, 300))),
            (&[400, 300, 0], 1, 0, Some((0, ALL, 0))),
            (&[400, 300, 0], 0, 4, None),
            (&[600, 300, 200], 2, 1, Some((1, ALL, 200))),
        ] {
            let leaving = leaving(loads, me, busy).map(|leaving| (leaving.to, leaving.count, leaving.load));
            assert_eq!(leaving, want, "{loads:?} {me} {busy}");
        }
        for (loads, want) in [([0, 0, 0], 0), ([700, 0, 0], 0), ([900, 100, 0], 1), ([900, 870, 880], 1)] {
            assert_eq!(welcoming(&loads), want, "{loads:?}");
        }
        let after = |turns: &[f64]| turns.windows(2).fold(0, |load, two| learned(load, [two[0], two[1]]));
        assert_eq!([after(&[0.0, 1.0]), after(&[0.0, 1.0, 0.95]), after(&[1.0, 1.0, 0.0, 0.0])], [500, 975, 765]);
        assert_eq!(after(&[[1.0; 2].as_slice(), &[0.0; 60]].concat()), 0);
        let mut two = Roll { staying: 0, leaving: Some(Leaving { to: 7, count: 2, load: 0 }) };
        assert_eq!([0; 3].map(|_| two.call()), [Some(7), Some(7), None]);
    }

    /// Replies to each byte with 1 if the task is on a different thread than it started on, and 0 otherwise.
    async fn answer(stream: TcpStream, place: Arc<Place>) -> io::Result<()> {
        let mut stream = ClientStream::Plain(tokio::net::TcpStream::from_std(stream)?);
        let first = std::thread::current().id();
        loop {
            stream.read_u8().await?;
            if place.moved().await {
                stream.follow()?;
            }
            stream.write_u8(u8::from(std::thread::current().id() != first)).await?;
        }
    }

    #[test]
    fn a_connection_moves_and_comes_back() -> io::Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let mut client = TcpStream::connect(listener.local_addr()?)?;
        let (stream, _) = listener.accept()?;
        stream.set_nonblocking(true)?;
        client.set_read_timeout(Some(Duration::from_secs(60)))?;
        let mut moved = || {
            let mut answer = [0];
            client.write_all(&[0])?;
            client.read_exact(&mut answer)?;
            io::Result::Ok(answer == [1])
        };

        let (threads, tasks) = (Threads::start(NonZeroUsize::MIN.saturating_add(1))?, TaskTracker::new());
        threads.serve(&tasks, async |place| drop(answer(stream, place).await));
        assert!(!moved()?);
        // Retry, because the thread's own monitor may start a new tick and cancel the migration.
        while !moved()? {
            threads.all[0].begin_turn(|_| Some(Leaving { to: 1, count: 1, load: 0 }));
        }
        // The lightly loaded second thread is consolidated into the first.
        while moved()? {
            std::thread::sleep(Duration::from_millis(5));
        }
        drop(client);
        tasks.close();
        futures::executor::block_on(tasks.wait());
        assert_eq!(threads.all.iter().map(|thread| thread.connections.load(Relaxed)).sum::<usize>(), 0);
        Ok(())
    }
}
