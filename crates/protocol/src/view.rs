//! The membership view of a term (Birman, Joseph, 1987): the set of nodes that run transactions in it.
//!
//! One node manages the view. A joining node may start once all current members have acknowledged a view that includes
//! it. A node that sends no heartbeats is considered lost. It stays in the view until it is fenced and its lease has
//! ended. All members then stop accepting its messages, and only after that are its resources released.
//!
//! Another member can take the view over. It replaces the previous manager once every node has acknowledged its first
//! view or has been fenced.
//!
//! Invariants:
//! - Every active node is in the view of all other active nodes, so that each can be queried for its work in progress.
//!   Tests: `new_incarnation_is_admitted_after_old_one_is_removed`,
//!   `takeover_waits_until_every_node_follows_or_is_fenced`.
//! - A lost node's resources are not reassigned until no member accepts its messages.
//!   Test: `removal_waits_for_newly_admitted_node_to_acknowledge`.

use crate::gid::Incarnation;
use crate::time::Time;
use atoll_model::probes;
use std::collections::BTreeMap;
use std::time::Duration;

/// Lease timing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Options {
    /// The time for which a node may be silent. A lease that the manager grants for a heartbeat must not be longer.
    pub lease: Duration,
    /// Extra time that the manager waits, to allow for differing clock rates.
    pub margin: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Options { lease: Duration::from_secs(1), margin: Duration::from_millis(50) }
    }
}

/// An event for the view manager. Each incarnation of a node has a greater number than the earlier ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Input {
    /// A node requests to join. This implies that its earlier incarnations have stopped.
    Join(Incarnation),
    /// A heartbeat was received and is being acknowledged.
    Heartbeat(Incarnation),
    /// The node acknowledged this version of the view.
    Acknowledged(Incarnation, u64),
    /// The node leaves, has stopped, or must be removed.
    Left(Incarnation),
    /// The [`Effect::Fence`] of this node is complete.
    Fenced(Incarnation),
    /// Time has passed.
    Tick,
}

/// An action that the driver must execute.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Send the current [view](ViewManager::view) to all its members.
    Broadcast,
    /// Send the view to the joining node, which may then start. No other node joins or is removed until this node
    /// acknowledges the view, because until then it may still accept messages from departed nodes.
    Admit(Incarnation),
    /// Durably ensure that no more commit decisions are recorded on behalf of the node, and end its lease.
    Fence(Incarnation),
    /// Clean up after the node. All members have acknowledged its removal.
    Removed(Incarnation),
    /// No node follows a previous manager any more.
    TookOver,
}

/// The state machine that manages the view.
#[derive(Debug)]
pub struct ViewManager {
    options: Options,
    /// The node that manages the view.
    me: Incarnation,
    version: u64,
    /// The latest view version that the managing node itself has acknowledged. Its own reads use this version.
    own_acked_version: u64,
    is_taking_over: bool,
    nodes: BTreeMap<Incarnation, Node>,
}

#[derive(Debug)]
struct Node {
    state: State,
    last_heartbeat: Time,
    acked_version: u64,
}

/// A node's membership state, with the first view version that reflects it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    Joining(u64),
    Member,
    Lost,
    Removing(u64),
}

impl ViewManager {
    /// Creates a view that contains only the managing node.
    pub fn new(options: Options, me: Incarnation) -> ViewManager {
        ViewManager { options, me, version: 1, own_acked_version: 1, is_taking_over: false, nodes: BTreeMap::new() }
    }

    /// Takes over the view of another manager. Each other member comes with the time from which its silence counts.
    pub fn take_over(options: Options, me: Incarnation, others: impl Iterator<Item = (Incarnation, Time)>) -> Self {
        let member = |last_heartbeat| Node { state: State::Member, last_heartbeat, acked_version: 0 };
        let nodes = others.map(|(incarnation, since)| (incarnation, member(since))).collect();
        ViewManager { options, me, version: 1, own_acked_version: 0, is_taking_over: true, nodes }
    }

