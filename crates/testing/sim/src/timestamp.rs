//! The simulator's driver for [`atoll_protocol::timestamp`]. Every node is a client, and the first nodes are also
//! servers.
//!
//! Server `i` runs on node `i`. Its disk has its limit, the upper bound of the timestamps that it has reserved, and a
//! mark once it is sealed. The limit's value also identifies the sync request that makes it durable.
//!
//! A waiter goes to the holder of the lease if its node knows one, or if a server redirects it there. If the holder
//! fails it, the waiter *insists* on a session, which recalls the lease.

use crate::process::{Boot, Effect, EffectOf, Event, EventOf, Process};
use atoll_model::{NodeId, Result, Timestamp};
use atoll_protocol::timestamp::lease::{Claim, Holder, Promise, Release, holder};
use atoll_protocol::timestamp::{
    Client, Reply, Request, Server, ServerCount, ServerId, SessionId, WaiterId, client, server,
};
use atoll_protocol::{Incarnation, Time};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::num::NonZeroU16;
use std::time::Duration;

/// The name of the disk record that stores a server's limit, the upper bound of its reserved timestamps.
pub const LIMIT_RECORD: &str = "limit";

/// The name of the disk record that marks a sealed server, and the number of its sync request.
const SEAL_RECORD: &str = "sealed";
const SEAL_SYNC: u64 = u64::MAX;

/// The time for which a waiter waits for the holder.
const HOLDER_TIMEOUT: Duration = Duration::from_millis(200);

/// The configuration of a node.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// The number of servers.
    pub servers: ServerCount,
    /// This node's server ID, if it is a server.
    pub server: Option<ServerId>,
    /// The client options.
    pub client: client::Options,
    /// The server options.
    pub server_options: server::Options,
    /// False for a node of a release without leases, which ignores their messages.
    pub knows_leases: bool,
    /// The uptime after which the node's server is sealed, as when the servers are replaced.
    pub seal_after: Option<Duration>,
}

/// A message between nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Message {
    /// A request from a client to a server.
    Request(Request),
    /// A reply from a server to a client.
    Reply(Reply),
    /// A request to a server from a client that accepts a redirection.
    Try(Request),
    /// A server names the holder.
    Redirect(NodeId),
    /// A server offers the lease.
    Offer(ServerId),
    /// A node claims the lease.
    Claim(Claim),
    /// A server answers a claim.
    Answer(ServerId, Claim, Option<Promise>),
    /// A node gives the lease back.
    Release(Release),
    /// A request to the holder. The session's number is that of its only waiter.
    Forward(Request),
    /// The holder's values.
    Issued(Reply),
    /// The node that was asked has no lease.
    Declined(SessionId),
}

/// The command that requests a timestamp.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RequestTimestamp(pub WaiterId);

/// The progress of a timestamp request, or of the service.
#[derive(Clone, Debug)]
pub enum Report {
    /// The request was started.
    Requested(WaiterId),
    /// The request completed.
    Completed(WaiterId, Result<Timestamp>),
    /// The node has obtained the lease.
    Leased,
    /// The node's server is durably sealed, with this upper bound on its timestamps.
    Sealed(Timestamp),
}

/// The progress of sealing a server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Seal {
    Due(Time),
    Durable,
    /// The seal is being written, has been reported, or is not planned.
    Inactive,
}

/// A simulated node with a timestamp client and, optionally, a server.
#[derive(Debug)]
pub struct Node {
    me: Incarnation,
    settings: Settings,
    client: Client,
    server: Option<Server>,
    seal: Seal,
    holder: Holder,
    known_holder: Option<NodeId>,
    /// The client's waiters that accept a redirection.
    trying: BTreeSet<WaiterId>,
    /// The client's other waiters.
    insisting: BTreeSet<WaiterId>,
    forwarded: BTreeMap<WaiterId, Forwarded>,
}

/// A waiter that has asked a holder.
#[derive(Clone, Copy, Debug)]
struct Forwarded {
    deadline: Time,
    /// False if its node only remembered that holder.
    is_redirected: bool,
}

