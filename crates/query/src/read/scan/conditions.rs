//! Converts predicates and dynamic filters to conditions that a site evaluates while it scans.
//!
//! Invariants: no value makes a condition fail, so conditions may run in any order, also on rows that a policy hides.
//! The condition of a predicate is exact. That of a dynamic filter may pass extra rows, which its operator discards.

use crate::read::error::map_error;
use crate::read::{kernels, predicate};
use arrow::array::{ArrayRef, AsArray, BooleanArray, RecordBatch};
use arrow::buffer::BooleanBuffer;
use arrow::datatypes::{Float32Type, Float64Type, Schema, SchemaRef};
use atoll_model::{Domain, SqlType, Table, Value};
use atoll_ports::site::{Condition, RowTest};
use datafusion_common::cast::as_boolean_array;
use datafusion_common::tree_node::{Transformed, TransformedResult, TreeNode};
use datafusion_common::{Result, ScalarValue};
use datafusion_expr::Operator;
use datafusion_physical_expr::expressions::{
    BinaryExpr, CastExpr, Column, DynamicFilterPhysicalExpr, InListExpr, IsNotNullExpr, IsNullExpr, LikeExpr, Literal,
    NotExpr,
};
use datafusion_physical_expr::utils::collect_columns;
use datafusion_physical_expr::{PhysicalExprRef, conjunction, split_conjunction};
use futures::FutureExt as _;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A dynamic filter that passes this percentage of a large batch is not applied to the next `SKIPPED_BATCHES`.
const UNSELECTIVE_PERCENT: usize = 80;
const LARGE_BATCH_ROWS: usize = 2048;
const SKIPPED_BATCHES: usize = 7;

/// Returns true if a predicate over `schema` can become a condition.
pub(super) fn is_supported(expr: &PhysicalExprRef, schema: &Schema) -> bool {
    let may_fail = expr.exists(|node| Ok(!is_infallible(node, schema)));
    matches!(may_fail, Ok(false)) && !collect_columns(expr).is_empty()
}

fn is_infallible(node: &PhysicalExprRef, schema: &Schema) -> bool {
    use Operator::{And, Eq, Gt, GtEq, IsDistinctFrom, IsNotDistinctFrom, Lt, LtEq, NotEq, Or};
    if let Some(binary) = node.downcast_ref::<BinaryExpr>() {
        matches!(binary.op(), Eq | NotEq | Lt | LtEq | Gt | GtEq | And | Or | IsDistinctFrom | IsNotDistinctFrom)
    } else if let Some(cast) = node.downcast_ref::<CastExpr>() {
        cast.expr().data_type(schema).is_ok_and(|from| cast.is_bigger_cast(&from))
    } else if let Some(like) = node.downcast_ref::<LikeExpr>() {
        like.pattern().is::<Literal>()
    } else {
        node.is::<Column>()
            || node.is::<Literal>()
            || node.is::<InListExpr>()
            || node.is::<NotExpr>()
            || node.is::<IsNullExpr>()
            || node.is::<IsNotNullExpr>()
    }
}

/// Returns the sorted indexes of the columns that expressions read.
pub(super) fn used_columns<'a>(exprs: impl IntoIterator<Item = &'a PhysicalExprRef>) -> Vec<usize> {
    let mut used: Vec<usize> = exprs.into_iter().flat_map(collect_columns).map(|column| column.index()).collect();
    used.sort_unstable();
    used.dedup();
    used
}

/// Rewrites an expression for an input that has only the [used columns](used_columns).
pub(super) fn renumber(expr: PhysicalExprRef, used: &[usize]) -> Result<PhysicalExprRef> {
    let renumbered = expr.transform_up(|node| {
        let Some(column) = node.downcast_ref::<Column>() else { return Ok(Transformed::no(node)) };
        let index = used.partition_point(|index| *index < column.index());
        Ok(Transformed::yes(Arc::new(Column::new(column.name(), index)) as PhysicalExprRef))
    });
    renumbered.data()
}

/// Builds conditions from expressions over the output of a scan.
pub(super) struct ConditionBuilder<'a> {
    pub(super) table: &'a Table,
    /// The position in the table of each output column.
    pub(super) columns: &'a [usize],
}

