//! BETWEEN as a function that evaluates its operand once.
//!
//! The optimizer turns `x BETWEEN a AND b` into `x >= a AND x <= b`, which doubles the plan with each nested BETWEEN.
//!
//! Invariant: the function gives the result of those two comparisons, NULLs included.

use datafusion::arrow::array::AsArray;
use datafusion::arrow::compute::and_kleene;
use datafusion::arrow::datatypes::DataType;
use datafusion::common::Result;
use datafusion::common::tree_node::TreeNode;
use datafusion::common::utils::take_function_args;
use datafusion::logical_expr::{
    Between, ColumnarValue, Expr, Operator, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility,
};
use datafusion::physical_expr_common::datum::apply_cmp;
use std::sync::Arc;

/// True if the operand contains another BETWEEN.
pub(super) fn is_nested(between: &Between) -> bool {
    between.expr.exists(|e| Ok(matches!(e, Expr::Between(_)))).unwrap_or(false)
}

/// Returns the equivalent function call. The operands must already have the same type.
pub(super) fn as_call(between: Between) -> Expr {
    let function = ScalarUDF::from(BetweenFunction { signature: Signature::any(3, Volatility::Immutable) });
    let call = function.call(vec![*between.expr, *between.low, *between.high]);
    if between.negated { Expr::Not(Box::new(call)) } else { call }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct BetweenFunction {
    signature: Signature,
}

impl ScalarUDFImpl for BetweenFunction {
    fn name(&self) -> &str {
        "atoll_between"
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(DataType::Boolean)
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let [value, low, high] = take_function_args(self.name(), &args.args)?;
        let at_least_low = apply_cmp(Operator::GtEq, value, low)?.into_array(args.number_rows)?;
        let at_most_high = apply_cmp(Operator::LtEq, value, high)?.into_array(args.number_rows)?;
        Ok(ColumnarValue::Array(Arc::new(and_kleene(at_least_low.as_boolean(), at_most_high.as_boolean())?)))
    }
}
