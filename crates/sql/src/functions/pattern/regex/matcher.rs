//! Iteration over the matches of a pattern in one text.
//!
//! Invariant: matches do not overlap. After an empty match, the search resumes one character later.

use super::compile::Program;
use super::dfa::{Decided, Dfa};
use super::dissect::{Captures, dissect};
use super::simulate::Simulator;
use super::tree::Preference;
use crate::functions::Environment;
use atoll_model::Result;
use std::ops::Range;

/// How often the deterministic automaton may read a text, and how many bytes at most. It does not check for interrupts.
const DFA_PASSES: usize = 8;
const MAX_DFA_BYTES: usize = 1 << 16;

/// The state of a search. Spans are byte offsets into the text.
pub(crate) struct Matcher<'a> {
    program: &'a Program,
    text: &'a str,
    /// The deterministic automaton, until it gives up, and the number of bytes that it may still read.
    dfa: Option<&'a Dfa>,
    budget: usize,
    simulator: Simulator<'a>,
    captures: Captures,
    /// The offset at which the next search starts, or `None` if the text is exhausted.
    resume: Option<usize>,
    /// The current match, if its groups have not been assigned yet.
    undissected: Option<Range<usize>>,
}

impl<'a> Matcher<'a> {
    pub(super) fn new(
        program: &'a Program,
        dfa: Option<&'a Dfa>,
        text: &'a str,
        start: Option<usize>,
        environment: &'a dyn Environment,
    ) -> Result<Self> {
        let simulator = Simulator::new(program, text, environment)?;
        let budget = MAX_DFA_BYTES.min(DFA_PASSES * text.len());
        let captures = Captures::default();
        Ok(Matcher { program, text, dfa, budget, simulator, captures, resume: start, undissected: None })
    }

    /// Returns the leftmost match at or after `from`. Without a preference, returns any match.
    fn search(&mut self, from: usize, preference: Option<Preference>) -> Result<Option<Range<usize>>> {
        if let Some(dfa) = self.dfa
            && let Some(Decided(found)) = dfa.search(self.program, self.text, from, preference, &mut self.budget)
        {
            return Ok(found);
        }
        self.dfa = None;
        self.simulator.search(from, preference)
    }

    /// Returns true if there is another match. This is faster than finding out where it is.
    pub(super) fn has_match(mut self) -> Result<bool> {
        match self.resume {
            Some(from) if !self.program.has_references => Ok(self.search(from, None)?.is_some()),
            _ => Ok(self.next_match()?.is_some()),
        }
    }

    /// Advances to the next match and returns its span.
    ///
    /// # Errors
    /// 57014 if the statement was cancelled.
    pub(crate) fn next_match(&mut self) -> Result<Option<Range<usize>>> {
        while let Some(from) = self.resume.take() {
            let Some(candidate) = self.search(from, Some(self.program.root.preference))? else { break };
            let start = candidate.start;
            let end = if self.program.has_references {
                self.verified_end(candidate)?
            } else {
                self.undissected = Some(candidate.clone());
                Some(candidate.end)
            };
            let next_character = self.text[start..].chars().next().map(|c| start + c.len_utf8());
            self.resume = end.filter(|&end| end > start).or(next_character);
            if let Some(end) = end {
                return Ok(Some(start..end));
            }
        }
        Ok(None)
    }

    /// Skips `skipped` matches and advances to the one after them.
    ///
    /// # Errors
    /// 57014 if the statement was cancelled.
    pub(crate) fn nth_match(&mut self, skipped: usize) -> Result<Option<Range<usize>>> {
        for _ in 0..skipped {
            if self.next_match()?.is_none() {
                return Ok(None);
            }
        }
        self.next_match()
    }

    /// Returns the spans of the current match's groups by number. Group 0 is the whole match.
    ///
    /// # Errors
    /// 57014 if the statement was cancelled.
    pub(crate) fn groups(&mut self) -> Result<&[Option<Range<usize>>]> {
        if let Some(span) = self.undissected.take() {
            self.assign_groups(span)?;
        }
        Ok(&self.captures.spans)
    }

    fn assign_groups(&mut self, span: Range<usize>) -> Result<bool> {
        dissect(self.program, self.text, span, &mut self.simulator, &mut self.captures)
    }

    /// Returns the preferred end for which the back references hold, among the matches that start with `candidate`.
    fn verified_end(&mut self, candidate: Range<usize>) -> Result<Option<usize>> {
        let mut next = Some(candidate.end);
        while let Some(end) = next {
            if self.assign_groups(candidate.start..end)? {
                break;
            }
            next = self.simulator.next_end(self.program.root, candidate.start..self.text.len(), next, |_| true)?;
        }
        Ok(next)
    }
}
