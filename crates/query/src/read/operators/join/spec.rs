//! What a join computes, taken from any of DataFusion's join nodes.
//!
//! Invariant: DataFusion's left input is the build side, and has one partition.

use crate::read::kernels::accelerate_condition;
use crate::read::operators::exec::Plan;
use arrow::datatypes::SchemaRef;
use datafusion_common::{JoinType, NullEquality, Result};
use datafusion_physical_expr::PhysicalExprRef;
use datafusion_physical_plan::joins::utils::{ColumnIndex, JoinFilter, build_join_schema};
use datafusion_physical_plan::joins::{CrossJoinExec, HashJoinExec, NestedLoopJoinExec, PartitionMode};

/// The rows of one side that a join returns by themselves, and not as part of a matching pair.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum SingleRows {
    None,
    Matched,
    Unmatched,
    /// All rows, with a column that tells whether they have a match.
    Marked,
}

impl SingleRows {
    pub fn needs_matches(self) -> bool {
        self != SingleRows::None
    }

    pub fn keeps_unmatched(self) -> bool {
        matches!(self, SingleRows::Unmatched | SingleRows::Marked)
    }
}

pub(super) struct Spec {
    pub build: SingleRows,
    pub probe: SingleRows,
    pub returns_pairs: bool,
    pub build_keys: Vec<PhysicalExprRef>,
    pub probe_keys: Vec<PhysicalExprRef>,
    pub condition: Option<JoinFilter>,
    pub nulls_are_equal: bool,
    /// True for `build_key NOT IN (probe keys)`, where NULL on either side counts as a match.
    pub is_not_in: bool,
    pub columns: Vec<ColumnIndex>,
    pub schema: SchemaRef,
}

impl Spec {
    pub fn of(plan: &Plan) -> Option<Spec> {
        if let Some(join) = plan.downcast_ref::<HashJoinExec>() {
            let (build_keys, probe_keys) = join.on.iter().cloned().unzip();
            (join.mode == PartitionMode::CollectLeft).then(|| Spec {
                build_keys,
                probe_keys,
                nulls_are_equal: join.null_equality == NullEquality::NullEqualsNull,
                is_not_in: join.null_aware,
                ..Spec::without_keys(plan, join.join_type, join.filter(), join.projection.as_deref())
            })
        } else if let Some(join) = plan.downcast_ref::<NestedLoopJoinExec>() {
            Some(Spec::without_keys(plan, *join.join_type(), join.filter(), join.projection().as_deref()))
        } else {
            plan.is::<CrossJoinExec>().then(|| Spec::without_keys(plan, JoinType::Inner, None, None))
        }
    }

    fn without_keys(plan: &Plan, kind: JoinType, condition: Option<&JoinFilter>, projection: Option<&[usize]>) -> Spec {
        let inputs = plan.children();
        let (_, mut columns) = build_join_schema(&inputs[0].schema(), &inputs[1].schema(), &kind);
        if let Some(projection) = projection {
            columns = projection.iter().map(|position| columns[*position].clone()).collect();
        }
        let left_rows = |kind| match kind {
            JoinType::Left | JoinType::Full | JoinType::LeftAnti => SingleRows::Unmatched,
            JoinType::LeftSemi => SingleRows::Matched,
            JoinType::LeftMark => SingleRows::Marked,
            _ => SingleRows::None,
        };
        Spec {
            build: left_rows(kind),
            probe: left_rows(kind.swap()),
            returns_pairs: matches!(kind, JoinType::Inner | JoinType::Left | JoinType::Right | JoinType::Full),
            build_keys: Vec::new(),
            probe_keys: Vec::new(),
            condition: condition.cloned(),
            nulls_are_equal: false,
            is_not_in: false,
            columns,
            schema: plan.schema(),
        }
    }

    /// Lets the condition use faster kernels.
    pub fn accelerate(&mut self) -> Result<()> {
        if let Some(condition) = &mut self.condition {
            let faster = accelerate_condition(condition.expression().clone(), condition.schema())?;
            *condition = JoinFilter::new(faster, condition.column_indices().to_vec(), condition.schema().clone());
        }
        Ok(())
    }
}