type Effects = Vec<EffectOf<Node>>;

impl Process for Node {
    type Settings = Settings;
    type Message = Message;
    type Command = RequestTimestamp;
    type Report = Report;

    fn start(boot: Boot<'_, Settings>) -> (Node, Effects) {
        let settings = *boot.settings;
        let mut node = Node {
            me: boot.incarnation,
            settings,
            client: Client::new(boot.incarnation, settings.servers, settings.client),
            server: None,
            seal: settings.seal_after.map_or(Seal::Inactive, |uptime| Seal::Due(boot.now + uptime)),
            holder: Holder::new(boot.incarnation, settings.servers),
            known_holder: None,
            trying: BTreeSet::new(),
            insisting: BTreeSet::new(),
            forwarded: BTreeMap::new(),
        };
        let mut out = vec![];
        if let Some(id) = settings.server {
            // The simulated disk returns either a complete record or nothing.
            let limit = boot.disk.read(LIMIT_RECORD).and_then(|bytes| bytes.try_into().ok()).map(u64::from_be_bytes);
            let (mut server, effects) =
                Server::open(boot.now, settings.servers, id, limit.unwrap_or(0), settings.server_options);
            if settings.knows_leases && limit.is_some() {
                server.await_earlier_lease(boot.now, Duration::ZERO);
            }
            node.server = Some(server);
            node.translate_server_effects(boot.now, effects, &mut out);
            if boot.disk.read(SEAL_RECORD).is_some() {
                node.begin_seal(boot.now, &mut out);
            }
        }
        (node, out)
    }

    fn step(&mut self, now: Time, event: EventOf<Node>) -> Effects {
        let mut out = vec![];
        match event {
            Event::Message(_, message) => self.receive(now, message, &mut out),
            Event::Refused(to, Message::Request(request) | Message::Try(request)) => {
                let lost = self.settings.servers.ids().find(|id| node_of(*id) == to);
                let lost = lost.map(|id| client::Input::Lost(id, request.session));
                lost.into_iter().for_each(|input| self.step_client(now, input, &mut out));
            }
            Event::Refused(_, Message::Forward(request)) => self.on_unanswered(now, request.session, &mut out),
            // The sender of any other message has a timeout.
            Event::Refused(..) => {}
            Event::Command(RequestTimestamp(waiter)) => self.request(now, waiter, &mut out),
            Event::Synced(SEAL_SYNC) => self.seal = Seal::Durable,
            Event::SyncFailed(SEAL_SYNC) => self.begin_seal(now, &mut out),
            Event::Synced(limit) => self.step_server(now, server::Input::Persisted(limit), &mut out),
            Event::SyncFailed(limit) => self.step_server(now, server::Input::NotPersisted(limit), &mut out),
            Event::Alarm => self.tick(now, &mut out),
        }
        if self.seal == Seal::Durable
            && let Some(clock) = self.server.as_ref().and_then(Server::final_clock)
        {
            self.seal = Seal::Inactive;
            out.push(Effect::Report(Report::Sealed(self.settings.servers.timestamp(ServerId(0), clock + 1))));
        }
        out
    }

    fn wake_at(&self) -> Option<Time> {
        let server = self.server.as_ref().and_then(Server::wake_at);
        let seal = if let Seal::Due(time) = self.seal { Some(time) } else { None };
        let forwarded = self.forwarded.values().map(|forwarded| forwarded.deadline).min();
        [self.client.wake_at(), self.holder.wake_at(), server, seal, forwarded].into_iter().flatten().min()
    }
}

