//! The interface of a simulated process.

use crate::Disk;
use atoll_model::NodeId;
use atoll_protocol::{Incarnation, Time};
use std::fmt::Display;

/// A simulated process, consisting of state machines and a thin driver.
///
/// All input arrives through [`start`](Process::start) and [`step`](Process::step). All output is returned as effects,
/// which are executed in order. The process has no clock other than `now`, which is its node's local time, and no
/// randomness other than its seed.
pub trait Process: Sized {
    /// The configuration passed at every start. It survives crashes.
    type Settings;
    /// The messages that processes exchange.
    type Message: Clone + Display;
    /// A request from a local client.
    type Command: Display;
    /// An observable output, for the test to check.
    type Report: Display;

    /// Starts the process from the contents of its disk.
    fn start(boot: Boot<'_, Self::Settings>) -> (Self, Vec<EffectOf<Self>>);

    /// Handles an event and returns the resulting effects.
    fn step(&mut self, now: Time, event: EventOf<Self>) -> Vec<EffectOf<Self>>;

    /// Returns the time at which [`Event::Alarm`] is due.
    fn wake_at(&self) -> Option<Time>;
}

/// The effects of a process.
pub type EffectOf<P> = Effect<<P as Process>::Message, <P as Process>::Report>;

/// The events of a process.
pub type EventOf<P> = Event<<P as Process>::Message, <P as Process>::Command>;

/// The environment of a process at startup.
#[derive(Debug)]
pub struct Boot<'a, S> {
    /// The node's local time.
    pub now: Time,
    /// The node's incarnation, which is never reused.
    pub incarnation: Incarnation,
    /// The settings.
    pub settings: &'a S,
    /// The node's disk.
    pub disk: &'a Disk,
    /// The random seed for this incarnation.
    pub seed: u64,
}

/// An input to a process.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event<M, C> {
    /// A message arrived from the given node.
    Message(NodeId, M),
    /// A message that this process sent was not delivered, because the destination is down and refused the connection.
    /// Not every such failure is reported.
    Refused(NodeId, M),
    /// A local client sent a command.
    Command(C),
    /// The sync with this number completed. All writes made before it was requested are durable.
    Synced(u64),
    /// The sync with this number failed, so the writes may or may not be durable.
    SyncFailed(u64),
    /// The requested wake-up time has been reached.
    Alarm,
}

/// An action that a process requests.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect<M, R> {
    /// Send a message. It may be delayed, duplicated or lost.
    Send(NodeId, M),
    /// Write a record under a name, replacing the previous one.
    Write(String, Vec<u8>),
    /// Make all writes so far durable. The process later receives [`Event::Synced`] or [`Event::SyncFailed`] with the
    /// same number.
    Sync(u64),
    /// Report an observable output to the test.
    Report(R),
}
