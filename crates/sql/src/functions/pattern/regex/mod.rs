//! PostgreSQL's regular expressions, in advanced, extended and basic syntax.
//!
//! The match is the leftmost one. Among those, it is the longest, or the shortest if the pattern prefers that. Groups
//! are assigned afterwards, by dividing the match among the parts of the pattern. No library has these semantics.
//!
//! A pattern is read by [`lexer`] and [`parser`], and [`compile`] turns it into an automaton and a dissection tree.
//! [`simulate`] runs the automaton to find a match, and [`dissect`] assigns the groups and verifies back references.
//! A pattern that is used often also gets a [`dfa`], which finds most matches faster.
//!
//! Invariants:
//! - Without back references, finding a match takes time linear in the length of the text.
//! - The size of a compiled pattern is bounded, and matching checks for interrupts.

mod bracket;
mod cache;
mod charset;
mod compile;
mod dfa;
mod dissect;
mod error;
mod escape;
mod flags;
mod lexer;
mod literals;
mod matcher;
mod nfa;
mod parser;
mod prefilter;
mod simulate;
#[cfg(test)]
mod tests;
mod tree;

pub(crate) use flags::{Flags, Syntax};
pub(crate) use literals::{Literals, required_literals};
pub(super) use matcher::Matcher;

use crate::functions::Environment;
use atoll_model::Result;
use compile::Program;
use dfa::Dfa;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The number of texts that a pattern searches before it gets a deterministic automaton.
const USES_BEFORE_DFA: usize = 256;

/// A compiled regular expression.
#[derive(Debug)]
pub(crate) struct Regex {
    program: Program,
    uses: AtomicUsize,
    dfa: OnceLock<Option<Dfa>>,
}

impl Regex {
    /// Returns true if the pattern matches any part of `text`.
    ///
    /// # Errors
    /// 57014 if the statement was cancelled.
    pub(crate) fn is_match(&self, text: &str, environment: &dyn Environment) -> Result<bool> {
        match self.program.prefilter.next_start(text, 0) {
            None => Ok(false),
            Some(_) if self.program.prefilter.is_exact() => Ok(true),
            Some(start) => Matcher::new(&self.program, self.dfa(), text, Some(start), environment)?.has_match(),
        }
    }

    /// Returns the matches that start after the first `skipped` characters. Constraints still see those characters.
    ///
    /// # Errors
    /// 57014 if the statement was cancelled.
    pub(super) fn matcher<'a>(
        &'a self,
        text: &'a str,
        skipped: usize,
        environment: &'a dyn Environment,
    ) -> Result<Matcher<'a>> {
        let start = text.char_indices().map(|(offset, _)| offset).chain([text.len()]).nth(skipped);
        Matcher::new(&self.program, self.dfa(), text, start, environment)
    }

    /// Returns the number of capturing groups.
    pub(super) fn group_count(&self) -> usize {
        self.program.capture_count
    }

    /// Counts a use, and returns the deterministic automaton if the pattern has one by now.
    fn dfa(&self) -> Option<&Dfa> {
        if self.dfa.get().is_none() && self.uses.fetch_add(1, Ordering::Relaxed) < USES_BEFORE_DFA {
            return None;
        }
        self.dfa.get_or_init(|| Dfa::new(&self.program)).as_ref()
    }
}
