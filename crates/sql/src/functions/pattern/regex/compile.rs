//! Compilation of a syntax tree into an automaton and a dissection tree.
//!
//! Invariant: the dissection tree has the structure of PostgreSQL's, because that structure decides what each group
//! captures. Parts without groups or back references are its leaves.

use super::Flags;
use super::charset::CharSet;
use super::error::PatternResult;
use super::nfa::{Direction, Fragment, Nfa, NfaBuilder};
use super::prefilter::Prefilter;
use super::tree::{Atom, Count, Group, GroupId, Label, Pattern, Piece, Preference, Traits};
use crate::stack::grow;

/// An index into [`Program::nodes`].
pub(super) type NodeId = usize;

/// A compiled pattern.
#[derive(Debug)]
pub(super) struct Program {
    pub(super) flags: Flags,
    pub(super) nfa: Nfa,
    pub(super) sets: Vec<CharSet>,
    /// The bodies of the lookaround constraints, each with the direction in which it runs toward the constraint.
    pub(super) lookarounds: Vec<(Fragment, Direction)>,
    pub(super) nodes: Vec<Node>,
    /// The whole pattern.
    pub(super) root: Part,
    pub(super) prefilter: Prefilter,
    pub(super) capture_count: usize,
    pub(super) has_references: bool,
}

impl Program {
    /// Returns true if an edge with this label consumes the character.
    pub(super) fn consumes(&self, label: Label, c: char) -> bool {
        match label {
            Label::Either(first, second) => u32::from(c) == first || u32::from(c) == second,
            Label::Set(index) => self.sets[index].contains(c),
            Label::Empty | Label::Assertion(_) => false,
        }
    }
}

/// A part of the pattern, with the means to find its matches and to dissect them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Part {
    pub(super) fragment: Fragment,
    pub(super) preference: Preference,
    pub(super) node: NodeId,
    /// The number of characters in every match, if that is known.
    pub(super) width: Option<usize>,
}

/// A rule for dividing the match of a part.
#[derive(Debug)]
pub(super) enum Node {
    Leaf,
    Capture {
        number: usize,
        inner: NodeId,
    },
    /// Earlier parts choose their ends first.
    Sequence(Vec<Part>),
    /// The first branch that fits is chosen.
    Alternation(Vec<Part>),
    Iteration(Iteration),
    Reference {
        number: usize,
        count: Count,
    },
}

/// A repeated group. Earlier repetitions choose their ends first, and the last one sets the captures.
#[derive(Debug)]
pub(super) struct Iteration {
    pub(super) body: Part,
    pub(super) count: Count,
    pub(super) has_references: bool,
}

/// Compiles a parsed pattern.
pub(super) fn compile(pattern: Pattern) -> PatternResult<Program> {
    let mut compiler = Compiler { groups: &pattern.groups, nfa: NfaBuilder::new(&pattern.groups), nodes: Vec::new() };
    let fragment = compiler.nfa.new_fragment();
    let root = compiler.group(pattern.root, fragment)?;
    let mut lookarounds = Vec::new();
    for lookaround in &pattern.lookarounds {
        let body = compiler.nfa.new_fragment();
        compiler.nfa.group(lookaround.body, body)?;
        lookarounds.push((body, if lookaround.behind { Direction::Forward } else { Direction::Backward }));
    }
    let nfa = compiler.nfa.finish();
    Ok(Program {
        flags: pattern.flags,
        prefilter: Prefilter::new(&pattern, &nfa, fragment),
        nfa,
        lookarounds,
        nodes: compiler.nodes,
        root,
        capture_count: pattern.capture_count,
        has_references: pattern.groups[pattern.root].traits.references,
        sets: pattern.sets,
    })
}

struct Compiler<'a> {
    groups: &'a [Group],
    nfa: NfaBuilder<'a>,
    nodes: Vec<Node>,
}

