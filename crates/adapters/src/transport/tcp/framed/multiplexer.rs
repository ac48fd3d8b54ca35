//! The state of one end of a connection, without I/O. Routes incoming frames to their channels, and lets the channels
//! take turns to send.
//!
//! Invariant: every channel with output is in the queue, exactly once. Channel numbers are never reused.

use super::channel::{Channel, Interruption};
use super::frame::{Frame, kind, violation};
use crate::transport::tcp::MAX_CALLS;
use crate::transport::tcp::envelope::SealedEnvelope;
use crate::transport::tcp::traffic::CallKind;
use atoll_ports::transport::Service;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::task::Waker;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The approximate size of the largest read from or write to a socket.
pub(super) const BATCH_BYTES: usize = 128 << 10;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Role {
    Client,
    Server,
}

/// Input that the client or the server must handle.
#[derive(Debug)]
pub(super) enum Event {
    /// The client has sent its identity.
    Identity(String),
    /// The client has sent the address that it dialed.
    Target(String),
    /// The client has opened a channel. The error is the name of an unknown service.
    Opened { id: u64, service: Result<Service, String>, call: CallKind },
    /// The server is not the node that the client meant to reach.
    Misdirected,
}

/// The work that input has caused. It is done after the multiplexer's lock is released.
#[derive(Default)]
pub(super) struct Effects {
    pub events: Vec<Event>,
    pub receivers: Vec<Waker>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Open,
    /// The client opens no more channels, and waits for the open ones.
    Draining,
    Closed,
}

pub(super) struct Multiplexer {
    role: Role,
    phase: Phase,
    channels: BTreeMap<u64, Box<Channel>>,
    /// The channels that wait for their turn to send.
    queue: VecDeque<u64>,
    /// Encoded frames that concern the whole connection. They are sent first.
    control: Vec<u8>,
    last_id: u64,
    /// The identity that the client has sent last.
    identity: Arc<str>,
    /// Limits the number of open channels.
    pub permits: Arc<Semaphore>,
}

impl Multiplexer {
    pub fn new(role: Role) -> Self {
        Multiplexer {
            role,
            phase: Phase::Open,
            channels: BTreeMap::new(),
            queue: VecDeque::new(),
            control: Vec::new(),
            last_id: 0,
            identity: Arc::from(""),
            permits: Arc::new(Semaphore::new(MAX_CALLS as usize)),
        }
    }

    pub fn send_control(&mut self, frame: Frame<'_>) {
        frame.encode(&mut self.control);
    }

    /// Sends the client's identity if it has changed.
    pub fn identify(&mut self, identity: Arc<str>) {
        if self.identity != identity {
            self.send_control(Frame::with_text(kind::IDENTITY, 0, &identity));
            self.identity = identity;
        }
    }

    /// Opens a channel and returns its number, or `None` if the connection accepts no more channels.
    pub fn open(
        &mut self,
        permit: OwnedSemaphorePermit,
        service: Service,
        call: CallKind,
        first: SealedEnvelope,
    ) -> Option<u64> {
        if self.phase != Phase::Open {
            return None;
        }
        self.last_id += 1;
        let id = self.last_id;
        let kind = if call == CallKind::Unary { kind::CALL } else { kind::STREAM };
        self.channels.insert(id, Box::new(Channel::new(permit, Some(Frame::with_text(kind, id, service.name())))));
        self.update(id, |channel| channel.send(first, false));
        Some(id)
    }

    /// Changes a channel, and then schedules or removes it as necessary. Returns `None` if it has been removed before.
    pub fn update<T>(&mut self, id: u64, change: impl FnOnce(&mut Channel) -> T) -> Option<T> {
        let channel: &mut Channel = self.channels.get_mut(&id)?.as_mut();
        let result = change(channel);
        if channel.is_finished() {
            self.channels.remove(&id);
        } else if !channel.is_scheduled && channel.has_output() {
            channel.is_scheduled = true;
            self.queue.push_back(id);
        }
        Some(result)
    }

