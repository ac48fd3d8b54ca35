//! The coordinator's memory: the view, the locks and the members' connections.
//!
//! Invariant: messages to a member are queued in the order in which they were generated.

use crate::cluster::term::Starvation;
use crate::cluster::term::record::MemberRecord;
use crate::cluster::term::wire::{CoordinatorMessage, Resource, Resumption};
use atoll_protocol::locks::{LockNotification, LockServer, Mode};
use atoll_protocol::view::{Effect, Input, ViewManager};
use atoll_protocol::{Incarnation, Time};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::time::Instant;

/// Maximum interval between two ticks of the view manager.
const TICK_INTERVAL: Duration = Duration::from_millis(300);

/// The queue of a member's stream: a few messages for each lock and each view change.
pub(super) type Queue = UnboundedReceiver<CoordinatorMessage>;

pub(super) struct CoordinatorState {
    pub(super) view: ViewManager,
    pub(super) locks: LockServer<Resource>,
    /// The members, including failed ones until their locks are released.
    pub(super) members: BTreeMap<Incarnation, Member>,
    /// True once no node follows an earlier coordinator of the term.
    pub(super) has_taken_over: bool,
    /// The time for which this process has run. Its own pauses do not count as the silence of other nodes.
    running_time: Duration,
    last_step_at: Instant,
    starvation: Arc<Starvation>,
}

pub(super) struct Member {
    writer: u64,
    pub(super) phase: Phase,
    /// The number of the latest stream, or `None` if the member's locks are unknown because it has not connected.
    pub(super) attempt: Option<u64>,
    sender: Option<UnboundedSender<CoordinatorMessage>>,
    pub(super) is_leaving: bool,
    /// True if the member has given up its lease.
    pub(super) has_left: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Phase {
    Joining,
    Active,
    /// The member is being fenced.
    Lost,
    /// No other member accepts its messages.
    Removed,
    /// All reachable sites reject it, and its prepared transactions are being resolved.
    Recovering,
}

impl Member {
    /// Queues a message. It is lost if the member is not connected.
    pub(super) fn send(&self, message: CoordinatorMessage) {
        if let Some(sender) = &self.sender {
            let _ = sender.send(message);
        }
    }

    /// Replaces the member's stream.
    pub(super) fn connect(&mut self, attempt: u64) -> Queue {
        let (sender, queue) = mpsc::unbounded_channel();
        (self.attempt, self.sender) = (Some(attempt), Some(sender));
        queue
    }
}

impl CoordinatorState {
    /// Creates the state at `now` on the view manager's clock. No lock above `lock_limit` is granted for now.
    pub(super) fn new(view: ViewManager, now: Duration, lock_limit: Option<Mode>, starvation: Arc<Starvation>) -> Self {
        CoordinatorState {
            view,
            locks: LockServer::with_limit(lock_limit),
            members: BTreeMap::new(),
            has_taken_over: false,
            running_time: now,
            last_step_at: Instant::now(),
            starvation,
        }
    }

    pub(super) fn add(&mut self, incarnation: Incarnation, writer: u64, phase: Phase) -> &mut Member {
        let member = Member { writer, phase, attempt: None, sender: None, is_leaving: false, has_left: false };
        self.members.entry(incarnation).or_insert(member)
    }

    /// Returns true if the member has reached `phase`, or is no longer listed.
    pub(super) fn has_reached(&self, incarnation: Incarnation, phase: Phase) -> bool {
        self.members.get(&incarnation).is_none_or(|member| member.phase >= phase)
    }

    /// Returns the members whose locks are unknown.
    pub(super) fn absent_members(&self) -> impl Iterator<Item = &Member> {
        self.members.values().filter(|member| member.attempt.is_none())
    }

    /// Accepts a new stream from an active member, unless it already has a later one.
    pub(super) fn resume(&mut self, resumption: Resumption) -> Option<Queue> {
        let Resumption { member: incarnation, attempt, locks: report, .. } = resumption;
        let member = self.members.get_mut(&incarnation)?;
        if member.phase != Phase::Active || member.attempt >= Some(attempt) {
            return None;
        }
        let queue = member.connect(attempt);
        self.send_view(Some(incarnation));
        self.update_locks(|locks| locks.restore(incarnation, report));
        Some(queue)
    }

