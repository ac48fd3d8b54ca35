//! One end of a connection: its buffers, and how it reacts to each segment.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::task::Waker;
use std::time::Duration;

use bytes::{Bytes, BytesMut};

/// Identifies a socket for the whole simulation. The ends of a connection differ in the last bit.
pub type SocketId = usize;

/// Returns the other end of a connection.
pub fn peer_of(id: SocketId) -> SocketId {
    id ^ 1
}

#[derive(Debug, PartialEq, Eq)]
pub enum Segment {
    Connect,
    Accept,
    Data {
        bytes: Bytes,
        ends_write: bool,
    },
    /// The buffer, which was full, has room again.
    Room,
    Finish,
    Reset,
}

/// A segment that has not reached the peer yet.
pub struct InFlight {
    pub segment: Segment,
    pub arrives_at: Duration,
    pub losses: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    Connecting,
    Open,
    /// The socket is not accepted yet, is closed, or has failed. Calls return this error.
    Down(ErrorKind),
}

pub struct Socket {
    pub node: u16,
    pub state: State,
    /// In the order of sending. Only the first can arrive.
    pub outgoing: VecDeque<InFlight>,
    /// The number of bytes that were written here, and that the peer has not read.
    pub buffered_bytes: usize,
    pub has_finished: bool,
    pub unread: BytesMut,
    pub has_peer_finished: bool,
    pub reader: Option<Waker>,
    /// The task that waits to write, or to be connected.
    pub writer: Option<Waker>,
}

impl Socket {
    pub fn new(node: u16, state: State) -> Socket {
        Socket {
            node,
            state,
            outgoing: VecDeque::new(),
            buffered_bytes: 0,
            has_finished: false,
            unread: BytesMut::new(),
            has_peer_finished: false,
            reader: None,
            writer: None,
        }
    }

    /// Handles a segment that no listener takes, and returns the reply.
    pub fn receive(&mut self, segment: Segment) -> Option<Segment> {
        match (self.state, segment) {
            (State::Down(_), Segment::Room | Segment::Finish | Segment::Reset) => {}
            (State::Down(_), _) | (_, Segment::Connect) => return Some(Segment::Reset),
            (State::Connecting, Segment::Reset) => self.fail(ErrorKind::ConnectionRefused),
            (State::Open, Segment::Reset) => self.fail(ErrorKind::ConnectionReset),
            (_, Segment::Accept) => {
                self.state = State::Open;
                wake(&mut self.writer);
            }
            (_, Segment::Data { bytes, .. }) => {
                self.unread.extend_from_slice(&bytes);
                wake(&mut self.reader);
            }
            (_, Segment::Room) => wake(&mut self.writer),
            (_, Segment::Finish) => {
                self.has_peer_finished = true;
                wake(&mut self.reader);
            }
        }
        None
    }

    /// Breaks the socket without telling the peer. What it has received can still be read.
    pub fn fail(&mut self, error: ErrorKind) {
        self.outgoing.clear();
        if !matches!(self.state, State::Down(_)) {
            self.state = State::Down(error);
        }
        wake(&mut self.reader);
        wake(&mut self.writer);
    }

    /// Closes the socket, and returns the segment that tells the peer. Earlier segments are still delivered.
    pub fn close(&mut self) -> Option<Segment> {
        let previous = std::mem::replace(&mut self.state, State::Down(ErrorKind::NotConnected));
        let unread = std::mem::take(&mut self.unread);
        self.reader = None;
        self.writer = None;
        match previous {
            State::Connecting => {
                self.outgoing.clear();
                None
            }
            State::Open if !unread.is_empty() => Some(Segment::Reset),
            State::Open if !self.has_finished => Some(Segment::Finish),
            State::Open | State::Down(_) => None,
        }
    }
}

pub fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}
