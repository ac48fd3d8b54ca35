//! The membership view of a term (Birman, Joseph, 1987): the set of nodes that run transactions in it.
//!
//! One node manages the view. A joining node may start once all current members have acknowledged a view that includes
//! it. A node that sends no heartbeats is considered lost once its lease must have expired. It is then fenced, and all
//! members are notified so that they stop accepting its messages. Only after that are its resources released.
//!
//! Invariants: every active node is in the view of all other active nodes, so that each can be queried for its work in
//! progress. A lost node's resources are not reassigned until no member accepts its messages.

use crate::gid::Incarnation;
use crate::time::Time;
use std::collections::BTreeMap;
use std::time::Duration;

/// Lease timing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Options {
    /// The time for which a node may act after sending a heartbeat that was acknowledged.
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
    /// The node finished all its work and leaves.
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
    /// Durably ensure that no more commit decisions are recorded on behalf of the node.
    Fence(Incarnation),
    /// Clean up after the node. All members have acknowledged its removal.
    Removed(Incarnation),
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
        ViewManager { options, me, version: 1, own_acked_version: 1, nodes: BTreeMap::new() }
    }

    /// Returns the view's version and its current and joining members, starting with the managing node.
    pub fn view(&self) -> (u64, Vec<Incarnation>) {
        let others = self.nodes.iter().filter(|(_, node)| matches!(node.state, State::Joining(_) | State::Member));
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

    /// Returns true if the node is in the view.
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
            // Lost nodes no longer act, so their acknowledgements are not needed.
            let is_member = |node: &&Node| node.state == State::Member;
            let min_acked_version = self
                .nodes
                .values()
                .filter(is_member)
                .map(|node| node.acked_version)
                .fold(self.own_acked_version, u64::min);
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
        assert_eq!(view.view(), (3, vec![A, C]));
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
        assert_eq!(view.step(Time(30), Input::Left(B)), [Effect::Fence(B)]);
        assert_eq!(view.step(Time(40), Input::Acknowledged(A, 5)), [Effect::Removed(C), Effect::Admit(restarted)]);
        assert_eq!(view.step(Time(50), Input::Fenced(B)), [Effect::Broadcast]);
        assert_eq!(view.step(Time(60), Input::Acknowledged(A, 6)), [], "the new node may still accept messages from B");
        assert_eq!(view.step(Time(70), Input::Acknowledged(restarted, 6)), [Effect::Removed(B)]);
    }

    #[test]
    fn nodes_lost_together_do_not_wait_for_each_other() {
        let mut view = three_node_view(Time(0));
        assert_eq!(view.step(Time(1050), Input::Tick), [Effect::Fence(B), Effect::Fence(C)]);
        assert_eq!(view.step(Time(1060), Input::Fenced(B)), [Effect::Broadcast]);
        assert_eq!(view.step(Time(1060), Input::Acknowledged(A, 4)), [Effect::Removed(B)]);
        assert_eq!(view.step(Time(1070), Input::Fenced(C)), [Effect::Broadcast]);
        assert_eq!(view.step(Time(1070), Input::Acknowledged(A, 5)), [Effect::Removed(C)]);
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
