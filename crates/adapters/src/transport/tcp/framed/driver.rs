//! Moves frames between a connection's multiplexer and its socket, and detects a dead peer.
//!
//! Invariants: reading never waits for writing or for a receiver, so two nodes cannot block each other. When the driver
//! ends or is dropped, all channels fail.

use super::frame::{Frame, kind};
use super::multiplexer::{BATCH_BYTES, Effects, Event, Multiplexer, Role};
use crate::transport::sockets::Connection;
use crate::transport::tcp::Options;
use crate::transport::tcp::connection_count::CountedConnection;
use crate::transport::tcp::envelope::Codec;
use atoll_ports::{task, ticks};
use parking_lot::Mutex;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;
use std::{fmt, io};
use tokio::io::{AsyncReadExt, AsyncWrite};
use tokio::time::{Instant, Sleep, sleep};

/// The number of reads and writes after which the driver lets other tasks run.
const MAX_ROUNDS: usize = 8;

/// The number of steps in which the wait for the response to a ping passes.
const PONG_STEPS: u32 = 4;

/// The part of a connection that its driver shares with the endpoints of its channels.
pub(super) struct Link {
    state: Mutex<State>,
    pub codec: Codec,
    /// The peer's name in messages. The server learns it from the client's identity.
    pub peer: OnceLock<String>,
}

struct State {
    multiplexer: Multiplexer,
    /// Present while the driver waits for output.
    driver: Option<Waker>,
    last_read: Instant,
}

impl Link {
    pub fn new(role: Role, codec: Codec) -> Arc<Link> {
        let state = State { multiplexer: Multiplexer::new(role), driver: None, last_read: Instant::now() };
        Arc::new(Link { state: Mutex::new(state), codec, peer: OnceLock::new() })
    }

    /// Uses the multiplexer, and wakes the driver if there is output afterwards.
    pub fn with<T>(&self, action: impl FnOnce(&mut Multiplexer) -> T) -> T {
        let mut state = self.state.lock();
        let result = action(&mut state.multiplexer);
        let driver = if state.multiplexer.has_output() { state.driver.take() } else { None };
        drop(state);
        if let Some(driver) = driver {
            driver.wake();
        }
        result
    }

    pub fn last_read(&self) -> Instant {
        self.state.lock().last_read
    }

    pub fn peer_name(&self) -> &str {
        self.peer.get().map_or("an unidentified node", String::as_str)
    }

    fn fail(&self, reason: &str) {
        let receivers = self.state.lock().multiplexer.fail(reason);
        receivers.into_iter().for_each(Waker::wake);
    }
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Link({})", self.peer_name())
    }
}

pub(super) struct Driver {
    link: Arc<Link>,
    socket: Box<dyn Connection>,
    on_event: Box<dyn FnMut(Event) + Send>,
    effects: Effects,
    input: Vec<u8>,
    output: Vec<u8>,
    /// The number of bytes of `output` that the socket has accepted.
    written: usize,
    needs_flush: bool,
    keepalive_timeout: Duration,
    counted: CountedConnection,
    /// The steps that have begun since the last ping, or 0 if anything has arrived after it.
    silent_steps: u32,
}

impl Driver {
    pub fn new(
        link: Arc<Link>,
        socket: Box<dyn Connection>,
        options: &Options,
        on_event: impl FnMut(Event) + Send + 'static,
    ) -> Driver {
        Driver {
            link,
            socket,
            on_event: Box::new(on_event),
            effects: Effects::default(),
            input: Vec::with_capacity(BATCH_BYTES),
            output: Vec::new(),
            written: 0,
            needs_flush: false,
            keepalive_timeout: options.keepalive_timeout,
            counted: options.connection_count.add(),
            silent_steps: 0,
        }
    }

    /// Drives the connection until it ends. `name` identifies it in the log.
    pub async fn run(mut self, name: String) {
        let mut timer = Box::pin(sleep(self.keepalive_timeout / 2));
        let driving = poll_fn(move |context| {
            let Err(error) = ready!(self.poll_io(context, timer.as_mut()));
            self.report_end(&name, &error);
            Poll::Ready(())
        });
        task::assistable(driving).await;
    }

