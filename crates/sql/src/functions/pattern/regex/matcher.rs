//! Iteration over the matches of a pattern in one text.
//!
//! Invariant: matches do not overlap. After an empty match, the search resumes one character later.

use super::compile::Program;
use super::dissect::{Captures, dissect};
use super::simulate::Simulator;
use crate::functions::Environment;
use atoll_model::Result;
use std::ops::Range;

/// The state of a search. Spans are byte offsets into the text.
pub(crate) struct Matcher<'a> {
    program: &'a Program,
    text: &'a str,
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
        text: &'a str,
        start: Option<usize>,
        environment: &'a dyn Environment,
    ) -> Result<Self> {
        let simulator = Simulator::new(program, text, environment)?;
        Ok(Matcher { program, text, simulator, captures: Captures::default(), resume: start, undissected: None })
    }

    /// Returns true if there is another match. This is faster than finding out where it is.
    pub(super) fn has_match(mut self) -> Result<bool> {
        match self.resume {
            Some(from) if !self.program.has_references => Ok(self.simulator.search(from, None)?.is_some()),
            _ => Ok(self.next_match()?.is_some()),
        }
    }

    /// Advances to the next match and returns its span.
    ///
    /// # Errors
    /// 57014 if the statement was cancelled.
    pub(crate) fn next_match(&mut self) -> Result<Option<Range<usize>>> {
        while let Some(from) = self.resume.take() {
            let Some(candidate) = self.simulator.search(from, Some(self.program.root.preference))? else { break };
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