impl Node {
    fn receive(&mut self, now: Time, message: Message, out: &mut Effects) {
        match message {
            Message::Request(request) => self.step_server(now, server::Input::Request(request), out),
            Message::Try(request) => self.step_server(now, server::Input::Try(request), out),
            Message::Reply(reply) => self.step_client(now, client::Input::Reply(reply), out),
            _ if !self.settings.knows_leases => {}
            Message::Redirect(holder) => self.redirect(now, holder, out),
            Message::Claim(claim) => self.step_server(now, server::Input::Claim(claim), out),
            Message::Release(release) => self.step_server(now, server::Input::Release(release), out),
            Message::Offer(server) => self.step_holder(now, holder::Input::Offer(server), out),
            Message::Answer(server, claim, promise) => {
                self.step_holder(now, holder::Input::Answer(server, claim, promise), out)
            }
            Message::Forward(request) => self.step_holder(now, holder::Input::Request(request), out),
            Message::Issued(reply) => {
                if let Some((waiter, _)) = self.take_forwarded(reply.session) {
                    let timestamp = self.settings.servers.timestamp(reply.server, reply.clock);
                    out.push(Effect::Report(Report::Completed(waiter, Ok(timestamp))));
                }
            }
            Message::Declined(session) => self.on_declined(now, session, out),
        }
    }

    fn tick(&mut self, now: Time, out: &mut Effects) {
        self.step_server(now, server::Input::Tick, out);
        self.step_client(now, client::Input::Tick, out);
        self.step_holder(now, holder::Input::Tick, out);
        let overdue = self.forwarded.iter().filter(|(_, forwarded)| forwarded.deadline <= now);
        let overdue: Vec<SessionId> = overdue.map(|(waiter, _)| self.session_of(*waiter)).collect();
        for session in overdue {
            self.on_unanswered(now, session, out);
        }
        if matches!(self.seal, Seal::Due(time) if time <= now) {
            self.begin_seal(now, out);
        }
    }

    fn request(&mut self, now: Time, waiter: WaiterId, out: &mut Effects) {
        out.push(Effect::Report(Report::Requested(waiter)));
        let holder = if self.holder.is_active() { Some(self.me.node) } else { self.known_holder };
        match holder {
            Some(holder) => self.forward(now, waiter, holder, false, out),
            None => self.ask_servers(now, waiter, out),
        }
    }

    fn ask_servers(&mut self, now: Time, waiter: WaiterId, out: &mut Effects) {
        if self.settings.knows_leases {
            self.trying.insert(waiter);
        }
        self.step_client(now, client::Input::Request(waiter), out);
    }

    fn session_of(&self, waiter: WaiterId) -> SessionId {
        SessionId { client: self.me, number: waiter.0 }
    }

    fn forward(&mut self, now: Time, waiter: WaiterId, holder: NodeId, is_redirected: bool, out: &mut Effects) {
        self.forwarded.insert(waiter, Forwarded { deadline: now + HOLDER_TIMEOUT, is_redirected });
        let request = Request { session: self.session_of(waiter), above: 0, count: NonZeroU16::MIN };
        out.push(Effect::Send(holder, Message::Forward(request)));
    }

    fn take_forwarded(&mut self, session: SessionId) -> Option<(WaiterId, Forwarded)> {
        if session.client == self.me { self.forwarded.remove_entry(&WaiterId(session.number)) } else { None }
    }

    fn redirect(&mut self, now: Time, holder: NodeId, out: &mut Effects) {
        self.known_holder = Some(holder);
        while let Some(waiter) = self.trying.pop_first() {
            self.step_client(now, client::Input::Cancel(waiter), out);
            self.forward(now, waiter, holder, true, out);
        }
    }

    fn on_declined(&mut self, now: Time, session: SessionId, out: &mut Effects) {
        let Some((waiter, forwarded)) = self.take_forwarded(session) else { return };
        self.known_holder = None;
        if forwarded.is_redirected { self.insist(now, waiter, out) } else { self.ask_servers(now, waiter, out) }
    }

    fn on_unanswered(&mut self, now: Time, session: SessionId, out: &mut Effects) {
        let Some((waiter, _)) = self.take_forwarded(session) else { return };
        self.known_holder = None;
        self.insist(now, waiter, out);
    }

    /// Starts a session for a waiter that the holder has not served.
    fn insist(&mut self, now: Time, waiter: WaiterId, out: &mut Effects) {
        self.insisting.insert(waiter);
        self.step_client(now, client::Input::Request(waiter), out);
    }