    fn report_end(&self, name: &str, error: &io::Error) {
        if error.kind() == io::ErrorKind::InvalidData {
            tracing::warn!("closed {name}: {error}");
        } else {
            // The channels report the error themselves.
            tracing::debug!("{name}: {error}");
        }
        if error.kind() != io::ErrorKind::UnexpectedEof {
            self.link.fail(&error.to_string());
        }
    }

    fn poll_io(&mut self, context: &mut Context<'_>, mut timer: Pin<&mut Sleep>) -> Poll<io::Result<!>> {
        for _ in 0..MAX_ROUNDS {
            // Read first. Requests can be retried if the end of the connection is noticed before they are written.
            let has_read = self.receive(context)?;
            let has_written = self.transmit(context)?;
            if has_read || has_written {
                continue;
            }
            if timer.as_mut().poll(context).is_pending() {
                return Poll::Pending;
            }
            timer.as_mut().reset(self.check_peer()?);
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }

    /// Reads once, and returns true if that made progress.
    fn receive(&mut self, context: &mut Context<'_>) -> io::Result<bool> {
        let read = pin!(self.socket.read_buf(&mut self.input)).poll(context);
        let Poll::Ready(length) = read else { return Ok(false) };
        if length? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.silent_steps = 0;
        let mut state = self.link.state.lock();
        state.last_read = Instant::now();
        let result = state.multiplexer.read_frames(&mut self.input, &mut self.effects);
        drop(state);
        self.effects.events.drain(..).for_each(&mut self.on_event);
        self.effects.receivers.drain(..).for_each(Waker::wake);
        result.map(|()| true)
    }

    /// Writes once, and returns true if that made progress.
    fn transmit(&mut self, context: &mut Context<'_>) -> io::Result<bool> {
        if self.written == self.output.len() {
            self.output.clear();
            self.written = 0;
            let mut state = self.link.state.lock();
            state.multiplexer.write_frames(&mut self.output);
            state.driver = self.output.is_empty().then(|| context.waker().clone());
        }
        let socket = Pin::new(&mut self.socket);
        if self.output.is_empty() {
            // TLS may still hold bytes that it has accepted.
            self.needs_flush = self.needs_flush && socket.poll_flush(context)?.is_pending();
            return Ok(false);
        }
        match socket.poll_write(context, &self.output[self.written..])? {
            Poll::Pending => Ok(false),
            Poll::Ready(0) => Err(io::ErrorKind::WriteZero.into()),
            Poll::Ready(length) => {
                self.written += length;
                self.needs_flush = true;
                Ok(true)
            }
        }
    }

    /// Pings a silent peer, and returns the time of the next check. The peer gets half of the timeout from the ping, in
    /// steps, so that a pause of this node is not taken for a failure of the peer.
    fn check_peer(&mut self) -> io::Result<Instant> {
        if self.silent_steps == PONG_STEPS {
            let message = format!("connection was silent for {:?}", self.keepalive_timeout);
            return Err(io::Error::new(io::ErrorKind::TimedOut, message));
        }
        let now = Instant::now();
        let interval = self.keepalive_timeout / 2;
        let mut state = self.link.state.lock();
        let ping_at = ticks::end_of_pause(state.last_read, interval);
        if now < ping_at {
            return Ok(ping_at);
        }
        if self.silent_steps == 0 {
            let unused_ping_at = ticks::end_of_pause(state.last_read, self.counted.unused_interval(interval));
            if state.multiplexer.is_unused() && now < unused_ping_at {
                // A call may begin at any time, and must not wait longer than usual for a dead peer.
                return Ok(ticks::end_of_pause(now, interval));
            }
            state.multiplexer.send_control(Frame::empty(kind::PING, 0));
        }
        self.silent_steps += 1;
        Ok(now + interval / PONG_STEPS)
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.link.fail("connection was closed");
    }
}