    /// Returns the view's version and the nodes that are not fenced, starting with the managing node.
    pub fn view(&self) -> (u64, Vec<Incarnation>) {
        let others = self.nodes.iter().filter(|(_, node)| !matches!(node.state, State::Removing(_)));
        (self.version, std::iter::once(self.me).chain(others.map(|(incarnation, _)| *incarnation)).collect())
    }

    /// Processes one input and returns the resulting effects.
    pub fn step(&mut self, now: Time, input: Input) -> Vec<Effect> {
        let mut out = vec![];
        match input {
            Input::Join(incarnation) => {
                let earlier =
                    self.nodes.keys().filter(|existing| existing.node == incarnation.node && **existing != incarnation);
                for earlier in earlier.copied().collect::<Vec<_>>() {
                    probes::rare("view: a node has joined before its last incarnation was removed");
                    self.mark_lost(earlier, &mut out);
                }
                self.version += 1;
                let joining = Node { state: State::Joining(self.version), last_heartbeat: now, acked_version: 0 };
                self.nodes.entry(incarnation).or_insert(joining);
                out.push(Effect::Broadcast);
            }
            Input::Heartbeat(incarnation) => {
                if let Some(node) = self.nodes.get_mut(&incarnation) {
                    node.last_heartbeat = now;
                }
            }
            Input::Acknowledged(incarnation, version) => {
                if incarnation == self.me {
                    self.own_acked_version = self.own_acked_version.max(version);
                } else if let Some(node) = self.nodes.get_mut(&incarnation) {
                    node.acked_version = node.acked_version.max(version);
                }
            }
            Input::Left(incarnation) => self.mark_lost(incarnation, &mut out),
            Input::Fenced(incarnation) => {
                if let Some(node) = self.nodes.get_mut(&incarnation).filter(|node| node.state == State::Lost) {
                    self.version += 1;
                    node.state = State::Removing(self.version);
                    out.push(Effect::Broadcast);
                }
            }
            Input::Tick => {}
        }
        let expired = self
            .nodes
            .iter()
            .filter(|(_, node)| node.is_expired(self.options, now))
            .map(|(incarnation, _)| *incarnation);
        for incarnation in expired.collect::<Vec<_>>() {
            probes::rare("view: a member was silent for too long");
            self.mark_lost(incarnation, &mut out);
        }
        self.complete_acknowledged_changes(&mut out);
        out
    }

    /// Returns the latest time at which the driver must send [`Input::Tick`].
    pub fn wake_at(&self) -> Option<Time> {
        let is_in_view = |node: &&Node| matches!(node.state, State::Joining(_) | State::Member);
        self.nodes.values().filter(is_in_view).map(|node| node.lost_at(self.options)).min()
    }

    /// Returns true if the node is in the view and is not lost.
    pub fn includes(&self, incarnation: Incarnation) -> bool {
        let includes = |node: &Node| matches!(node.state, State::Joining(_) | State::Member);
        incarnation == self.me || self.nodes.get(&incarnation).is_some_and(includes)
    }

    fn mark_lost(&mut self, incarnation: Incarnation, out: &mut Vec<Effect>) {
        if let Some(node) = self.nodes.get_mut(&incarnation)
            && matches!(node.state, State::Joining(_) | State::Member)
        {
            node.state = State::Lost;
            out.push(Effect::Fence(incarnation));
        }
    }

