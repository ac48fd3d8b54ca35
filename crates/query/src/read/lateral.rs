//! LATERAL joins, whose right side references columns of the left side.
//!
//! DataFusion plans a lateral subquery as a join if its correlation can be pulled up. This module handles the other
//! cases. A subquery that reads no table, such as `unnest(t.array)`, is inlined into the rows of the left side. Any
//! other subquery runs once for each distinct set of outer values, as [`super::apply`] does for expressions. This is
//! the dependent join of Neumann and Kemper, *Unnesting Arbitrary Queries* (BTW 2015).
//!
//! Invariant: the replacement plan has the same columns as the join, in the same order and with the same qualifiers.

use super::apply::{ApplyKind, Rewriter, field_name, has_subquery};
use super::correlation::pulls_up;
use datafusion::common::tree_node::{Transformed, TreeNode};
use datafusion::common::{Column, DFSchema, Result, TableReference, UnnestOptions};
use datafusion::functions::core::expr_fn::get_field;
use datafusion::logical_expr::{
    Expr, Filter, Join, JoinType, LogicalPlan, LogicalPlanBuilder, Projection, Subquery, SubqueryAlias, Unnest,
};
use std::sync::Arc;

/// Name of the internal column that holds a subquery's rows. User identifiers do not contain this control character.
const ROWS: &str = "\u{1}rows";

/// Replaces a lateral join that DataFusion cannot plan.
///
/// # Errors
/// Fails if the replacement plan cannot be built.
pub(super) fn rewrite_join(join: Join) -> Result<Transformed<LogicalPlan>> {
    let Some((alias, subquery)) = as_lateral_subquery(&join.right) else {
        return Ok(Transformed::no(LogicalPlan::Join(join)));
    };
    if subquery.outer_ref_columns.is_empty() || !matches!(join.join_type, JoinType::Inner | JoinType::Left) {
        return Ok(Transformed::no(LogicalPlan::Join(join)));
    }
    if join.join_type == JoinType::Inner
        && let Some(inlined) = InlinedSubquery::try_inline(&join.left, &subquery.subquery)?
    {
        let plan = inlined.finish(subquery.subquery.schema(), alias)?;
        return filtered(plan, join.filter).map(Transformed::yes);
    }
    let local = Rewriter::for_schema(join.left.schema()).is_directly_correlated(subquery)?;
    if local && pulls_up(subquery, false)? {
        return Ok(Transformed::no(LogicalPlan::Join(join)));
    }
    plan_dependent_join(&join, alias, subquery).map(Transformed::yes)
}

/// Converts a lateral subquery that is first in FROM to an ordinary subquery. In that position it can only reference
/// outer queries.
///
/// # Errors
/// Fails if the plan cannot be rebuilt.
pub(super) fn unwrap_leading_subquery(node: LogicalPlan) -> Result<Transformed<LogicalPlan>> {
    let mut right = false;
    let is_join = matches!(node, LogicalPlan::Join(_));
    if matches!(node, LogicalPlan::SubqueryAlias(_)) {
        // The aliased subquery may be the right side of a join, so the parent node handles it.
        return Ok(Transformed::no(node));
    }
    node.map_children(|child| {
        let is_join_right_side = is_join && std::mem::replace(&mut right, true);
        if is_join_right_side {
            return Ok(Transformed::no(child));
        }
        Ok(match child {
            LogicalPlan::Subquery(subquery) => Transformed::yes(Arc::unwrap_or_clone(subquery.subquery)),
            LogicalPlan::SubqueryAlias(alias) => match alias.input.as_ref() {
                LogicalPlan::Subquery(subquery) => Transformed::yes(LogicalPlan::SubqueryAlias(
                    SubqueryAlias::try_new(subquery.subquery.clone(), alias.alias)?,
                )),
                _ => Transformed::no(LogicalPlan::SubqueryAlias(alias)),
            },
            child => Transformed::no(child),
        })
    })
}

fn as_lateral_subquery(right: &LogicalPlan) -> Option<(Option<&TableReference>, &Subquery)> {
    match right {
        LogicalPlan::Subquery(subquery) => Some((None, subquery)),
        LogicalPlan::SubqueryAlias(SubqueryAlias { input, alias, .. }) => match input.as_ref() {
            LogicalPlan::Subquery(subquery) => Some((Some(alias), subquery)),
            _ => None,
        },
        _ => None,
    }
}

