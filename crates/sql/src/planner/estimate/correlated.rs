//! Estimates conditions and groups on the columns that a statistics object declares to be correlated.
//!
//! Invariant: an estimate reads only the sampled columns that the statement names, not the others of the object.

use super::estimator::{Estimator, Operand, Scope, Spread};
use super::formula::{ColumnTest, Formula, ValueTest};
use super::restrictions::{Check, Polarity, ROWS_PER_UNIT, Restriction};
use crate::algebra::{ColumnId, Expr};
use crate::planner::statistics::{Combinations, CorrelatedColumns};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The number of matches in a sample from which their share is an estimate. Fewer only limit the share.
const MIN_MATCHES: f64 = 4.0;

/// A source, and the index of a column in its table.
type StoredColumn = (usize, usize);

impl Estimator<'_> {
    /// Removes restrictions on several columns of one statistics object, and returns their selectivity.
    pub(super) fn take_correlated(&self, restrictions: &mut Vec<Restriction<'_>>, scope: Scope<'_>) -> Option<f64> {
        let column_of = |own: &Restriction<'_>| self.tested_column(own, scope);
        let candidates: BTreeSet<StoredColumn> = restrictions.iter().filter_map(column_of).collect();
        let (source, columns) = self.best_cover(&candidates, |object| object.has_dependencies || object.has_mcv)?;

        let mut by_column: Vec<Vec<Restriction<'_>>> = Vec::new();
        for index in &columns {
            by_column.push(restrictions.extract_if(.., |own| column_of(own) == Some((source, *index))).collect());
        }
        let observed = self.observed_share(source, &columns, &by_column);

        let mut assumed = 1.0;
        let mut least: f64 = 1.0;
        let mut equalities = Vec::new();
        for (index, own) in columns.into_iter().zip(by_column) {
            let has_equality = own.iter().any(is_equality);
            let share = self.restricted_share(own, scope);
            least = least.min(share);
            if has_equality {
                equalities.push((index, share));
            } else {
                assumed *= share;
            }
        }
        assumed *= self.dependent_share(source, equalities);
        let Some((share, tested)) = observed else { return Some(assumed) };

        let sampled = if (share * tested).round() >= MIN_MATCHES { share } else { assumed.min(share + 1.0 / tested) };
        // The sample says nothing about the rows that were added later.
        let rows = self.sources[source].rows;
        let known = self.sample(source).map_or(0.0, |sample| (sample.table_rows() / rows).min(1.0));
        Some((known * sampled + (1.0 - known) * assumed).min(least).max(1.0 / rows))
    }

    /// Returns the column of a restriction, if a statistics object could improve its estimate.
    fn tested_column(&self, restriction: &Restriction<'_>, scope: Scope<'_>) -> Option<StoredColumn> {
        let column = self.declared_column(&restriction.operand)?;
        let is_testable = match restriction.check {
            // The sample lacks the NULLs that an outer join adds.
            Check::IsNull => !self.sources[column.0].is_padded || matches!(scope, Scope::Scan(..) | Scope::Table(_)),
            Check::Like(..) | Check::StartsWith(_) => false,
            _ => true,
        };
        is_testable.then_some(column)
    }

    /// Returns the column that an operand is, if a statistics object lists it.
    fn declared_column(&self, operand: &Operand) -> Option<StoredColumn> {
        let index = operand.expr.as_column()?.index();
        let mut objects = self.sources[operand.source].correlated.iter();
        objects.any(|object| object.columns.contains(&index)).then_some((operand.source, index))
    }

    /// Returns the most candidates that one object of a kind lists, if these are at least two.
    fn best_cover(
        &self,
        candidates: &BTreeSet<StoredColumn>,
        has_kind: fn(&CorrelatedColumns) -> bool,
    ) -> Option<(usize, Vec<usize>)> {
        let mut best: Option<(usize, Vec<usize>)> = None;
        let sources: BTreeSet<usize> = candidates.iter().map(|(source, _)| *source).collect();
        for source in sources.into_iter().filter(|source| self.sample(*source).is_some()) {
            for object in self.sources[source].correlated.iter().filter(|object| has_kind(object)) {
                let listed = object.columns.iter().copied();
                let columns: Vec<usize> = listed.filter(|index| candidates.contains(&(source, *index))).collect();
                if columns.len() > best.as_ref().map_or(1, |(_, own)| own.len()) {
                    best = Some((source, columns));
                }
            }
        }
        best
    }

    fn combinations(&self, source: usize, columns: &[usize]) -> Option<Arc<Combinations>> {
        self.sample(source)?.combinations(columns, self.sources[source].table)
    }

    /// Tests the restrictions of each column on the sample. Returns the share that passes, and the rows tested.
    fn observed_share(
        &self,
        source: usize,
        columns: &[usize],
        by_column: &[Vec<Restriction<'_>>],
    ) -> Option<(f64, f64)> {
        let mut objects = self.sources[source].correlated.iter();
        objects.find(|object| object.has_mcv && columns.iter().all(|index| object.columns.contains(index)))?;
        let mut tests = Vec::new();
        let mut arguments: Vec<&Expr> = Vec::new();
        for (column, restrictions) in by_column.iter().enumerate() {
            for restriction in restrictions {
                let (test, values) = match &restriction.check {
                    Check::Is(value) => (ValueTest::Is(*value), Vec::new()),
                    Check::IsNull => (ValueTest::IsNull, Vec::new()),
                    Check::OneOf(values) => (ValueTest::OneOf, values.clone()),
                    Check::InArray(array) => (ValueTest::InArray, vec![*array]),
                    Check::Edge(value, edge) => (ValueTest::Edge(*edge), vec![*value]),
                    Check::InList(_) | Check::Like(..) | Check::StartsWith(_) => return None,
                };
                tests.push(ColumnTest {
                    column,
                    test,
                    arguments: arguments.len()..arguments.len() + values.len(),
                    is_negated: restriction.polarity != Polarity::Passing,
                    rejects_null: restriction.polarity == Polarity::Failing,
                });
                arguments.extend(values);
            }
        }
        let combinations = self.combinations(source, columns)?;
        let tested = combinations.kept_rows;
        let units = self.sources[source].rows / ROWS_PER_UNIT;
        Some((self.apply(Formula::Joint(combinations, tests), &arguments, units)?, tested))
    }

    /// Combines the selectivities of equalities, each with its column. As in PostgreSQL, the values of dependent
    /// columns are assumed to belong together, so they need not be known.
    fn dependent_share(&self, source: usize, mut equalities: Vec<(usize, f64)>) -> f64 {
        let mut candidates: BTreeSet<StoredColumn> = equalities.iter().map(|(index, _)| (source, *index)).collect();
        let mut share = 1.0;
        while let Some((_, columns)) = self.best_cover(&candidates, |object| object.has_dependencies) {
            candidates.retain(|(_, index)| !columns.contains(index));
            let covered = equalities.extract_if(.., |(index, _)| columns.contains(index));
            let shares: Vec<f64> = covered.map(|(_, own)| own).collect();
            let independent: f64 = shares.iter().product();
            let least = shares.into_iter().fold(1.0, f64::min);
            let dependency = self.combinations(source, &columns).map_or(0.0, |own| own.dependency());
            share *= dependency * least + (1.0 - dependency) * independent;
        }
        share * equalities.into_iter().map(|(_, own)| own).product::<f64>()
    }

    /// Returns the spreads of grouping keys. The columns of one statistics object share a single spread.
    pub(super) fn key_spreads(&self, keys: &[&Expr]) -> Vec<Spread> {
        let mut spreads = Vec::with_capacity(keys.len());
        let mut candidates = BTreeSet::new();
        for key in keys {
            let spread = self.spread(key, Scope::All);
            if spread.source.is_some_and(|source| !self.sources[source].correlated.is_empty())
                && let Some(column) = self.operand(key, Scope::All).and_then(|own| self.declared_column(&own))
            {
                candidates.insert(column);
            } else {
                spreads.push(spread);
            }
        }
        while let Some((source, columns)) = self.best_cover(&candidates, |object| object.has_ndistinct) {
            candidates.retain(|(own, index)| *own != source || !columns.contains(index));
            let single: Vec<Spread> = columns.iter().map(|index| self.stored_spread((source, *index))).collect();
            let most = single.iter().map(|own| own.distinct).fold(1.0, f64::max);
            let independent: f64 = single.iter().map(|own| own.distinct).product();
            let joint = self.combinations(source, &columns).map_or(independent, |own| most * own.per_value);
            spreads.push(Spread { distinct: joint.min(independent), ..single[0] });
        }
        spreads.extend(candidates.into_iter().map(|column| self.stored_spread(column)));
        spreads
    }

    fn stored_spread(&self, (source, index): StoredColumn) -> Spread {
        let ty = self.sources[source].table.columns[index].ty.clone();
        self.spread_of(&Operand { source, expr: Expr::column(ColumnId(index as u32), ty) })
    }
}

fn is_equality(restriction: &Restriction<'_>) -> bool {
    restriction.polarity == Polarity::Passing
        && matches!(restriction.check, Check::Is(_) | Check::OneOf(_) | Check::InArray(_) | Check::InList(_))
}
