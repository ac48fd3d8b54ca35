//! Plans the operator of a join.
//!
//! Invariant: the left input is the build side, and the keys of a hash join are columns. A projection below the join
//! appends each computed key, so that the input's partitions compute it in parallel.

use super::exprs;
use arrow::datatypes::Schema;
use datafusion_common::{DFSchema, JoinSide, JoinType, Result};
use datafusion_expr::{Expr, Join};
use datafusion_physical_expr::PhysicalExprRef;
use datafusion_physical_expr::expressions::Column;
use datafusion_physical_expr::projection::{ProjectionExpr, ProjectionExprs};
use datafusion_physical_plan::ExecutionPlan;
use datafusion_physical_plan::joins::utils::{ColumnIndex, JoinFilter, build_join_schema};
use datafusion_physical_plan::joins::{CrossJoinExec, HashJoinExec, NestedLoopJoinExec, PartitionMode};
use datafusion_physical_plan::projection::ProjectionExec;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

type Plan = Arc<dyn ExecutionPlan>;

pub(super) fn translate(join: &Join, left: Plan, right: Plan) -> Result<Plan> {
    let filter = join.filter.as_ref().map(|condition| filter(condition, join, &left, &right)).transpose()?;
    if !join.on.is_empty() {
        hash_join(join, left, right, filter)
    } else if filter.is_none() && join.join_type == JoinType::Inner {
        Ok(Arc::new(CrossJoinExec::new(left, right)))
    } else {
        Ok(Arc::new(NestedLoopJoinExec::try_new(left, right, filter, &join.join_type, None)?))
    }
}

fn hash_join(join: &Join, left: Plan, right: Plan, filter: Option<JoinFilter>) -> Result<Plan> {
    let left_width = left.schema().fields().len();
    let right_width = right.schema().fields().len();
    let (left, left_keys) = with_keys(left, join.left.schema(), join.on.iter().map(|(key, _)| key).collect())?;
    let (right, right_keys) = with_keys(right, join.right.schema(), join.on.iter().map(|(_, key)| key).collect())?;
    let joined = HashJoinExec::try_new(
        left,
        right,
        left_keys.into_iter().zip(right_keys).collect(),
        filter,
        &join.join_type,
        None,
        // All partitions share one build side.
        PartitionMode::CollectLeft,
        join.null_equality,
        join.null_aware,
    )?;
    if join.on.iter().all(|(left, right)| is_column(left) && is_column(right)) {
        return Ok(Arc::new(joined));
    }
    let (_, outputs) = build_join_schema(&joined.left.schema(), &joined.right.schema(), &join.join_type);
    let is_appended = |output: &ColumnIndex| match output.side {
        JoinSide::Left => output.index >= left_width,
        JoinSide::Right => output.index >= right_width,
        // The mark of a mark join.
        JoinSide::None => false,
    };
    let kept: Vec<usize> = (0..outputs.len()).filter(|position| !is_appended(&outputs[*position])).collect();
    let columns = ProjectionExprs::from_indices(&kept, &joined.schema());
    let projection =
        ProjectionExec::try_new_with_schema_metadata(columns.iter().cloned(), Arc::new(joined), join.schema.as_arrow());
    Ok(Arc::new(projection?))
}

fn is_column(key: &Expr) -> bool {
    matches!(key, Expr::Column(_))
}

/// Appends the computed keys to an input. Returns the input and the column of each key.
fn with_keys(input: Plan, schema: &DFSchema, keys: Vec<&Expr>) -> Result<(Plan, Vec<PhysicalExprRef>)> {
    let physical_schema = input.schema();
    let width = physical_schema.fields().len();
    let mut computed: Vec<ProjectionExpr> = Vec::new();
    let mut columns: Vec<PhysicalExprRef> = Vec::new();
    for key in keys {
        let expr = exprs::scalar(key, schema)?;
        if is_column(key) {
            columns.push(expr);
            continue;
        }
        let position = computed.iter().position(|earlier| *earlier.expr == *expr).unwrap_or(computed.len());
        if position == computed.len() {
            // The usual name of a cast is that of its operand, and repeated names prevent filter pushdown.
            computed.push(ProjectionExpr { expr, alias: key.to_string() });
        }
        columns.push(Arc::new(Column::new(&computed[position].alias, width + position)));
    }
    if computed.is_empty() {
        return Ok((input, columns));
    }
    let existing = ProjectionExprs::from_indices(&Vec::from_iter(0..width), &physical_schema);
    let extended: Plan = Arc::new(ProjectionExec::try_new(existing.iter().cloned().chain(computed), input)?);
    Ok((extended, columns))
}

/// Translates the condition on pairs of rows. It sees only the columns that it refers to, the left ones first.
fn filter(condition: &Expr, join: &Join, left: &Plan, right: &Plan) -> Result<JoinFilter> {
    let referenced = condition.column_refs();
    let mut columns = Vec::new();
    let mut logical_fields = Vec::new();
    let mut physical_fields = Vec::new();
    let sides = [(JoinSide::Left, join.left.schema(), left), (JoinSide::Right, join.right.schema(), right)];
    for (side, schema, input) in sides {
        let physical_schema = input.schema();
        let positions: BTreeSet<usize> =
            referenced.iter().filter_map(|column| schema.maybe_index_of_column(column)).collect();
        for index in positions {
            let (qualifier, field) = schema.qualified_field(index);
            columns.push(ColumnIndex { index, side });
            logical_fields.push((qualifier.cloned(), field.clone()));
            physical_fields.push(physical_schema.field(index).clone());
        }
    }
    let expr = exprs::scalar(condition, &DFSchema::new_with_metadata(logical_fields, HashMap::new())?)?;
    Ok(JoinFilter::new(expr, columns, Arc::new(Schema::new(physical_fields))))
}
