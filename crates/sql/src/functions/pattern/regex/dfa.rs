//! A deterministic automaton, which finds the matches of a small pattern with one table lookup for each byte.
//!
//! Invariant: a search returns the match that [simulation](super::simulate) finds, or gives up. It gives up at a
//! character that is not ASCII, and when its budget is spent, because it reads the text again from each possible start.

use super::compile::Program;
use super::nfa::{Direction, Edge, State};
use super::tree::{Assertion, Label, Preference};
use std::ops::Range;

/// The maximum size of the nondeterministic automaton, and of this one.
const MAX_EDGES: usize = 512;
const MAX_ROWS: usize = 128;

/// The row from which no match is possible.
const DEAD: usize = 0;
/// The first row of a match at the start of the text, and of any other match.
const AT_START: usize = 1;
const INSIDE: usize = 2;

#[derive(Debug)]
pub(super) struct Dfa {
    rows: Vec<Row>,
}

/// A set of states of the nondeterministic automaton.
#[derive(Debug)]
struct Row {
    /// The next row for each ASCII character.
    next: [u8; 128],
    accepts: bool,
    accepts_at_end: bool,
}

/// The result of a search that has not given up.
pub(super) struct Decided(pub(super) Option<Range<usize>>);

impl Dfa {
    /// Returns `None` if the pattern is too large, or has a back reference or a constraint other than `^` and `$`.
    pub(super) fn new(program: &Program) -> Option<Dfa> {
        if program.has_references || program.nfa.edge_count() > MAX_EDGES {
            return None;
        }
        // No edge leads to the entry, so no transition finds the sets of the first rows.
        let entry = program.root.fragment.entry;
        let mut sets = vec![Vec::new(), vec![entry], vec![entry]];
        let mut rows = Vec::new();
        while rows.len() < sets.len() {
            let index = rows.len();
            let mut next = [0_u8; 128];
            let (edges, accepts) = closure(program, &sets[index], index == AT_START, false)?;
            let (_, accepts_at_end) = closure(program, &sets[index], index == AT_START, true)?;
            for (byte, row) in (0_u8..).zip(&mut next) {
                let passed = edges.iter().filter(|edge| program.consumes(edge.label, char::from(byte)));
                let mut targets: Vec<State> = passed.map(|edge| edge.target).collect();
                targets.sort_unstable();
                targets.dedup();
                let position = sets.iter().position(|set| *set == targets).unwrap_or(sets.len());
                if position == MAX_ROWS {
                    return None;
                }
                if position == sets.len() {
                    sets.push(targets);
                }
                *row = position as u8;
            }
            rows.push(Row { next, accepts, accepts_at_end });
        }
        Some(Dfa { rows })
    }

    /// Returns the leftmost match at or after `from`, or `None` to give up. Each byte that is read costs one unit of
    /// `budget`.
    pub(super) fn search(
        &self,
        program: &Program,
        text: &str,
        mut from: usize,
        preference: Option<Preference>,
        budget: &mut usize,
    ) -> Option<Decided> {
        let wants_longest = preference == Some(Preference::Longest);
        while let Some(start) = program.prefilter.next_start(text, from) {
            let mut index = if start == 0 { AT_START } else { INSIDE };
            let mut position = start;
            let mut end = None;
            while index != DEAD {
                let row = &self.rows[index];
                let byte = text.as_bytes().get(position);
                if row.accepts || (byte.is_none() && row.accepts_at_end) {
                    end = Some(position);
                }
                let Some(&byte) = byte.filter(|_| wants_longest || end.is_none()) else { break };
                *budget = budget.checked_sub(1)?;
                (index, position) = (usize::from(*row.next.get(usize::from(byte))?), position + 1);
            }
            if end.is_some() || start == text.len() {
                return Some(Decided(end.map(|end| start..end)));
            }
            // The character at `start` was read, so it is a single byte.
            from = start + 1;
        }
        Some(Decided(None))
    }
}

/// Returns the edges that can consume the next character from `states`, and whether the pattern can end there. Returns
/// `None` for a constraint that depends on more than the ends of the text.
fn closure(program: &Program, states: &[State], at_start: bool, at_end: bool) -> Option<(Vec<Edge>, bool)> {
    let mut edges = Vec::new();
    let mut pending = states.to_vec();
    let mut visited = vec![false; program.nfa.state_count()];
    while let Some(state) = pending.pop() {
        if std::mem::replace(&mut visited[state], true) {
            continue;
        }
        for edge in program.nfa.edges(state, Direction::Forward) {
            match edge.label {
                Label::Empty => pending.push(edge.target),
                Label::Assertion(Assertion::TextStart) => pending.extend(at_start.then_some(edge.target)),
                Label::Assertion(Assertion::TextEnd) => pending.extend(at_end.then_some(edge.target)),
                Label::Assertion(_) => return None,
                Label::Either(..) | Label::Set(_) => edges.push(*edge),
            }
        }
    }
    Some((edges, visited[program.root.fragment.exit]))
}

#[cfg(test)]
mod tests {
    use super::super::{Flags, Matcher, Regex};
    use super::*;
    use crate::functions::pattern::testing::Session;
    use atoll_model::Result;
    use proptest::prelude::{prop_assert_eq, proptest};
    use proptest::test_runner::{Config, RngSeed};

    /// Returns whether there is a match, and all matches.
    fn search(program: &Program, dfa: Option<&Dfa>, text: &str) -> Result<(bool, Vec<Range<usize>>)> {
        let session = Session::default();
        let mut matcher = Matcher::new(program, dfa, text, Some(0), &session)?;
        let mut spans = Vec::new();
        while let Some(span) = matcher.next_match()? {
            spans.push(span);
        }
        let has_match = Matcher::new(program, dfa, text, Some(0), &session)?.has_match()?;
        Ok((has_match, spans))
    }

    #[test]
    fn only_small_patterns_without_context_have_an_automaton() -> Result<()> {
        let cases =
            [("^/(a|b)/[0-9]*$", true), (r"(a)\1", false), (r"a\y", false), ("a(?=b)", false), (".*a.{9}", false)];
        for (pattern, expected) in cases {
            assert_eq!(Dfa::new(&Regex::cached(pattern, Flags::default())?.program).is_some(), expected, "{pattern}");
        }
        Ok(())
    }

    #[test]
    fn simulation_takes_over_when_the_budget_is_spent() -> Result<()> {
        let regex = Regex::cached("a*b|c", Flags::default())?;
        let text = "a".repeat(500) + "c";
        let (has_match, spans) = search(&regex.program, Dfa::new(&regex.program).as_ref(), &text)?;
        assert_eq!((has_match, spans.last()), (true, Some(&(500..501))));
        Ok(())
    }

    proptest! {
        #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

        #[test]
        fn matches_are_those_of_the_simulation(
            pattern in r"(\^|\$|\||([ab.]|\[\^a\]|\(a\|ab\)|\(\^\|b\))([*+?]\??)?){0,4}",
            texts in proptest::collection::vec("[aaabbcé]{0,6}", 8),
        ) {
            let regex = Regex::cached(&pattern, Flags::default())?;
            let dfa = Dfa::new(&regex.program);
            for text in &texts {
                prop_assert_eq!(search(&regex.program, dfa.as_ref(), text)?, search(&regex.program, None, text)?);
            }
        }
    }
}
