//! A TCP forwarder for fault injection. It can switch to another server, like the address of a database with a standby,
//! and can break connections at chosen points.

use crate::rng::Rng;
use crate::server::loopback;
use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// A TCP forwarder. It runs until the test process exits, because its clients keep reconnecting until they are stopped.
#[derive(Clone, Debug)]
pub struct Forwarder {
    address: SocketAddr,
    way: Arc<Mutex<Way>>,
}

#[derive(Debug)]
struct Way {
    /// The server to forward to. If `None`, new connections are closed immediately.
    target: Option<SocketAddr>,
    /// The text in a request that makes the forwarder break before the server receives it.
    last: Option<&'static str>,
    /// The text that closes the next connection that sends it, and whether the server still receives it.
    fatal: Option<(&'static str, bool)>,
    /// Random loss of responses: the text to match, the percentage to drop and the random number generator.
    lossy: Option<(&'static str, usize, Rng)>,
    swallowed: usize,
    connections: usize,
    is_silent: bool,
    open: Vec<TcpStream>,
}

impl Forwarder {
    /// Starts a forwarder to `target`.
    ///
    /// # Errors
    /// If no port is free.
    pub fn to(target: SocketAddr) -> io::Result<Forwarder> {
        let listener = TcpListener::bind(loopback(0))?;
        let (target, open) = (Some(target), vec![]);
        let way =
            Way { target, last: None, fatal: None, lossy: None, swallowed: 0, connections: 0, is_silent: false, open };
        let forwarder = Forwarder { address: listener.local_addr()?, way: Arc::new(Mutex::new(way)) };
        let this = forwarder.clone();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                // If the target is unreachable, the client's connection is simply closed.
                let _ = this.join(client);
            }
        });
        Ok(forwarder)
    }

    /// Returns the listening address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Switches to another target and closes all open connections.
    pub fn lead_to(&self, target: SocketAddr) {
        self.way().turn(Some(target));
    }

    /// Breaks the forwarder as soon as a client sends `trigger`. The server receives neither that message nor any later
    /// one.
    pub fn break_before(&self, last: &'static str) {
        self.way().last = Some(last);
    }

    /// Stops forwarding and closes all open connections.
    pub fn break_now(&self) {
        self.way().turn(None);
    }

    /// Simulates a network partition by holding back all data and connection closures. Passing false delivers them
    /// late.
    pub fn silence(&self, is_silent: bool) {
        self.way().is_silent = is_silent;
    }

    /// Closes the next connection that sends `pattern`, without a response. `is_delivered` controls whether the server
    /// receives the message.
    pub fn end_one_at(&self, words: &'static str, is_heard: bool) {
        self.way().fatal = Some((words, is_heard));
    }

    /// Drops `percent` percent of the responses that contain `pattern` and closes their connections.
    pub fn swallow(&self, words: &'static str, percent: usize, rng: Rng) {
        self.way().lossy = Some((words, percent, rng));
    }

    /// Returns the number of dropped responses.
    pub fn swallowed(&self) -> usize {
        self.way().swallowed
    }

    /// Returns the number of connections that have been forwarded.
    pub fn connections(&self) -> usize {
        self.way().connections
    }

    /// Closes a random open connection.
    pub fn end_any(&self, rng: &mut Rng) {
        let way = self.way();
        if !way.open.is_empty() {
            // The connection may already be closed.
            let _ = rng.pick(&way.open).shutdown(Shutdown::Both);
        }
    }

    /// Cancels a pending [`Forwarder::end_one_at`].
    pub fn spare(&self) {
        self.way().fatal = None;
    }

    /// Returns true if the forwarder has no target.
    pub fn is_broken(&self) -> bool {
        self.way().target.is_none()
    }

    fn way(&self) -> MutexGuard<'_, Way> {
        // Every update leaves the state consistent, so poisoning can be ignored.
        self.way.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn join(&self, client: TcpStream) -> io::Result<()> {
        let mut way = self.way();
        let Some(target) = way.target else { return Ok(()) };
        let server = TcpStream::connect(target)?;
        way.connections += 1;
        way.open.retain(|stream| stream.peer_addr().is_ok());
        for (from, to, asks) in [(&client, &server, true), (&server, &client, false)] {
            from.set_nodelay(true)?;
            way.open.push(from.try_clone()?);
            let (this, from, to) = (self.clone(), from.try_clone()?, to.try_clone()?);
            std::thread::spawn(move || {
                let _ = this.carry(&from, &to, asks);
                this.await_sound();
                let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
            });
        }
        Ok(())
    }

    fn await_sound(&self) {
        while self.way().is_silent {
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Forwards one direction of a connection until it closes.
    fn carry(&self, mut from: &TcpStream, mut to: &TcpStream, asks: bool) -> io::Result<()> {
        let mut chunk = vec![0; 64 * 1024];
        loop {
            // Clients send a short message in one write, so it arrives in one read.
            let said = match from.read(&mut chunk)? {
                0 => return Ok(()),
                length => &chunk[..length],
            };
            self.await_sound();
            let has = |words: &str| said.windows(words.len()).any(|part| part == words.as_bytes());
            let says = |words: &str| asks && has(words);
            let mut way = self.way();
            if !asks && way.lossy.as_mut().is_some_and(|(words, percent, rng)| has(words) && rng.chance(*percent)) {
                way.swallowed += 1;
                return Ok(());
            }
            if way.last.is_some_and(says) {
                way.turn(None);
                return Ok(());
            }
            let fatal = way.fatal.take_if(|(words, _)| says(words));
            drop(way);
            match fatal {
                None => to.write_all(said)?,
                Some((_, true)) => return to.write_all(said),
                Some((_, false)) => return Ok(()),
            }
        }
    }
}

impl Way {
    fn turn(&mut self, target: Option<SocketAddr>) {
        (self.target, self.last) = (target, None);
        for stream in self.open.drain(..) {
            // The connection may already be closed.
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}
