//! Comparisons of `real` values with numbers of other types.
//!
//! Invariant: both operands are compared as `double precision`, as in PostgreSQL. DataFusion would round the other
//! number to `real`.

use datafusion::arrow::datatypes::DataType;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, ScalarValue};
use datafusion::logical_expr::{Between, BinaryExpr, Expr, ExprSchemable, Operator, cast};

/// Casts the operands of a comparison to `double precision` if comparing them as `real` could change the result.
pub(super) fn widen_comparison(mut expr: Expr, schema: &DFSchema) -> Transformed<Expr> {
    use Operator::{Eq, Gt, GtEq, IsDistinctFrom, IsNotDistinctFrom, Lt, LtEq, NotEq};
    let operands: Vec<&mut Expr> = match &mut expr {
        Expr::BinaryExpr(BinaryExpr {
            left,
            op: Eq | NotEq | Lt | LtEq | Gt | GtEq | IsDistinctFrom | IsNotDistinctFrom,
            right,
        }) => vec![left, right],
        Expr::Between(Between { expr, low, high, .. }) => vec![expr, low, high],
        // PostgreSQL converts the values of a longer list to their common type, which is `real`.
        Expr::InList(test) if test.list.len() == 1 => vec![&mut test.expr, &mut test.list[0]],
        _ => return Transformed::no(expr),
    };
    let has_real = operands.iter().any(|operand| matches!(operand.get_type(schema), Ok(DataType::Float32)));
    if !has_real || !operands.iter().any(|operand| may_be_rounded(operand, schema)) {
        return Transformed::no(expr);
    }
    for operand in operands {
        *operand = cast(std::mem::take(operand), DataType::Float64);
    }
    Transformed::yes(expr)
}

/// Returns true for an integer or `numeric` that may have no exact `real` value. Other constants need no cast, so the
/// comparison can still use an index.
fn may_be_rounded(operand: &Expr, schema: &DFSchema) -> bool {
    if !matches!(operand.get_type(schema), Ok(DataType::Int32 | DataType::Int64 | DataType::Decimal128(..))) {
        return false;
    }
    let Expr::Literal(value, _) = operand else { return true };
    !matches!(value.cast_to(&DataType::Float64), Ok(ScalarValue::Float64(Some(x))) if f64::from(x as f32) == x)
}