impl Compiler<'_> {
    fn add(&mut self, node: Node) -> NodeId {
        self.nodes.push(node);
        self.nodes.len() - 1
    }

    fn group(&mut self, id: GroupId, fragment: Fragment) -> PatternResult<Part> {
        let groups = self.groups;
        let group = &groups[id];
        let inner = if group.branches.iter().flatten().any(|piece| piece.traits.needs_dissection()) {
            grow(|| self.alternation(&group.branches, fragment))?
        } else {
            self.nfa.group(id, fragment)?;
            self.add(Node::Leaf)
        };
        let node = group.number.map_or(inner, |number| self.add(Node::Capture { number, inner }));
        Ok(part(fragment, group.traits, node))
    }

    fn alternation(&mut self, branches: &[Vec<Piece>], fragment: Fragment) -> PatternResult<NodeId> {
        if let [branch] = branches {
            return self.branch(branch, fragment);
        }
        let mut parts = Vec::new();
        for branch in branches {
            let inner = self.nfa.nested_fragment(fragment);
            parts.push(part(inner, Traits::default(), self.branch(branch, inner)?));
        }
        Ok(self.add(Node::Alternation(parts)))
    }

    fn branch(&mut self, pieces: &[Piece], fragment: Fragment) -> PatternResult<NodeId> {
        let segments = segments(pieces);
        let fragments = self.nfa.divide(fragment, segments.len());
        let mut parts = Vec::new();
        for ((segment, traits), fragment) in segments.into_iter().zip(fragments) {
            let node = match *segment {
                [Piece { atom: Atom::Group(group), count, .. }] if traits.needs_dissection() => {
                    self.repeated_group(group, count, traits, fragment)?
                }
                [Piece { atom: Atom::Reference { number, .. }, count, .. }] => {
                    self.nfa.sequence(segment, fragment)?;
                    self.add(Node::Reference { number, count })
                }
                _ => {
                    self.nfa.sequence(segment, fragment)?;
                    self.add(Node::Leaf)
                }
            };
            parts.push(Part { width: segment.iter().map(width).sum(), ..part(fragment, traits, node) });
        }
        Ok(self.add(Node::Sequence(parts)))
    }

    fn repeated_group(
        &mut self,
        group: GroupId,
        count: Count,
        traits: Traits,
        fragment: Fragment,
    ) -> PatternResult<NodeId> {
        if count == Count::ONCE {
            return Ok(self.group(group, fragment)?.node);
        }
        if count.min > 0 && !traits.references {
            // Only the last repetition sets captures, so all earlier ones form a single leaf.
            let halves = self.nfa.divide(fragment, 2);
            let earlier = Count { min: count.min - 1, max: count.max.map(|max| max - 1) };
            self.nfa.repetition(Atom::Group(group), earlier, halves[0])?;
            let parts = vec![part(halves[0], traits, self.add(Node::Leaf)), self.group(group, halves[1])?];
            return Ok(self.add(Node::Sequence(parts)));
        }
        self.nfa.repetition(Atom::Group(group), count, fragment)?;
        let separate = self.nfa.new_fragment();
        let body = self.group(group, separate)?;
        Ok(self.add(Node::Iteration(Iteration { body, count, has_references: traits.references })))
    }
}

fn part(fragment: Fragment, traits: Traits, node: NodeId) -> Part {
    Part { fragment, preference: traits.preference.unwrap_or_default(), node, width: None }
}

fn width(piece: &Piece) -> Option<usize> {
    match piece.atom {
        Atom::Label(Label::Empty | Label::Assertion(_)) => Some(0),
        Atom::Label(_) => piece.count.max.filter(|max| *max == piece.count.min),
        Atom::Group(_) | Atom::Reference { .. } => None,
    }
}

/// Divides a branch into the units whose ends are chosen separately. A piece stands alone if it needs dissection or
/// brings in a second preference. The pieces between those form runs.
fn segments(pieces: &[Piece]) -> Vec<(&[Piece], Traits)> {
    let mut segments = Vec::new();
    let mut start = 0;
    let mut run = Traits::default();
    for (index, piece) in pieces.iter().enumerate() {
        let extended = run.then(piece.traits);
        if !extended.mixed && !extended.needs_dissection() {
            run = extended;
            continue;
        }
        if start < index {
            segments.push((&pieces[start..index], run));
        }
        segments.push((std::slice::from_ref(piece), piece.traits));
        (start, run) = (index + 1, Traits::default());
    }
    if start < pieces.len() {
        segments.push((&pieces[start..], run));
    }
    segments
}