fn filtered(plan: LogicalPlan, condition: Option<Expr>) -> Result<LogicalPlan> {
    match condition {
        Some(condition) => Ok(LogicalPlan::Filter(Filter::try_new(condition, Arc::new(plan))?)),
        None => Ok(plan),
    }
}

fn columns(schema: &DFSchema) -> Vec<Expr> {
    schema.columns().into_iter().map(Expr::Column).collect()
}

fn renamed(value: Expr, column: &Column, alias: Option<&TableReference>) -> Expr {
    match alias.or(column.relation.as_ref()) {
        Some(relation) => value.alias_qualified(Some(relation.clone()), &column.name),
        None => value.alias(&column.name),
    }
}

/// A subquery without tables, inlined into the rows of the left side. The subquery's columns follow those of the left
/// side, under internal names.
struct InlinedSubquery<'l> {
    left: &'l LogicalPlan,
    plan: LogicalPlan,
    /// For each column of the subquery, its name in `plan`.
    names: Vec<Column>,
}

impl<'l> InlinedSubquery<'l> {
    /// Inlines the subquery. Returns `None` if it reads a relation or cannot be evaluated row by row.
    fn try_inline(left: &'l LogicalPlan, plan: &LogicalPlan) -> Result<Option<Self>> {
        if plan.expressions().iter().any(has_subquery) {
            return Ok(None);
        }
        let (LogicalPlan::Projection(Projection { input, .. })
        | LogicalPlan::Filter(Filter { input, .. })
        | LogicalPlan::Unnest(Unnest { input, .. })
        | LogicalPlan::SubqueryAlias(SubqueryAlias { input, .. })) = plan
        else {
            let row = matches!(plan, LogicalPlan::EmptyRelation(empty) if empty.produce_one_row);
            return Ok(row.then(|| InlinedSubquery { left, plan: left.clone(), names: vec![] }));
        };
        let Some(inlined_input) = Self::try_inline(left, input)? else { return Ok(None) };
        match plan {
            LogicalPlan::Projection(projection) => inlined_input.project(input, &projection.expr),
            LogicalPlan::Filter(filter) => inlined_input.filter(input, &filter.predicate),
            LogicalPlan::Unnest(unnest) => inlined_input.unnest(unnest),
            _ => Ok(Some(inlined_input)),
        }
    }

    /// Rewrites an expression over a node of the subquery to use the columns of `plan`. Returns `None` if it references
    /// a more distant enclosing query.
    fn rebase_expr(&self, input: &LogicalPlan, expr: &Expr) -> Result<Option<Expr>> {
        let mut is_local = true;
        let rebased = expr.clone().transform(|e| {
            Ok(match e {
                Expr::OuterReferenceColumn(_, column) => {
                    is_local &= self.left.schema().has_column(&column);
                    Transformed::yes(Expr::Column(column))
                }
                Expr::Column(column) => {
                    Transformed::yes(Expr::Column(self.names[input.schema().index_of_column(&column)?].clone()))
                }
                e => Transformed::no(e),
            })
        })?;
        Ok(is_local.then_some(rebased.data))
    }

    fn project(self, input: &LogicalPlan, exprs: &[Expr]) -> Result<Option<Self>> {
        let mut all = columns(self.left.schema());
        let mut names = vec![];
        for expr in exprs {
            let Some(rebased) = self.rebase_expr(input, expr)? else { return Ok(None) };
            let name = format!("{ROWS}{}", all.len());
            all.push(rebased.unalias().alias(&name));
            names.push(Column::new_unqualified(name));
        }
        let plan = LogicalPlan::Projection(Projection::try_new(all, Arc::new(self.plan))?);
        Ok(Some(InlinedSubquery { left: self.left, plan, names }))
    }

    fn filter(self, input: &LogicalPlan, predicate: &Expr) -> Result<Option<Self>> {
        let Some(predicate) = self.rebase_expr(input, predicate)? else { return Ok(None) };
        Ok(Some(InlinedSubquery { plan: filtered(self.plan, Some(predicate))?, ..self }))
    }

