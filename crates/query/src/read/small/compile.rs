//! Compiles an optimized plan into the operators of a small plan (the fast path for queries that read few rows).
//!
//! Invariant: only the nodes listed here are accepted. Volatile expressions are rejected, so evaluating the query again
//! after a fallback to the general path is not observable.

use super::formula::Formula;
use super::group::{AggregateCall, Group};
use super::join::{Join, JoinKind, JoinSide};
use super::node::{Node, Operator};
use super::scan::Scan;
use crate::read::table_of;
use atoll_ports::cluster::Cluster;
use datafusion::arrow::compute::SortOptions;
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::common::{DFSchema, DFSchemaRef, JoinType, NullEquality};
use datafusion::logical_expr::execution_props::ExecutionProps;
use datafusion::logical_expr::physical_planning_context::PhysicalPlanningContext;
use datafusion::logical_expr::{self as logical, Expr, ExprSchemable as _, LogicalPlan, placeholder};
use datafusion::physical_expr::aggregate::LoweredAggregateBuilder;
use std::sync::Arc;

/// Maximum operator nesting depth. Operators call each other recursively.
const MAX_DEPTH: usize = 32;

pub(super) struct Compiler<'a> {
    pub(super) cluster: &'a dyn Cluster,
    pub(super) props: &'a ExecutionProps,
    pub(super) parameters: usize,
    pub(super) subqueries: Vec<Node>,
}

fn is_within_depth(plan: &LogicalPlan, depth: usize) -> bool {
    depth > 0 && plan.inputs().iter().all(|input| is_within_depth(input, depth - 1))
}

