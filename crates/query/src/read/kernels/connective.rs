//! AND and OR that skip their right operand for the rows that the left one decides. DataFusion's operators evaluate
//! both for most batches.
//!
//! Invariant: the right operand cannot fail on a row for which the row evaluator would not evaluate it.

use super::numeric;
use arrow::array::{Array, BooleanArray, RecordBatch};
use arrow::compute::{and_kleene, or_kleene};
use datafusion_common::Result;
use datafusion_common::cast::as_boolean_array;
use datafusion_common::tree_node::TreeNode;
use datafusion_expr::Operator;
use datafusion_physical_expr::expressions::BinaryExpr;
use datafusion_physical_expr::{PhysicalExprRef, ScalarFunctionExpr};

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Connective {
    And,
    Or,
    /// An AND whose caller treats NULL like false, so that a NULL on the left decides too.
    Filter,
}

impl Connective {
    /// Recognizes an AND or an OR whose right operand may fail.
    pub fn of(binary: &BinaryExpr) -> Option<Connective> {
        let connective = match binary.op() {
            Operator::And => Connective::And,
            Operator::Or => Connective::Or,
            _ => return None,
        };
        binary.right().exists(|node| Ok(may_fail(node))).ok()?.then_some(connective)
    }

    pub fn apply(self, left: &BooleanArray, right: &PhysicalExprRef, batch: &RecordBatch) -> Result<BooleanArray> {
        let by_value = if self == Connective::Or { !left.values() } else { left.values().clone() };
        let undecided = match left.nulls() {
            None => by_value,
            Some(valid) if self == Connective::Filter => &by_value & valid.inner(),
            Some(valid) => &by_value | &!valid.inner(),
        };
        let right = right.evaluate_selection(batch, &BooleanArray::new(undecided, None))?.into_array(left.len())?;
        let right = as_boolean_array(&right)?;
        Ok(if self == Connective::Or { or_kleene(left, right)? } else { and_kleene(left, right)? })
    }
}

/// The counterpart of [`crate::read::guards::may_fail`] for one node of a physical expression.
fn may_fail(node: &PhysicalExprRef) -> bool {
    node.downcast_ref::<ScalarFunctionExpr>().is_some_and(|call| *call.fun() != *numeric::KEY)
        || node.downcast_ref::<BinaryExpr>().is_some_and(|own| matches!(own.op(), Operator::Divide | Operator::Modulo))
}
