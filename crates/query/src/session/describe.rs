//! What is known of a statement's parameters and columns beyond what planning tells, for clients that ask before they run it.
//!
//! Invariant: a type told here is one that the statement's parameter or column has in PostgreSQL.

use crate::dml::params;
use crate::pg::parse::Statement;
use crate::read;
use crate::syntax::{self, fold};
use atoll_model::{Result, SqlType, Table};
use atoll_ports::session::ResultColumn;
use datafusion::arrow::array::{RecordBatch, RecordBatchOptions};
use datafusion::arrow::datatypes::Schema;
use datafusion::common::tree_node::{Transformed, TransformedResult, TreeNode, TreeNodeRecursion};
use datafusion::common::{DFSchema, ScalarValue};
use datafusion::logical_expr::execution_props::ExecutionProps;
use datafusion::logical_expr::physical_planning_context::PhysicalPlanningContext;
use datafusion::logical_expr::{
    ColumnarValue, EmptyRelation, Expr as Planned, ExprSchemable, FetchType, Limit, LogicalPlan,
};
use datafusion::physical_expr::create_physical_expr;
use datafusion::sql::sqlparser::ast::{Expr, LimitClause, Query, Statement as Ast, Visitor};
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

/// Parameters, from 0, whose types planning does not tell.
pub(super) fn untyped(plan: &LogicalPlan) -> Result<Vec<usize>> {
    let mut found = vec![];
    let walked = plan.apply_with_subqueries(|node| {
        node.apply_expressions(|e| {
            e.apply(|e| {
                if let Planned::Placeholder(placeholder) = e
                    && placeholder.field.is_none()
                {
                    found.extend(parameter_number(&placeholder.id));
                }
                Ok(TreeNodeRecursion::Continue)
            })
        })
    });
    walked.map_err(read::map_error)?;
    Ok(found)
}

fn parameter_number(name: &str) -> Option<usize> {
    name.strip_prefix('$')?.parse::<usize>().ok()?.checked_sub(1)
}

/// What comparisons do not tell: in `expression = ANY($n)` it is an array of the expression's type, in `coalesce($n, expression)` that type.
pub(super) fn infer_others(plan: &LogicalPlan, inferred: &mut BTreeMap<usize, SqlType>) -> Result<()> {
    plan.apply_with_subqueries(|node| {
        let schema = crate::expressions::input_schema(node);
        node.apply_expressions(|e| {
            e.apply(|e| {
                if let Planned::ScalarFunction(f) = e
                    && f.name() == "array_has"
                    && let [Planned::Placeholder(p), item] = f.args.as_slice()
                    && let Some(at) = parameter_number(&p.id)
                    && let Some(ty) = item.to_field(&schema).ok().and_then(|(_, f)| SqlType::of_field(&f))
                {
                    inferred.entry(at).or_insert_with(|| SqlType::Array(Box::new(ty.parameter_type())));
                }
                let alternatives: Vec<&Planned> = match e {
                    Planned::ScalarFunction(f) if matches!(f.name(), "coalesce" | "greatest" | "least" | "nullif") => {
                        f.args.iter().collect()
                    }
                    Planned::Case(case) => {
                        case.when_then_expr.iter().map(|(_, then)| &**then).chain(case.else_expr.as_deref()).collect()
                    }
                    _ => vec![],
                };
                if alternatives.iter().any(|e| matches!(e, Planned::Placeholder(_))) {
                    let number = |e: &Planned| match e {
                        Planned::Placeholder(p) => parameter_number(&p.id),
                        _ => None,
                    };
                    // Literals without a type decide only if nothing else does.
                    let known = alternatives.iter().copied().filter(|e| number(e).is_none());
                    let known = known
                        .min_by_key(|e| matches!(e, Planned::Literal(ScalarValue::Null | ScalarValue::Utf8(_), _)))
                        .and_then(|e| SqlType::of_field(&e.to_field(&schema).ok()?.1));
                    if let Some(ty) = known {
                        for at in alternatives.iter().copied().filter_map(number) {
                            inferred.entry(at).or_insert_with(|| ty.parameter_type());
                        }
                    }
                }
                Ok(TreeNodeRecursion::Continue)
            })
        })
    })
    .map_err(read::map_error)?;
    Ok(())
}

/// In `coalesce($n, column)` and [its relatives](params::alternatives), the parameter has the column's type.
pub(super) fn alternatives_to_columns(table: &Table, expr: &Expr, inferred: &mut BTreeMap<usize, SqlType>) {
    if !syntax::any_expression(expr, |e| matches!(e, Expr::Function(_) | Expr::Case { .. })) {
        return;
    }
    let column_type = |e: &Expr| {
        let name = match e {
            Expr::Identifier(name) => name,
            Expr::CompoundIdentifier(parts) => parts.last()?,
            _ => return None,
        };
        let ty = table.columns[table.position_of(&fold(name))?].ty.parameter_type();
        // An array stays text: the literal of an empty array would have no element type.
        (!matches!(ty, SqlType::Array(_))).then_some(ty)
    };
    syntax::change_expressions(&mut expr.clone(), |e| {
        let alternatives = params::alternatives(e);
        let Some(ty) = alternatives.iter().find_map(|e| column_type(e)) else { return };
        for at in alternatives.iter().filter_map(|e| params::placeholder(e)) {
            inferred.entry(at).or_insert_with(|| ty.clone());
        }
    });
}

