//! Estimates the rows of operators from those of their inputs.

use super::estimator::{ASSUMED_ROWS, Estimator, Scope, Spread};
use super::formula::Formula;
use crate::algebra::{
    Aggregate, ColumnId, CommonTableId, Expr, ExprKind, JoinKind, Limit, Relation, SetOperator, filtered_scan,
};
use crate::stack;

/// The assumed number of rows of a set-returning function.
const ASSUMED_FUNCTION_ROWS: f64 = 100.0;
/// The assumed number of iterations of a recursion.
const ASSUMED_ITERATIONS: f64 = 10.0;
/// The assumed share of its input that a LIMIT returns if its count is unknown.
const ASSUMED_LIMIT_SHARE: f64 = 0.1;
/// Keeps the products of estimates finite.
const MAX_ROWS: f64 = 1e30;

impl Estimator<'_> {
    /// Returns the number of rows in one run of a relation.
    pub fn rows(&self, relation: &Relation) -> f64 {
        self.expected_rows(relation, 1.0)
    }

    /// Like [`Estimator::rows`], where each operator has at least `least` rows.
    pub(super) fn expected_rows(&self, relation: &Relation, least: f64) -> f64 {
        if let Some((scan, conditions)) = filtered_scan(relation).filter(|(_, conditions)| conditions.len() > 1) {
            return (self.table_rows(scan) * self.scan_selectivity(scan, &conditions)).max(least);
        }
        let mut inputs = Vec::new();
        match relation {
            // A common table is estimated when it is read.
            Relation::With(input, _) => inputs.push(stack::grow(|| self.expected_rows(input, least))),
            _ => relation.for_each_input(&mut |input| inputs.push(stack::grow(|| self.expected_rows(input, least)))),
        }
        self.output_rows(relation, &inputs).clamp(least, MAX_ROWS)
    }

    /// Returns the number of rows of an operator, given those of its inputs in the order of
    /// [`Relation::for_each_input`].
    pub fn operator_rows(&self, operator: &Relation, inputs: &[f64]) -> f64 {
        self.output_rows(operator, inputs).clamp(1.0, MAX_ROWS)
    }

    fn output_rows(&self, operator: &Relation, inputs: &[f64]) -> f64 {
        let first = inputs.first().copied().unwrap_or(1.0);
        let last = inputs.last().copied().unwrap_or(1.0);
        match operator {
            Relation::Unit => 1.0,
            Relation::Scan(scan) => {
                let percent = scan.sample.as_ref().and_then(|own| self.apply(Formula::Count, &[&own.percent], 1.0));
                self.table_rows(scan) * percent.map_or(1.0, |percent| (percent / 100.0).min(1.0))
            }
            Relation::Values { rows, .. } => rows.len() as f64,
            Relation::Functions { calls, .. } => {
                calls.iter().map(|call| self.function_rows(&call.expr)).fold(0.0, f64::max)
            }
            Relation::CommonTableScan { id, columns, .. } => self.common_table_rows(*id, columns),
            Relation::Filter(input, condition) => match filtered_scan(input) {
                Some((scan, _)) => first * self.scan_selectivity(scan, &[condition]),
                None => first * self.conjunction(&[condition], Scope::Columns(&input.columns())),
            },
            Relation::Join(join) => self.joined_rows(join.kind, first, last, &[&join.condition]),
            Relation::Aggregate(_, aggregate) => self.aggregate_rows(aggregate, first),
            Relation::Distinct(_, columns) => self.column_groups(columns, first).min(first),
            Relation::Limit(_, limit) => {
                let (offset, count) = self.limit(limit);
                let is_unknown = limit.count.as_ref().is_some_and(|count| self.value(count).is_none());
                let assumed = if is_unknown { (first * ASSUMED_LIMIT_SHARE).max(1.0) } else { first };
                (first - offset).min(count.unwrap_or(assumed))
            }
            Relation::SetOperation(operation) => match operation.operator {
                SetOperator::Union => first + last,
                SetOperator::Intersect => first.min(last),
                SetOperator::Except => first,
            },
            Relation::Recursion(_) => first + last * ASSUMED_ITERATIONS,
            Relation::With(..)
            | Relation::Map(..)
            | Relation::Project(..)
            | Relation::Window(..)
            | Relation::Sort(..)
            | Relation::Lock(..)
            | Relation::Modify(..) => last,
        }
    }

    fn function_rows(&self, expr: &Expr) -> f64 {
        let ExprKind::Call(call) = &expr.kind else { return 1.0 };
        let arguments: Vec<&Expr> = call.arguments.iter().collect();
        match (call.function.implementation, arguments.first()) {
            _ if !call.function.returns_set => 1.0,
            ("array_unnest", Some(array)) => self.array_length(array),
            (name, Some(array)) if name.starts_with("generate_subscripts") => self.array_length(array),
            (name, _) if name.starts_with("generate_series") => {
                self.apply(Formula::Series, &arguments, 1.0).unwrap_or(ASSUMED_FUNCTION_ROWS)
            }
            _ => ASSUMED_FUNCTION_ROWS,
        }
    }

    fn common_table_rows(&self, id: CommonTableId, columns: &[ColumnId]) -> f64 {
        let scans = self.common_scans.iter().filter(|scan| scan.id == id);
        let Some(scan) = scans.min_by_key(|scan| scan.columns != columns) else { return ASSUMED_ROWS };
        let address = std::ptr::from_ref(scan.relation);
        if let Some(rows) = self.common_rows.borrow().get(&address) {
            return *rows;
        }
        // This ends the estimate of a relation that reads itself.
        self.common_rows.borrow_mut().insert(address, ASSUMED_ROWS);
        let rows = self.rows(scan.relation);
        self.common_rows.borrow_mut().insert(address, rows);
        rows
    }

    fn aggregate_rows(&self, aggregate: &Aggregate, input_rows: f64) -> f64 {
        let groups = aggregate.sets.iter().map(|set| {
            let keys: Vec<&Expr> = set.iter().map(|key| &aggregate.keys[*key].1).collect();
            if keys.is_empty() { 1.0 } else { self.groups(&keys, input_rows).min(input_rows) }
        });
        groups.sum()
    }

    /// Returns the number of rows of a join.
    pub fn join_rows(&self, kind: JoinKind, left_rows: f64, right_rows: f64, conditions: &[&Expr]) -> f64 {
        self.joined_rows(kind, left_rows, right_rows, conditions).clamp(1.0, MAX_ROWS)
    }

    fn joined_rows(&self, kind: JoinKind, left_rows: f64, right_rows: f64, conditions: &[&Expr]) -> f64 {
        let pairs = left_rows * right_rows * self.selectivity(conditions);
        match kind {
            JoinKind::Inner => pairs,
            JoinKind::Left => pairs.max(left_rows),
            JoinKind::Right => pairs.max(right_rows),
            JoinKind::Full => pairs.max(left_rows).max(right_rows),
        }
    }

    /// Returns the number of distinct combinations of values among `input_rows` rows.
    pub fn groups(&self, keys: &[&Expr], input_rows: f64) -> f64 {
        let mut spreads = self.key_spreads(keys);
        spreads.sort_by_key(|spread| spread.source);
        let mut groups = 1.0;
        for of_table in spreads.chunk_by(|a, b| a.source == b.source) {
            let table_rows = of_table[0].source.map_or(MAX_ROWS, |source| self.sources[source].rows);
            let distinct = of_table.iter().map(|spread| spread.distinct).product::<f64>().min(table_rows);
            groups *= self.remaining_values(Spread { distinct, ..of_table[0] }, input_rows);
        }
        input_rows.min(groups).max(1.0)
    }

    /// Like [`Estimator::groups`], for columns.
    pub fn column_groups(&self, columns: &[ColumnId], input_rows: f64) -> f64 {
        let keys: Vec<Expr> = columns.iter().map(|column| self.column(*column)).collect();
        self.groups(&keys.iter().collect::<Vec<_>>(), input_rows)
    }

    /// Returns the offset of a limit, and its count unless that is absent or unknown.
    pub fn limit(&self, limit: &Limit) -> (f64, Option<f64>) {
        let count = |expr: &Option<Expr>| self.apply(Formula::Count, &[expr.as_ref()?], 1.0);
        (count(&limit.offset).unwrap_or(0.0), count(&limit.count))
    }
}
