//! Estimates the result of each operator of a logical plan from those of its inputs.
//!
//! Invariant: each operator is estimated once. The plan is borrowed, so its address identifies it.

use super::cardinality::Cardinalities;
use super::estimate::Estimate;
use super::graph::JoinGraph;
use super::selectivity;
use super::tables::Tables;
use crate::read::sites;
use datafusion::common::DFSchema;
use datafusion::logical_expr::utils::split_conjunction;
use datafusion::logical_expr::{Aggregate, Expr, FetchType, LogicalPlan, TableScan, Union};
use std::collections::HashMap;

/// The cost of aggregating one row, and of creating one group.
const AGGREGATE_COST: f64 = 8.0;
const GROUP_COST: f64 = 30.0;

pub(super) struct Estimator<'p> {
    pub tables: Tables<'p>,
    estimates: HashMap<*const LogicalPlan, Estimate>,
}

impl<'p> Estimator<'p> {
    pub fn new(tables: Tables<'p>) -> Self {
        Estimator { tables, estimates: HashMap::new() }
    }

    pub fn estimate(&mut self, plan: &'p LogicalPlan) -> Estimate {
        let address = std::ptr::from_ref(plan);
        if let Some(estimate) = self.estimates.get(&address) {
            return estimate.clone();
        }
        let estimate = self.operator(plan);
        self.estimates.insert(address, estimate.clone());
        estimate
    }

    pub fn cardinalities(&mut self, graph: &JoinGraph<'p>) -> Cardinalities {
        Cardinalities::new(graph, graph.inputs.iter().map(|input| self.estimate(input.plan)).collect())
    }

    fn operator(&mut self, plan: &'p LogicalPlan) -> Estimate {
        match plan {
            LogicalPlan::TableScan(scan) => self.scan(scan, &[]),
            LogicalPlan::Filter(filter) => {
                let conditions = split_conjunction(&filter.predicate);
                match &*filter.input {
                    LogicalPlan::TableScan(scan) => self.scan(scan, &conditions),
                    input => selectivity::filter(self.estimate(input), &conditions, None),
                }
            }
            LogicalPlan::Projection(own) => self.estimate(&own.input).project(&own.expr, &own.schema),
            LogicalPlan::Join(_) if let Some(graph) = JoinGraph::of(plan) => {
                self.cardinalities(&graph).result(graph.all())
            }
            LogicalPlan::Aggregate(aggregate) => self.aggregate(aggregate),
            LogicalPlan::Union(union) => self.union(union),
            LogicalPlan::Sort(sort) => self.estimate(&sort.input).limit(sort.fetch),
            LogicalPlan::Limit(limit) if let Ok(FetchType::Literal(fetch)) = limit.get_fetch_type() => {
                self.estimate(&limit.input).limit(fetch)
            }
            _ => match plan.inputs().pop() {
                Some(input) => self.estimate(input).limit(None),
                None => Estimate::of_rows(1.0),
            },
        }
    }

    fn scan(&mut self, scan: &'p TableScan, conditions: &[&Expr]) -> Estimate {
        match sites::pushed_down_plan(scan) {
            Some((plan, limit)) => self.renamed(plan, &scan.projected_schema).limit(limit),
            None => self.tables.scan(scan, conditions),
        }
    }

    /// Estimates a plan, and gives its columns the names of `schema`.
    fn renamed(&mut self, plan: &'p LogicalPlan, schema: &DFSchema) -> Estimate {
        let columns: Vec<Expr> = plan.schema().columns().into_iter().map(Expr::Column).collect();
        self.estimate(plan).project(&columns, schema)
    }

    fn aggregate(&mut self, aggregate: &'p Aggregate) -> Estimate {
        let input = self.estimate(&aggregate.input);
        let combinations: f64 = aggregate.group_expr.iter().map(|key| input.values(key).distinct).product();
        let rows = combinations.min(input.rows);
        let work = input.work + input.rows * AGGREGATE_COST + rows * GROUP_COST;
        Estimate { rows, work, ..input.project(&aggregate.group_expr, &aggregate.schema) }
    }

    /// Assumes that the inputs share their values, except in columns that are unique in each.
    fn union(&mut self, union: &'p Union) -> Estimate {
        let inputs = union.inputs.iter().map(|input| self.renamed(input, &union.schema));
        let sum = inputs.reduce(|mut sum, next| {
            for (column, values) in &mut sum.columns {
                let other = next.column(column);
                let is_unique = other.distinct >= next.rows * 0.9;
                let shared = if is_unique { 0.0 } else { values.distinct.min(other.distinct) };
                values.distinct += other.distinct - shared;
                values.domain = values.domain.max(other.domain).max(values.distinct);
                values.source_rows += other.source_rows;
                values.is_filterable |= other.is_filterable;
            }
            Estimate { rows: sum.rows + next.rows, work: sum.work + next.work, ..sum }
        });
        sum.unwrap_or_else(|| Estimate::of_rows(1.0))
    }
}
