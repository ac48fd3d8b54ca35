//! Carries segments between sockets, over links that can fail.
//!
//! Invariants:
//! - A socket receives a prefix of what its peer has written. A lost segment holds up the later ones until it is sent
//!   again, or until the connection breaks.
//! - Only the thread that controls the world wakes tasks. A node's thread might poll another node's task.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, ErrorKind};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use atoll_sim::Rng;
use bytes::{Buf as _, Bytes};
use tokio::io::ReadBuf;

use super::library::{advance_alarm, now};
use super::socket::{InFlight, Segment, Socket, SocketId, State, peer_of, wake};

/// The number of bytes that can be written before the peer reads any.
const BUFFER_BYTES: usize = 256 << 10;

/// How many of 1,000 writes arrive in two parts.
const SPLITS_PER_MILLE: usize = 30;

/// The time after which a lost segment is sent again. It doubles with each loss.
const FIRST_RETRANSMISSION: Duration = Duration::from_millis(200);

/// The least and the largest number of losses of one segment after which its sender gives up.
const MIN_LOSSES: u64 = 4;
const MAX_LOSSES: u64 = 10;

/// The range of the time that a segment takes. Short times are more common.
#[derive(Clone, Copy, Debug)]
pub struct Latency {
    pub min: Duration,
    pub max: Duration,
}

/// The paths between regions. The nodes are dealt out to the regions in turn.
#[derive(Clone, Copy, Debug)]
pub struct Distance {
    pub regions: u16,
    pub round_trip: Duration,
    pub losses_per_mille: usize,
}

/// Returns the region of a node, among so many.
pub fn region_name(node: u16, regions: u16) -> String {
    format!("region{}", (node - 1) % regions + 1)
}

/// What happens to the segments from one node to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Link {
    Open,
    /// They are lost. The sender repeats them at growing intervals, and finally gives up.
    Cut,
    /// They arrive as soon as the link changes.
    Held,
    /// They reset their connection, and new connections are refused.
    Refusing,
    /// They take this much longer.
    Slow(Duration),
}

/// What a node has received. A *message* is one write to a connection: a request or a response, or several that were
/// ready together.
#[derive(Clone, Copy, Debug, Default)]
pub struct Received {
    pub messages: u64,
    pub bytes: u64,
}

/// The connections that a listener has not accepted yet.
#[derive(Default)]
struct Backlog {
    sockets: VecDeque<SocketId>,
    acceptor: Option<Waker>,
}

pub struct Network {
    rng: Rng,
    latency: Latency,
    distance: Option<Distance>,
    links: BTreeMap<(u16, u16), Link>,
    /// The nodes without power, which neither receive nor refuse anything.
    silent_nodes: BTreeSet<u16>,
    listeners: BTreeMap<u16, Backlog>,
    sockets: Vec<Socket>,
    /// The times at which a segment of a socket may arrive.
    arrivals: BTreeSet<(Duration, SocketId)>,
    traffic: BTreeMap<u16, Received>,
}

/// The side of the world.
impl Network {
    pub fn new(rng: Rng, latency: Latency) -> Network {
        Network {
            rng,
            latency,
            distance: None,
            links: BTreeMap::new(),
            silent_nodes: BTreeSet::new(),
            listeners: BTreeMap::new(),
            sockets: vec![],
            arrivals: BTreeSet::new(),
            traffic: BTreeMap::new(),
        }
    }

    /// Delivers the segments that are due, and returns the time at which the next may be.
    pub fn deliver(&mut self) -> Option<Duration> {
        let now = now();
        loop {
            let &(time, id) = self.arrivals.first()?;
            if time > now {
                return Some(time);
            }
            self.arrivals.pop_first();
            self.deliver_from(id, now);
        }
    }

    pub fn set_distance(&mut self, distance: Option<Distance>) {
        self.distance = distance;
    }

    pub fn set_link(&mut self, from: u16, to: u16, link: Link) {
        if self.links.insert((from, to), link) != Some(Link::Held) {
            return;
        }
        for id in self.sockets_where(|route| route == (from, to)) {
            self.start_slowly(id);
        }
    }

    pub fn reset_connections(&mut self, a: u16, b: u16) {
        for id in self.sockets_where(|route| route == (a, b) || route == (b, a)) {
            self.sockets[id].fail(ErrorKind::ConnectionReset);
        }
    }

    /// Closes the sockets of a process that has ended, as its kernel would.
    pub fn close_all(&mut self, node: u16) {
        self.stop_listening(node);
        for id in self.sockets_where(|(from, _)| from == node) {
            self.close(id);
        }
    }

