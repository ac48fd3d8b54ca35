//! Deliberately broken timestamp services. The history checker must detect each of them.

use crate::run;
use atoll_model::{NodeId, Result, Timestamp};
use atoll_protocol::timestamp::{Reply, Request, ServerId, SessionId, WaiterId};
use atoll_protocol::{Incarnation, Time};
use atoll_sim::timestamp::{Message, Node, Report, RequestTimestamp, Settings};
use atoll_sim::{Boot, Disk, Effect, EffectOf, Event, EventOf, FaultSchedule, Faults, Process, Rng, Run, Trace};
use std::collections::BTreeMap;
use std::num::NonZeroU16;
use std::time::Duration;

/// Maximum number of seeds until a bug must be detected.
const MAX_SEEDS: u64 = 300;

/// Runs seeds until one fails, and returns its error message.
fn first_failure<P>() -> Option<String>
where
    P: Process<Settings = Settings, Command = RequestTimestamp, Report = Report>,
{
    (0..MAX_SEEDS).find_map(|seed| {
        run::run_random::<P>(Run { seed, trace: Trace::Off }).err().map(|e| format!("seed {seed}: {e}"))
    })
}

/// Returns true if the error is a violation of uniqueness or real-time order.
fn is_violation(error: Option<String>) -> bool {
    println!("{error:?}");
    error.is_some_and(|error| error.contains("was issued before"))
}