/// `$n::type` says what `$n` is.
pub(super) fn casts_of_parameters(ast: &Ast, inferred: &mut BTreeMap<usize, SqlType>) {
    let _ = syntax::expressions(ast, |e| {
        if let Expr::Cast { expr, data_type, .. } = e
            && let Some(at) = params::placeholder(expr)
            && let Ok(ty) = crate::ddl::sql_type(data_type)
        {
            // The cast rounds, the parameter does not.
            inferred.entry(at).or_insert(ty.without_second_digits());
        }
        ControlFlow::Continue(())
    });
}

/// In `LIMIT $n`, `OFFSET $n` and `FETCH FIRST $n ROWS` it is a `bigint`.
pub(super) fn counts_of_rows(ast: &Ast, inferred: &mut BTreeMap<usize, SqlType>) {
    struct Finder<'a>(&'a mut BTreeMap<usize, SqlType>);
    impl Visitor for Finder<'_> {
        type Break = ();
        fn pre_visit_query(&mut self, query: &Query) -> ControlFlow<()> {
            let mut counts = vec![query.fetch.as_ref().and_then(|fetch| fetch.quantity.as_ref())];
            if let Some(LimitClause::LimitOffset { limit, offset, .. }) = &query.limit_clause {
                counts.extend([limit.as_ref(), offset.as_ref().map(|offset| &offset.value)]);
            }
            for at in counts.into_iter().flatten().filter_map(params::placeholder) {
                self.0.entry(at).or_insert(SqlType::Int8);
            }
            ControlFlow::Continue(())
        }
    }
    let _ = syntax::visit(ast, &mut Finder(inferred));
}

/// Parameters, from 0, that are cast to `oid[]`: drivers look types up by them.
pub(super) fn oid_parameters(statement: &Statement) -> Vec<usize> {
    let mut found = vec![];
    if let Statement::Sql(ast) = statement {
        let _ = syntax::expressions(ast.as_ref(), |e| {
            if let Expr::Cast { expr, data_type, .. } = e
                && let Some(at) = params::placeholder(expr)
                && matches!(data_type.to_string().to_lowercase().as_str(), "oid[]" | "pg_catalog.oid[]")
            {
                found.push(at);
            }
            ControlFlow::Continue(())
        });
    }
    found
}

/// Whether all that a plan reads are system catalogs (and something is read).
pub(super) fn reads_catalogs_alone(plan: &LogicalPlan) -> bool {
    let (mut system, mut other) = (0usize, 0usize);
    // The walk fails only if the closure does.
    let _ = plan.apply_with_subqueries(|node| {
        if let LogicalPlan::TableScan(scan) = node {
            // What is neither is a recursive query's own rows.
            system += usize::from(scan.table_name.table().starts_with("pg_"));
            other += usize::from(read::table_of(scan).is_some());
        }
        Ok(TreeNodeRecursion::Continue)
    });
    system > 0 && other == 0
}

/// Arrays of `bigint` of the system catalogs are `oid[]`: they have no others.
pub(super) fn mark_oids(columns: &mut [ResultColumn]) {
    for column in columns {
        column.is_oid |= column.ty == SqlType::Array(Box::new(SqlType::Int8));
    }
}

/// LIMIT and OFFSET that are computed from parameters, now that these have values: the physical planner takes literals alone.
pub(super) fn literal_limits(plan: LogicalPlan) -> datafusion::common::Result<LogicalPlan> {
    plan.transform_up_with_subqueries(|node| match node {
        LogicalPlan::Limit(Limit { skip, fetch, input }) => {
            let fold = |e: Option<Box<Planned>>| e.map(|e| literal(*e).map(Box::new)).transpose();
            let limit = Limit { skip: fold(skip)?, fetch: fold(fetch)?, input };
            Ok(Transformed::yes(match limit.get_fetch_type() {
                // As the optimizer would have it: a sort for no rows panics.
                Ok(FetchType::Literal(Some(0))) => LogicalPlan::EmptyRelation(EmptyRelation {
                    produce_one_row: false,
                    schema: limit.input.schema().clone(),
                }),
                _ => LogicalPlan::Limit(limit),
            }))
        }
        node => Ok(Transformed::no(node)),
    })
    .data()
}

fn literal(e: Planned) -> datafusion::common::Result<Planned> {
    let asks =
        e.exists(|e| Ok(matches!(e, Planned::ScalarSubquery(_) | Planned::Column(_) | Planned::Placeholder(_))))?;
    if asks || matches!(e, Planned::Literal(..)) {
        return Ok(e);
    }
    let (nothing, one) = (DFSchema::empty(), RecordBatchOptions::new().with_row_count(Some(1)));
    let row = RecordBatch::try_new_with_options(Arc::new(Schema::empty()), vec![], &one)?;
    let value = match create_physical_expr(&e, &nothing, &ExecutionProps::new(), &PhysicalPlanningContext::default())?
        .evaluate(&row)?
    {
        ColumnarValue::Scalar(value) => value,
        ColumnarValue::Array(values) => ScalarValue::try_from_array(&values, 0)?,
    };
    Ok(Planned::Literal(value, None))
}
