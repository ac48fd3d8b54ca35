//! The functions that build and inspect a `tsquery`.
//!
//! Invariant: a stop word between two words of a phrase adds to their distance.

use super::arguments::configured;
use super::dictionaries::Configuration;
use super::{document, recognize};
use crate::functions::registry::{Registry, scalar_functions};
use crate::functions::{Call, Environment};
use crate::stack::grow;
use crate::types::extended::tsquery::{Connective, NodeBudget, OPERATORS, Operand};
use crate::types::{Datum, TsQuery};
use atoll_model::{Result, unicode};
use std::collections::HashSet;

const FOLLOWED_BY: Connective = Connective::Phrase(1);

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "to_tsquery" | "to_tsquery_byid" () => {
            let (mut normalizer, text) = Normalizer::of(call)?;
            TsQuery::parse_with(text, &mut |operand| normalizer.words(&operand.text, &operand, FOLLOWED_BY))?
        };
        "plainto_tsquery" | "plainto_tsquery_byid" () => plain(call, Connective::And)?;
        "phraseto_tsquery" | "phraseto_tsquery_byid" () => plain(call, FOLLOWED_BY)?;
        "websearch_to_tsquery" | "websearch_to_tsquery_byid" () => web_search(call)?;
        "tsquery_and" (a: &TsQuery, b: &TsQuery) => a.clone().join(Connective::And, b.clone()).finish()?;
        "tsquery_or" (a: &TsQuery, b: &TsQuery) => a.clone().join(Connective::Or, b.clone()).finish()?;
        "tsquery_phrase" | "tsquery_phrase_distance" (a: &TsQuery, b: &TsQuery, distance: Option<i64>) =>
            a.clone().join(Connective::phrase(distance.unwrap_or(1))?, b.clone()).finish()?;
        "tsquery_not" (query: &TsQuery) => query.clone().negated().finish()?;
        "tsquery_numnode" (query: &TsQuery) => query.nodes().count() as i32;
        "tsq_mcontains" (a: &TsQuery, b: &TsQuery) => lexemes(a).is_superset(&lexemes(b));
        "tsq_mcontained" (a: &TsQuery, b: &TsQuery) => lexemes(a).is_subset(&lexemes(b));
        "tsquerytree" (query: &TsQuery) =>
            without_negations(query).map_or_else(|| "T".into(), |query| Datum::from(query).to_text(call.settings()));
    }
}

/// Turns the words of one query into lexemes.
struct Normalizer<'a> {
    configuration: Configuration<'a>,
    environment: &'a dyn Environment,
    budget: NodeBudget,
}

impl<'a> Normalizer<'a> {
    /// Also returns the text of the query, which is the last argument.
    fn of(call: &Call<'a>) -> Result<(Self, &'a str)> {
        let configuration = configured(call)?.0;
        let environment = call.environment;
        let text = call.argument(call.arguments.len() - 1)?;
        Ok((Normalizer { configuration, environment, budget: NodeBudget::default() }, text))
    }

    /// Joins the lexemes of `text`, each with the weights and the prefix flag of `model`.
    fn words(&mut self, text: &str, model: &Operand, connective: Connective) -> Result<TsQuery> {
        let mut query = TsQuery::Empty;
        let mut previous = 0;
        self.budget.spend(1)?;
        document::analyze(text, &self.configuration, self.environment, &mut |word| {
            let Some(lexeme) = word.lexeme else { return Ok(()) };
            let operand = TsQuery::Operand(Operand { text: lexeme.into(), ..*model });
            let distance = (word.position - std::mem::replace(&mut previous, word.position)) as i64;
            query = match std::mem::take(&mut query) {
                TsQuery::Empty => operand,
                query if connective == FOLLOWED_BY => query.join(Connective::phrase(distance)?, operand),
                query => query.join(connective, operand),
            };
            self.budget.spend(1)
        })?;
        Ok(query)
    }
}

/// Joins all words of the last argument.
pub(super) fn plain(call: &Call<'_>, connective: Connective) -> Result<TsQuery> {
    let (mut normalizer, text) = Normalizer::of(call)?;
    normalizer.words(text, &Operand::default(), connective)?.finish()
}

/// Parses words, quoted phrases, `-` and `or`. Any text is a valid query.
fn web_search(call: &Call<'_>) -> Result<TsQuery> {
    let is_separator = |c: char| c.is_whitespace() || OPERATORS.contains(c);
    let (mut normalizer, mut rest) = Normalizer::of(call)?;
    let mut alternatives = TsQuery::Empty;
    let mut required = TsQuery::Empty;
    while !rest.is_empty() {
        let start = rest.trim_start_matches(|c| c == '-' || is_separator(c));
        let negations = recognize::before(rest, start).matches('-').count();
        let (text, after) = match start.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"').unwrap_or((quoted, "")),
            None => {
                let end = start.char_indices().skip(1).find(|(_, c)| is_separator(*c) || matches!(c, '"' | ':'));
                start.split_at(end.map_or(start.len(), |(index, _)| index))
            }
        };
        normalizer.budget.spend(negations)?;
        let operand = normalizer.words(text, &Operand::default(), FOLLOWED_BY)?;
        required = required.join(Connective::And, (0..negations).fold(operand, |operand, _| operand.negated()));
        rest = after.trim_start_matches(is_separator);
        if let Some(after) = after_or(rest) {
            alternatives = alternatives.join(Connective::Or, std::mem::take(&mut required));
            rest = after;
        }
    }
    alternatives.join(Connective::Or, required).finish()
}

/// Skips the word `or`, if an operand can follow it.
fn after_or(text: &str) -> Option<&str> {
    let (word, rest) = text.split_at_checked(2)?;
    let operand = rest.strip_prefix(|c: char| !unicode::is_alphanumeric(c) && !matches!(c, '-' | '_'))?;
    (word.eq_ignore_ascii_case("or") && !operand.trim_start().is_empty()).then_some(rest)
}

fn lexemes(query: &TsQuery) -> HashSet<&str> {
    query.operands().map(|operand| operand.text.as_str()).collect()
}

/// Returns the part of a query that an index can search for.
fn without_negations(query: &TsQuery) -> Option<TsQuery> {
    match query {
        TsQuery::Empty | TsQuery::Operand(_) => Some(query.clone()),
        TsQuery::Not(_) => None,
        TsQuery::Binary(connective, left, right) => {
            match grow(|| (without_negations(left), without_negations(right))) {
                (Some(left), Some(right)) => Some(left.join(*connective, right)),
                (left, right) => left.or(right).filter(|_| *connective != Connective::Or),
            }
        }
    }
}
