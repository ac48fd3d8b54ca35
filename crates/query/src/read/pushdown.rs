//! Safe variants of DataFusion's physical pushdown of filters, projections and limits.
//!
//! DataFusion 56 swaps a projection with the filter below it, assuming that the filter outputs its input columns. If
//! the filter has an embedded projection, the column positions are wrong. The result is an internal error or, if names
//! repeat, the values of another column.
//!
//! Column names can repeat, as in a join of two tables that both have an `id`. A filter that is pushed down to the
//! wrong one loses rows silently. DataFusion 56 traces columns by position, so the check of names is a precaution.
//!
//! Invariants: no filter has an embedded projection while projections are pushed down. A filter is pushed down only
//! within a subtree where no node has duplicate output column names. The logical optimizer, which tracks table
//! qualifiers, has already pushed down the query's predicates. This module only pushes the dynamic filters that joins
//! and top-k build at run time.

use super::properties::HideInputProperties;
use datafusion_common::Result;
use datafusion_common::config::ConfigOptions;
use datafusion_common::tree_node::{Transformed, TreeNode, TreeNodeRecursion};
use datafusion_physical_expr::projection::ProjectionExprs;
use datafusion_physical_optimizer::PhysicalOptimizerRule;
use datafusion_physical_optimizer::aggregate_statistics::AggregateStatistics;
use datafusion_physical_optimizer::eliminate_constant_join::EliminateConstantJoin;
use datafusion_physical_optimizer::filter_pushdown::FilterPushdown;
use datafusion_physical_optimizer::join_selection::JoinSelection;
use datafusion_physical_optimizer::limited_distinct_aggregation::LimitedDistinctAggregation;
use datafusion_physical_optimizer::optimizer::PhysicalOptimizer;
use datafusion_physical_optimizer::projection_pushdown::ProjectionPushdown;
use datafusion_physical_optimizer::topk_aggregation::TopKAggregation;
use datafusion_physical_plan::aggregates::{AggregateExec, AggregateInputMode};
use datafusion_physical_plan::filter::{FilterExec, FilterExecBuilder};
use datafusion_physical_plan::projection::ProjectionExec;
use datafusion_physical_plan::windows::{BoundedWindowAggExec, WindowAggExec};
use datafusion_physical_plan::{ExecutionPlan, replace_children_if_necessary};
use std::collections::HashSet;
use std::sync::Arc;

type Rule = Arc<dyn PhysicalOptimizerRule + Send + Sync>;

/// Returns DataFusion's physical rules, with the safe variants in place of the originals, and `HideInputProperties`
/// added.
pub(super) fn rules(reads_many_rows: bool) -> Vec<Rule> {
    let post = FilterPushdown::new_post_optimization();
    let before = FilterPushdown::new().name().to_owned();
    let after = post.name().to_owned();
    let safe: Rule = Arc::new(SafeFilterPushdown(post));
    let mut rules = PhysicalOptimizer::new().rules;
    // This rule would call functions during planning, and create filters that the logical rules have not normalized.
    rules.retain(|rule| rule.name() != EliminateConstantJoin::new().name());
    // This rule answers `sum` and `count` from statistics that claim to be exact, as a sum still does after a join has
    // repeated its rows. Scans have only estimates, so the rule would rarely save work.
    rules.retain(|rule| rule.name() != AggregateStatistics::new().name());
    // DataFusion runs filter pushdown twice. Remove the first pass, in which fragment scans accept no predicates.
    rules.retain(|rule| rule.name() != before || rule.name() == after);
    for rule in rules.iter_mut().filter(|r| r.name() == after) {
        *rule = safe.clone();
    }
    let projections = ProjectionPushdown::new();
    // In a small plan, projection pushdown costs more than it saves.
    rules.retain(|rule| reads_many_rows || rule.name() != projections.name());
    for rule in rules.iter_mut().filter(|r| r.name() == projections.name()) {
        *rule = Arc::new(SafeProjectionPushdown(ProjectionPushdown::new()));
    }
    let top_groups = TopKAggregation::new();
    for rule in rules.iter_mut().filter(|r| r.name() == top_groups.name()) {
        *rule = Arc::new(SafeTopKAggregation(TopKAggregation::new()));
    }
    insert_after(&mut rules, JoinSelection::new().name(), Arc::new(super::scan::ScanPushdown { reads_many_rows }));
    // That rule finds only an aggregate that is directly below its limit.
    insert_after(&mut rules, LimitedDistinctAggregation::new().name(), Arc::new(HideInputProperties));
    rules
}