    fn begin_seal(&mut self, now: Time, out: &mut Effects) {
        self.seal = Seal::Inactive;
        self.step_server(now, server::Input::Seal, out);
        out.push(Effect::Write(SEAL_RECORD.into(), vec![1]));
        out.push(Effect::Sync(SEAL_SYNC));
    }

    fn step_server(&mut self, now: Time, input: server::Input, out: &mut Effects) {
        if let Some(server) = &mut self.server {
            let effects = server.step(now, input);
            self.translate_server_effects(now, effects, out);
        }
    }

    fn step_client(&mut self, now: Time, input: client::Input, out: &mut Effects) {
        for effect in self.client.step(now, input) {
            out.push(match effect {
                client::Effect::Send(to, request) if self.settings.knows_leases && self.insisting.is_empty() => {
                    Effect::Send(node_of(to), Message::Try(request))
                }
                client::Effect::Send(to, request) => Effect::Send(node_of(to), Message::Request(request)),
                client::Effect::Respond(waiter, result) => {
                    self.trying.remove(&waiter);
                    self.insisting.remove(&waiter);
                    Effect::Report(Report::Completed(waiter, result))
                }
            });
        }
    }

    fn step_holder(&mut self, now: Time, input: holder::Input, out: &mut Effects) {
        let servers = self.settings.servers;
        let to_all = |message: Message| servers.ids().map(move |id| Effect::Send(node_of(id), message));
        // Without a wall clock, the values of different nodes stay close, which exposes any overlap.
        for effect in self.holder.step(now, Timestamp(0), input) {
            match effect {
                holder::Effect::Claim(claim) => out.extend(to_all(Message::Claim(claim))),
                holder::Effect::Release(release) => out.extend(to_all(Message::Release(release))),
                holder::Effect::Issue(reply) => {
                    out.push(Effect::Send(reply.session.client.node, Message::Issued(reply)))
                }
                holder::Effect::Decline(session) => {
                    out.push(Effect::Send(session.client.node, Message::Declined(session)))
                }
                holder::Effect::Obtained => out.push(Effect::Report(Report::Leased)),
            }
        }
    }

    fn translate_server_effects(&self, now: Time, effects: Vec<server::Effect>, out: &mut Effects) {
        let Some((server, id)) = self.server.as_ref().zip(self.settings.server) else { return };
        for effect in effects {
            match effect {
                server::Effect::Reply(reply) => {
                    let node = reply.session.client.node;
                    out.push(Effect::Send(node, Message::Reply(reply)));
                    if self.settings.knows_leases && server.offers_lease(now, node) {
                        out.push(Effect::Send(node, Message::Offer(id)));
                    }
                }
                server::Effect::Redirect(session, Some(holder)) => {
                    out.push(Effect::Send(session.client.node, Message::Redirect(holder)))
                }
                server::Effect::Answer(claim, promise) => {
                    out.push(Effect::Send(claim.lease.holder.node, Message::Answer(id, claim, promise)))
                }
                server::Effect::Persist(limit) => {
                    out.push(Effect::Write(LIMIT_RECORD.into(), limit.to_be_bytes().into()));
                    out.push(Effect::Sync(limit));
                }
                // The client gets no reply and eventually times out.
                server::Effect::Reject(..) | server::Effect::Redirect(_, None) => {}
            }
        }
    }
}

/// Returns the node that runs a server.
fn node_of(server: ServerId) -> NodeId {
    NodeId(u16::from(server.0))
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Message::Request(request) => request.fmt(f),
            Message::Reply(reply) => reply.fmt(f),
            other => write!(f, "{other:?}"),
        }
    }
}

impl fmt::Display for RequestTimestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "request {}", self.0.0)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Report::Requested(waiter) => write!(f, "requested {}", waiter.0),
            Report::Completed(waiter, Ok(timestamp)) => write!(f, "completed {} {timestamp}", waiter.0),
            Report::Completed(waiter, Err(error)) => write!(f, "failed {} {error}", waiter.0),
            Report::Leased => write!(f, "obtained the lease"),
            Report::Sealed(bound) => write!(f, "sealed at {bound}"),
        }
    }
}
