//! The membership view of a term (Birman, Joseph, 1987): the set of nodes that run transactions in it.
//!
//! One node manages the view. A joining node may start once all current members have acknowledged a view that includes
//! it. A silent node is considered lost once its lease must have expired. It is then fenced, and all members are
//! notified so that they stop accepting its messages. Only after that are its resources released.
//!
//! Invariants: every active node is known to all other active nodes, so that each can be queried for its work in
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
    /// A node requests to join. Its earlier incarnations are known to have stopped.
    Enter(Incarnation),
    /// A heartbeat was received and is being acknowledged.
    Heard(Incarnation),
    /// The node acknowledged this version of the view.
    Knows(Incarnation, u64),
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
    Tell,
    /// Send the view to the node, which may then start. No other node joins or is removed until it acknowledges,
    /// because it may still accept messages from departed nodes.
    Admit(Incarnation),
    /// Durably ensure that no more decisions are recorded on behalf of the node.
    Fence(Incarnation),
    /// Clean up after the node. All members have acknowledged its removal.
    Over(Incarnation),
}

/// The state machine that manages the view.
#[derive(Debug)]
pub struct ViewManager {
    options: Options,
    /// The node that manages the view.
    me: Incarnation,
    version: u64,
    /// The version that the managing node's own reads use.
    known: u64,
    nodes: BTreeMap<Incarnation, Node>,
}

#[derive(Debug)]
struct Node {
    state: State,
    heard: Time,
    knows: u64,
}

/// A node's membership state, with the first view version that reflects it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    Enters(u64),
    Inside,
    Lost,
    Out(u64),
}

impl ViewManager {
    /// Creates a view that contains only the managing node.
    pub fn new(options: Options, me: Incarnation) -> ViewManager {
        ViewManager { options, me, version: 1, known: 1, nodes: BTreeMap::new() }
    }

    /// Returns the view's version and its current and joining members, starting with the managing node.
    pub fn view(&self) -> (u64, Vec<Incarnation>) {
        let others = self.nodes.iter().filter(|(_, node)| matches!(node.state, State::Enters(_) | State::Inside));
        (self.version, std::iter::once(self.me).chain(others.map(|(who, _)| *who)).collect())
    }

    /// Processes one input and returns the resulting effects.
    pub fn step(&mut self, now: Time, input: Input) -> Vec<Effect> {
        let mut out = vec![];
        match input {
            Input::Enter(who) => {
                let earlier = self.nodes.keys().filter(|known| known.node == who.node && **known != who);
                for earlier in earlier.copied().collect::<Vec<_>>() {
                    self.lose(earlier, &mut out);
                }
                self.version += 1;
                let entering = Node { state: State::Enters(self.version), heard: now, knows: 0 };
                self.nodes.entry(who).or_insert(entering);
                out.push(Effect::Tell);
            }
            Input::Heard(who) => {
                if let Some(node) = self.nodes.get_mut(&who) {
                    node.heard = now;
                }
            }
            Input::Knows(who, version) => {
                if who == self.me {
                    self.known = self.known.max(version);
                } else if let Some(node) = self.nodes.get_mut(&who) {
                    node.knows = node.knows.max(version);
                }
            }
            Input::Left(who) => self.lose(who, &mut out),
            Input::Fenced(who) => {
                if let Some(node) = self.nodes.get_mut(&who).filter(|node| node.state == State::Lost) {
                    self.version += 1;
                    node.state = State::Out(self.version);
                    out.push(Effect::Tell);
                }
            }
            Input::Tick => {}
        }
        let late = self.nodes.iter().filter(|(_, node)| node.is_late(self.options, now)).map(|(who, _)| *who);
        for who in late.collect::<Vec<_>>() {
            self.lose(who, &mut out);
        }
        self.proceed(&mut out);
        out
    }

    /// Returns the latest time at which the driver must send [`Input::Tick`].
    pub fn wake_at(&self) -> Option<Time> {
        let counts = |node: &&Node| matches!(node.state, State::Enters(_) | State::Inside);
        self.nodes.values().filter(counts).map(|node| node.lost_at(self.options)).min()
    }

    /// Returns true if the node is in the view.
    pub fn includes(&self, who: Incarnation) -> bool {
        let includes = |node: &Node| matches!(node.state, State::Enters(_) | State::Inside);
        who == self.me || self.nodes.get(&who).is_some_and(includes)
    }

    fn lose(&mut self, who: Incarnation, out: &mut Vec<Effect>) {
        if let Some(node) = self.nodes.get_mut(&who)
            && matches!(node.state, State::Enters(_) | State::Inside)
        {
            node.state = State::Lost;
            out.push(Effect::Fence(who));
        }
    }

    /// Completes each join and removal that all members have acknowledged.
    fn proceed(&mut self, out: &mut Vec<Effect>) {
        loop {
            // Lost nodes no longer act, so their acknowledgements are not needed.
            let inside = |node: &&Node| node.state == State::Inside;
            let known = self.nodes.values().filter(inside).map(|node| node.knows).fold(self.known, u64::min);
            // Process a node's incarnations in order. A later one is cleaned up only when no earlier one can still
            // record decisions.
            let is_next = |who: &Incarnation| !self.nodes.keys().any(|other| other.node == who.node && other < who);
            let ready = self.nodes.iter().find(|(who, node)| match node.state {
                State::Enters(since) | State::Out(since) => since <= known && is_next(who),
                State::Inside | State::Lost => false,
            });
            let Some(who) = ready.map(|(who, _)| *who) else { return };
            match self.nodes.get_mut(&who) {
                Some(node) if matches!(node.state, State::Enters(_)) => {
                    node.state = State::Inside;
                    out.push(Effect::Admit(who));
                }
                _ => {
                    self.nodes.remove(&who);
                    out.push(Effect::Over(who));
                }
            }
        }
    }
}

