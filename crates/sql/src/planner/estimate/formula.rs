//! The estimates that are functions of a few values, such as the bounds of a range.

use crate::functions::Environment;
use crate::functions::index_terms::{self, TermOperator};
use crate::planner::statistics::{Combinations, Distribution, TermCounts, number, order};
use crate::types::Datum;
use std::ops::{Bound, Range};
use std::sync::Arc;

/// The assumed selectivity of an inequality or a user's function.
pub(super) const UNKNOWN_SHARE: f64 = 1.0 / 3.0;
/// The assumed selectivity of a range with two bounds, a pattern, IS NULL and operators such as containment.
pub(super) const SMALL_SHARE: f64 = 0.005;
/// The number of values in a list that stand for all.
pub(super) const MAX_LIST_VALUES: usize = 32;

/// The meaning of a value that bounds a range.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Edge {
    pub is_lower: bool,
    pub is_inclusive: bool,
}

/// A condition on one column of a combination.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct ColumnTest {
    /// The position of the column in the combination.
    pub column: usize,
    pub test: ValueTest,
    /// The positions of the test's values among those of the formula.
    pub arguments: Range<usize>,
    pub is_negated: bool,
    /// True if NULL also fails the negated test.
    pub rejects_null: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum ValueTest {
    Is(bool),
    IsNull,
    OneOf,
    InArray,
    Edge(Edge),
}

impl ColumnTest {
    fn passes(&self, combination: &[Datum], arguments: &[Datum]) -> bool {
        let value = &combination[self.column];
        let mut orders = arguments.iter().filter(|own| !own.is_null()).map(|own| order(value, own));
        let holds = match self.test {
            ValueTest::IsNull => value.is_null(),
            _ if value.is_null() => return self.is_negated && !self.rejects_null,
            ValueTest::Is(expected) => *value == Datum::Bool(expected),
            ValueTest::OneOf | ValueTest::InArray => orders.any(|own| own.is_eq()),
            ValueTest::Edge(edge) => {
                orders.any(|own| if own.is_eq() { edge.is_inclusive } else { own.is_gt() == edge.is_lower })
            }
        };
        holds != self.is_negated
    }
}

/// A function from values to an estimate.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Formula {
    /// The share of the rows that equal one of the values.
    OneOf(Arc<Distribution>),
    /// The share of the rows that equal an element of an array.
    InArray(Arc<Distribution>),
    /// The share of the rows within a range, given the edge for each value and the share of rows newer than the sample.
    Range(Arc<Distribution>, Vec<Edge>, f64),
    /// The share of the rows that match a LIKE pattern which begins with a literal, given the share of the strings
    /// with that prefix that match the rest.
    Like(Arc<Distribution>, f64),
    /// The share of the rows that start with a string.
    StartsWith(Arc<Distribution>),
    /// The share of the rows that have the terms which an operator requires.
    Terms(Arc<TermCounts>, TermOperator),
    /// The share of the sampled rows that pass all tests.
    Joint(Arc<Combinations>, Vec<ColumnTest>),
    /// 1 for true, and 0 for false and NULL.
    Truth,
    /// The value of a count.
    Count,
    /// The number of elements in an array.
    Length,
    /// The number of rows of `generate_series`.
    Series,
}