fn insert_after(rules: &mut Vec<Rule>, name: &str, rule: Rule) {
    let position = rules.iter().position(|own| own.name() == name).map_or(0, |position| position + 1);
    rules.insert(position, rule);
}

#[derive(Debug)]
struct SafeProjectionPushdown(ProjectionPushdown);

impl PhysicalOptimizerRule for SafeProjectionPushdown {
    fn optimize(&self, plan: Arc<dyn ExecutionPlan>, config: &ConfigOptions) -> Result<Arc<dyn ExecutionPlan>> {
        self.0.optimize(plan.transform_up(extract_projection)?.data, config)
    }

    fn name(&self) -> &str {
        self.0.name()
    }

    fn schema_check(&self) -> bool {
        self.0.schema_check()
    }
}

/// Moves a filter's embedded projection into a separate node above it.
fn extract_projection(plan: Arc<dyn ExecutionPlan>) -> Result<Transformed<Arc<dyn ExecutionPlan>>> {
    let Some(filter) = plan.downcast_ref::<FilterExec>() else { return Ok(Transformed::no(plan)) };
    let Some(projection) = filter.projection() else { return Ok(Transformed::no(plan)) };
    let columns = ProjectionExprs::from_indices(projection, &filter.input().schema());
    let unprojected = FilterExecBuilder::from(filter).apply_projection(None)?.build()?;
    Ok(Transformed::yes(Arc::new(ProjectionExec::try_new(columns.iter().cloned(), Arc::new(unprojected))?)))
}

#[derive(Debug)]
struct SafeFilterPushdown(FilterPushdown);

impl SafeFilterPushdown {
    fn push(&self, plan: Arc<dyn ExecutionPlan>, config: &ConfigOptions) -> Result<Arc<dyn ExecutionPlan>> {
        if plan.children().into_iter().all(has_unique_column_names) {
            return self.0.optimize(plan, config);
        }
        let children = plan.children().into_iter().map(|child| self.push(child.clone(), config));
        let children = children.collect::<Result<Vec<_>>>()?;
        replace_children_if_necessary(plan, children)
    }
}

/// Returns true if no node in this subtree has duplicate output column names.
fn has_unique_column_names(plan: &Arc<dyn ExecutionPlan>) -> bool {
    let schema = plan.schema();
    let mut names = HashSet::with_capacity(schema.fields().len());
    schema.fields().iter().all(|f| names.insert(f.name())) && plan.children().into_iter().all(has_unique_column_names)
}

impl PhysicalOptimizerRule for SafeFilterPushdown {
    fn optimize(&self, plan: Arc<dyn ExecutionPlan>, config: &ConfigOptions) -> Result<Arc<dyn ExecutionPlan>> {
        self.push(plan, config)
    }

    fn name(&self) -> &str {
        "named_filter_pushdown"
    }

    fn schema_check(&self) -> bool {
        true
    }
}

/// Lets an aggregate keep only the groups that a sort with a limit returns. DataFusion 56 also does that below a window
/// or a `DISTINCT`, which need the other groups too. So the rule skips a plan with a window or several aggregates.
#[derive(Debug)]
struct SafeTopKAggregation(TopKAggregation);

impl PhysicalOptimizerRule for SafeTopKAggregation {
    fn optimize(&self, plan: Arc<dyn ExecutionPlan>, config: &ConfigOptions) -> Result<Arc<dyn ExecutionPlan>> {
        let mut has_window = false;
        let mut aggregates = 0_usize;
        plan.apply(|node| {
            has_window |= node.is::<WindowAggExec>() || node.is::<BoundedWindowAggExec>();
            // Only the first phase of an aggregate counts.
            if let Some(aggregate) = node.downcast_ref::<AggregateExec>()
                && aggregate.mode().input_mode() == AggregateInputMode::Raw
            {
                aggregates += 1;
            }
            Ok(TreeNodeRecursion::Continue)
        })?;
        if has_window || aggregates > 1 { Ok(plan) } else { self.0.optimize(plan, config) }
    }

    fn name(&self) -> &str {
        self.0.name()
    }

    fn schema_check(&self) -> bool {
        self.0.schema_check()
    }
}