impl Node {
    fn lost_at(&self, options: Options) -> Time {
        self.heard + options.lease + options.margin
    }

    fn is_late(&self, options: Options, now: Time) -> bool {
        matches!(self.state, State::Enters(_) | State::Inside) && self.lost_at(options) <= now
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::NodeId;

    const fn run(node: u16, run: u32) -> Incarnation {
        Incarnation { node: NodeId(node), run }
    }

    const A: Incarnation = run(1, 1);
    const B: Incarnation = run(2, 2);
    const C: Incarnation = run(3, 3);

    fn with_both(now: Time) -> ViewManager {
        let mut view = ViewManager::new(Options::default(), A);
        assert_eq!(view.step(now, Input::Enter(B)), [Effect::Tell], "the managing node A must acknowledge too");
        assert_eq!(view.step(now, Input::Knows(A, 2)), [Effect::Admit(B)]);
        assert_eq!(view.step(now, Input::Enter(C)), [Effect::Tell], "B must acknowledge first");
        assert_eq!(view.step(now, Input::Knows(A, 3)), []);
        assert_eq!(view.step(now, Input::Knows(B, 2)), []);
        assert_eq!(view.step(now, Input::Knows(B, 3)), [Effect::Admit(C)]);
        assert_eq!(view.step(now, Input::Knows(C, 3)), []);
        view
    }

    #[test]
    fn who_is_lost_is_fenced_and_then_forgotten_by_all() {
        let mut view = with_both(Time(0));
        assert_eq!(view.step(Time(900), Input::Heard(C)), []);
        assert_eq!(view.wake_at(), Some(Time(1050)));
        assert_eq!(view.step(Time(1050), Input::Tick), [Effect::Fence(B)]);
        assert_eq!(view.view(), (3, vec![A, C]));
        assert_eq!(view.step(Time(1060), Input::Fenced(B)), [Effect::Tell]);
        assert_eq!(view.step(Time(1060), Input::Knows(A, 4)), []);
        assert_eq!(view.step(Time(1070), Input::Knows(C, 4)), [Effect::Over(B)]);
        assert!(!view.includes(B) && view.includes(C));
    }

    #[test]
    fn a_new_run_begins_when_the_old_one_is_out() {
        let mut view = with_both(Time(0));
        let again = run(2, 4);
        assert_eq!(view.step(Time(10), Input::Enter(again)), [Effect::Fence(B), Effect::Tell]);
        assert_eq!(view.step(Time(20), Input::Knows(C, 4)), []);
        assert_eq!(view.step(Time(30), Input::Fenced(B)), [Effect::Tell]);
        assert_eq!(view.step(Time(30), Input::Knows(A, 5)), []);
        assert_eq!(view.step(Time(40), Input::Knows(C, 5)), [Effect::Over(B), Effect::Admit(again)]);
        assert_eq!(view.view(), (5, vec![A, again, C]));
    }

    #[test]
    fn who_enters_takes_note_before_anything_that_others_held_is_free() {
        let mut view = with_both(Time(0));
        let again = run(3, 4);
        assert_eq!(view.step(Time(10), Input::Enter(again)), [Effect::Fence(C), Effect::Tell]);
        assert_eq!(view.step(Time(20), Input::Fenced(C)), [Effect::Tell]);
        assert_eq!(view.step(Time(30), Input::Left(B)), [Effect::Fence(B)]);
        assert_eq!(view.step(Time(40), Input::Knows(A, 5)), [Effect::Over(C), Effect::Admit(again)]);
        assert_eq!(view.step(Time(50), Input::Fenced(B)), [Effect::Tell]);
        assert_eq!(view.step(Time(60), Input::Knows(A, 6)), [], "the new node may still accept messages from B");
        assert_eq!(view.step(Time(70), Input::Knows(again, 6)), [Effect::Over(B)]);
    }

    #[test]
    fn two_that_are_lost_together_do_not_wait_for_each_other() {
        let mut view = with_both(Time(0));
        assert_eq!(view.step(Time(1050), Input::Tick), [Effect::Fence(B), Effect::Fence(C)]);
        assert_eq!(view.step(Time(1060), Input::Fenced(B)), [Effect::Tell]);
        assert_eq!(view.step(Time(1060), Input::Knows(A, 4)), [Effect::Over(B)]);
        assert_eq!(view.step(Time(1070), Input::Fenced(C)), [Effect::Tell]);
        assert_eq!(view.step(Time(1070), Input::Knows(A, 5)), [Effect::Over(C)]);
    }

    #[test]
    fn what_a_later_run_has_left_waits_for_the_earlier_one() {
        let mut view = with_both(Time(0));
        let again = run(2, 4);
        assert_eq!(view.step(Time(10), Input::Enter(again)), [Effect::Fence(B), Effect::Tell]);
        assert_eq!(view.step(Time(20), Input::Left(again)), [Effect::Fence(again)]);
        assert_eq!(view.step(Time(30), Input::Fenced(again)), [Effect::Tell]);
        assert_eq!(view.step(Time(40), Input::Knows(A, 5)), []);
        assert_eq!(view.step(Time(50), Input::Knows(C, 5)), [], "B may still decide");
        assert_eq!(view.step(Time(60), Input::Fenced(B)), [Effect::Tell]);
        assert_eq!(view.step(Time(70), Input::Knows(A, 6)), []);
        assert_eq!(view.step(Time(80), Input::Knows(C, 6)), [Effect::Over(B), Effect::Over(again)]);
    }
}