    /// Makes the client end the connection after its open channels.
    pub fn drain(&mut self) {
        match (self.role, self.phase) {
            (Role::Server, _) => self.send_control(Frame::empty(kind::DRAIN, 0)),
            (Role::Client, Phase::Open) => {
                self.phase = Phase::Draining;
                self.permits.close();
            }
            (Role::Client, _) => {}
        }
    }

    /// Closes all channels because the connection has ended, and returns the receivers to wake.
    pub fn fail(&mut self, reason: &str) -> Vec<Waker> {
        self.phase = Phase::Closed;
        self.permits.close();
        let reason = Interruption::Failed(reason.to_owned());
        self.channels.values_mut().filter_map(|channel| channel.close(reason.clone())).collect()
    }

    pub fn is_unused(&self) -> bool {
        self.channels.is_empty()
    }

    fn is_drained(&self) -> bool {
        self.phase == Phase::Draining && self.channels.values().all(|channel| channel.is_closed())
    }

    pub fn has_output(&self) -> bool {
        !self.queue.is_empty() || !self.control.is_empty() || self.is_drained()
    }

    /// Encodes the frames for one write.
    pub fn write_frames(&mut self, output: &mut Vec<u8>) {
        output.append(&mut self.control);
        while output.len() < BATCH_BYTES {
            let Some(id) = self.queue.pop_front() else { break };
            self.update(id, |channel| {
                channel.is_scheduled = false;
                channel.write_frames(id, output);
            });
        }
        if self.is_drained() {
            self.phase = Phase::Closed;
            Frame::empty(kind::GOODBYE, 0).encode(output);
        }
    }

    /// Handles and removes the complete frames of `input`. An error ends the connection.
    pub fn read_frames(&mut self, input: &mut Vec<u8>, effects: &mut Effects) -> io::Result<()> {
        let mut consumed = 0;
        while let Some(frame) = Frame::decode(&input[consumed..])? {
            consumed += frame.encoded_len();
            self.handle_frame(frame, effects)?;
        }
        input.drain(..consumed);
        Ok(())
    }

    fn handle_frame(&mut self, frame: Frame<'_>, effects: &mut Effects) -> io::Result<()> {
        match (frame.kind, self.role) {
            (0..=kind::MAX_ENVELOPE | kind::PART | kind::CREDIT | kind::CLOSE, _) => self.route(frame, effects)?,
            (kind::MISDIRECTED, Role::Client) => {
                effects.events.push(Event::Misdirected);
                self.route(frame, effects)?;
            }
            (kind::CALL, Role::Server) => effects.events.push(self.accept(frame, CallKind::Unary)?),
            (kind::STREAM, Role::Server) => effects.events.push(self.accept(frame, CallKind::Streaming)?),
            (kind::IDENTITY, Role::Server) => effects.events.push(Event::Identity(frame.text()?.to_owned())),
            (kind::TARGET, Role::Server) => effects.events.push(Event::Target(frame.text()?.to_owned())),
            (kind::PING, _) if self.control.is_empty() => self.send_control(Frame::empty(kind::PONG, 0)),
            (kind::PING | kind::PONG, _) => {}
            (kind::DRAIN, Role::Client) => self.drain(),
            (kind::GOODBYE, Role::Server) => return Err(io::Error::other("connection is no longer needed")),
            _ => return Err(violation("frame has an unexpected kind")),
        }
        Ok(())
    }

    /// Passes a frame to its channel. Frames may still arrive after this end has closed the channel, and are ignored.
    fn route(&mut self, frame: Frame<'_>, effects: &mut Effects) -> io::Result<()> {
        if let Some(receiver) = self.update(frame.channel, |channel| channel.handle_frame(frame)) {
            effects.receivers.extend(receiver?);
        }
        Ok(())
    }

    fn accept(&mut self, frame: Frame<'_>, call: CallKind) -> io::Result<Event> {
        let id = frame.channel;
        let name = frame.text()?;
        if id <= self.last_id {
            return Err(violation("channel number was reused"));
        }
        let permit = self.permits.clone().try_acquire_owned().map_err(|_| violation("too many channels are open"))?;
        self.last_id = id;
        self.channels.insert(id, Box::new(Channel::new(permit, None)));
        Ok(Event::Opened { id, service: Service::by_name(name).ok_or_else(|| name.to_owned()), call })
    }
}
