//! Recovers the types of `jsonb` and `inet` values that the planner treats as text, such as the results of `CASE`,
//! `coalesce`, `nullif` and `unnest`.
//!
//! Invariant: plans are not modified. A value's type is found by tracing the value to its origin, so that comparisons
//! can use that type's semantics instead of those of text.

use crate::expressions;
use atoll_model::SqlType;
use datafusion::arrow::datatypes::DataType;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::{Column, DFSchema, Result};
use datafusion::logical_expr::{Expr, ExprSchemable, LogicalPlan};
use std::collections::HashSet;
use std::sync::Arc;

/// Returns true if the type is represented as text but does not compare as text.
pub(crate) fn is_keyed_text(ty: &SqlType) -> bool {
    matches!(ty, SqlType::Jsonb | SqlType::Inet)
}

/// Returns the type of an expression if it is `jsonb` or `inet`. `of_column` supplies column types that `schema` has
/// lost.
pub(super) fn of_expr(
    expr: &Expr,
    schema: &DFSchema,
    of_column: &dyn Fn(&Column) -> Option<SqlType>,
) -> Option<SqlType> {
    let type_of = |expr: &Expr| of_expr(expr, schema, of_column);
    let declared = || SqlType::of_field(&expr.to_field(schema).ok()?.1).filter(is_keyed_text);
    match expr {
        Expr::Alias(alias) => type_of(&alias.expr),
        Expr::Column(column) => declared().or_else(|| of_column(column)),
        Expr::Cast(cast) => SqlType::of_field(&cast.field).filter(is_keyed_text),
        Expr::Case(case) => {
            case.when_then_expr.iter().map(|(_, then)| &**then).chain(case.else_expr.as_deref()).find_map(type_of)
        }
        Expr::ScalarFunction(call) if matches!(call.name(), "coalesce" | "nullif" | "atoll_nullif" | "atoll_plain") => {
            call.args.iter().find_map(type_of)
        }
        _ => declared(),
    }
}

/// Like [`of_expr`], for an input column of `node`.
fn input_column_type(node: &LogicalPlan, column: &Column) -> Option<SqlType> {
    node.inputs().into_iter().find_map(|input| output_column_type(input, input.schema().maybe_index_of_column(column)?))
}

/// Like `of_expr`, for an output column of `node`.
pub(crate) fn output_column_type(node: &LogicalPlan, column_index: usize) -> Option<SqlType> {
    let declared = SqlType::of_field(node.schema().fields().get(column_index)?)?;
    if declared != SqlType::Text {
        return Some(declared).filter(is_keyed_text);
    }
    let computed = |expr, input: &LogicalPlan| of_expr(expr, input.schema(), &|column| input_column_type(node, column));
    match node {
        LogicalPlan::Projection(projection) => computed(projection.expr.get(column_index)?, &projection.input),
        LogicalPlan::Aggregate(aggregate) => computed(aggregate.group_expr.get(column_index)?, &aggregate.input),
        LogicalPlan::SubqueryAlias(_) | LogicalPlan::Union(_) => {
            node.inputs().into_iter().find_map(|input| output_column_type(input, column_index))
        }
        LogicalPlan::Unnest(unnest) => {
            let from = *unnest.dependency_indices.get(column_index)?;
            match SqlType::of_field(unnest.input.schema().fields().get(from)?)? {
                SqlType::Array(item) => Some(*item).filter(is_keyed_text),
                _ => output_column_type(&unnest.input, from),
            }
        }
        _ => input_column_type(node, &Column::from(node.schema().qualified_field(column_index))),
    }
}

/// Like [`expressions::input_schema`], but restores the lost types of the columns that `node` reads.
///
/// # Errors
/// Any DataFusion error.
pub(crate) fn input_schema_with_restored_types(node: &LogicalPlan) -> Result<DFSchema> {
    let schema = expressions::input_schema(node);
    let mut referenced = HashSet::new();
    node.apply_expressions(|expr| {
        // A column that is only passed through is not compared.
        if !matches!((node, expr), (LogicalPlan::Projection(_), Expr::Column(_))) {
            referenced.extend(expr.column_refs().into_iter().filter_map(|column| schema.maybe_index_of_column(column)));
        }
        Ok(TreeNodeRecursion::Continue)
    })?;
    let restored_types: Vec<(usize, SqlType)> = referenced
        .into_iter()
        .filter(|column_index| {
            *schema.field(*column_index).data_type() == DataType::Utf8
                && schema.field(*column_index).metadata().is_empty()
        })
        .filter_map(|column_index| {
            Some((column_index, input_column_type(node, &Column::from(schema.qualified_field(column_index)))?))
        })
        .collect();
    if restored_types.is_empty() {
        return Ok(schema);
    }
    let mut fields: Vec<_> = schema.iter().map(|(relation, field)| (relation.cloned(), field.clone())).collect();
    for (column_index, ty) in restored_types {
        let field = &mut fields[column_index].1;
        *field = Arc::new(ty.field(field.name(), field.is_nullable()));
    }
    DFSchema::new_with_metadata(fields, schema.metadata().clone())
}
