//! The sampled rows of a table, and the evaluation of expressions on them.
//!
//! Expressions read the table's column `n` as `ColumnId(n)`. They have no parameters, and call only built-in functions
//! that are not volatile.
//!
//! Invariants:
//! - The errors of an evaluation are discarded, because they could quote a sampled row.
//! - An evaluation has a budget, and the size of its results is limited. It covers fewer rows to stay within both.

use super::budget::BudgetedEnvironment;
use super::combinations::Combinations;
use super::distribution::Distribution;
use super::results::{Measured, Results};
use super::term_counts::TermCounts;
use crate::algebra::{ColumnId, Expr, Table};
use crate::eval::evaluate_rows;
use crate::functions::Environment;
use crate::functions::index_terms::TermKind;
use crate::types::{Datum, Type};
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;
use std::sync::{Arc, OnceLock};

/// The limits on the values of one column on which an expression is evaluated.
const MAX_EVALUATED_ROWS: usize = 1024;
const MAX_EVALUATED_BYTES: f64 = 262_144.0;
/// The number of rows on which a condition is evaluated first, and the number of matches that then suffices.
const FIRST_ROWS: usize = 64;
const ENOUGH_MATCHES: usize = 8;
/// The number of rows of another sample with which each row is paired.
const PARTNERS: usize = 16;
/// The size of the results at which an evaluation ends.
const MAX_RESULT_BYTES: usize = 1 << 20;
/// The number of rows that are evaluated together. Their results are lost if they exhaust the budget.
const CHUNK_ROWS: usize = 64;

/// Randomly chosen rows in random order, so that the first ones are a sample too.
pub trait SampledRows: Send + Sync {
    /// Returns the number of rows.
    fn count(&self) -> usize;

    /// Returns the values of the column with this index in the first `rows` rows.
    fn column(&self, index: usize, ty: &Type, rows: usize) -> Option<Vec<Datum>>;

    /// Returns the place of each row in the order of the primary key.
    fn key_ranks(&self) -> Vec<usize>;
}

/// What is known about a column without reading its sampled values.
#[derive(Clone, Copy, Debug)]
pub struct ColumnSummary {
    /// The number of distinct values other than NULL, if they have been counted.
    pub distinct: Option<f64>,
    /// The average size of a value in bytes.
    pub width: f64,
}

/// The result of evaluating a condition on a sample.
#[derive(Clone, Copy)]
pub(in crate::planner) struct Matches {
    pub tested: usize,
    pub passed: usize,
}

impl Measured for Matches {
    fn bytes(&self) -> usize {
        size_of::<Self>()
    }
}

/// A sample of a table, with what statements have derived from it.
pub struct TableSample {
    rows: Box<dyn SampledRows>,
    table_rows: f64,
    columns: Vec<ColumnSummary>,
    key_ranks: OnceLock<Vec<usize>>,
    values: Results<Vec<Datum>>,
    distributions: Results<Distribution>,
    term_counts: Results<TermCounts>,
    /// By the condition and the OID of the other table.
    pairs: Results<Matches, (Expr, u32)>,
    /// By the indexes of the columns.
    combinations: Results<Combinations, Vec<usize>>,
}

impl fmt::Debug for TableSample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TableSample({} of {} rows)", self.rows.count(), self.table_rows)
    }
}

impl TableSample {
    /// Describes at least one row that was drawn from `table_rows` rows. `columns` has an entry for each column.
    pub fn new(rows: Box<dyn SampledRows>, table_rows: f64, columns: Vec<ColumnSummary>) -> Self {
        TableSample {
            rows,
            table_rows,
            columns,
            key_ranks: OnceLock::new(),
            values: Results::new(),
            distributions: Results::new(),
            term_counts: Results::new(),
            pairs: Results::new(),
            combinations: Results::new(),
        }
    }

