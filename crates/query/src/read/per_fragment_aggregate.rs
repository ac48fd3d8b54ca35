//! Splits an aggregate over one table into a partial aggregate for each fragment and a final aggregate that combines
//! them.
//!
//! Invariant: only row-by-row operators appear between the aggregate and its table, so each partial result depends only
//! on its fragment.

use super::AtollTable;
use super::computed_rows::ComputedRows;
use super::rewriting;
use super::sites::{final_phase, has_volatile_call, partial_phase};
use super::table::table_of;
use arrow::array::RecordBatch;
use datafusion_common::Result;
use datafusion_common::tree_node::{Transformed, TransformedResult as _, TreeNode as _, TreeNodeRecursion};
use datafusion_expr::{Aggregate, LogicalPlan, LogicalPlanBuilder};
use std::sync::Arc;

/// An aggregate that can be computed separately for each fragment.
pub(crate) struct PerFragmentAggregate {
    aggregate: Aggregate,
    /// The partial aggregate over the whole table.
    pub(crate) partial: LogicalPlan,
    pub(crate) table: AtollTable,
}

fn single_scanned_table(plan: &LogicalPlan) -> Option<&AtollTable> {
    match plan {
        _ if has_volatile_call(plan) => None,
        LogicalPlan::TableScan(scan) if scan.fetch.is_none() => table_of(scan),
        LogicalPlan::Filter(filter) => single_scanned_table(&filter.input),
        LogicalPlan::Projection(projection) => single_scanned_table(&projection.input),
        LogicalPlan::SubqueryAlias(alias) => single_scanned_table(&alias.input),
        _ => None,
    }
}

impl PerFragmentAggregate {
    /// Finds all such aggregates in an optimized plan.
    pub(crate) fn find_all(plan: &LogicalPlan) -> Result<Vec<PerFragmentAggregate>> {
        let mut aggregates = vec![];
        plan.apply(|node| {
            if let LogicalPlan::Aggregate(aggregate) = node
                && let Some(table) = single_scanned_table(&aggregate.input).filter(|_| !has_volatile_call(node))
                && let Some(partial) = partial_phase(aggregate)?
            {
                // Rename the columns, because grouping columns from different relations may have the same name.
                let columns = partial.schema().columns().into_iter().enumerate();
                let columns = columns
                    .map(|(column_index, column)| datafusion_expr::col(column).alias(format!("c{column_index}")));
                let partial = LogicalPlanBuilder::from(partial).project(columns)?.build()?;
                aggregates.push(PerFragmentAggregate { aggregate: aggregate.clone(), partial, table: table.clone() });
            }
            Ok(TreeNodeRecursion::Continue)
        })?;
        Ok(aggregates)
    }

    /// Returns the fragments whose partial results can affect the query.
    pub(crate) fn needed_fragments(&self) -> Vec<usize> {
        let mut fragments = self.table.all_fragments();
        if let Some(implied) = &self.table.implied {
            fragments.retain(|position| implied.contains(position));
        }
        fragments
    }

    /// Returns the partial aggregate over one fragment.
    pub(crate) fn partial_for_fragment(&self, fragment_index: usize) -> Result<LogicalPlan> {
        let mut table = self.table.clone();
        table.fragments = Some(vec![fragment_index]);
        // Queries with other conditions on other tables share the result.
        table.implied = None;
        let source = Arc::new(table);
        let narrowed = rewriting::plan_up(self.partial.clone(), &mut |mut node| {
            if let LogicalPlan::TableScan(scan) = &mut node {
                scan.source = source.clone();
            }
            Ok(Transformed::yes(node))
        });
        narrowed.data()
    }

    /// Replaces the aggregate in `plan` with one that combines the partial results of the needed fragments.
    pub(crate) fn replace(&self, plan: LogicalPlan, partials: Vec<RecordBatch>) -> Result<LogicalPlan> {
        let schema = partials.first().map_or_else(|| self.partial.schema().inner().clone(), RecordBatch::schema);
        let rows = Arc::new(ComputedRows::ready(schema, partials)?);
        let final_aggregate = final_phase(&self.aggregate, LogicalPlanBuilder::scan("partials", rows, None)?.build()?)?;
        rewriting::plan_down(plan, &mut |node| match (&node, &final_aggregate) {
            (LogicalPlan::Aggregate(aggregate), Some(final_aggregate)) if *aggregate == self.aggregate => {
                Ok(Transformed::new(final_aggregate.clone(), true, TreeNodeRecursion::Jump))
            }
            _ => Ok(Transformed::no(node)),
        })
        .data()
    }
}