/// Defines a process that wraps a [`Node`] and alters its startup or its effects.
macro_rules! faulty_node {
    ($(#[$doc:meta])* $name:ident, start: $start:expr, effects: $effects:expr) => {
        $(#[$doc])*
        struct $name(Node);

        impl Process for $name {
            type Settings = Settings;
            type Message = Message;
            type Command = RequestTimestamp;
            type Report = Report;

            fn start(boot: Boot<'_, Settings>) -> (Self, Vec<EffectOf<Self>>) {
                let now = boot.now;
                let (mut node, effects): (Node, _) = $start(boot);
                let effects = $effects(&mut node, now, effects);
                ($name(node), effects)
            }

            fn step(&mut self, now: Time, event: EventOf<Self>) -> Vec<EffectOf<Self>> {
                let effects = self.0.step(now, event);
                $effects(&mut self.0, now, effects)
            }

            fn wake_at(&self) -> Option<Time> {
                self.0.wake_at()
            }
        }
    };
}

type Effects = Vec<EffectOf<Node>>;

/// Passes the effects through unchanged.
fn pass_through(_: &mut Node, _: Time, effects: Effects) -> Effects {
    effects
}

/// Reports each sync as complete without executing it.
fn skip_syncs(node: &mut Node, now: Time, effects: Effects) -> Effects {
    let mut out = vec![];
    for effect in effects {
        match effect {
            Effect::Sync(number) => {
                let effects = node.step(now, Event::Synced(number));
                out.extend(skip_syncs(node, now, effects));
            }
            effect => out.push(effect),
        }
    }
    out
}

/// Requests each sync but reports it as complete immediately, so replies do not wait for the disk.
fn skip_sync_wait(node: &mut Node, now: Time, effects: Effects) -> Effects {
    let mut out = vec![];
    for effect in effects {
        if let Effect::Sync(number) = effect {
            out.push(Effect::Sync(number));
            let effects = node.step(now, Event::Synced(number));
            out.extend(skip_sync_wait(node, now, effects));
        } else {
            out.push(effect);
        }
    }
    out
}

/// Rounds the clock in each reply down to a multiple of 3, so that consecutive requests can get the same values.
fn round_replies_down(_: &mut Node, _: Time, mut effects: Effects) -> Effects {
    for effect in &mut effects {
        if let Effect::Send(_, Message::Reply(reply)) = effect {
            reply.clock -= reply.clock % 3;
        }
    }
    effects
}

fn start_with_empty_disk(boot: Boot<'_, Settings>) -> (Node, Effects) {
    Node::start(Boot { disk: &Disk::default(), ..boot })
}

fn start_with_first_incarnation(boot: Boot<'_, Settings>) -> (Node, Effects) {
    Node::start(Boot { incarnation: Incarnation { number: 1, ..boot.incarnation }, ..boot })
}

faulty_node!(
    /// A server that never syncs the upper bound of its reserved timestamps to disk.
    Unsynced, start: Node::start, effects: skip_syncs
);
faulty_node!(
    /// A server that syncs the upper bound of its reserved timestamps, but does not wait for the sync before it
    /// replies.
    RepliesBeforeSync, start: Node::start, effects: skip_sync_wait
);
faulty_node!(
    /// A server that loses the upper bound of its reserved timestamps in a crash.
    LosesLimit, start: start_with_empty_disk, effects: pass_through
);
faulty_node!(
    /// A client that reuses session IDs after a crash, so that delayed replies to old sessions are accepted as replies
    /// to new ones.
    ReusesSessionIds, start: start_with_first_incarnation, effects: pass_through
);
faulty_node!(
    /// A server that issues the same values to several sessions.
    Repeating, start: Node::start, effects: round_replies_down
);
faulty_node!(
    /// A correct implementation.
    Sound, start: Node::start, effects: pass_through
);

/// A client that uses the largest of the first `REQUIRED_REPLIES` replies, without advancing the other servers' clocks.
struct NoCatchUpClient<const REQUIRED_REPLIES: usize> {
    /// The wrapped node, which runs the server.
    node: Node,
    incarnation: Incarnation,
    settings: Settings,
    session_counter: u64,
    waiting: BTreeMap<u64, (WaiterId, BTreeMap<ServerId, u64>)>,
}

impl<const REQUIRED_REPLIES: usize> Process for NoCatchUpClient<REQUIRED_REPLIES> {
    type Settings = Settings;
    type Message = Message;
    type Command = RequestTimestamp;
    type Report = Report;

    fn start(boot: Boot<'_, Settings>) -> (Self, Vec<EffectOf<Self>>) {
        let incarnation = boot.incarnation;
        let settings = *boot.settings;
        let (node, effects) = Node::start(boot);
        (NoCatchUpClient { node, incarnation, settings, session_counter: 0, waiting: BTreeMap::new() }, effects)
    }

    fn step(&mut self, now: Time, event: EventOf<Self>) -> Vec<EffectOf<Self>> {
        match event {
            Event::Command(RequestTimestamp(waiter)) => self.start_session(waiter),
            Event::Message(_, Message::Reply(reply)) => self.on_reply(reply).into_iter().collect(),
            event => self.node.step(now, event),
        }
    }

    fn wake_at(&self) -> Option<Time> {
        self.node.wake_at()
    }
}

impl<const REQUIRED_REPLIES: usize> NoCatchUpClient<REQUIRED_REPLIES> {
    fn start_session(&mut self, waiter: WaiterId) -> Vec<EffectOf<Self>> {
        self.session_counter += 1;
        self.waiting.insert(self.session_counter, (waiter, BTreeMap::new()));
        let session = SessionId { client: self.incarnation, number: self.session_counter };
        let request = Message::Request(Request { session, above: 0, count: NonZeroU16::MIN });
        let sends = self.settings.servers.ids().map(|id| Effect::Send(NodeId(u16::from(id.0)), request));
        [Effect::Report(Report::Requested(waiter))].into_iter().chain(sends).collect()
    }

    fn on_reply(&mut self, reply: Reply) -> Option<EffectOf<Self>> {
        let number = reply.session.number;
        let (waiter, replies) = self.waiting.get_mut(&number).filter(|_| reply.session.client == self.incarnation)?;
        replies.entry(reply.server).or_insert(reply.clock);
        if replies.len() < REQUIRED_REPLIES {
            return None;
        }
        let (clock, server) = replies.iter().map(|(server, clock)| (*clock, *server)).max()?;
        let result = Report::Completed(*waiter, Ok(self.settings.servers.timestamp(server, clock)));
        self.waiting.remove(&number);
        Some(Effect::Report(result))
    }
}

/// The number of extra values that each session reserves.
const SPARE_TIMESTAMPS: u16 = 8;

/// A client whose sessions reserve spare timestamps, which is harmless. If `SHARES_WITH_LATE_WAITERS` is true, it gives
/// them to requests that arrive mid-session, which is a bug.
struct SpareSharingClient<const SHARES_WITH_LATE_WAITERS: bool> {
    node: Node,
    servers: u64,
    first_waiter: Option<WaiterId>,
    late_waiters: Vec<WaiterId>,
}

impl<const SHARES_WITH_LATE_WAITERS: bool> Process for SpareSharingClient<SHARES_WITH_LATE_WAITERS> {
    type Settings = Settings;
    type Message = Message;
    type Command = RequestTimestamp;
    type Report = Report;

    fn start(boot: Boot<'_, Settings>) -> (Self, Vec<EffectOf<Self>>) {
        let servers = boot.settings.servers.ids().count() as u64;
        let (node, effects) = Node::start(boot);
        (SpareSharingClient { node, servers, first_waiter: None, late_waiters: vec![] }, effects)
    }

    fn step(&mut self, now: Time, event: EventOf<Self>) -> Vec<EffectOf<Self>> {
        if let Event::Command(RequestTimestamp(waiter)) = &event {
            if SHARES_WITH_LATE_WAITERS
                && self.first_waiter.is_some()
                && self.late_waiters.len() < usize::from(SPARE_TIMESTAMPS)
            {
                self.late_waiters.push(*waiter);
                return vec![Effect::Report(Report::Requested(*waiter))];
            }
            self.first_waiter.get_or_insert(*waiter);
        }
        let mut out = vec![];
        for mut effect in self.node.step(now, event) {
            if let Effect::Send(_, Message::Request(request)) = &mut effect {
                request.count = request.count.saturating_add(SPARE_TIMESTAMPS);
            }
            let result = match &effect {
                Effect::Report(Report::Completed(waiter, result)) if self.first_waiter == Some(*waiter) => {
                    Some(result.clone())
                }
                _ => None,
            };
            out.push(effect);
            out.extend(result.into_iter().flat_map(|result| self.share(&result)));
        }
        out
    }

    fn wake_at(&self) -> Option<Time> {
        self.node.wake_at()
    }
}

impl<const SHARES_WITH_LATE_WAITERS: bool> SpareSharingClient<SHARES_WITH_LATE_WAITERS> {
    /// Gives the spare timestamps, which are just below the first waiter's, to the requests that arrived mid-session.
    fn share(&mut self, result: &Result<Timestamp>) -> Vec<EffectOf<Self>> {
        self.first_waiter = None;
        let below = |nth: u64| result.clone().map(|timestamp| Timestamp(timestamp.0 - nth * self.servers));
        let late_waiters = std::mem::take(&mut self.late_waiters).into_iter().zip(1..);
        late_waiters.map(|(waiter, nth)| Effect::Report(Report::Completed(waiter, below(nth)))).collect()
    }
}

#[test]
fn correct_service_passes_the_checks() {
    let error = (0..5).find_map(|seed| run::run_random::<Sound>(Run { seed, trace: Trace::Off }).err());
    assert_eq!(error, None);
    let error =
        (0..5).find_map(|seed| run::run_random::<SpareSharingClient<false>>(Run { seed, trace: Trace::Off }).err());
    assert_eq!(error, None, "extra values should be harmless");
}

#[test]
fn detects_waiters_joining_a_running_session() {
    assert!(is_violation(first_failure::<SpareSharingClient<true>>()));
}

#[test]
fn detects_server_that_never_syncs() {
    assert!(is_violation(first_failure::<Unsynced>()));
}

#[test]
fn detects_server_that_replies_before_sync() {
    // Use slow syncs and a tiny reserve (the range of timestamps that one disk write reserves), so that a server needs
    // its next range immediately but the reservation becomes durable late.
    let schedule = FaultSchedule {
        mean_interval: Duration::from_millis(20),
        min_duration: Duration::ZERO,
        max_duration: Duration::from_millis(20),
    };
    let max_sync_duration = Duration::from_millis(40);
    let faults =
        Faults { crashes: Some(schedule), min_sync_duration: max_sync_duration, max_sync_duration, ..Faults::none() };
    let error = (0..MAX_SEEDS).find_map(|seed| {
        let mut settings = run::random_settings(&mut Rng::new(seed ^ run::CONFIG_SEED_SALT));
        settings.iter_mut().for_each(|settings| settings.server_options.reserve = 2);
        run::run_with_faults::<RepliesBeforeSync>(Run { seed, trace: Trace::Off }, faults, settings).err()
    });
    assert!(is_violation(error));
}

#[test]
fn detects_server_that_loses_its_limit() {
    assert!(is_violation(first_failure::<LosesLimit>()));
}

#[test]
fn detects_server_that_issues_values_twice() {
    assert!(is_violation(first_failure::<Repeating>()));
}

#[test]
fn detects_client_that_reuses_session_ids() {
    assert!(is_violation(first_failure::<ReusesSessionIds>()));
}

#[test]
fn detects_client_that_uses_one_server() {
    assert!(is_violation(first_failure::<NoCatchUpClient<1>>()));
}

#[test]
fn detects_client_that_does_not_advance_a_majority() {
    assert!(is_violation(first_failure::<NoCatchUpClient<2>>()));
}