impl Compiler<'_> {
    pub(super) fn node(&mut self, plan: &LogicalPlan) -> Option<Node> {
        let operator = is_within_depth(plan, MAX_DEPTH).then(|| self.operator(plan))??;
        Some(Node { operator: Box::new(operator), schema: plan.schema().inner().clone() })
    }

    fn operator(&mut self, plan: &LogicalPlan) -> Option<Operator> {
        Some(match plan {
            LogicalPlan::TableScan(scan) => Operator::Scan(self.scan(scan)?),
            LogicalPlan::EmptyRelation(empty) if empty.produce_one_row => Operator::OneRow,
            LogicalPlan::SubqueryAlias(alias) => self.operator(&alias.input)?,
            LogicalPlan::Filter(filter) => {
                Operator::Filter(self.node(&filter.input)?, self.formula(&filter.predicate, filter.input.schema())?)
            }
            LogicalPlan::Projection(projection) => {
                let formulas = projection.expr.iter().map(|expr| self.formula(expr, projection.input.schema()));
                let formulas = formulas.collect::<Option<_>>()?;
                Operator::Project(self.node(&projection.input)?, formulas)
            }
            LogicalPlan::Sort(sort) => {
                let keys = self.keys(sort.expr.iter().map(|by| &by.expr), sort.input.schema())?;
                let options = sort.expr.iter().map(|by| SortOptions::new(!by.asc, by.nulls_first));
                let by = keys.into_iter().zip(options).collect();
                Operator::Sort { input: self.node(&sort.input)?, by, fetch: sort.fetch }
            }
            LogicalPlan::Limit(limit) => {
                let empty_schema = Arc::new(DFSchema::empty());
                let skip = self.optional(limit.skip.as_deref(), &empty_schema)?;
                let fetch = self.optional(limit.fetch.as_deref(), &empty_schema)?;
                Operator::Limit { input: self.node(&limit.input)?, skip, fetch }
            }
            LogicalPlan::Aggregate(aggregate) => Operator::Group(self.group(aggregate)?),
            LogicalPlan::Join(join) => Operator::Join(self.join(join)?),
            _ => return None,
        })
    }

    fn scan(&self, scan: &logical::TableScan) -> Option<Scan> {
        let table = table_of(scan)?;
        // Leave sites that accept queries to the general path, which sends each one a single statement.
        let mut sites = table.table.fragments.iter().flat_map(|fragment| &fragment.replicas);
        if sites.any(|site| self.cluster.sites().supports_query_pushdown(*site)) {
            return None;
        }
        let columns = match &scan.projection {
            Some(projection) => projection.iter().map(|column_index| table.visible[*column_index]).collect(),
            None => table.visible.to_vec(),
        };
        Some(Scan {
            table: table.table.clone(),
            fragments: table.fragments.clone(),
            columns,
            filters: scan.filters.clone(),
        })
    }

    fn group(&mut self, aggregate: &logical::Aggregate) -> Option<Group> {
        let (schema, context) = (aggregate.input.schema(), PhysicalPlanningContext::default());
        let function = |expr: &Expr| {
            let lowered = LoweredAggregateBuilder::new(expr, schema, schema.as_arrow(), self.props, &context).build();
            let lowered = lowered.ok().filter(|lowered| lowered.order_bys.is_empty() && !expr.is_volatile())?;
            Some(AggregateCall {
                arguments: lowered.aggregate.expressions().into_iter().map(Formula::Compiled).collect(),
                filter: lowered.filter.map(Formula::Compiled),
                function: lowered.aggregate,
            })
        };
        let functions = aggregate.aggr_expr.iter().map(function).collect::<Option<_>>()?;
        Some(Group { input: self.node(&aggregate.input)?, keys: self.keys(&aggregate.group_expr, schema)?, functions })
    }

    fn join(&mut self, join: &logical::Join) -> Option<Join> {
        if join.null_aware || join.null_equality != NullEquality::NullEqualsNothing || join.on.is_empty() {
            return None;
        }
        let kind = match join.join_type {
            JoinType::Inner => JoinKind::Inner,
            JoinType::Left => JoinKind::Left,
            JoinType::LeftSemi => JoinKind::Semi,
            JoinType::LeftAnti => JoinKind::Anti,
            _ => return None,
        };
        let (left, right) = (join.left.schema(), join.right.schema());
        let pairs = Arc::new(left.join(right).ok()?);
        Some(Join {
            kind,
            left: JoinSide { node: self.node(&join.left)?, keys: self.keys(join.on.iter().map(|on| &on.0), left)? },
            right: JoinSide { node: self.node(&join.right)?, keys: self.keys(join.on.iter().map(|on| &on.1), right)? },
            filter: self.optional(join.filter.as_ref(), &pairs)?,
            pairs: pairs.inner().clone(),
        })
    }

    /// Compiles sort, grouping or join keys. Only types whose equal values have equal bytes are accepted.
    fn keys<'e>(&mut self, exprs: impl IntoIterator<Item = &'e Expr>, schema: &DFSchemaRef) -> Option<Vec<Formula>> {
        let key = |expr: &Expr| {
            expr.get_type(schema).ok().filter(|ty| !ty.is_floating() && !ty.is_nested() && !ty.is_null())?;
            self.formula(expr, schema)
        };
        exprs.into_iter().map(key).collect()
    }

    fn optional(&mut self, expr: Option<&Expr>, schema: &DFSchemaRef) -> Option<Option<Formula>> {
        expr.map_or(Some(None), |expr| self.formula(expr, schema).map(Some))
    }

    fn formula(&mut self, expr: &Expr, schema: &DFSchemaRef) -> Option<Formula> {
        let as_parameter = |expr| {
            if let Expr::ScalarSubquery(query) = &expr
                && query.outer_ref_columns.is_empty()
                && let Some(node) = self.node(&query.subquery)
            {
                self.subqueries.push(node);
                return Ok(Transformed::yes(placeholder(format!("${}", self.parameters + self.subqueries.len()))));
            }
            Ok(Transformed::no(expr))
        };
        let expr = expr.clone().transform_up(as_parameter).data().ok().filter(|expr| !expr.is_volatile())?;
        Formula::new(expr, schema, self.props).ok()
    }
}
