//! Fast searches for the positions at which a match can start.
//!
//! Invariant: a prefilter never skips the start of a match, and only returns character boundaries.

use super::nfa::{Direction, Fragment, Nfa};
use super::tree::{Assertion, Atom, Count, Label, Pattern, Piece};
use memchr::memmem::Finder;

/// The lowest first byte of a multibyte character.
const FIRST_LEAD_BYTE: usize = 0xC0;

/// What is known about the start of every match.
#[derive(Debug)]
pub(super) enum Prefilter {
    Anywhere,
    TextStart,
    /// A match starts with this string. If `exact` is set, it is the whole pattern.
    Prefix {
        finder: Box<Finder<'static>>,
        exact: bool,
    },
    /// A match starts with one of the marked bytes.
    FirstByte(Box<[bool; 256]>),
}

impl Prefilter {
    /// Chooses the most selective prefilter for a pattern, whose automaton is the fragment `root`.
    pub(super) fn new(pattern: &Pattern, nfa: &Nfa, root: Fragment) -> Prefilter {
        let branches = &pattern.groups[pattern.root].branches;
        if branches.iter().all(|branch| branch.first().is_some_and(is_text_start)) {
            return Prefilter::TextStart;
        }
        if let [branch] = branches.as_slice() {
            let prefix: String = branch.iter().map_while(literal).collect();
            if !prefix.is_empty() {
                let finder = Box::new(Finder::new(prefix.as_bytes()).into_owned());
                return Prefilter::Prefix { finder, exact: prefix.chars().count() == branch.len() };
            }
        }
        first_bytes(pattern, nfa, root).map_or(Prefilter::Anywhere, Prefilter::FirstByte)
    }

    /// Returns true if a match starts at every position that [`Prefilter::next_start`] returns.
    pub(super) fn is_exact(&self) -> bool {
        matches!(self, Prefilter::Prefix { exact: true, .. })
    }

    /// Returns the first offset at or after `from` at which a match can start.
    pub(super) fn next_start(&self, text: &str, from: usize) -> Option<usize> {
        let rest = &text.as_bytes()[from..];
        let distance = match self {
            Prefilter::Anywhere => Some(0),
            Prefilter::TextStart => (from == 0).then_some(0),
            Prefilter::Prefix { finder, .. } => finder.find(rest),
            Prefilter::FirstByte(marked) => rest.iter().position(|&byte| marked[usize::from(byte)]),
        };
        distance.map(|distance| from + distance)
    }
}

fn is_text_start(piece: &Piece) -> bool {
    matches!(piece.atom, Atom::Label(Label::Assertion(Assertion::TextStart)))
}

/// Returns the only character that a piece matches.
fn literal(piece: &Piece) -> Option<char> {
    match piece.atom {
        Atom::Label(Label::Either(code, other)) if code == other && piece.count == Count::ONCE => char::from_u32(code),
        _ => None,
    }
}

/// Marks the bytes with which a match can start. Returns `None` if a match can be empty.
fn first_bytes(pattern: &Pattern, nfa: &Nfa, root: Fragment) -> Option<Box<[bool; 256]>> {
    let mut marked = Box::new([false; 256]);
    let mut visited = vec![false; nfa.state_count()];
    let mut pending = vec![root.entry];
    while let Some(state) = pending.pop() {
        if std::mem::replace(&mut visited[state], true) {
            continue;
        }
        for edge in nfa.edges(state, Direction::Forward) {
            match edge.label {
                Label::Empty | Label::Assertion(_) => pending.push(edge.target),
                Label::Either(first, second) => {
                    for c in [first, second].into_iter().filter_map(char::from_u32) {
                        marked[usize::from(c.encode_utf8(&mut [0; 4]).as_bytes()[0])] = true;
                    }
                }
                Label::Set(index) => {
                    for byte in 0..0x80_u8 {
                        marked[usize::from(byte)] |= pattern.sets[index].contains(char::from(byte));
                    }
                    marked[FIRST_LEAD_BYTE..].fill(true);
                }
            }
        }
    }
    (!visited[root.exit]).then_some(marked)
}