impl Formula {
    /// Returns the estimate, unless it needs a value that is unknown.
    pub(super) fn apply(&self, values: &[Option<Datum>], environment: &dyn Environment) -> Option<f64> {
        // Tests such as IS NULL have no values.
        let first = if matches!(self, Formula::Joint(..)) { None } else { values.first()?.as_ref() };
        match self {
            Formula::OneOf(column) => values.iter().map(|value| Some(column.equal(value.as_ref()?))).sum(),
            Formula::InArray(column) => {
                let elements = elements(first?)?;
                let tested = elements.len().clamp(1, MAX_LIST_VALUES);
                let share: f64 = elements.iter().take(tested).map(|element| column.equal(element)).sum();
                Some(share * elements.len() as f64 / tested as f64)
            }
            Formula::Range(column, edges, new_share) => {
                let lower = tightest(edges, values, true)?;
                let upper = tightest(edges, values, false)?;
                Some(column.range(lower, upper, *new_share))
            }
            Formula::Like(column, rest_share) => {
                let (prefix, rest) = split_pattern(first?)?;
                Some(match rest {
                    "" => column.equal(&prefix.into()),
                    "%" => with_prefix(column, &prefix),
                    _ => with_prefix(column, &prefix) * rest_share,
                })
            }
            Formula::StartsWith(column) => Some(with_prefix(column, first?.try_get()?)),
            Formula::Terms(key, operator) => key.share(&index_terms::of_condition(operator, first?, environment)),
            Formula::Joint(combinations, tests) => joint_share(combinations, tests, values),
            Formula::Truth => Some(if *first? == Datum::Bool(true) { 1.0 } else { 0.0 }),
            Formula::Count => Some(number(first?)?.max(0.0)),
            Formula::Length => Some(elements(first?)?.len() as f64),
            Formula::Series => {
                let argument = |nth: usize| number(values.get(nth)?.as_ref()?);
                let step = if values.len() > 2 { argument(2)? } else { 1.0 };
                let rows = ((argument(1)? - argument(0)?) / step).floor() + 1.0;
                rows.is_finite().then_some(rows.max(0.0))
            }
        }
    }
}

fn joint_share(combinations: &Combinations, tests: &[ColumnTest], values: &[Option<Datum>]) -> Option<f64> {
    let values = values.iter().cloned().collect::<Option<Vec<Datum>>>()?;
    let mut arguments: Vec<&[Datum]> = Vec::new();
    for test in tests {
        let own = values.get(test.arguments.clone())?;
        let list = if test.test == ValueTest::InArray { elements(own.first()?)? } else { own };
        if list.len() > MAX_LIST_VALUES {
            return None;
        }
        arguments.push(list);
    }
    let passes = |combination: &[Datum]| tests.iter().zip(&arguments).all(|(test, own)| test.passes(combination, own));
    Some(combinations.share(&passes))
}

fn elements(array: &Datum) -> Option<&[Datum]> {
    if let Datum::Array(array) = array { Some(array.elements()) } else { None }
}

/// Returns the most restrictive of the lower or the upper bounds.
fn tightest<'v>(edges: &[Edge], values: &'v [Option<Datum>], is_lower: bool) -> Option<Bound<&'v Datum>> {
    let mut tightest = Bound::Unbounded;
    for (edge, value) in edges.iter().zip(values).filter(|(edge, _)| edge.is_lower == is_lower) {
        let value = value.as_ref().filter(|value| !value.is_null())?;
        let is_tighter = match tightest {
            Bound::Included(known) | Bound::Excluded(known) => order(value, known).is_gt() == is_lower,
            Bound::Unbounded => true,
        };
        if is_tighter {
            tightest = if edge.is_inclusive { Bound::Included(value) } else { Bound::Excluded(value) };
        }
    }
    Some(tightest)
}

/// Returns the literal with which a LIKE pattern begins, if there is one, and the rest.
pub(super) fn split_pattern(pattern: &Datum) -> Option<(String, &str)> {
    let mut rest = pattern.try_get::<&str>()?.chars();
    let mut prefix = String::new();
    while !rest.as_str().starts_with(['%', '_'])
        && let Some(next) = rest.next()
    {
        prefix.extend(if next == '\\' { rest.next() } else { Some(next) });
    }
    (!prefix.is_empty()).then_some((prefix, rest.as_str()))
}

fn with_prefix(column: &Distribution, prefix: &str) -> f64 {
    let end = format!("{prefix}{}", char::MAX);
    column.range(Bound::Included(&prefix.into()), Bound::Excluded(&end.into()), 0.0)
}
