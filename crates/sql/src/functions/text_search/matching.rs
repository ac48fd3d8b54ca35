//! Decides whether a document matches a `tsquery`.
//!
//! Invariant: within a phrase, a subquery stands for the set of positions at which its matches end. A phrase never
//! matches a lexeme whose positions were stripped.

use super::{document, query};
use crate::functions::pattern::interrupt::InterruptTimer;
use crate::functions::registry::{Registry, scalar_functions};
use crate::functions::{Call, Environment};
use crate::stack::grow;
use crate::types::extended::tsquery::{Connective, Operand};
use crate::types::extended::tsvector::Occurrence;
use crate::types::{TsQuery, TsVector};
use atoll_model::Result;
use std::collections::BTreeSet;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "ts_match_vq" (vector: &TsVector, query: &TsQuery) => is_match(vector, query, call)?;
        "ts_match_qv" (query: &TsQuery, vector: &TsVector) => is_match(vector, query, call)?;
        "ts_match_tq" () => is_match(&document::to_vector(call)?, call.argument(1)?, call)?;
        "ts_match_tt" () => is_match(&document::to_vector(call)?, &query::plain(call, Connective::And)?, call)?;
    }
}

fn is_match(vector: &TsVector, query: &TsQuery, call: &Call<'_>) -> Result<bool> {
    Matcher::new(call.environment).matches(query, &|operand| {
        let lexemes = vector.find(&operand.text, operand.is_prefix);
        let occurrences = lexemes.iter().flat_map(|lexeme| &lexeme.occurrences);
        lexemes.iter().all(|lexeme| !lexeme.occurrences.is_empty()).then(|| {
            occurrences.filter(|it| operand.accepts_weight(it.weight)).map(|it| usize::from(it.position)).collect()
        })
    })
}

/// Returns the positions of an operand in a document, or `None` if it occurs at unknown positions.
type Lookup<'a> = &'a dyn Fn(&Operand) -> Option<BTreeSet<usize>>;

/// An occurrence of a lexeme that a query mentions.
pub(super) type Hit<'a> = (Occurrence, &'a str);

/// The matches of a part of a phrase.
#[derive(Default)]
struct Matches {
    ends: BTreeSet<usize>,
    /// True if the part matches everywhere except at `ends`.
    inverted: bool,
    /// The distance from the first to the last word of a match.
    width: usize,
}

impl Matches {
    fn is_empty(&self) -> bool {
        self.ends.is_empty() && !self.inverted
    }

    fn combine(connective: Connective, left: &Matches, right: &Matches) -> Matches {
        let [left_width, right_width] = [left, right].map(|side| if side.is_empty() { 0 } else { side.width });
        let (width, right_shift) = match connective {
            Connective::Phrase(distance) => (left_width + usize::from(distance) + right_width, 0),
            Connective::And | Connective::Or => (left_width.max(right_width), left_width.saturating_sub(right_width)),
        };
        let shifted = |side: &Matches, shift: usize| side.ends.iter().map(|end| end + shift).collect::<BTreeSet<_>>();
        let left_ends = shifted(left, width - left_width);
        let right_ends = shifted(right, right_shift);
        let holds = |a: bool, b: bool| if connective == Connective::Or { a || b } else { a && b };
        let inverted = holds(left.inverted, right.inverted);
        let ends = left_ends.union(&right_ends).copied().filter(|end| {
            holds(left_ends.contains(end) != left.inverted, right_ends.contains(end) != right.inverted) != inverted
        });
        Matches { ends: ends.collect(), inverted, width }
    }
}

pub(super) struct Matcher<'a> {
    pub(super) timer: InterruptTimer<'a>,
}

impl<'a> Matcher<'a> {
    pub(super) fn new(environment: &'a dyn Environment) -> Self {
        Matcher { timer: InterruptTimer::new(environment) }
    }

    /// Returns true if a document with only these hits matches. `weighs` is false if weights are ignored.
    pub(super) fn is_cover(&mut self, query: &TsQuery, hits: &[Hit<'_>], weighs: bool) -> Result<bool> {
        self.timer.tick(hits.len())?;
        self.matches(query, &|operand| {
            let own = hits
                .iter()
                .filter(|(it, text)| operand.matches(text) && (!weighs || operand.accepts_weight(it.weight)));
            Some(own.map(|(occurrence, _)| usize::from(occurrence.position)).collect())
        })
    }

    fn matches(&mut self, query: &TsQuery, lookup: Lookup<'_>) -> Result<bool> {
        grow(|| {
            Ok(match query {
                TsQuery::Empty => false,
                TsQuery::Operand(_) => self.locate(query, lookup)?.is_none_or(|found| !found.is_empty()),
                TsQuery::Not(operand) => !self.matches(operand, lookup)?,
                TsQuery::Binary(Connective::And, a, b) => self.matches(a, lookup)? && self.matches(b, lookup)?,
                TsQuery::Binary(Connective::Or, a, b) => self.matches(a, lookup)? || self.matches(b, lookup)?,
                TsQuery::Binary(..) => self.locate(query, lookup)?.is_some_and(|found| !found.is_empty()),
            })
        })
    }

    /// Returns `None` if the result depends on unknown positions.
    fn locate(&mut self, query: &TsQuery, lookup: Lookup<'_>) -> Result<Option<Matches>> {
        let found = match query {
            TsQuery::Empty => Some(Matches::default()),
            TsQuery::Operand(operand) => lookup(operand).map(|ends| Matches { ends, inverted: false, width: 0 }),
            TsQuery::Not(operand) => {
                grow(|| self.locate(operand, lookup))?.map(|found| Matches { inverted: !found.inverted, ..found })
            }
            TsQuery::Binary(connective, left, right) => {
                let left = grow(|| self.locate(left, lookup))?;
                let right = grow(|| self.locate(right, lookup))?;
                if *connective != Connective::Or && left.iter().chain(&right).any(Matches::is_empty) {
                    return Ok(Some(Matches::default()));
                }
                left.zip(right).map(|(left, right)| Matches::combine(*connective, &left, &right))
            }
        };
        self.timer.tick(16 + found.as_ref().map_or(0, |found| found.ends.len()))?;
        Ok(found)
    }
}
