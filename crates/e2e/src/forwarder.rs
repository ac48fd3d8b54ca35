//! An address that leads to one server, then to another, as the address of a database with a standby does; and that breaks where a test wants it to.

use crate::rng::Rng;
use crate::server::loopback;
use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// It ends with the test's process: whoever uses it comes back until it ends itself.
#[derive(Clone, Debug)]
pub struct Forwarder {
    address: SocketAddr,
    way: Arc<Mutex<Way>>,
}

#[derive(Debug)]
struct Way {
    /// `None`: whoever comes finds nobody.
    target: Option<SocketAddr>,
    /// What the server does not live to hear.
    last: Option<&'static str>,
    /// What ends the one connection that says it next, and whether the server hears it.
    fatal: Option<(&'static str, bool)>,
    /// Answers that are lost now and then: what they say, how many of a hundred, and what chooses them.
    lossy: Option<(&'static str, usize, Rng)>,
    swallowed: usize,
    connections: usize,
    is_silent: bool,
    open: Vec<TcpStream>,
}

impl Forwarder {
    /// One that leads there.
    ///
    /// # Errors
    /// When no port is free.
    pub fn to(target: SocketAddr) -> io::Result<Forwarder> {
        let listener = TcpListener::bind(loopback(0))?;
        let (target, open) = (Some(target), vec![]);
        let way =
            Way { target, last: None, fatal: None, lossy: None, swallowed: 0, connections: 0, is_silent: false, open };
        let forwarder = Forwarder { address: listener.local_addr()?, way: Arc::new(Mutex::new(way)) };
        let this = forwarder.clone();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                // Whoever comes while nobody listens there, finds nobody here.
                let _ = this.join(client);
            }
        });
        Ok(forwarder)
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Leads elsewhere from now on. Connections that are open end.
    pub fn lead_to(&self, target: SocketAddr) {
        self.way().turn(Some(target));
    }

    /// Breaks as soon as a client says this: the server does not hear it, nor anything later.
    pub fn break_before(&self, last: &'static str) {
        self.way().last = Some(last);
    }

    /// Leads nowhere from now on. Connections that are open end.
    pub fn break_now(&self) {
        self.way().turn(None);
    }

    /// Holds back all that is said, and that a connection has ended, as a network does that is cut; or delivers it, late.
    pub fn silence(&self, is_silent: bool) {
        self.way().is_silent = is_silent;
    }

    /// Ends the one connection that says this next, with no answer. `is_heard`: whether the server gets it.
    pub fn end_one_at(&self, words: &'static str, is_heard: bool) {
        self.way().fatal = Some((words, is_heard));
    }

    /// Of a hundred answers that say this, so many do not arrive: their connections end instead.
    pub fn swallow(&self, words: &'static str, percent: usize, rng: Rng) {
        self.way().lossy = Some((words, percent, rng));
    }

    /// How many did not.
    pub fn swallowed(&self) -> usize {
        self.way().swallowed
    }

    /// How many connections it has led to a server.
    pub fn connections(&self) -> usize {
        self.way().connections
    }

    /// Ends one of the open connections, whatever it is doing.
    pub fn end_any(&self, rng: &mut Rng) {
        let way = self.way();
        if !way.open.is_empty() {
            // One that has ended already needs no end.
            let _ = rng.pick(&way.open).shutdown(Shutdown::Both);
        }
    }

    /// Ends no more connections for what they say.
    pub fn spare(&self) {
        self.way().fatal = None;
    }

    /// Whether it leads nowhere.
    pub fn is_broken(&self) -> bool {
        self.way().target.is_none()
    }

    fn way(&self) -> MutexGuard<'_, Way> {
        // Each change is complete in itself.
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

    /// Carries one direction of a connection until that ends.
    fn carry(&self, mut from: &TcpStream, mut to: &TcpStream, asks: bool) -> io::Result<()> {
        let mut chunk = vec![0; 64 * 1024];
        loop {
            // Clients send a short message at once, so it comes in one piece.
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
            // One that has ended already needs no end.
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}