    pub(super) fn update_locks(
        &mut self,
        change: impl FnOnce(&mut LockServer<Resource>) -> Vec<(Incarnation, LockNotification<Resource>)>,
    ) {
        for (incarnation, notification) in change(&mut self.locks) {
            if let Some(member) = self.members.get(&incarnation) {
                member.send(CoordinatorMessage::Lock(notification));
            }
        }
    }

    /// Sends the view to one active member, or to all.
    pub(super) fn send_view(&self, recipient: Option<Incarnation>) {
        let (version, view) = self.view.view();
        let mut leaving = view.clone();
        leaving.retain(|incarnation| self.members.get(incarnation).is_some_and(|member| member.is_leaving));
        for (incarnation, member) in &self.members {
            if member.phase == Phase::Active && recipient.is_none_or(|recipient| recipient == *incarnation) {
                member.send(CoordinatorMessage::View(version, view.clone()));
                if !leaving.is_empty() {
                    member.send(CoordinatorMessage::Leaving(leaving.clone()));
                }
            }
        }
    }

    fn now(&mut self) -> Time {
        let previous = std::mem::replace(&mut self.last_step_at, Instant::now());
        self.running_time += self.starvation.discount((self.last_step_at - previous).min(TICK_INTERVAL));
        Time(0) + self.running_time
    }

    pub(super) fn time_to_next_tick(&mut self) -> Duration {
        let now = self.now();
        self.view.wake_at().map_or(TICK_INTERVAL, |due| due.since(now).min(TICK_INTERVAL))
    }

    /// Feeds an input to the view manager. Returns the members that must be fenced.
    pub(super) fn step(&mut self, input: Input) -> Vec<MemberRecord> {
        let now = self.now();
        let mut lost = vec![];
        for effect in self.view.step(now, input) {
            match effect {
                Effect::Broadcast => self.send_view(None),
                Effect::Admit(incarnation) => {
                    tracing::info!(node = %incarnation.node, run = incarnation.number, "node entered the term");
                    self.advance(incarnation, Phase::Active);
                    if let Some(member) = self.members.get(&incarnation) {
                        member.send(CoordinatorMessage::Admitted(incarnation));
                    }
                    self.send_view(Some(incarnation));
                }
                Effect::Fence(incarnation) => {
                    tracing::info!(node = %incarnation.node, run = incarnation.number, ?input, "node left the term");
                    self.advance(incarnation, Phase::Lost);
                    let member = self.members.get(&incarnation);
                    lost.extend(member.map(|member| MemberRecord {
                        incarnation,
                        writer: member.writer,
                        is_lost: true,
                    }));
                }
                Effect::Removed(incarnation) => self.advance(incarnation, Phase::Removed),
                Effect::TookOver => self.has_taken_over = true,
            }
        }
        lost
    }

    pub(super) fn advance(&mut self, incarnation: Incarnation, phase: Phase) {
        self.members.entry(incarnation).and_modify(|member| member.phase = phase);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::NodeId;
    use atoll_protocol::view::Options;

    #[test]
    fn rejects_delayed_reports_and_those_of_lost_members() {
        let [me, member] = [1, 2].map(|node| Incarnation { node: NodeId(node), number: u32::from(node) });
        let view = ViewManager::take_over(Options::default(), me, std::iter::once((member, Time(0))));
        let mut state = CoordinatorState::new(view, Duration::ZERO, None, Arc::default());
        state.add(member, 9, Phase::Active);
        let report = |attempt, mode| Resumption {
            member,
            coordinator_epoch: 2,
            attempt,
            locks: vec![(Resource::Backup, mode, 0)],
        };
        assert!(state.resume(report(2, Some(Mode::Exclusive))).is_some());
        assert!(state.resume(report(1, None)).is_none());
        assert_eq!(state.step(Input::Left(member)).len(), 1);
        assert!(state.resume(report(3, None)).is_none());
        assert_eq!(state.locks.holders(Resource::Backup), [(member, Mode::Exclusive)]);
    }
}
