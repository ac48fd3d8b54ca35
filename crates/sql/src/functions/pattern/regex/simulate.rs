//! Simulation of the automaton on a text, by following all paths at once.
//!
//! Invariant: a run visits each state at most once for each position, so its time is linear in the length of the text.
//! Positions are byte offsets at character boundaries.

use super::compile::{Part, Program};
use super::nfa::{Direction, Edge, Fragment, State};
use super::tree::{Assertion, Label, Preference};
use crate::functions::Environment;
use crate::functions::pattern::interrupt::InterruptTimer;
use crate::functions::string::ctype::Class;
use atoll_model::{Result, check_value_size};
use std::mem;
use std::ops::Range;

/// A set of positions within a span, including its end.
pub(super) struct Positions {
    first: usize,
    bits: Vec<u64>,
}

impl Positions {
    fn new(span: &Range<usize>) -> Self {
        Positions { first: span.start, bits: vec![0; span.len() / 64 + 1] }
    }

    fn insert(&mut self, position: usize) {
        let index = position - self.first;
        self.bits[index / 64] |= 1 << (index % 64);
    }

    /// Tests a position, which must be within the span.
    pub(super) fn contains(&self, position: usize) -> bool {
        let index = position - self.first;
        (self.bits[index / 64] >> (index % 64)) & 1 == 1
    }
}

/// A traversal of one fragment.
#[derive(Clone, Copy)]
struct Run {
    direction: Direction,
    start: State,
    goal: State,
    /// True if a new path starts at every position, not only at the first.
    restarts: bool,
}

impl Run {
    fn new(fragment: Fragment, direction: Direction) -> Run {
        let (start, goal) = match direction {
            Direction::Forward => (fragment.entry, fragment.exit),
            Direction::Backward => (fragment.exit, fragment.entry),
        };
        Run { direction, start, goal, restarts: false }
    }
}

/// A path that waits for the next character.
#[derive(Clone, Copy)]
struct Thread<'a> {
    edge: &'a Edge,
    /// The position at which the path started.
    origin: usize,
}

/// Runs fragments of a program on one text.
pub(super) struct Simulator<'a> {
    program: &'a Program,
    text: &'a str,
    timer: InterruptTimer<'a>,
    /// For each lookaround constraint, the positions at which its body matches.
    lookarounds: Vec<Positions>,
    /// The paths at the current position, ordered by origin. Of those that reach the same state, the first survives.
    threads: Vec<Thread<'a>>,
    /// The origin of the first path that has reached the goal at the current position.
    accepted: Option<usize>,
    /// For each state, the last generation in which it was reached. Each position is a new generation.
    visited: Vec<u64>,
    generation: u64,
    /// The number of edges examined since the last report to `timer`.
    work: usize,
    /// Buffers that are kept to avoid allocations.
    previous_threads: Vec<Thread<'a>>,
    pending: Vec<State>,
}

impl<'a> Simulator<'a> {
    /// Creates a simulator, and evaluates each lookaround constraint for all positions in one pass over the text.
    pub(super) fn new(program: &'a Program, text: &'a str, environment: &'a dyn Environment) -> Result<Self> {
        check_value_size(program.lookarounds.len().saturating_mul(text.len() / 8))?;
        let mut simulator = Simulator {
            program,
            text,
            timer: InterruptTimer::new(environment),
            lookarounds: Vec::new(),
            threads: Vec::new(),
            accepted: None,
            visited: Vec::new(),
            generation: 0,
            work: 0,
            previous_threads: Vec::new(),
            pending: Vec::new(),
        };
        for &(body, direction) in &program.lookarounds {
            let positions = simulator.accepting(Run { restarts: true, ..Run::new(body, direction) }, 0..text.len())?;
            simulator.lookarounds.push(positions);
        }
        Ok(simulator)
    }

    /// Records work that was done elsewhere, and checks for interrupts.
    pub(super) fn tick(&mut self, work: usize) -> Result<()> {
        self.timer.tick(work + mem::take(&mut self.work))
    }

    /// Returns the leftmost match of the whole pattern at or after `from`. Without a preference, returns any match.
    pub(super) fn search(&mut self, from: usize, preference: Option<Preference>) -> Result<Option<Range<usize>>> {
        let run = Run::new(self.program.root.fragment, Direction::Forward);
        let mut best = None;
        let mut position = from;
        self.reset();
        loop {
            if best.is_none() {
                if self.threads.is_empty() && self.accepted.is_none() {
                    let Some(start) = self.program.prefilter.next_start(self.text, position) else { return Ok(None) };
                    position = start;
                    self.reset();
                }
                self.enter(run, run.start, position, position);
            }
            self.tick(1)?;
            if let Some(origin) = self.accepted {
                best = Some(origin..position);
                // Only the paths that can lead to a better match continue.
                match preference {
                    Some(Preference::Longest) => self.threads.retain(|thread| thread.origin <= origin),
                    Some(Preference::Shortest) => self.threads.retain(|thread| thread.origin < origin),
                    None => self.threads.clear(),
                }
            }
            if position == self.text.len() || (best.is_some() && self.threads.is_empty()) {
                return Ok(best);
            }
            position = self.step(run, position);
        }
    }

