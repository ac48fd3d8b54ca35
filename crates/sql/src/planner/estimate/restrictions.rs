//! Estimates the conditions that compare a column, or the key of an index, with values.

use super::estimator::{Estimator, Operand, Scope};
use super::formula::{Edge, Formula, MAX_LIST_VALUES, SMALL_SHARE, UNKNOWN_SHARE, split_pattern};
use crate::algebra::{
    Bound, BoundKind, ColumnId, Expr, ExprKind, FunctionCall, KeySearch, Prover, Scan, Test, index_bounds,
};
use crate::catalog::TypeId;
use crate::types::Datum;
use std::collections::BTreeSet;

/// The assumed number of elements in an array.
const ASSUMED_LENGTH: f64 = 10.0;
/// The assumed share of an outer join's rows that have no match.
const PADDED_SHARE: f64 = 0.1;
/// The assumed share of the strings with a pattern's prefix that match the rest of it.
const REST_OF_PATTERN: f64 = 0.2;
/// The number of rows in which the estimates for a parameter are counted. Smaller differences need no other plan.
pub(super) const ROWS_PER_UNIT: f64 = 4.0;

/// A condition on one operand.
pub(super) struct Restriction<'e> {
    pub operand: Operand,
    pub check: Check<'e>,
    pub polarity: Polarity,
}