impl ConditionBuilder<'_> {
    /// Converts conjuncts. A lower and an upper bound on one column become one condition.
    pub(super) fn exact(&self, conjuncts: &[PhysicalExprRef]) -> Result<Vec<Condition>> {
        let mut merged: Vec<(PhysicalExprRef, Option<(usize, Domain)>)> = vec![];
        for conjunct in conjuncts {
            let domain = self.domain(conjunct);
            let partner = merged.iter().enumerate().find_map(|(index, (_, other))| {
                let (column, own) = domain.as_ref()?;
                let (other_column, other) = other.as_ref()?;
                let range = closed_range(own, other).or_else(|| closed_range(other, own))?;
                (column == other_column).then_some((index, (*column, range)))
            });
            match partner {
                Some((index, range)) => {
                    merged[index] = (conjunction([merged[index].0.clone(), conjunct.clone()]), Some(range));
                }
                None => merged.push((conjunct.clone(), domain)),
            }
        }
        merged.into_iter().map(|(expr, domain)| self.condition(expr, domain.map(|(_, domain)| domain))).collect()
    }

    /// Converts dynamic filters. Returns `None` if they reject every row.
    pub(super) fn dynamic(&self, filters: &[PhysicalExprRef]) -> Result<Option<Vec<Condition>>> {
        let mut conjuncts = vec![];
        for filter in filters {
            match filter.downcast_ref::<DynamicFilterPhysicalExpr>() {
                Some(dynamic) if dynamic.wait_complete().now_or_never().is_some() => {
                    conjuncts.extend(split_conjunction(&dynamic.current()?).into_iter().cloned());
                }
                // The filter of a top-k sort gets tighter during the scan.
                _ => conjuncts.push(filter.clone()),
            }
        }
        if conjuncts.iter().any(|conjunct| literal(conjunct) == Some(&ScalarValue::Boolean(Some(false)))) {
            return Ok(None);
        }
        conjuncts.retain(|conjunct| !collect_columns(conjunct).is_empty());
        let conditions = self.exact(&conjuncts)?.into_iter();
        Ok(Some(conditions.map(|condition| Condition { test: optional(condition.test), ..condition }).collect()))
    }

    fn condition(&self, expr: PhysicalExprRef, domain: Option<Domain>) -> Result<Condition> {
        let used = used_columns([&expr]);
        let columns: Vec<usize> = used.iter().map(|index| self.columns[*index]).collect();
        let fields = columns.iter().map(|at| self.table.columns[*at].ty.field(&self.table.columns[*at].name, true));
        let schema = Arc::new(Schema::new(fields.collect::<Vec<_>>()));
        let expr = kernels::accelerate(renumber(expr, &used)?, &schema)?;
        let test = Arc::new(move |arrays: &[ArrayRef]| evaluate(&expr, &schema, arrays).map_err(map_error));
        Ok(Condition { columns, test, domain })
    }

    /// Returns a column and exactly the values for which the expression is true.
    fn domain(&self, expr: &PhysicalExprRef) -> Option<(usize, Domain)> {
        use SqlType::{Bool, Char, Date, Int2, Int4, Int8, Numeric, Text, Time, Timestamp, TimestampTz, Varchar};
        let column = self.columns[expr.children().first()?.downcast_ref::<Column>()?.index()];
        let ty = &self.table.columns[column].ty;
        let is_ordered = matches!(ty, Bool | Int2 | Int4 | Int8 | Numeric(Some(_)) | Text | Varchar(_) | Char(_))
            || matches!(ty, Date | Time(_) | Timestamp(_) | TimestampTz(_));
        is_ordered.then_some(())?;
        let value = |constant: &PhysicalExprRef| predicate::convert(literal(constant)?, ty);
        let domain = if expr.is::<IsNullExpr>() {
            Domain::Values(vec![Value::Null])
        } else if expr.is::<IsNotNullExpr>() {
            Domain::Range(Unbounded, Unbounded)
        } else if let Some(list) = expr.downcast_ref::<InListExpr>().filter(|list| !list.negated()) {
            Domain::Values(list.list().iter().map(value).collect::<Option<_>>()?)
        } else {
            let comparison = expr.downcast_ref::<BinaryExpr>()?;
            let value = value(comparison.right())?;
            match comparison.op() {
                Operator::Eq => Domain::Values(vec![value]),
                Operator::Lt => Domain::Range(Unbounded, Excluded(value)),
                Operator::LtEq => Domain::Range(Unbounded, Included(value)),
                Operator::Gt => Domain::Range(Excluded(value), Unbounded),
                Operator::GtEq => Domain::Range(Included(value), Unbounded),
                _ => return None,
            }
        };
        Some((column, domain))
    }
}

fn literal(expr: &PhysicalExprRef) -> Option<&ScalarValue> {
    expr.downcast_ref::<Literal>().map(Literal::value)
}

fn closed_range(from: &Domain, to: &Domain) -> Option<Domain> {
    let (Domain::Range(lower, Unbounded), Domain::Range(Unbounded, upper)) = (from, to) else { return None };
    Some(Domain::Range(lower.clone(), upper.clone()))
}

fn evaluate(expr: &PhysicalExprRef, schema: &SchemaRef, arrays: &[ArrayRef]) -> Result<BooleanArray> {
    let batch = RecordBatch::try_new(schema.clone(), arrays.iter().map(with_canonical_nan).collect())?;
    let result = expr.evaluate(&batch)?.into_array(batch.num_rows())?;
    as_boolean_array(&result).cloned()
}

/// Makes a test pass all rows if it fails, or while it rejects too few rows to be worth its cost.
fn optional(test: RowTest) -> RowTest {
    let batches_to_skip = AtomicUsize::new(0);
    Arc::new(move |arrays: &[ArrayRef]| {
        let rows = arrays[0].len();
        let remaining = batches_to_skip.load(Ordering::Relaxed);
        if remaining > 0 {
            batches_to_skip.store(remaining - 1, Ordering::Relaxed);
        } else if let Ok(passed) = test(arrays) {
            if rows >= LARGE_BATCH_ROWS && passed.true_count() * 100 >= rows * UNSELECTIVE_PERCENT {
                batches_to_skip.store(SKIPPED_BATCHES, Ordering::Relaxed);
            }
            return Ok(passed);
        }
        Ok(BooleanArray::new(BooleanBuffer::new_set(rows), None))
    })
}

/// Gives every NaN of a column the same bits. Arrow compares them by their bits, and sorts a negative one first.
pub(in crate::read) fn with_canonical_nan(column: &ArrayRef) -> ArrayRef {
    if let Some(floats) = column.as_primitive_opt::<Float64Type>()
        && floats.values().iter().any(|value| value.is_nan())
    {
        return Arc::new(floats.unary::<_, Float64Type>(|value| if value.is_nan() { f64::NAN } else { value }));
    }
    if let Some(floats) = column.as_primitive_opt::<Float32Type>()
        && floats.values().iter().any(|value| value.is_nan())
    {
        return Arc::new(floats.unary::<_, Float32Type>(|value| if value.is_nan() { f32::NAN } else { value }));
    }
    column.clone()
}
