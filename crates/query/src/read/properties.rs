//! Hides the properties of an input (ordering, constants, equivalent columns, unique keys) that do not hold for the
//! output of its parent node.
//!
//! DataFusion 56 takes a join's output to be sorted like its second input, and then like its first. That is wrong if
//! rows of the second input have equal keys, because the order of the first input restarts for each of them.
//!
//! An outer join can also replace a constant with NULL. DataFusion 56 accounts for that, so hiding more than the order
//! of a nullable input is only a precaution.
//!
//! To avoid a sort, DataFusion 56 merges the partitions in order wherever a node below gathers them. It gives the
//! sort's limit to that merge, so a window or an OFFSET in between would see too few rows. The order is hidden from
//! such a sort.
//!
//! Invariant: after join selection, the inputs of joins report only properties that also hold for the join's output.

use datafusion_common::config::ConfigOptions;
use datafusion_common::tree_node::{Transformed, TransformedResult, TreeNode, TreeNodeRecursion};
use datafusion_common::{Constraints, JoinType, Result, ScalarValue, Statistics};
use datafusion_execution::{SendableRecordBatchStream, TaskContext};
use datafusion_physical_expr::{AcrossPartitions, ConstExpr, EquivalenceProperties, PhysicalExpr};
use datafusion_physical_optimizer::PhysicalOptimizerRule;
use datafusion_physical_plan::aggregates::{AggregateExec, AggregateOutputMode};
use datafusion_physical_plan::execution_plan::{CardinalityEffect, LimitBehavior};
use datafusion_physical_plan::filter::FilterExec;
use datafusion_physical_plan::filter_pushdown::{
    ChildPushdownResult, FilterDescription, FilterPushdownPhase, FilterPushdownPropagation,
};
use datafusion_physical_plan::joins::{HashJoinExec, NestedLoopJoinExec};
use datafusion_physical_plan::projection::{ProjectionExec, make_with_child};
use datafusion_physical_plan::sorts::sort::SortExec;
use datafusion_physical_plan::statistics::ChildStats;
use datafusion_physical_plan::{
    DisplayAs, DisplayFormatType, Distribution, ExecutionPlan, PlanProperties, StatisticsArgs,
    replace_children_if_necessary,
};
use std::fmt;
use std::sync::Arc;

/// The properties of an input that do not hold for its parent's output.
#[derive(Clone, Copy, Debug)]
enum HiddenProperties {
    Order,
    UniqueKeys,
    Everything,
}

/// The rule that hides invalid input properties. It must run after join selection, and before any rule that relies on
/// the properties.
#[derive(Debug)]
pub(super) struct HideInputProperties;

impl PhysicalOptimizerRule for HideInputProperties {
    fn optimize(&self, plan: Arc<dyn ExecutionPlan>, _: &ConfigOptions) -> Result<Arc<dyn ExecutionPlan>> {
        plan.transform_up(|node| {
            if let Some(hidden) = own_properties_to_hide(&node) {
                let wrapped: Arc<dyn ExecutionPlan> = Arc::new(InputExec::new(node, hidden));
                return Ok(Transformed::yes(wrapped));
            }
            let hidden = properties_to_hide(&node);
            if hidden.iter().all(Option::is_none) {
                return Ok(Transformed::no(node));
            }
            let inputs = node.children().into_iter().zip(hidden).map(|(input, hidden)| match hidden {
                Some(hidden) => Arc::new(InputExec::new(input.clone(), hidden)),
                None => input.clone(),
            });
            let inputs = inputs.collect();
            replace_children_if_necessary(node, inputs).map(Transformed::yes)
        })
        .data()
    }

    fn name(&self) -> &str {
        "lose_properties"
    }

    fn schema_check(&self) -> bool {
        true
    }
}

/// Returns the properties that a node must not report to any parent.
fn own_properties_to_hide(node: &Arc<dyn ExecutionPlan>) -> Option<HiddenProperties> {
    if has_zero_as_constant(node) {
        Some(HiddenProperties::Everything)
    } else {
        has_unique_keys(node).then_some(HiddenProperties::UniqueKeys)
    }
}

/// Returns true for an aggregate that declares its grouping keys unique. Above a projection, DataFusion 56 takes the
/// columns at the same positions to be unique, whichever they are. It then ignores the sort keys that follow them.
fn has_unique_keys(node: &Arc<dyn ExecutionPlan>) -> bool {
    node.downcast_ref::<AggregateExec>().is_some_and(|aggregate| {
        aggregate.mode().output_mode() == AggregateOutputMode::Final && !aggregate.group_expr().is_empty()
    })
}

/// Returns true for a filter after which DataFusion 56 takes a float to be the constant 0. The column can also hold -0,
/// so an expression such as `f::text` is not constant.
fn has_zero_as_constant(node: &Arc<dyn ExecutionPlan>) -> bool {
    use ScalarValue::{Float32, Float64};
    let is_zero = |constant: &ConstExpr| {
        matches!(constant.across_partitions, AcrossPartitions::Uniform(Some(Float32(Some(0.0)) | Float64(Some(0.0)))))
    };
    node.is::<FilterExec>() && node.properties().eq_properties.constants().iter().any(is_zero)
}

