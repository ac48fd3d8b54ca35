//! The simulator's driver for [`atoll_protocol::timestamp`]. Every node is a client, and the first nodes are also
//! servers.
//!
//! Server `i` runs on node `i`. The only record on its disk is its limit, the upper bound of the timestamps that it has
//! reserved. The limit's value also identifies the sync request that makes it durable.

use crate::process::{Boot, Effect, EffectOf, Event, EventOf, Process};
use atoll_model::{NodeId, Result, Timestamp};
use atoll_protocol::Time;
use atoll_protocol::timestamp::{Client, Reply, Request, Server, ServerCount, ServerId, WaiterId, client, server};
use std::fmt;

/// The name of the disk record that stores a server's limit, the upper bound of its reserved timestamps.
pub const LIMIT_RECORD: &str = "limit";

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
}

/// A message between nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Message {
    /// A request from a client to a server.
    Request(Request),
    /// A reply from a server to a client.
    Reply(Reply),
}

/// The command that requests a timestamp.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RequestTimestamp(pub WaiterId);

/// The progress of a timestamp request.
#[derive(Clone, Debug)]
pub enum Report {
    /// The request was started.
    Requested(WaiterId),
    /// The request completed.
    Completed(WaiterId, Result<Timestamp>),
}

/// A simulated node with a timestamp client and, optionally, a server.
#[derive(Debug)]
pub struct Node {
    servers: ServerCount,
    client: Client,
    server: Option<Server>,
}

impl Process for Node {
    type Settings = Settings;
    type Message = Message;
    type Command = RequestTimestamp;
    type Report = Report;

    fn start(boot: Boot<'_, Settings>) -> (Node, Vec<EffectOf<Node>>) {
        let Settings { servers, server, client, server_options } = *boot.settings;
        let mut node = Node { servers, client: Client::new(boot.incarnation, servers, client), server: None };
        let mut out = vec![];
        if let Some(id) = server {
            // The simulated disk returns either a complete record or nothing.
            let limit =
                boot.disk.read(LIMIT_RECORD).and_then(|bytes| bytes.try_into().ok()).map_or(0, u64::from_be_bytes);
            let (server, effects) = Server::open(boot.now, servers, id, limit, server_options);
            node.server = Some(server);
            translate_server_effects(effects, &mut out);
        }
        (node, out)
    }

    fn step(&mut self, now: Time, event: EventOf<Node>) -> Vec<EffectOf<Node>> {
        let mut out = vec![];
        match event {
            Event::Message(_, Message::Request(request)) => {
                self.step_server(now, server::Input::Request(request), &mut out)
            }
            Event::Message(_, Message::Reply(reply)) => self.step_client(now, client::Input::Reply(reply), &mut out),
            Event::Refused(to, Message::Request(request)) => {
                let lost = self.servers.ids().find(|id| node_of(*id) == to);
                let lost = lost.map(|id| client::Input::Lost(id, request.session));
                lost.into_iter().for_each(|input| self.step_client(now, input, &mut out));
            }
            // The client handles this with its own timeout.
            Event::Refused(_, Message::Reply(_)) => {}
            Event::Command(RequestTimestamp(waiter)) => {
                out.push(Effect::Report(Report::Requested(waiter)));
                self.step_client(now, client::Input::Request(waiter), &mut out);
            }
            Event::Synced(limit) => self.step_server(now, server::Input::Persisted(limit), &mut out),
            Event::SyncFailed(limit) => self.step_server(now, server::Input::NotPersisted(limit), &mut out),
            Event::Alarm => {
                self.step_server(now, server::Input::Tick, &mut out);
                self.step_client(now, client::Input::Tick, &mut out);
            }
        }
        out
    }

    fn wake_at(&self) -> Option<Time> {
        let server = self.server.as_ref().and_then(Server::wake_at);
        self.client.wake_at().into_iter().chain(server).min()
    }
}

impl Node {
    fn step_server(&mut self, now: Time, input: server::Input, out: &mut Vec<EffectOf<Node>>) {
        if let Some(server) = &mut self.server {
            translate_server_effects(server.step(now, input), out);
        }
    }

    fn step_client(&mut self, now: Time, input: client::Input, out: &mut Vec<EffectOf<Node>>) {
        out.extend(self.client.step(now, input).into_iter().map(|effect| match effect {
            client::Effect::Send(to, request) => Effect::Send(node_of(to), Message::Request(request)),
            client::Effect::Respond(waiter, result) => Effect::Report(Report::Completed(waiter, result)),
        }));
    }
}

fn translate_server_effects(effects: Vec<server::Effect>, out: &mut Vec<EffectOf<Node>>) {
    for effect in effects {
        match effect {
            server::Effect::Reply(reply) => out.push(Effect::Send(reply.session.client.node, Message::Reply(reply))),
            server::Effect::Persist(limit) => {
                out.push(Effect::Write(LIMIT_RECORD.into(), limit.to_be_bytes().into()));
                out.push(Effect::Sync(limit));
            }
            // The client gets no reply and eventually times out.
            server::Effect::Reject(..) => {}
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
        }
    }
}
