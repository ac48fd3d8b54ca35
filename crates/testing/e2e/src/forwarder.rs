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
    state: Arc<Mutex<ForwarderState>>,
}

#[derive(Debug)]
struct ForwarderState {
    /// The server to forward to. If `None`, new connections are closed immediately.
    target: Option<SocketAddr>,
    /// A request that contains this text is not delivered, and stops all forwarding.
    break_trigger: Option<&'static str>,
    /// The text that makes the forwarder close the next connection that sends it, and whether the server still receives
    /// that message.
    close_trigger: Option<(&'static str, bool)>,
    /// Random loss of responses: the text to match, the percentage to drop and the random number generator.
    response_loss: Option<(&'static str, usize, Rng)>,
    dropped_responses: usize,
    connections: usize,
    is_partitioned: bool,
    open_streams: Vec<TcpStream>,
}

impl Forwarder {
    /// Starts a forwarder to `target`.
    ///
    /// # Errors
    /// If no port is free.
    pub fn to(target: SocketAddr) -> io::Result<Forwarder> {
        let listener = TcpListener::bind(loopback(0))?;
        let target = Some(target);
        let open_streams = vec![];
        let state = ForwarderState {
            target,
            break_trigger: None,
            close_trigger: None,
            response_loss: None,
            dropped_responses: 0,
            connections: 0,
            is_partitioned: false,
            open_streams,
        };
        let forwarder = Forwarder { address: listener.local_addr()?, state: Arc::new(Mutex::new(state)) };
        let this = forwarder.clone();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                // If the target is unreachable, the client's connection is simply closed.
                let _ = this.forward_connection(client);
            }
        });
        Ok(forwarder)
    }

    /// Returns the listening address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Switches to another target and closes all open connections.
    pub fn redirect_to(&self, target: SocketAddr) {
        self.state().set_target(Some(target));
    }

    /// Stops forwarding as soon as a client sends `trigger`. The server receives neither that message nor any later
    /// one.
    pub fn break_before(&self, trigger: &'static str) {
        self.state().break_trigger = Some(trigger);
    }

    /// Stops forwarding and closes all open connections.
    pub fn break_now(&self) {
        self.state().set_target(None);
    }

    /// Simulates a network partition by holding back all data and connection closures. Passing false ends the partition
    /// and delivers what was held back.
    pub fn set_partitioned(&self, is_partitioned: bool) {
        self.state().is_partitioned = is_partitioned;
    }

    /// Closes the next connection that sends `pattern`, without a response. `is_delivered` controls whether the server
    /// receives the message.
    pub fn close_next_at(&self, pattern: &'static str, is_delivered: bool) {
        self.state().close_trigger = Some((pattern, is_delivered));
    }

    /// Drops `percent` percent of the responses that contain `pattern` and closes their connections.
    pub fn drop_responses(&self, pattern: &'static str, percent: usize, rng: Rng) {
        self.state().response_loss = Some((pattern, percent, rng));
    }

    /// Returns the number of dropped responses.
    pub fn dropped_responses(&self) -> usize {
        self.state().dropped_responses
    }

    /// Returns the number of connections that have been forwarded.
    pub fn connections(&self) -> usize {
        self.state().connections
    }

    /// Closes a random open connection.
    pub fn close_random_connection(&self, rng: &mut Rng) {
        let state = self.state();
        if !state.open_streams.is_empty() {
            // The connection may already be closed.
            let _ = rng.pick(&state.open_streams).shutdown(Shutdown::Both);
        }
    }

    /// Cancels a pending [`Forwarder::close_next_at`].
    pub fn cancel_close_trigger(&self) {
        self.state().close_trigger = None;
    }

    /// Returns true if the forwarder has no target.
    pub fn is_broken(&self) -> bool {
        self.state().target.is_none()
    }

    fn state(&self) -> MutexGuard<'_, ForwarderState> {
        // Every update leaves the state consistent, so poisoning can be ignored.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn forward_connection(&self, client: TcpStream) -> io::Result<()> {
        let mut state = self.state();
        let Some(target) = state.target else { return Ok(()) };
        let server = TcpStream::connect(target)?;
        state.connections += 1;
        state.open_streams.retain(|stream| stream.peer_addr().is_ok());
        for (from, to, is_request) in [(&client, &server, true), (&server, &client, false)] {
            from.set_nodelay(true)?;
            state.open_streams.push(from.try_clone()?);
            let this = self.clone();
            let from = from.try_clone()?;
            let to = to.try_clone()?;
            std::thread::spawn(move || {
                let _ = this.forward(&from, &to, is_request);
                this.wait_while_partitioned();
                let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
            });
        }
        Ok(())
    }

    fn wait_while_partitioned(&self) {
        while self.state().is_partitioned {
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Forwards one direction of a connection until it closes.
    fn forward(&self, mut from: &TcpStream, mut to: &TcpStream, is_request: bool) -> io::Result<()> {
        let mut chunk = vec![0; 64 * 1024];
        loop {
            // Patterns are matched within one read. This suffices because clients send a short message in one write, so
            // it arrives in one read.
            let data = match from.read(&mut chunk)? {
                0 => return Ok(()),
                length => &chunk[..length],
            };
            self.wait_while_partitioned();
            let data_contains = |pattern: &str| data.windows(pattern.len()).any(|part| part == pattern.as_bytes());
            let request_contains = |pattern: &str| is_request && data_contains(pattern);
            let mut state = self.state();
            if !is_request
                && state
                    .response_loss
                    .as_mut()
                    .is_some_and(|(pattern, percent, rng)| data_contains(pattern) && rng.chance(*percent))
            {
                state.dropped_responses += 1;
                return Ok(());
            }
            if state.break_trigger.is_some_and(request_contains) {
                state.set_target(None);
                return Ok(());
            }
            let close_trigger = state.close_trigger.take_if(|(pattern, _)| request_contains(pattern));
            drop(state);
            match close_trigger {
                None => to.write_all(data)?,
                Some((_, true)) => return to.write_all(data),
                Some((_, false)) => return Ok(()),
            }
        }
    }
}

impl ForwarderState {
    fn set_target(&mut self, target: Option<SocketAddr>) {
        (self.target, self.break_trigger) = (target, None);
        for stream in self.open_streams.drain(..) {
            // The connection may already be closed.
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}