pub(super) enum Check<'e> {
    Is(bool),
    IsNull,
    OneOf(Vec<&'e Expr>),
    InArray(&'e Expr),
    /// The operand equals one of this many unknown values.
    InList(f64),
    Edge(&'e Expr, Edge),
    /// The operand has the prefix of a pattern, and this share of such strings matches the rest.
    Like(&'e Expr, f64),
    StartsWith(&'e Expr),
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Polarity {
    /// The rows that pass the check.
    Passing,
    /// The rows for which the check is false.
    Failing,
    /// The rows for which the check is false or NULL.
    Others,
}

impl Estimator<'_> {
    /// Recognizes a condition for which a distribution suffices.
    pub(super) fn restriction<'e>(&self, condition: &'e Expr, scope: Scope<'_>) -> Option<Restriction<'e>> {
        let (positive, polarity) = match &condition.kind {
            ExprKind::Not(test) if matches!(test.kind, ExprKind::Test(..)) => (&**test, Polarity::Others),
            ExprKind::Not(operand) => (&**operand, Polarity::Failing),
            ExprKind::Distinct(_) => (condition, Polarity::Others),
            ExprKind::Call(call) | ExprKind::All(call) if is_inequality(call) => (condition, Polarity::Failing),
            _ => (condition, Polarity::Passing),
        };
        let is_outermost = std::ptr::eq(positive, condition);
        let (subject, check) = match &positive.kind {
            ExprKind::Column(_) => (positive, Check::Is(true)),
            ExprKind::Test(Test::True, operand) => (&**operand, Check::Is(true)),
            ExprKind::Test(Test::False, operand) => (&**operand, Check::Is(false)),
            ExprKind::Test(Test::Null, operand) => (&**operand, Check::IsNull),
            ExprKind::Distinct(call) if is_outermost => comparison(call, call.comparison()?, scope)?,
            ExprKind::Call(call) if is_outermost && is_inequality(call) => comparison(call, "=", scope)?,
            ExprKind::All(call) if is_outermost && is_inequality(call) => membership(call, scope)?,
            ExprKind::Any(call) if call.comparison() == Some("=") => membership(call, scope)?,
            ExprKind::Call(call) => match call.comparison().or_else(|| time_comparison(call)) {
                Some(operator) => comparison(call, operator, scope)?,
                None => prefix(call, scope)?,
            },
            // Later fields decide if the first ones are equal.
            ExprKind::CompareRows(calls) => {
                let first = calls.first()?;
                comparison(first, if first.comparison()?.starts_with('<') { "<=" } else { ">=" }, scope)?
            }
            _ => return None,
        };
        let operand = self.operand(subject, scope).filter(|operand| self.has_distribution(operand))?;
        if let Check::Like(pattern, _) = check
            && self.value(pattern).is_none_or(|pattern| split_pattern(&pattern).is_none())
        {
            // A later run may have a pattern with a prefix, which needs another plan.
            self.passing_share(&operand, &check, scope);
            return None;
        }
        Some(Restriction { operand, check, polarity })
    }

    /// Estimates a condition that an inverted index of a source can serve.
    pub(super) fn term_share(&self, source: usize, condition: &Expr) -> Option<f64> {
        let sample = self.sample(source)?;
        let scan = self.sources[source].scan;
        let inverted = || scan.table.computed.indexes.iter().filter(|index| index.terms_number().is_some());
        inverted().next()?;
        index_bounds(scan, &[condition], self.bindings.parameters).into_iter().find_map(|bound| {
            let BoundKind::Matches(value, operator, position) = bound.kind else { return None };
            let key = inverted().find(|index| index.terms_number() == Some(bound.column))?.keys.get(position)?;
            let operand = self.operand(&key.expr, Scope::Table(source))?;
            let counts = sample.term_counts(&operand.expr, key.terms?, self.bindings.environment)?;
            let rows = self.sources[source].rows;
            let share = self.apply(Formula::Terms(counts, operator), &[value], rows / ROWS_PER_UNIT)?;
            Some(share.max(1.0 / rows))
        })
    }

    /// Returns true if many statements will need the distribution of an operand, so that it is worth deriving.
    fn has_distribution(&self, operand: &Operand) -> bool {
        match &operand.expr.kind {
            ExprKind::Column(_) => true,
            ExprKind::Call(call) if call.function.implementation == "collation_key" => true,
            _ => self.is_index_key(operand.source, &operand.expr),
        }
    }

    /// Returns true if an index stores the values of an expression, which is numbered as those of the table.
    pub(super) fn is_index_key(&self, source: usize, expr: &Expr) -> bool {
        let table = self.sources[source].table;
        let mut keys = table.computed.indexes.iter().flat_map(|index| &index.keys);
        keys.any(|key| {
            key.expr.as_column().is_none() && {
                let row: Vec<ColumnId> = (0..table.columns.len() as u32).map(ColumnId).collect();
                Prover { row: &row, parameters: &[] }.is_same(&key.expr, expr)
            }
        })
    }

    /// Returns the selectivity of all restrictions together.
    pub(super) fn restricted_share(&self, mut restrictions: Vec<Restriction<'_>>, scope: Scope<'_>) -> f64 {
        let mut share = 1.0;
        while let Some(by_key) = self.take_unique_key(&mut restrictions) {
            share *= by_key;
        }
        while restrictions.len() > 1
            && restrictions.iter().any(|own| !self.sources[own.operand.source].correlated.is_empty())
            && let Some(joint) = self.take_correlated(&mut restrictions, scope)
        {
            share *= joint;
        }
        while let Some(restriction) = restrictions.pop() {
            let operand = &restriction.operand;
            let passing = match restriction.check {
                Check::Edge(value, edge) if restriction.polarity == Polarity::Passing => {
                    let mut edges = vec![(value, edge)];
                    restrictions.retain(|other| match other.check {
                        Check::Edge(value, edge)
                            if other.polarity == Polarity::Passing && other.operand == *operand =>
                        {
                            edges.push((value, edge));
                            false
                        }
                        _ => true,
                    });
                    self.range_share(operand, &edges)
                }
                _ => self.passing_share(operand, &restriction.check, scope),
            };
            let own = match restriction.polarity {
                Polarity::Passing => passing,
                Polarity::Failing => 1.0 - self.spread_of(operand).null_share - passing,
                Polarity::Others => 1.0 - passing,
            };
            share *= own.max(1.0 / self.sources[operand.source].rows).min(1.0);
        }
        share
    }

    /// Removes equalities that cover a unique key, and returns their selectivity.
    fn take_unique_key(&self, restrictions: &mut Vec<Restriction<'_>>) -> Option<f64> {
        let equality = |source: usize, index: usize| {
            restrictions.iter().position(|own| {
                own.operand.source == source
                    && own.operand.expr.as_column().map(ColumnId::index) == Some(index)
                    && own.polarity == Polarity::Passing
                    && matches!(own.check, Check::OneOf(_) | Check::InArray(_) | Check::InList(_))
            })
        };
        let sources: BTreeSet<usize> = restrictions.iter().map(|own| own.operand.source).collect();
        let (source, mut positions) = sources.into_iter().find_map(|source| {
            let mut keys = self.sources[source].table.unique_keys.iter().filter(|key| !key.columns.is_empty());
            keys.find_map(|key| key.columns.iter().map(|index| equality(source, *index)).collect::<Option<Vec<_>>>())
                .map(|positions| (source, positions))
        })?;
        positions.sort_unstable();
        positions.dedup();
        let keys: f64 =
            positions.into_iter().rev().map(|at| self.value_count(&restrictions.remove(at).check)).product();
        Some((keys.max(1.0) / self.sources[source].rows).min(1.0))
    }

    fn value_count(&self, check: &Check<'_>) -> f64 {
        match check {
            Check::OneOf(values) => values.len() as f64,
            Check::InArray(array) => self.array_length(array),
            Check::InList(count) => *count,
            _ => 1.0,
        }
    }

    pub(super) fn array_length(&self, array: &Expr) -> f64 {
        match &array.kind {
            ExprKind::Array(elements) => elements.len() as f64,
            _ => self.apply(Formula::Length, &[array], 1.0).unwrap_or(ASSUMED_LENGTH),
        }
    }

    fn passing_share(&self, operand: &Operand, check: &Check<'_>, scope: Scope<'_>) -> f64 {
        let source = &self.sources[operand.source];
        let apply = |formula: Formula, arguments: &[&Expr]| self.apply(formula, arguments, source.rows / ROWS_PER_UNIT);
        let distribution = || self.distribution(operand);
        // All values of a column without common ones have the same estimate.
        let skewed = || distribution().filter(|own| !own.common.is_empty());
        let average = || self.spread_of(operand).average_share() * self.value_count(check);
        match check {
            Check::Is(value) => distribution().map_or(0.5, |own| own.equal(&Datum::Bool(*value))),
            Check::IsNull => {
                let is_required = |column: ColumnId| source.table.columns[column.index()].not_null;
                let assumed = if operand.expr.as_column().is_some_and(is_required) { 0.0 } else { SMALL_SHARE };
                let stored = distribution().map_or(assumed, |own| own.null_share);
                let is_above_join = source.is_padded && matches!(scope, Scope::All | Scope::Columns(_));
                if is_above_join { stored.max(PADDED_SHARE) } else { stored }
            }
            Check::OneOf(values) => {
                let tested = &values[..values.len().min(MAX_LIST_VALUES)];
                let share = skewed().and_then(|own| apply(Formula::OneOf(own), tested));
                share.map_or_else(average, |share| share * values.len() as f64 / tested.len() as f64)
            }
            Check::InArray(array) => {
                skewed().and_then(|own| apply(Formula::InArray(own), &[*array])).unwrap_or_else(average)
            }
            Check::InList(_) => average(),
            Check::Edge(value, edge) => self.range_share(operand, &[(*value, *edge)]),
            Check::Like(pattern, rest) => {
                let has_no_prefix = || self.value(pattern).is_some_and(|pattern| split_pattern(&pattern).is_none());
                let share = distribution().and_then(|own| apply(Formula::Like(own, *rest), &[*pattern]));
                share.unwrap_or_else(|| if has_no_prefix() { *rest } else { SMALL_SHARE })
            }
            Check::StartsWith(prefix) => {
                distribution().and_then(|own| apply(Formula::StartsWith(own), &[*prefix])).unwrap_or(SMALL_SHARE)
            }
        }
    }

    fn range_share(&self, operand: &Operand, bounds: &[(&Expr, Edge)]) -> f64 {
        let rows = self.sources[operand.source].rows;
        let (values, edges): (Vec<&Expr>, Vec<Edge>) = bounds.iter().copied().unzip();
        let is_closed = edges.iter().any(|edge| edge.is_lower) && edges.iter().any(|edge| !edge.is_lower);
        let estimate = self.sample(operand.source).zip(self.distribution(operand)).and_then(|(sample, own)| {
            let new_share = (1.0 - sample.table_rows() / rows).max(0.0);
            self.apply(Formula::Range(own, edges, new_share), &values, rows / ROWS_PER_UNIT)
        });
        estimate.unwrap_or(if is_closed { SMALL_SHARE } else { UNKNOWN_SHARE })
    }

    /// Returns the share of a table's rows that are within all bounds.
    pub fn bound_selectivity(&self, scan: &Scan, bounds: &[&Bound<'_>]) -> f64 {
        let mut share = 1.0;
        let mut restrictions = Vec::new();
        let mut conditions = Vec::new();
        for bound in bounds {
            let mut indexes = scan.table.computed.indexes.iter();
            if let Some(index) = indexes.find(|index| index.member == Some(bound.column)) {
                let predicate = index.scan_predicate.as_ref();
                share *= predicate.map_or(1.0, |predicate| self.predicate_selectivity(scan, predicate));
                continue;
            }
            let polarity =
                if matches!(bound.kind, BoundKind::IsNotNull) { Polarity::Others } else { Polarity::Passing };
            match (self.indexed_operand(scan, bound.column).zip(self.check(&bound.kind)), bound.condition) {
                (Some((operand, check)), _) => restrictions.push(Restriction { operand, check, polarity }),
                (None, Some(condition)) => conditions.push(condition),
                (None, None) => share *= UNKNOWN_SHARE,
            }
        }
        let scope = self.scope_of(scan);
        share * self.restricted_share(restrictions, scope) * self.conjunction(&conditions, scope)
    }

    fn check<'e>(&self, kind: &BoundKind<'e>) -> Option<Check<'e>> {
        Some(match *kind {
            BoundKind::Is(value) => Check::Is(value),
            BoundKind::OneOf(ref values) => Check::OneOf(values.clone()),
            BoundKind::InArray(array) => Check::InArray(array),
            BoundKind::InSubquery(subquery, value) => {
                Check::InList(self.groups(&[value], self.rows(&subquery.relation)))
            }
            BoundKind::Above(value, is_inclusive) => Check::Edge(value, Edge { is_lower: true, is_inclusive }),
            BoundKind::Below(value, is_inclusive) => Check::Edge(value, Edge { is_lower: false, is_inclusive }),
            BoundKind::IsNull | BoundKind::IsNotNull => Check::IsNull,
            BoundKind::StartsWith(pattern) => Check::Like(pattern, 1.0),
            BoundKind::Time(value, _, is_lower) => Check::Edge(value, Edge { is_lower, is_inclusive: true }),
            BoundKind::Matches(..) => return None,
        })
    }

    /// Returns the column or the computed value that has this number in the bounds of a scan.
    fn indexed_operand(&self, scan: &Scan, number: usize) -> Option<Operand> {
        let scope = Scope::Table(self.source_of(scan)?);
        if let Some(column) = scan.table.columns.get(number) {
            return self.operand(&Expr::column(ColumnId(number as u32), column.ty.clone()), scope);
        }
        let mut keys = scan.table.computed.indexes.iter().flat_map(|index| &index.keys);
        self.operand(&keys.find(|key| key.search == KeySearch::Ordered(number))?.expr, scope)
    }

    /// Returns the number of values that a bound lists, or 1 for a range.
    pub fn list_length(&self, kind: &BoundKind<'_>) -> f64 {
        self.check(kind).map_or(1.0, |check| self.value_count(&check).max(1.0))
    }

    /// Returns how closely the order of a column or a computed value follows the primary key, from -1 to 1.
    pub fn correlation(&self, scan: &Scan, number: usize) -> f64 {
        if scan.table.unique_keys.iter().any(|key| key.primary && key.columns.first() == Some(&number)) {
            return 1.0;
        }
        let distribution = self.indexed_operand(scan, number).and_then(|operand| self.distribution(&operand));
        distribution.map_or(0.0, |own| own.correlation)
    }
}

fn is_inequality(call: &FunctionCall) -> bool {
    call.function.implementation == "<>" && call.has_comparable_keys()
}

/// Returns the operator of a comparison between different types of time, such as `date_lt_timestamp`.
pub(super) fn time_comparison(call: &FunctionCall) -> Option<&'static str> {
    let is_time = |ty: &TypeId| matches!(*ty, TypeId::DATE | TypeId::TIMESTAMP | TypeId::TIMESTAMPTZ);
    if call.routine.is_some() || !call.argument_types.iter().all(is_time) {
        return None;
    }
    match call.function.name.split('_').nth(1)? {
        "lt" => Some("<"),
        "le" => Some("<="),
        "gt" => Some(">"),
        "ge" => Some(">="),
        _ => None,
    }
}

/// Splits a comparison into the operand that reads the tested row and a check with the other.
fn comparison<'e>(call: &'e FunctionCall, operator: &str, scope: Scope<'_>) -> Option<(&'e Expr, Check<'e>)> {
    let [left, right] = call.arguments.as_slice() else { return None };
    let (subject, value, is_swapped) = match (scope.is_read_by(left), scope.is_read_by(right)) {
        (true, false) => (left, right, false),
        (false, true) => (right, left, true),
        _ => return None,
    };
    let edge = Edge { is_lower: operator.starts_with('<') == is_swapped, is_inclusive: operator.ends_with('=') };
    Some((subject, if operator == "=" { Check::OneOf(vec![value]) } else { Check::Edge(value, edge) }))
}

fn prefix<'e>(call: &'e FunctionCall, scope: Scope<'_>) -> Option<(&'e Expr, Check<'e>)> {
    let [subject, pattern] = call.arguments.as_slice() else { return None };
    let check = match call.function.implementation {
        "textlike" => Check::Like(pattern, REST_OF_PATTERN),
        "text_starts_with" => Check::StartsWith(pattern),
        _ => return None,
    };
    (!scope.is_read_by(pattern)).then_some((subject, check))
}

fn membership<'e>(call: &'e FunctionCall, scope: Scope<'_>) -> Option<(&'e Expr, Check<'e>)> {
    let [subject, array] = call.arguments.as_slice() else { return None };
    (!scope.is_read_by(array)).then_some((subject, Check::InArray(array)))
}
