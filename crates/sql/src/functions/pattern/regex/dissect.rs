//! Division of a match among the parts of the pattern. This assigns the groups and verifies the back references.
//!
//! Invariants:
//! - A node only receives a span that its fragment accepts, so it can only fail because of a back reference.
//! - A node that fails leaves the captures as they were.

use super::compile::{Iteration, Node, NodeId, Part, Program};
use super::nfa::Fragment;
use super::simulate::Simulator;
use super::tree::{Count, Preference};
use crate::stack::grow;
use atoll_model::Result;
use std::collections::HashSet;
use std::ops::Range;

/// The spans of the groups by number. Group 0 is the whole match.
#[derive(Default)]
pub(super) struct Captures {
    pub(super) spans: Vec<Option<Range<usize>>>,
    /// The numbers of the groups that are set, in the order in which they were set.
    trail: Vec<usize>,
}

impl Captures {
    fn set(&mut self, number: usize, span: Range<usize>) {
        self.spans[number] = Some(span);
        self.trail.push(number);
    }

    /// Clears the groups that were set after the trail had the length `mark`.
    fn undo(&mut self, mark: usize) {
        for number in self.trail.drain(mark..) {
            self.spans[number] = None;
        }
    }
}

/// Dissects a match of the automaton and fills `captures`. Returns false if a back reference does not hold.
pub(super) fn dissect<'a>(
    program: &'a Program,
    text: &'a str,
    span: Range<usize>,
    simulator: &mut Simulator<'a>,
    captures: &mut Captures,
) -> Result<bool> {
    simulator.tick(program.capture_count)?;
    captures.undo(0);
    captures.spans.resize(program.capture_count + 1, None);
    captures.set(0, span.clone());
    Dissector { program, text, simulator, captures }.node(program.root.node, span)
}

struct Dissector<'a, 'b> {
    program: &'a Program,
    text: &'a str,
    simulator: &'b mut Simulator<'a>,
    captures: &'b mut Captures,
}

impl Dissector<'_, '_> {
    /// The depth of the recursion is bounded by the size of the program.
    fn node(&mut self, id: NodeId, span: Range<usize>) -> Result<bool> {
        let program = self.program;
        grow(|| match &program.nodes[id] {
            Node::Leaf => Ok(true),
            Node::Capture { number, inner } => self.capture(*number, *inner, span),
            Node::Sequence(parts) => self.sequence(parts, span),
            Node::Alternation(branches) => self.alternation(branches, span),
            Node::Iteration(iteration) => self.iteration(iteration, span),
            Node::Reference { number, count } => self.reference(*number, *count, span),
        })
    }

    fn capture(&mut self, number: usize, inner: NodeId, span: Range<usize>) -> Result<bool> {
        let holds = self.node(inner, span.clone())?;
        if holds {
            self.captures.set(number, span);
        }
        Ok(holds)
    }

    fn sequence(&mut self, parts: &[Part], span: Range<usize>) -> Result<bool> {
        let (first, last) = match parts {
            [] => return Ok(true),
            [only] => return self.node(only.node, span),
            [first, .., last] => (*first, *last),
        };
        // The parts match the span, so a leaf with a fixed width at either end needs no search.
        let text = &self.text[span.clone()];
        if let Some(width) = first.width {
            let start = span.start + text.chars().take(width).map(char::len_utf8).sum::<usize>();
            return grow(|| self.sequence(&parts[1..], start..span.end));
        }
        if let Some(width) = last.width {
            let end = span.end - text.chars().rev().take(width).map(char::len_utf8).sum::<usize>();
            return grow(|| self.sequence(&parts[..parts.len() - 1], span.start..end));
        }
        let rest = Fragment { entry: first.fragment.exit, exit: last.fragment.exit };
        let starts = self.simulator.starts(rest, span.clone())?;
        let mark = self.captures.trail.len();
        let mut rejected = None;
        while let Some(middle) = self.simulator.next_end(first, span.clone(), rejected, |end| starts.contains(end))? {
            if self.node(first.node, span.start..middle)? && grow(|| self.sequence(&parts[1..], middle..span.end))? {
                return Ok(true);
            }
            self.captures.undo(mark);
            rejected = Some(middle);
        }
        Ok(false)
    }

    fn alternation(&mut self, branches: &[Part], span: Range<usize>) -> Result<bool> {
        for &branch in branches {
            let fits = self.simulator.next_end(branch, span.clone(), None, |end| end == span.end)?.is_some();
            if fits && self.node(branch.node, span.clone())? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn iteration(&mut self, iteration: &Iteration, span: Range<usize>) -> Result<bool> {
        let allows_none = iteration.count.min == 0 && span.is_empty();
        // A greedy body prefers one empty repetition, which sets its groups, to none.
        if allows_none && iteration.body.preference == Preference::Shortest {
            return Ok(true);
        }
        Ok(self.repetitions(iteration, span)? || allows_none)
    }

    /// Searches depth-first for a division of `span` into one or more repetitions.
    fn repetitions(&mut self, iteration: &Iteration, span: Range<usize>) -> Result<bool> {
        let Iteration { body, count, has_references } = *iteration;
        let text = self.text;
        let mark = self.captures.trail.len();
        // The pairs of a start and a repetition number that lead to no division. Remembering them avoids exponential
        // time. Without a maximum, all numbers from the minimum on are equivalent.
        let mut dead_ends: HashSet<(usize, usize)> = HashSet::new();
        let key = |start: usize, number: usize| (start, number.min(count.max.unwrap_or(count.min)));
        let mut starts = vec![span.start];
        let mut rejected = None;
        while let Some(&start) = starts.last() {
            let number = starts.len();
            // An empty repetition is allowed only if the remaining characters are too few to reach the minimum.
            let may_be_empty = number < count.min && text[start..span.end].chars().nth(count.min - number).is_none();
            let may_continue = count.max.is_none_or(|max| number < max);
            let is_allowed = |end: usize| {
                if end == span.end {
                    return number >= count.min;
                }
                may_continue && (end > start || may_be_empty) && !dead_ends.contains(&key(end, number + 1))
            };
            let Some(end) = self.simulator.next_end(body, start..span.end, rejected, is_allowed)? else {
                dead_ends.insert(key(start, number));
                rejected = starts.pop();
                continue;
            };
            let is_last = end == span.end;
            if (is_last || has_references) && !self.node(body.node, start..end)? {
                rejected = Some(end);
            } else if is_last {
                return Ok(true);
            } else {
                self.captures.undo(mark);
                starts.push(end);
                rejected = None;
            }
        }
        Ok(false)
    }

    /// A reference to a group that is not set fails, even if it may be repeated zero times.
    fn reference(&mut self, number: usize, count: Count, span: Range<usize>) -> Result<bool> {
        let Some(captured) = self.captures.spans[number].clone() else { return Ok(false) };
        if captured.is_empty() {
            return Ok(span.is_empty());
        }
        self.simulator.tick(span.len())?;
        let flags = self.program.flags;
        let is_same =
            |a: char, b: char| a == b || (flags.ignore_case && flags.locale.lower(a) == flags.locale.lower(b));
        let expected = &self.text[captured];
        let mut actual = self.text[span].chars();
        let mut repetitions = 0;
        while !actual.as_str().is_empty() {
            if !expected.chars().all(|a| actual.next().is_some_and(|b| is_same(a, b))) {
                return Ok(false);
            }
            repetitions += 1;
        }
        Ok(repetitions >= count.min && count.max.is_none_or(|max| repetitions <= max))
    }
}
