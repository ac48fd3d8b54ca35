//! The names of a program's variables and labels.
//!
//! Invariant: entries are only appended, and each refers to the one that was visible before it. One index therefore
//! describes all names that are visible at a place in the program.

use crate::syntax::tree::Name;

/// The position of a variable among those of its program.
pub type VariableId = usize;

/// The names that are visible at one place. The scope at the start of a block or loop also identifies it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Scope(Option<usize>);

/// What a name stands for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Meaning {
    Variable(VariableId),
    /// The start of a block. The name is its label, or empty.
    Block,
    /// The start of a loop, named like a block.
    Loop,
}

#[derive(Debug)]
struct Entry {
    name: Name,
    meaning: Meaning,
    previous: Scope,
}

/// All names of a program.
#[derive(Debug, Default)]
pub struct Namespace(Vec<Entry>);

impl Namespace {
    /// Adds a name to a scope, and returns the extended scope.
    pub(super) fn add(&mut self, previous: Scope, name: &str, meaning: Meaning) -> Scope {
        self.0.push(Entry { name: name.into(), meaning, previous });
        Scope(Some(self.0.len() - 1))
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns the visible names from the innermost to the outermost, each with the scope that it starts.
    pub(super) fn outwards(&self, scope: Scope) -> impl Iterator<Item = (Scope, &str, Meaning)> {
        let indexes = std::iter::successors(scope.0, |index| self.0[*index].previous.0);
        indexes.map(|index| (Scope(Some(index)), self.0[index].name.as_str(), self.0[index].meaning))
    }

    /// Finds a variable. With a label, it must be declared in the block that has this label.
    pub fn variable(&self, scope: Scope, label: Option<&str>, name: &str) -> Option<VariableId> {
        let mut in_block = None;
        for (_, own, meaning) in self.outwards(scope) {
            match meaning {
                Meaning::Variable(variable) if own == name => in_block = in_block.or(Some(variable)),
                Meaning::Variable(_) => {}
                _ if in_block.is_some() && label.is_none_or(|label| label == own) => return in_block,
                _ => in_block = None,
            }
        }
        None
    }
}
