//! Estimates the share of rows that satisfy conditions.
//!
//! The conditions on a table are evaluated on its sample, which accounts for skew and correlation. Formulas over the
//! numbers of distinct values serve where there is no sample, or too few of its rows pass.
//!
//! Invariant: evaluating a sample has no effects, and its errors are discarded, because they could quote its rows.

use super::estimate::{Estimate, Values};
use crate::read::guards;
use crate::rows;
use atoll_model::{Table, Value};
use atoll_ports::statistics::TableStatistics;
use datafusion::arrow::array::{Array, AsArray, RecordBatch};
use datafusion::arrow::buffer::BooleanBuffer;
use datafusion::common::{Column, DFSchema};
use datafusion::logical_expr::execution_props::ExecutionProps;
use datafusion::logical_expr::physical_planning_context::PhysicalPlanningContext;
use datafusion::logical_expr::{BinaryExpr, Expr, Operator};
use datafusion::physical_expr::create_physical_expr;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// The number of sampled rows on which a condition is evaluated.
const MAX_EVALUATED_ROWS: usize = 2048;
/// The number of passing rows from which a sample is more reliable than a formula.
const MIN_SAMPLE_HITS: f64 = 4.0;
/// The assumed selectivity of LIKE and IS NULL, and of all other conditions without a formula.
const RARE: f64 = 0.1;
const UNKNOWN: f64 = 1.0 / 3.0;

/// The sampled rows of a table. There is at least one.
#[derive(Clone, Copy)]
pub(super) struct Sample<'a> {
    pub table: &'a Table,
    pub statistics: &'a TableStatistics,
}

impl Sample<'_> {
    /// Returns for each row whether it satisfies a condition.
    fn evaluate(self, condition: &Expr) -> Option<BooleanBuffer> {
        let sample = (!condition.is_volatile()).then_some(&self.statistics.sample)?;
        let sample = &sample[..sample.len().min(MAX_EVALUATED_ROWS)];
        let mut fields = Vec::new();
        let mut arrays = Vec::new();
        let null = Value::Null;
        for column in condition.column_refs() {
            let position = self.table.position_of(&column.name)?;
            let ty = &self.table.columns[position].ty;
            let values = sample.iter().map(|row| row.get(position).unwrap_or(&null));
            arrays.push(rows::build(ty, sample.len(), values).ok()?);
            fields.push((column.relation.clone(), Arc::new(ty.field(&column.name, true))));
        }
        let schema = DFSchema::new_with_metadata(fields, HashMap::new()).ok()?;
        let batch = RecordBatch::try_new(schema.inner().clone(), arrays).ok()?;
        let test =
            create_physical_expr(condition, &schema, &ExecutionProps::new(), &PhysicalPlanningContext::default());
        let results = test.ok()?.evaluate(&batch).ok()?.into_array(sample.len()).ok()?;
        let results = results.as_boolean_opt()?;
        Some(results.nulls().map_or_else(|| results.values().clone(), |valid| results.values() & valid.inner()))
    }
}

/// The selectivity of a conjunction.
struct Selectivity {
    /// The share for the conditions that were evaluated on the sample, and the rows that passed them.
    sampled: f64,
    hits: Option<BooleanBuffer>,
    /// The share for the other conditions.
    guessed: f64,
}

impl Selectivity {
    const ALL: Selectivity = Selectivity { sampled: 1.0, hits: None, guessed: 1.0 };

    fn of(condition: &Expr, input: &Estimate, sample: Option<Sample<'_>>) -> Selectivity {
        let share = guess(condition, &|expr| input.values(expr));
        match sample.and_then(|sample| sample.evaluate(condition)) {
            Some(hits) => Selectivity { sampled: observed(&hits, share, input.rows), hits: Some(hits), guessed: 1.0 },
            None => Selectivity { sampled: 1.0, hits: None, guessed: share },
        }
    }

    fn and(self, other: Selectivity, table_rows: f64) -> Selectivity {
        let hits = self.hits.into_iter().chain(other.hits).reduce(|a, b| &a & &b);
        let independent = self.sampled * other.sampled;
        let sampled = hits.as_ref().map_or(independent, |hits| observed(hits, independent, table_rows));
        Selectivity { sampled, hits, guessed: self.guessed * other.guessed }
    }

    fn share(&self) -> f64 {
        self.sampled * self.guessed
    }
}

/// Returns the share of a sample that passed. If that is only a few rows, they merely limit the `expected` share.
fn observed(hits: &BooleanBuffer, expected: f64, table_rows: f64) -> f64 {
    let count = hits.count_set_bits() as f64;
    let size = hits.len() as f64;
    if count >= MIN_SAMPLE_HITS || size >= table_rows { count / size } else { expected.min((count + 1.0) / size) }
}

/// Estimates the rows of `input` that satisfy all conditions.
pub(super) fn filter(input: Estimate, conditions: &[&Expr], sample: Option<Sample<'_>>) -> Estimate {
    let mut by_column: BTreeMap<Option<&Column>, Vec<Selectivity>> = BTreeMap::new();
    for condition in conditions {
        let read = condition.column_refs();
        let only_column = read.iter().next().copied().filter(|_| read.len() == 1);
        by_column.entry(only_column).or_default().push(Selectivity::of(condition, &input, sample));
    }
    let rows = input.rows;
    let mut all = Selectivity::ALL;
    let mut shares = Vec::new();
    for (column, parts) in by_column {
        let own = parts.into_iter().fold(Selectivity::ALL, |a, b| a.and(b, rows));
        shares.extend(column.map(|column| (column, own.share())));
        all = all.and(own, rows);
    }
    let mut output = input.resize(rows * all.share());
    for (column, share) in shares {
        if let Some(values) = output.columns.get_mut(column) {
            values.narrow(share);
        }
    }
    output
}

/// Estimates a selectivity on the assumption that values are uniform and independent.
pub(super) fn guess(condition: &Expr, values: &dyn Fn(&Expr) -> Values) -> f64 {
    let unless = |is_negated: bool, share: f64| if is_negated { (1.0 - share).max(RARE) } else { share };
    match condition {
        Expr::BinaryExpr(BinaryExpr { left, op, right }) => {
            let equal = || 1.0 / values(left).pairs_per_match(values(right));
            match op {
                Operator::And => guess(left, values) * guess(right, values),
                Operator::Or => 1.0 - (1.0 - guess(left, values)) * (1.0 - guess(right, values)),
                Operator::Eq | Operator::IsNotDistinctFrom => equal(),
                Operator::NotEq | Operator::IsDistinctFrom => unless(true, equal()),
                _ => UNKNOWN,
            }
        }
        Expr::InList(list) => unless(list.negated, (list.list.len() as f64 / values(&list.expr).distinct).min(1.0)),
        Expr::Like(like) => unless(like.negated, RARE),
        Expr::IsNull(_) => RARE,
        Expr::IsNotNull(_) => 1.0 - RARE,
        Expr::Not(operand) => unless(true, guess(operand, values)),
        Expr::Literal(..) => 1.0,
        _ if guards::is_fence(condition) => 1.0,
        _ => UNKNOWN,
    }
}
