//! Finds the strings that every text which matches a pattern contains, so that an index can narrow the search.

use super::Flags;
use super::parser::parse;
use super::tree::{Assertion, Atom, Count, GroupId, Label, Pattern, Piece};

/// The groups below this depth are ignored.
const MAX_DEPTH: usize = 16;
/// Stands for the start or the end of a word.
const WORD_LIMIT: [char; 2] = [' '; 2];

/// A condition on the strings in a text.
pub(crate) enum Literals {
    /// Consecutive characters, each of which has two variants. A space can also be the start or the end of a word.
    Run(Vec<[char; 2]>),
    All(Vec<Literals>),
    Any(Vec<Literals>),
}

/// Returns what `~` or `~*` requires of a text. An invalid pattern requires nothing, so that matching reports it.
pub(crate) fn required_literals(pattern: &str, ignore_case: bool) -> Literals {
    match parse(pattern, Flags { ignore_case, ..Flags::default() }) {
        Ok(pattern) => of_group(&pattern, pattern.root, 0),
        Err(_) => Literals::All(Vec::new()),
    }
}

fn of_group(pattern: &Pattern, group: GroupId, depth: usize) -> Literals {
    Literals::Any(pattern.groups[group].branches.iter().map(|branch| of_branch(pattern, branch, depth)).collect())
}

fn of_branch(pattern: &Pattern, pieces: &[Piece], depth: usize) -> Literals {
    let mut parts = Vec::new();
    let mut run = Vec::new();
    for piece in pieces {
        let character = character(piece.atom).filter(|_| piece.count.min > 0);
        run.extend(character);
        if character.is_some() && piece.count == Count::ONCE {
            continue;
        }
        // The last repetition of a character starts the next run.
        parts.push(Literals::Run(std::mem::replace(&mut run, Vec::from_iter(character))));
        if let Atom::Group(group) = piece.atom
            && piece.count.min > 0
            && depth < MAX_DEPTH
        {
            parts.push(of_group(pattern, group, depth + 1));
        }
    }
    parts.push(Literals::Run(run));
    Literals::All(parts)
}

fn character(atom: Atom) -> Option<[char; 2]> {
    match atom {
        Atom::Label(Label::Either(first, second)) => Some([char::from_u32(first)?, char::from_u32(second)?]),
        Atom::Label(Label::Assertion(Assertion::NotWordBoundary | Assertion::Lookaround { .. })) => None,
        Atom::Label(Label::Assertion(_)) => Some(WORD_LIMIT),
        _ => None,
    }
}