    /// Returns the preferred end of a match of `part` that starts at the start of `span`, lies within it, and passes
    /// `filter`. If `rejected` is set, only the ends that rank after it are considered.
    pub(super) fn next_end(
        &mut self,
        part: Part,
        span: Range<usize>,
        rejected: Option<usize>,
        filter: impl Fn(usize) -> bool,
    ) -> Result<Option<usize>> {
        let is_shortest = part.preference == Preference::Shortest;
        let limit = if is_shortest { span.end } else { rejected.unwrap_or(span.end) };
        let mut best = None;
        self.scan(Run::new(part.fragment, Direction::Forward), span.start..limit, |end| {
            let is_untried = rejected.is_none_or(|rejected| if is_shortest { end > rejected } else { end < rejected });
            if is_untried && filter(end) {
                best = Some(end);
            }
            !is_shortest || best.is_none()
        })?;
        Ok(best)
    }

    /// Returns the positions in `span` from which `fragment` matches up to the end of the span.
    pub(super) fn starts(&mut self, fragment: Fragment, span: Range<usize>) -> Result<Positions> {
        self.accepting(Run::new(fragment, Direction::Backward), span)
    }

    /// Returns the positions at which a run over `span` reaches its goal.
    fn accepting(&mut self, run: Run, span: Range<usize>) -> Result<Positions> {
        let mut positions = Positions::new(&span);
        self.tick(positions.bits.len())?;
        self.scan(run, span, |position| {
            positions.insert(position);
            true
        })?;
        Ok(positions)
    }

    /// Runs over `span`, and passes each position at which the goal is reached to `visit` until it returns false.
    fn scan(&mut self, run: Run, span: Range<usize>, mut visit: impl FnMut(usize) -> bool) -> Result<()> {
        let (first, last) =
            if run.direction == Direction::Forward { (span.start, span.end) } else { (span.end, span.start) };
        let mut position = first;
        self.reset();
        loop {
            if run.restarts || position == first {
                self.enter(run, run.start, position, position);
            }
            self.tick(1)?;
            let is_satisfied = self.accepted.is_some() && !visit(position);
            if is_satisfied || position == last || (self.threads.is_empty() && !run.restarts) {
                return Ok(());
            }
            position = self.step(run, position);
        }
    }

    /// Starts a new generation without paths.
    fn reset(&mut self) {
        self.threads.clear();
        self.accepted = None;
        self.generation += 1;
    }

    /// Moves all paths over the character next to `position`, and returns the new position.
    fn step(&mut self, run: Run, position: usize) -> usize {
        let neighbor = match run.direction {
            Direction::Forward => self.after(position).map(|c| (c, position + c.len_utf8())),
            Direction::Backward => self.before(position).map(|c| (c, position - c.len_utf8())),
        };
        let (c, next) = neighbor.expect("a run stops at the ends of the text");
        let threads = mem::replace(&mut self.threads, mem::take(&mut self.previous_threads));
        self.reset();
        for thread in &threads {
            if self.program.consumes(thread.edge.label, c) {
                self.enter(run, thread.edge.target, thread.origin, next);
            }
        }
        self.previous_threads = threads;
        next
    }

    /// Extends a path to `state`, and to all states that follow it without consuming a character.
    fn enter(&mut self, run: Run, state: State, origin: usize, position: usize) {
        let program = self.program;
        // A search that the deterministic automaton decides allocates nothing.
        if self.visited.is_empty() {
            self.visited = vec![0; program.nfa.state_count()];
        }
        self.pending.push(state);
        while let Some(state) = self.pending.pop() {
            if self.visited[state] == self.generation {
                continue;
            }
            self.visited[state] = self.generation;
            if state == run.goal {
                self.accepted = Some(origin);
                continue;
            }
            let edges = program.nfa.edges(state, run.direction);
            self.work += edges.len();
            for edge in edges {
                match edge.label {
                    Label::Assertion(assertion) if !self.holds(assertion, position) => {}
                    Label::Empty | Label::Assertion(_) => self.pending.push(edge.target),
                    Label::Either(..) | Label::Set(_) => self.threads.push(Thread { edge, origin }),
                }
            }
        }
    }

    fn holds(&self, assertion: Assertion, position: usize) -> bool {
        let is_word = |c: Option<char>| c.is_some_and(|c| self.program.flags.locale.is(Class::Word, c));
        match assertion {
            Assertion::TextStart => position == 0,
            Assertion::TextEnd => position == self.text.len(),
            Assertion::LineStart => matches!(self.before(position), None | Some('\n')),
            Assertion::LineEnd => matches!(self.after(position), None | Some('\n')),
            Assertion::WordStart => !is_word(self.before(position)) && is_word(self.after(position)),
            Assertion::WordEnd => is_word(self.before(position)) && !is_word(self.after(position)),
            Assertion::WordBoundary => is_word(self.before(position)) != is_word(self.after(position)),
            Assertion::NotWordBoundary => is_word(self.before(position)) == is_word(self.after(position)),
            Assertion::Lookaround { index, negated } => self.lookarounds[index].contains(position) != negated,
        }
    }

    fn before(&self, position: usize) -> Option<char> {
        self.text[..position].chars().next_back()
    }

    fn after(&self, position: usize) -> Option<char> {
        self.text[position..].chars().next()
    }
}