    fn unnest(self, unnest: &Unnest) -> Result<Option<Self>> {
        if !unnest.struct_type_columns.is_empty() {
            return Ok(None);
        }
        let before = unnest.input.schema();
        let name = |column: &Column| -> Result<Column> { Ok(self.names[before.index_of_column(column)?].clone()) };
        let exec_columns = unnest.exec_columns.iter().map(name).collect::<Result<Vec<_>>>()?;
        let mut options = unnest.options.clone();
        for recursion in &mut options.recursions {
            recursion.input_column = name(&recursion.input_column)?;
            recursion.output_column = Column::new_unqualified(format!("{ROWS}{}", recursion.output_column.name));
        }
        let names = unnest
            .schema
            .columns()
            .iter()
            .map(|column| match unnest.options.recursions.iter().position(|r| r.output_column == *column) {
                Some(index) => Ok(options.recursions[index].output_column.clone()),
                None => name(column),
            })
            .collect::<Result<Vec<_>>>()?;
        let plan = LogicalPlanBuilder::from(self.plan).unnest_columns_with_options(exec_columns, options)?.build()?;
        Ok(Some(InlinedSubquery { left: self.left, plan, names }))
    }

    /// Projects the left side's columns, followed by the subquery's columns under their names in the join.
    fn finish(self, inner: &DFSchema, alias: Option<&TableReference>) -> Result<LogicalPlan> {
        let mut exprs = columns(self.left.schema());
        for (name, column) in self.names.into_iter().zip(inner.columns()) {
            exprs.push(renamed(Expr::Column(name), &column, alias));
        }
        Ok(LogicalPlan::Projection(Projection::try_new(exprs, Arc::new(self.plan))?))
    }
}

/// Plans a dependent join: collects the subquery's rows into an array for each left row, then unnests the array.
fn plan_dependent_join(join: &Join, alias: Option<&TableReference>, subquery: &Subquery) -> Result<LogicalPlan> {
    let left = join.left.schema();
    let or_null = join.join_type == JoinType::Left;
    let inner = subquery.subquery.schema();
    let (plan, condition) = match &join.filter {
        // In a left join, the condition must be applied before deciding whether a left row has a match.
        Some(condition) if or_null => (push_condition_into_subquery(subquery, left, alias, condition)?, None),
        condition => (subquery.clone(), condition.clone()),
    };
    let mut exprs = columns(left);
    exprs.push(Rewriter::for_schema(left).build_apply_call(ApplyKind::Rows { or_null }, &plan, None)?.alias(ROWS));
    let plan = LogicalPlan::Projection(Projection::try_new(exprs, join.left.clone())?);
    let plan = LogicalPlanBuilder::from(plan)
        .unnest_column_with_options(ROWS, UnnestOptions::default().with_preserve_nulls(false))?
        .build()?;
    let mut exprs = columns(left);
    for (index, column) in inner.columns().iter().enumerate() {
        let row = Expr::Column(Column::new_unqualified(ROWS));
        exprs.push(renamed(get_field(row, field_name(index)), column, alias));
    }
    filtered(LogicalPlan::Projection(Projection::try_new(exprs, Arc::new(plan))?), condition)
}

/// Pushes a join condition over both sides into the subquery as a correlated filter.
fn push_condition_into_subquery(
    subquery: &Subquery,
    left: &DFSchema,
    alias: Option<&TableReference>,
    condition: &Expr,
) -> Result<Subquery> {
    let inner = subquery.subquery.schema();
    let condition = condition.clone().transform(|e| {
        let Expr::Column(column) = &e else { return Ok(Transformed::no(e)) };
        if let Ok(index) = left.index_of_column(column) {
            return Ok(Transformed::yes(Expr::OuterReferenceColumn(left.field(index).clone(), column.clone())));
        }
        let of_inner = |c: &Column| c.name == column.name && (alias.is_some() || c.relation == column.relation);
        let inner_column = inner.columns().into_iter().find(of_inner);
        Ok(inner_column.map_or_else(|| Transformed::no(e), |c| Transformed::yes(Expr::Column(c))))
    })?;
    let plan = filtered(subquery.subquery.as_ref().clone(), Some(condition.data))?;
    Ok(Subquery {
        outer_ref_columns: plan.all_out_ref_exprs(),
        subquery: Arc::new(plan),
        spans: subquery.spans.clone(),
    })
}
