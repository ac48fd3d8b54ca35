//! The nondeterministic automaton of a pattern, and its construction from a syntax tree.
//!
//! Invariants:
//! - No edge of a fragment leads into its entry or out of its exit, so a fragment can run alone in either direction.
//! - A back reference is replaced by a copy of its group without constraints. The automaton therefore accepts every
//!   real match, and some false ones that dissection rejects.

use super::error::{PatternError, PatternResult};
use super::tree::{Atom, Count, Group, GroupId, Label, Piece};
use crate::stack::grow;

/// The maximum number of atoms and branches after all repetitions are expanded. It also bounds the depth of recursion.
const MAX_SIZE: usize = 100_000;

pub(super) type State = usize;

/// The part of an automaton that matches one part of a pattern.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fragment {
    pub(super) entry: State,
    pub(super) exit: State,
}

/// The direction in which the text and the edges are traversed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Direction {
    Forward,
    Backward,
}

/// A transition to another state.
#[derive(Clone, Copy, Debug)]
pub(super) struct Edge {
    pub(super) label: Label,
    pub(super) target: State,
}

/// The edges of all states in one direction.
#[derive(Debug)]
struct Adjacency {
    /// For each state, the index of its first edge. A last entry holds the number of edges.
    offsets: Vec<usize>,
    edges: Vec<Edge>,
}

impl Adjacency {
    fn new(state_count: usize, mut edges: Vec<(State, Edge)>) -> Self {
        edges.sort_by_key(|&(source, _)| source);
        let offsets = (0..=state_count).map(|state| edges.partition_point(|&(source, _)| source < state)).collect();
        Adjacency { offsets, edges: edges.into_iter().map(|(_, edge)| edge).collect() }
    }
}

/// A finished automaton.
#[derive(Debug)]
pub(super) struct Nfa {
    forward: Adjacency,
    backward: Adjacency,
}

impl Nfa {
    pub(super) fn state_count(&self) -> usize {
        self.forward.offsets.len() - 1
    }

    pub(super) fn edge_count(&self) -> usize {
        self.forward.edges.len()
    }

    /// Returns the edges that leave a state in the given direction.
    pub(super) fn edges(&self, state: State, direction: Direction) -> &[Edge] {
        let adjacency = if direction == Direction::Forward { &self.forward } else { &self.backward };
        &adjacency.edges[adjacency.offsets[state]..adjacency.offsets[state + 1]]
    }
}

/// Builds an automaton. Each method that takes a fragment connects its entry to its exit.
pub(super) struct NfaBuilder<'a> {
    groups: &'a [Group],
    edges: Vec<(State, Edge)>,
    state_count: usize,
    size: usize,
    /// True while a group is copied for a back reference.
    in_reference: bool,
}

impl<'a> NfaBuilder<'a> {
    pub(super) fn new(groups: &'a [Group]) -> Self {
        NfaBuilder { groups, edges: Vec::new(), state_count: 0, size: 0, in_reference: false }
    }

    pub(super) fn finish(self) -> Nfa {
        let reversed =
            self.edges.iter().map(|&(source, edge)| (edge.target, Edge { target: source, ..edge })).collect();
        Nfa {
            backward: Adjacency::new(self.state_count, reversed),
            forward: Adjacency::new(self.state_count, self.edges),
        }
    }

    fn new_state(&mut self) -> State {
        self.state_count += 1;
        self.state_count - 1
    }

    /// Returns two states without edges.
    pub(super) fn new_fragment(&mut self) -> Fragment {
        Fragment { entry: self.new_state(), exit: self.new_state() }
    }

    /// Returns a new fragment that is reached from the entry of `outer` and leads to its exit.
    pub(super) fn nested_fragment(&mut self, outer: Fragment) -> Fragment {
        let inner = self.new_fragment();
        self.connect(outer.entry, Label::Empty, inner.entry);
        self.connect(inner.exit, Label::Empty, outer.exit);
        inner
    }

    /// Divides a fragment into `count` consecutive ones.
    pub(super) fn divide(&mut self, whole: Fragment, count: usize) -> Vec<Fragment> {
        if count == 0 {
            self.connect(whole.entry, Label::Empty, whole.exit);
        }
        let mut parts = Vec::with_capacity(count);
        let mut entry = whole.entry;
        for number in 1..=count {
            let exit = if number == count { whole.exit } else { self.new_state() };
            parts.push(Fragment { entry, exit });
            entry = exit;
        }
        parts
    }

    pub(super) fn group(&mut self, group: GroupId, fragment: Fragment) -> PatternResult<()> {
        let groups = self.groups;
        grow(|| groups[group].branches.iter().try_for_each(|branch| self.sequence(branch, fragment)))
    }

    pub(super) fn sequence(&mut self, pieces: &[Piece], fragment: Fragment) -> PatternResult<()> {
        self.count_element()?;
        for (piece, part) in pieces.iter().zip(self.divide(fragment, pieces.len())) {
            self.repetition(piece.atom, piece.count, part)?;
        }
        Ok(())
    }

    /// Adds one copy of the atom for each repetition. Without a maximum, the last copy is a loop.
    pub(super) fn repetition(&mut self, atom: Atom, count: Count, fragment: Fragment) -> PatternResult<()> {
        let copies = count.max.unwrap_or(count.min.max(1));
        for (index, mut part) in self.divide(fragment, copies).into_iter().enumerate() {
            if index >= count.min {
                self.connect(part.entry, Label::Empty, fragment.exit);
            }
            if count.max.is_none() && index + 1 == copies {
                part = self.nested_fragment(part);
                self.connect(part.exit, Label::Empty, part.entry);
            }
            self.atom(atom, part)?;
        }
        Ok(())
    }

    fn atom(&mut self, atom: Atom, fragment: Fragment) -> PatternResult<()> {
        self.count_element()?;
        match atom {
            Atom::Label(Label::Assertion(_)) if self.in_reference => {
                self.connect(fragment.entry, Label::Empty, fragment.exit)
            }
            Atom::Label(label) => self.connect(fragment.entry, label, fragment.exit),
            Atom::Group(group) => self.group(group, fragment)?,
            Atom::Reference { group, .. } => {
                let outer = std::mem::replace(&mut self.in_reference, true);
                self.group(group, fragment)?;
                self.in_reference = outer;
            }
        }
        Ok(())
    }

    fn connect(&mut self, source: State, label: Label, target: State) {
        self.edges.push((source, Edge { label, target }));
    }

    fn count_element(&mut self) -> PatternResult<()> {
        self.size += 1;
        if self.size > MAX_SIZE { Err(PatternError::TooComplex) } else { Ok(()) }
    }
}