    /// Completes each join and removal that all members have acknowledged.
    fn complete_acknowledged_changes(&mut self, out: &mut Vec<Effect>) {
        loop {
            // A lost node may act until it is fenced.
            let is_member = |node: &&Node| matches!(node.state, State::Member | State::Lost);
            let min_acked_version = self
                .nodes
                .values()
                .filter(is_member)
                .map(|node| node.acked_version)
                .fold(self.own_acked_version, u64::min);
            if min_acked_version > 0 && std::mem::take(&mut self.is_taking_over) {
                out.push(Effect::TookOver);
            }
            // Process a node's incarnations in order. A later one is cleaned up only when no earlier one can still
            // record decisions.
            let is_next = |incarnation: &Incarnation| {
                !self.nodes.keys().any(|other| other.node == incarnation.node && other < incarnation)
            };
            let ready = self.nodes.iter().find(|(incarnation, node)| match node.state {
                State::Joining(since) | State::Removing(since) => since <= min_acked_version && is_next(incarnation),
                State::Member | State::Lost => false,
            });
            let Some(incarnation) = ready.map(|(incarnation, _)| *incarnation) else { return };
            match self.nodes.get_mut(&incarnation) {
                Some(node) if matches!(node.state, State::Joining(_)) => {
                    node.state = State::Member;
                    out.push(Effect::Admit(incarnation));
                }
                _ => {
                    self.nodes.remove(&incarnation);
                    out.push(Effect::Removed(incarnation));
                }
            }
        }
    }
}

impl Node {
    fn lost_at(&self, options: Options) -> Time {
        self.last_heartbeat + options.lease + options.margin
    }

