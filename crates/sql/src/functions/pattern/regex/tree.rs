//! The syntax tree of a pattern.
//!
//! Invariant: groups refer to each other by index, so dropping a tree does not recurse.

use super::Flags;
use super::charset::CharSet;

/// An index into [`Pattern::groups`].
pub(super) type GroupId = usize;

/// A parsed pattern.
pub(super) struct Pattern {
    /// The flags after the embedded options have been applied.
    pub(super) flags: Flags,
    /// The group that stands for the whole pattern.
    pub(super) root: GroupId,
    pub(super) groups: Vec<Group>,
    pub(super) sets: Vec<CharSet>,
    /// The lookaround constraints. A nested one precedes the one that contains it.
    pub(super) lookarounds: Vec<Lookaround>,
    pub(super) capture_count: usize,
}

/// A list of alternatives.
pub(super) struct Group {
    /// The number of a capturing group, counted from 1.
    pub(super) number: Option<usize>,
    pub(super) branches: Vec<Vec<Piece>>,
    pub(super) traits: Traits,
}

/// A lookahead or lookbehind constraint.
pub(super) struct Lookaround {
    pub(super) behind: bool,
    pub(super) body: GroupId,
}

/// An atom with its repetition count.
#[derive(Clone, Copy)]
pub(super) struct Piece {
    pub(super) atom: Atom,
    pub(super) count: Count,
    pub(super) traits: Traits,
}

/// The operand of a quantifier, or a constraint.
#[derive(Clone, Copy)]
pub(super) enum Atom {
    Label(Label),
    Group(GroupId),
    Reference { number: usize, group: GroupId },
}

/// The allowed numbers of repetitions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Count {
    pub(super) min: usize,
    pub(super) max: Option<usize>,
}

impl Count {
    pub(super) const ONCE: Count = Count { min: 1, max: Some(1) };
}

/// A test of one character or one position. It labels an edge of the automaton.
#[derive(Clone, Copy, Debug)]
pub(super) enum Label {
    /// Always passes, and consumes nothing.
    Empty,
    /// Consumes either code point. They differ if case is ignored. An escape can name one that is not a character.
    Either(u32, u32),
    /// Consumes a member of the set with this index.
    Set(usize),
    Assertion(Assertion),
}

/// A condition on a position in the text.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Assertion {
    TextStart,
    TextEnd,
    LineStart,
    LineEnd,
    WordStart,
    WordEnd,
    WordBoundary,
    NotWordBoundary,
    Lookaround { index: usize, negated: bool },
}

/// Which of several matches with the same start is chosen.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Preference {
    #[default]
    Longest,
    Shortest,
}

/// The properties of a part of a pattern that determine how its match is dissected.
#[derive(Clone, Copy, Default)]
pub(super) struct Traits {
    /// The preference of the first quantifier or alternation that has one.
    pub(super) preference: Option<Preference>,
    /// True if both preferences occur.
    pub(super) mixed: bool,
    pub(super) captures: bool,
    pub(super) references: bool,
}

impl Traits {
    /// Returns the traits of a quantifier or an alternation without its operands.
    pub(super) fn preferring(preference: Option<Preference>) -> Traits {
        Traits { preference, ..Traits::default() }
    }

    /// Combines the traits of two parts. The preference of the first part has priority.
    pub(super) fn then(self, next: Traits) -> Traits {
        let conflict = self.preference.zip(next.preference).is_some_and(|(first, second)| first != second);
        Traits {
            preference: self.preference.or(next.preference),
            mixed: self.mixed || next.mixed || conflict,
            captures: self.captures || next.captures,
            references: self.references || next.references,
        }
    }

    /// Returns true if it matters how a match is divided within this part.
    pub(super) fn needs_dissection(self) -> bool {
        self.captures || self.references
    }
}