    /// Drops all that is sent to a node until [`Network::power_on`]. Half of the time, the data that it has sent still
    /// arrives, such as the acknowledgement of a write. Its peers never learn that a socket was closed.
    pub fn power_off(&mut self, node: u16) {
        self.silent_nodes.insert(node);
        let keeps_data = self.rng.chance(500);
        let survives = |sent: &InFlight| keeps_data && sent.losses == 0 && matches!(sent.segment, Segment::Data { .. });
        for id in self.sockets_where(|(from, _)| from == node) {
            let outgoing = &mut self.sockets[id].outgoing;
            let kept = outgoing.iter().take_while(|sent| survives(sent)).count();
            outgoing.truncate(kept);
        }
    }

    pub fn power_on(&mut self, node: u16) {
        self.silent_nodes.remove(&node);
    }

    pub fn take_traffic(&mut self) -> BTreeMap<u16, Received> {
        std::mem::take(&mut self.traffic)
    }

    /// Returns the nodes of a socket and of its peer.
    pub fn route(&self, id: SocketId) -> (u16, u16) {
        (self.sockets[id].node, self.sockets[peer_of(id)].node)
    }

    fn sockets_where(&self, has_route: impl Fn((u16, u16)) -> bool) -> Vec<SocketId> {
        (0..self.sockets.len()).filter(|id| has_route(self.route(*id))).collect()
    }

    fn link_of(&self, id: SocketId) -> Link {
        let (from, to) = self.route(id);
        if self.silent_nodes.contains(&to) {
            return Link::Cut;
        }
        self.links.get(&(from, to)).copied().unwrap_or(Link::Open)
    }

    /// Returns the time at which a segment arrives that a socket sends now.
    fn draw_arrival(&mut self, id: SocketId) -> Duration {
        let min = self.latency.min.as_micros() as u64;
        let max = self.latency.max.as_micros() as u64;
        let micros = self.rng.between(min, max).min(self.rng.between(min, max));
        let delay = match self.link_of(id) {
            Link::Slow(delay) => delay,
            _ => Duration::ZERO,
        };
        now() + Duration::from_micros(micros) + delay + self.draw_distant_delay(id)
    }

    /// Returns the time that a segment needs between regions, including the repetitions after it is lost.
    fn draw_distant_delay(&mut self, id: SocketId) -> Duration {
        let (from, to) = self.route(id);
        let is_crossed = |distance: &Distance| from % distance.regions != to % distance.regions;
        let Some(distance) = self.distance.filter(is_crossed) else { return Duration::ZERO };
        let mut delay = distance.round_trip / 2;
        let mut timeout = FIRST_RETRANSMISSION + distance.round_trip;
        while self.rng.chance(distance.losses_per_mille) {
            delay += timeout;
            timeout *= 2;
        }
        delay
    }

    fn send(&mut self, id: SocketId, segment: Segment) {
        let arrives_at = self.draw_arrival(id);
        self.sockets[id].outgoing.push_back(InFlight { segment, arrives_at, losses: 0 });
        self.arrivals.insert((arrives_at, id));
        advance_alarm(arrives_at);
    }

    /// Sends the segments of a stalled socket in rounds of growing size, as TCP does. The peer can therefore act on an
    /// old request before it learns that the sender has given up.
    fn start_slowly(&mut self, id: SocketId) {
        let now = now();
        let latency = self.draw_arrival(id) - now;
        for (position, waiting) in (1_usize..).zip(&mut self.sockets[id].outgoing) {
            let round = position.ilog2() + 1;
            waiting.arrives_at = waiting.arrives_at.max(now + latency * round);
            self.arrivals.insert((waiting.arrives_at, id));
        }
    }

    fn deliver_from(&mut self, id: SocketId, now: Duration) {
        let link = self.link_of(id);
        while let Some(first) = self.sockets[id].outgoing.pop_front_if(|first| first.arrives_at <= now) {
            match link {
                Link::Open | Link::Slow(_) => {
                    if first.losses > 0 {
                        self.start_slowly(id);
                    }
                    self.arrive(id, first.segment);
                }
                Link::Cut => self.lose(id, first, now),
                Link::Refusing => self.reject(id, &first.segment),
                Link::Held => return self.sockets[id].outgoing.push_front(first),
            }
        }
    }

    fn arrive(&mut self, id: SocketId, segment: Segment) {
        let (from, to) = self.route(id);
        let receiver = peer_of(id);
        tracing::trace!(target: "network", from, to, connection = id / 2, ?segment, "segment arrives");
        if let Segment::Data { bytes, ends_write } = &segment {
            let received = self.traffic.entry(to).or_default();
            received.messages += u64::from(*ends_write);
            received.bytes += bytes.len() as u64;
        }
        if segment == Segment::Connect
            && let Some(backlog) = self.listeners.get_mut(&to)
        {
            backlog.sockets.push_back(receiver);
            wake(&mut backlog.acceptor);
            self.sockets[receiver].state = State::Open;
            self.send(receiver, Segment::Accept);
        } else if let Some(reply) = self.sockets[receiver].receive(segment) {
            self.send(receiver, reply);
        }
    }