/// Returns the properties to hide for each input of a node.
fn properties_to_hide(node: &Arc<dyn ExecutionPlan>) -> Vec<Option<HiddenProperties>> {
    if let Some(sort) = node.downcast_ref::<SortExec>() {
        let may_limit_merge = sort.fetch().is_some() && gathers_in_any_order(sort.input());
        return vec![may_limit_merge.then_some(HiddenProperties::Order)];
    }
    let join = node.downcast_ref::<HashJoinExec>().map(HashJoinExec::join_type);
    match join.or_else(|| node.downcast_ref::<NestedLoopJoinExec>().map(NestedLoopJoinExec::join_type)) {
        Some(JoinType::Inner) => vec![Some(HiddenProperties::Order), None],
        Some(JoinType::Left) => vec![None, Some(HiddenProperties::Everything)],
        Some(JoinType::Right) => vec![Some(HiddenProperties::Everything), None],
        Some(JoinType::Full) => vec![Some(HiddenProperties::Everything); 2],
        // The other join types return rows of only one input.
        _ => vec![],
    }
}

/// Returns true if the order of a node's rows comes from an operator that needs its input in one partition, but in no
/// particular order.
fn gathers_in_any_order(node: &Arc<dyn ExecutionPlan>) -> bool {
    let keeps_order = node.maintains_input_order();
    let distributions = node.input_distribution_requirements().into_per_child();
    let orders = node.required_input_ordering();
    node.children().into_iter().enumerate().any(|(index, input)| {
        let known = &input.properties().eq_properties;
        let needs_order = orders[index]
            .as_ref()
            .is_some_and(|order| order.first().iter().any(|key| known.is_expr_constant(&key.expr).is_none()));
        let gathers = matches!(distributions[index], Distribution::SinglePartition);
        keeps_order[index] && ((gathers && !needs_order) || gathers_in_any_order(input))
    })
}

/// A pass-through node that hides some properties of its input.
#[derive(Clone, Debug)]
pub(super) struct InputExec {
    input: Arc<dyn ExecutionPlan>,
    hidden: HiddenProperties,
    properties: Arc<PlanProperties>,
}

impl InputExec {
    fn new(input: Arc<dyn ExecutionPlan>, hidden: HiddenProperties) -> InputExec {
        let mut equivalence = input.properties().eq_properties.clone();
        match hidden {
            HiddenProperties::Order => equivalence.clear_orderings(),
            HiddenProperties::UniqueKeys => equivalence = equivalence.with_constraints(Constraints::default()),
            HiddenProperties::Everything => equivalence = EquivalenceProperties::new(input.schema()),
        }
        let properties = PlanProperties::clone(input.properties()).with_eq_properties(equivalence);
        InputExec { input, hidden, properties: Arc::new(properties) }
    }

    pub(super) fn input(&self) -> &Arc<dyn ExecutionPlan> {
        &self.input
    }
}

impl DisplayAs for InputExec {
    fn fmt_as(&self, _: DisplayFormatType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Delegates everything except the properties to the input.
impl ExecutionPlan for InputExec {
    fn name(&self) -> &'static str {
        "InputExec"
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        &self.properties
    }

    fn maintains_input_order(&self) -> Vec<bool> {
        vec![matches!(self.hidden, HiddenProperties::UniqueKeys)]
    }

    fn benefits_from_input_partitioning(&self) -> Vec<bool> {
        vec![false]
    }

    fn children(&self) -> Vec<&Arc<dyn ExecutionPlan>> {
        vec![&self.input]
    }

    fn with_new_children(self: Arc<Self>, mut inputs: Vec<Arc<dyn ExecutionPlan>>) -> Result<Arc<dyn ExecutionPlan>> {
        let Some(input) = inputs.pop() else {
            return datafusion_common::internal_err!("InputExec requires an input plan");
        };
        Ok(Arc::new(InputExec::new(input, self.hidden)))
    }

    fn apply_expressions(
        &self,
        _: &mut dyn FnMut(&Arc<dyn PhysicalExpr>) -> Result<TreeNodeRecursion>,
    ) -> Result<TreeNodeRecursion> {
        Ok(TreeNodeRecursion::Continue)
    }

    fn execute(&self, partition: usize, context: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
        self.input.execute(partition, context)
    }

    fn child_stats_requests(&self, partition: Option<usize>) -> Vec<ChildStats> {
        vec![ChildStats::At(partition)]
    }

    fn statistics_from_inputs(&self, inputs: &[Arc<Statistics>], _: &StatisticsArgs) -> Result<Arc<Statistics>> {
        Ok(inputs[0].clone())
    }

    fn limit_behavior(&self) -> LimitBehavior {
        LimitBehavior::MoveToInput
    }

    fn cardinality_effect(&self) -> CardinalityEffect {
        CardinalityEffect::Equal
    }

    fn try_swapping_with_projection(&self, projection: &ProjectionExec) -> Result<Option<Arc<dyn ExecutionPlan>>> {
        let input = make_with_child(projection, &self.input)?;
        Ok(Some(Arc::new(InputExec::new(input, self.hidden))))
    }

    fn gather_filters_for_pushdown(
        &self,
        _: FilterPushdownPhase,
        filters: Vec<Arc<dyn PhysicalExpr>>,
        _: &ConfigOptions,
    ) -> Result<FilterDescription> {
        FilterDescription::from_children(filters, &self.children())
    }

    fn handle_child_pushdown_result(
        &self,
        _: FilterPushdownPhase,
        pushed: ChildPushdownResult,
        _: &ConfigOptions,
    ) -> Result<FilterPushdownPropagation<Arc<dyn ExecutionPlan>>> {
        Ok(FilterPushdownPropagation::if_all(pushed))
    }
}