    /// Like [`TableSample::new`], for rows in the order of the primary key.
    pub fn of_rows(rows: Vec<Vec<Datum>>, table_rows: f64) -> Self {
        let summary = ColumnSummary { distinct: None, width: size_of::<i64>() as f64 };
        let columns = vec![summary; rows.first().map_or(0, Vec::len)];
        let mut ranked: Vec<_> = rows.into_iter().enumerate().collect();
        // Multiples of the golden ratio spread evenly.
        ranked.sort_by_key(|(rank, _)| (*rank as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        TableSample::new(Box::new(RankedRows(ranked)), table_rows, columns)
    }

    /// Returns the number of rows from which the sample was drawn.
    pub fn table_rows(&self) -> f64 {
        self.table_rows
    }

    /// Returns the summary of the column with this index.
    pub fn summary(&self, index: usize) -> Option<ColumnSummary> {
        self.columns.get(index).copied()
    }

    /// Returns the distribution of the column with this index.
    pub fn column_distribution(&self, index: usize, ty: &Type) -> Option<Arc<Distribution>> {
        let summarize = || {
            let values = self.rows.column(index, ty, self.rows.count())?;
            Some(self.summarize(&values, self.summary(index)?.distinct))
        };
        self.distributions.get_or_compute(&Expr::column(ColumnId(index as u32), ty.clone()), &summarize, &|| true)
    }

    pub(in crate::planner) fn distribution(
        &self,
        expr: &Expr,
        environment: &dyn Environment,
    ) -> Option<Arc<Distribution>> {
        if let Some(column) = expr.as_column() {
            return self.column_distribution(column.index(), &expr.ty);
        }
        let summarize = || {
            let values = self.evaluate(expr, 0..MAX_EVALUATED_ROWS, &|_| false, environment)?;
            Some(self.summarize(&values, None))
        };
        self.distributions.get_or_compute(expr, &summarize, &|| is_running(environment))
    }

    pub(in crate::planner) fn term_counts(
        &self,
        key: &Expr,
        kind: TermKind,
        environment: &dyn Environment,
    ) -> Option<Arc<TermCounts>> {
        let count = || TermCounts::new(&self.values(key, environment)?, kind, self.table_rows);
        self.term_counts.get_or_compute(key, &count, &|| is_running(environment))
    }

    /// Returns the joint distribution of the columns with these indexes.
    pub(in crate::planner) fn combinations(&self, indexes: &[usize], table: &Table) -> Option<Arc<Combinations>> {
        let read = |index: &usize| self.rows.column(*index, &table.columns.get(*index)?.ty, self.rows.count());
        let summarize = || Combinations::new(&indexes.iter().map(read).collect::<Option<Vec<_>>>()?, self.table_rows);
        let key: Vec<usize> = indexes.to_vec();
        self.combinations.get_or_compute(&key, &summarize, &|| true)
    }

    fn summarize(&self, values: &[Datum], distinct: Option<f64>) -> Distribution {
        Distribution::new(values, self.table_rows, distinct, self.key_ranks.get_or_init(|| self.rows.key_ranks()))
    }

    /// Tests up to `max_rows` rows. The parts of the condition for which `is_kept` holds are computed only once.
    pub(in crate::planner) fn test(
        &self,
        condition: &Expr,
        max_rows: usize,
        is_kept: &dyn Fn(&Expr) -> bool,
        environment: &dyn Environment,
    ) -> Option<Matches> {
        let mut matches = Matches { tested: 0, passed: 0 };
        for end in [FIRST_ROWS.min(max_rows), max_rows] {
            if matches.passed < ENOUGH_MATCHES && matches.tested < end {
                let results = self.evaluate(condition, matches.tested..end, is_kept, environment)?;
                matches.tested += results.len();
                matches.passed += results.iter().filter(|result| **result == Datum::Bool(true)).count();
            }
        }
        (matches.tested > 0).then_some(matches)
    }

    /// Tests a binary operator on pairs of rows. Its first operand reads this table, and its second the one with `oid`.
    pub(in crate::planner) fn test_pairs(
        &self,
        condition: &Expr,
        other: &TableSample,
        oid: u32,
        environment: &dyn Environment,
    ) -> Option<Matches> {
        let test = || {
            let [left, right] = *condition.operands().as_slice() else { return None };
            let left = self.values(left, environment)?;
            let right = other.values(right, environment)?;
            let mut condition = condition.clone();
            let mut position = 0;
            condition.for_each_operand_mut(&mut |operand| {
                *operand = Expr::column(ColumnId(position), operand.ty.clone());
                position += 1;
            });
            condition.mark_waiting();
            let mut matches = Matches { tested: 0, passed: 0 };
            let budgeted = BudgetedEnvironment::new(environment);
            for round in 0..PARTNERS {
                let partner = |row: usize| right.get(scattered(round * left.len() + row).checked_rem(right.len())?);
                let partners = (0..left.len()).map(|row| partner(row).cloned()).collect::<Option<Vec<_>>>()?;
                let results = evaluate_within_limits(&condition, &[left.as_slice(), partners.as_slice()], &budgeted)?;
                matches.tested += results.len();
                matches.passed += results.iter().filter(|result| **result == Datum::Bool(true)).count();
                if matches.passed >= ENOUGH_MATCHES || budgeted.is_exhausted() {
                    break;
                }
            }
            (matches.tested > 0).then_some(matches)
        };
        self.pairs.get_or_compute(&(condition.clone(), oid), &test, &|| is_running(environment)).map(|matches| *matches)
    }

    /// Returns the values of a column or an expression in the first rows.
    fn values(&self, expr: &Expr, environment: &dyn Environment) -> Option<Arc<Vec<Datum>>> {
        let compute = || match expr.as_column() {
            Some(column) => {
                let rows = (MAX_EVALUATED_BYTES / self.summary(column.index())?.width).ceil() as usize;
                self.rows.column(column.index(), &expr.ty, rows.min(MAX_EVALUATED_ROWS))
            }
            None => self.evaluate(expr, 0..MAX_EVALUATED_ROWS, &|_| false, environment),
        };
        self.values.get_or_compute(expr, &compute, &|| is_running(environment))
    }

    /// Evaluates an expression for those of the rows whose values are available.
    fn evaluate(
        &self,
        expr: &Expr,
        rows: Range<usize>,
        is_kept: &dyn Fn(&Expr) -> bool,
        environment: &dyn Environment,
    ) -> Option<Vec<Datum>> {
        let mut expr = expr.clone();
        let mut inputs = Vec::new();
        expr.walk_mut(&mut |part| {
            if part.as_column().is_some() || is_kept(part) {
                let input = Expr::column(ColumnId(inputs.len() as u32), part.ty.clone());
                inputs.push(self.values(part, environment));
                *part = input;
            }
        });
        expr.mark_waiting();
        let inputs = inputs.into_iter().collect::<Option<Vec<_>>>()?;
        let end = inputs.iter().map(|values| values.len()).min()?.min(rows.end);
        let rows = rows.start.min(end)..end;
        let columns: Vec<&[Datum]> = inputs.iter().map(|values| &values[rows.clone()]).collect();
        let results = evaluate_within_limits(&expr, &columns, &BudgetedEnvironment::new(environment))?;
        (rows.is_empty() || !results.is_empty()).then_some(results)
    }
}

/// Evaluates an expression for as many of the first rows of `columns` as the limits allow.
fn evaluate_within_limits(
    expr: &Expr,
    columns: &[&[Datum]],
    environment: &BudgetedEnvironment<'_>,
) -> Option<Vec<Datum>> {
    let rows = columns.first()?.len();
    let mut results = Vec::new();
    let mut bytes = 0;
    for start in (0..rows).step_by(CHUNK_ROWS) {
        let end = rows.min(start + CHUNK_ROWS);
        let chunk = columns.iter().map(|values| values[start..end].to_vec()).collect();
        let Ok(values) = evaluate_rows(expr, chunk, end - start, environment) else {
            return environment.is_exhausted().then_some(results);
        };
        for value in values {
            bytes += value.memory_size();
            if bytes > MAX_RESULT_BYTES {
                return Some(results);
            }
            results.push(value);
        }
    }
    Some(results)
}

/// Returns a number that bears no relation to the order of a sample, which may be the same for both tables of a pair.
fn scattered(number: usize) -> usize {
    let mut hasher = DefaultHasher::new();
    number.hash(&mut hasher);
    hasher.finish() as usize
}

/// Returns false if the statement is stopping. What it has derived may then be incomplete.
fn is_running(environment: &dyn Environment) -> bool {
    environment.check_interrupt().is_ok()
}

/// Rows with their places in the order of the primary key.
struct RankedRows(Vec<(usize, Vec<Datum>)>);

impl SampledRows for RankedRows {
    fn count(&self) -> usize {
        self.0.len()
    }

    fn column(&self, index: usize, _: &Type, rows: usize) -> Option<Vec<Datum>> {
        self.0.iter().take(rows).map(|(_, row)| row.get(index).cloned()).collect()
    }

    fn key_ranks(&self) -> Vec<usize> {
        self.0.iter().map(|(rank, _)| *rank).collect()
    }
}