    fn lose(&mut self, id: SocketId, lost: InFlight, now: Duration) {
        let losses = lost.losses + 1;
        if u64::from(losses) >= self.rng.between(MIN_LOSSES, MAX_LOSSES) {
            return self.sockets[id].fail(ErrorKind::TimedOut);
        }
        let arrives_at = now + FIRST_RETRANSMISSION * (1 << lost.losses);
        self.sockets[id].outgoing.push_front(InFlight { arrives_at, losses, ..lost });
        self.arrivals.insert((arrives_at, id));
    }

    fn reject(&mut self, id: SocketId, segment: &Segment) {
        let is_new = *segment == Segment::Connect;
        self.sockets[id].fail(if is_new { ErrorKind::ConnectionRefused } else { ErrorKind::ConnectionReset });
        self.sockets[peer_of(id)].fail(ErrorKind::ConnectionReset);
    }
}

/// The side of the nodes.
impl Network {
    pub fn listen(&mut self, node: u16) -> io::Result<()> {
        if self.listeners.contains_key(&node) {
            return Err(ErrorKind::AddrInUse.into());
        }
        self.listeners.insert(node, Backlog::default());
        Ok(())
    }

    pub fn stop_listening(&mut self, node: u16) {
        for id in self.listeners.remove(&node).unwrap_or_default().sockets {
            self.close(id);
        }
    }

    pub fn poll_accept(&mut self, node: u16, cx: &Context<'_>) -> Poll<SocketId> {
        let backlog = self.listeners.get_mut(&node).expect("a listener should have a backlog");
        backlog.acceptor = Some(cx.waker().clone());
        backlog.sockets.pop_front().map_or(Poll::Pending, Poll::Ready)
    }

    pub fn connect(&mut self, from: u16, to: u16) -> SocketId {
        let id = self.sockets.len();
        self.sockets.push(Socket::new(from, State::Connecting));
        self.sockets.push(Socket::new(to, State::Down(ErrorKind::NotConnected)));
        self.send(id, Segment::Connect);
        id
    }

    /// Waits until the socket is connected and has room in its buffer, and returns that room.
    pub fn poll_writable(&mut self, id: SocketId, cx: &Context<'_>) -> Poll<io::Result<usize>> {
        let socket = &mut self.sockets[id];
        match socket.state {
            State::Down(error) => Poll::Ready(Err(error.into())),
            State::Open if socket.has_finished => Poll::Ready(Err(ErrorKind::BrokenPipe.into())),
            State::Open if socket.buffered_bytes < BUFFER_BYTES => {
                Poll::Ready(Ok(BUFFER_BYTES - socket.buffered_bytes))
            }
            State::Open | State::Connecting => {
                socket.writer = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }

    /// Sends bytes for which [`Network::poll_writable`] has found room.
    pub fn write(&mut self, id: SocketId, mut bytes: Bytes) {
        self.sockets[id].buffered_bytes += bytes.len();
        if bytes.len() > 1 && self.rng.chance(SPLITS_PER_MILLE) {
            let first = bytes.split_to(1 + self.rng.below(bytes.len() - 1));
            self.send(id, Segment::Data { bytes: first, ends_write: false });
        }
        if !bytes.is_empty() {
            self.send(id, Segment::Data { bytes, ends_write: true });
        }
    }

    pub fn poll_read(&mut self, id: SocketId, cx: &Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let socket = &mut self.sockets[id];
        if socket.unread.is_empty() && !socket.has_peer_finished {
            if let State::Down(error) = socket.state {
                return Poll::Ready(Err(error.into()));
            }
            socket.reader = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let length = socket.unread.len().min(buffer.remaining());
        buffer.put_slice(&socket.unread[..length]);
        socket.unread.advance(length);
        let peer = &mut self.sockets[peer_of(id)];
        let was_full = peer.buffered_bytes == BUFFER_BYTES;
        peer.buffered_bytes -= length;
        if was_full {
            self.send(id, Segment::Room);
        }
        Poll::Ready(Ok(()))
    }

    /// Ends the stream that the socket writes.
    pub fn finish(&mut self, id: SocketId) {
        let socket = &mut self.sockets[id];
        if socket.state == State::Open && !socket.has_finished {
            socket.has_finished = true;
            self.send(id, Segment::Finish);
        }
    }

    pub fn close(&mut self, id: SocketId) {
        if let Some(segment) = self.sockets[id].close() {
            self.send(id, segment);
        }
    }
}
