//! Identifies the nodes of a plan by their addresses, for maps beside the plan.
//!
//! Invariant: a plan is neither moved nor changed while such a map is in use.

use atoll_sql::algebra::{Expr, Join, Relation, Scan, Subquery, Table};
use datafusion_physical_plan::ExecutionPlan;

/// A node itself. A box or a reference is not one, because it has an address of its own.
pub(crate) trait PlanNode {}

impl PlanNode for Expr {}
impl PlanNode for Join {}
impl PlanNode for Relation {}
impl PlanNode for Scan {}
impl PlanNode for Subquery {}
impl PlanNode for Table {}
impl PlanNode for dyn ExecutionPlan {}

pub(crate) fn address<T: PlanNode + ?Sized>(node: &T) -> usize {
    std::ptr::from_ref(node).addr()
}