    fn is_expired(&self, options: Options, now: Time) -> bool {
        matches!(self.state, State::Joining(_) | State::Member) && self.lost_at(options) <= now
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::NodeId;

    const fn incarnation(node: u16, number: u32) -> Incarnation {
        Incarnation { node: NodeId(node), number }
    }

    const A: Incarnation = incarnation(1, 1);
    const B: Incarnation = incarnation(2, 2);
    const C: Incarnation = incarnation(3, 3);

    fn three_node_view(now: Time) -> ViewManager {
        let mut view = ViewManager::new(Options::default(), A);
        assert_eq!(view.step(now, Input::Join(B)), [Effect::Broadcast], "the managing node A must acknowledge too");
        assert_eq!(view.step(now, Input::Acknowledged(A, 2)), [Effect::Admit(B)]);
        assert_eq!(view.step(now, Input::Join(C)), [Effect::Broadcast], "B must acknowledge first");
        assert_eq!(view.step(now, Input::Acknowledged(A, 3)), []);
        assert_eq!(view.step(now, Input::Acknowledged(B, 2)), []);
        assert_eq!(view.step(now, Input::Acknowledged(B, 3)), [Effect::Admit(C)]);
        assert_eq!(view.step(now, Input::Acknowledged(C, 3)), []);
        view
    }

    #[test]
    fn lost_node_is_fenced_and_then_removed() {
        let mut view = three_node_view(Time(0));
        assert_eq!(view.step(Time(900), Input::Heartbeat(C)), []);
        assert_eq!(view.wake_at(), Some(Time(1050)));
        assert_eq!(view.step(Time(1050), Input::Tick), [Effect::Fence(B)]);
        assert_eq!(view.view(), (3, vec![A, B, C]), "B may still have a lease");
        assert_eq!(view.step(Time(1060), Input::Fenced(B)), [Effect::Broadcast]);
        assert_eq!(view.step(Time(1060), Input::Acknowledged(A, 4)), []);
        assert_eq!(view.step(Time(1070), Input::Acknowledged(C, 4)), [Effect::Removed(B)]);
        assert!(!view.includes(B) && view.includes(C));
    }

    #[test]
    fn new_incarnation_is_admitted_after_old_one_is_removed() {
        let mut view = three_node_view(Time(0));
        let restarted = incarnation(2, 4);
        assert_eq!(view.step(Time(10), Input::Join(restarted)), [Effect::Fence(B), Effect::Broadcast]);
        assert_eq!(view.step(Time(20), Input::Acknowledged(C, 4)), []);
        assert_eq!(view.step(Time(30), Input::Fenced(B)), [Effect::Broadcast]);
        assert_eq!(view.step(Time(30), Input::Acknowledged(A, 5)), []);
        assert_eq!(view.step(Time(40), Input::Acknowledged(C, 5)), [Effect::Removed(B), Effect::Admit(restarted)]);
        assert_eq!(view.view(), (5, vec![A, restarted, C]));
    }

    #[test]
    fn removal_waits_for_newly_admitted_node_to_acknowledge() {
        let mut view = three_node_view(Time(0));
        let restarted = incarnation(3, 4);
        assert_eq!(view.step(Time(10), Input::Join(restarted)), [Effect::Fence(C), Effect::Broadcast]);
        assert_eq!(view.step(Time(20), Input::Fenced(C)), [Effect::Broadcast]);
        assert_eq!(view.step(Time(30), Input::Acknowledged(B, 5)), []);
        assert_eq!(view.step(Time(30), Input::Left(B)), [Effect::Fence(B)]);
        assert_eq!(view.step(Time(40), Input::Acknowledged(A, 5)), [Effect::Removed(C), Effect::Admit(restarted)]);
        assert_eq!(view.step(Time(50), Input::Fenced(B)), [Effect::Broadcast]);
        assert_eq!(view.step(Time(60), Input::Acknowledged(A, 6)), [], "the new node may still accept messages from B");
        assert_eq!(view.step(Time(70), Input::Acknowledged(restarted, 6)), [Effect::Removed(B)]);
    }

    #[test]
    fn nodes_lost_together_are_removed_once_both_are_fenced() {
        let mut view = three_node_view(Time(0));
        assert_eq!(view.step(Time(1050), Input::Tick), [Effect::Fence(B), Effect::Fence(C)]);
        assert_eq!(view.step(Time(1060), Input::Fenced(B)), [Effect::Broadcast]);
        assert_eq!(view.step(Time(1060), Input::Acknowledged(A, 4)), []);
        assert_eq!(view.step(Time(1070), Input::Fenced(C)), [Effect::Broadcast, Effect::Removed(B)]);
        assert_eq!(view.step(Time(1070), Input::Acknowledged(A, 5)), [Effect::Removed(C)]);
    }

    #[test]
    fn takeover_waits_until_every_node_follows_or_is_fenced() {
        let inputs = [Input::Acknowledged(B, 1), Input::Acknowledged(C, 1), Input::Fenced(A)];
        for last in inputs {
            let mut view = ViewManager::take_over(Options::default(), B, [(A, Time(0)), (C, Time(500))].into_iter());
            assert_eq!(view.step(Time(1050), Input::Tick), [Effect::Fence(A)]);
            for input in inputs.into_iter().filter(|input| *input != last) {
                assert!(!view.step(Time(1060), input).contains(&Effect::TookOver), "{last:?} is missing");
            }
            assert!(view.step(Time(1070), last).contains(&Effect::TookOver));
            assert_eq!((view.step(Time(1080), Input::Tick), view.view()), (vec![], (2, vec![B, C])));
        }
    }

    #[test]
    fn removes_incarnations_of_a_node_in_order() {
        let mut view = three_node_view(Time(0));
        let restarted = incarnation(2, 4);
        assert_eq!(view.step(Time(10), Input::Join(restarted)), [Effect::Fence(B), Effect::Broadcast]);
        assert_eq!(view.step(Time(20), Input::Left(restarted)), [Effect::Fence(restarted)]);
        assert_eq!(view.step(Time(30), Input::Fenced(restarted)), [Effect::Broadcast]);
        assert_eq!(view.step(Time(40), Input::Acknowledged(A, 5)), []);
        assert_eq!(view.step(Time(50), Input::Acknowledged(C, 5)), [], "B may still record decisions");
        assert_eq!(view.step(Time(60), Input::Fenced(B)), [Effect::Broadcast]);
        assert_eq!(view.step(Time(70), Input::Acknowledged(A, 6)), []);
        assert_eq!(view.step(Time(80), Input::Acknowledged(C, 6)), [Effect::Removed(B), Effect::Removed(restarted)]);
    }
}
