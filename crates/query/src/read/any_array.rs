//! Three-valued logic for `x op ANY (array)`.
//!
//! DataFusion ignores the NULL elements of the array, and returns NULL for `NULL = ANY ('{}')`. This rule passes
//! DataFusion's result through a function that corrects both cases. DataFusion's plan for `ALL` needs no correction.
//!
//! Invariant: a comparison stays uncorrected only where false and NULL have the same effect: in a filter or a join
//! condition, under nothing but AND and OR. Leaving it uncorrected there lets the planner use it to select fragments
//! and index ranges.

use crate::expressions;
use datafusion::arrow::array::{Array, AsArray, BooleanArray, ListArray};
use datafusion::arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TransformedResult, TreeNode, TreeNodeRecursion};
use datafusion::common::{Result, ScalarValue, internal_err};
use datafusion::logical_expr::expr::Case;
use datafusion::logical_expr::{
    BinaryExpr, ColumnarValue, Expr, LogicalPlan, Operator, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature,
    Volatility,
};
use datafusion::optimizer::AnalyzerRule;
use std::sync::{Arc, LazyLock};

/// The analyzer rule. It must run after type coercion, and before any rule that changes the form of a CASE.
#[derive(Debug)]
pub(super) struct ThreeValuedAny;

impl AnalyzerRule for ThreeValuedAny {
    fn name(&self) -> &str {
        "three_valued_any"
    }

    fn analyze(&self, plan: LogicalPlan, _: &ConfigOptions) -> Result<LogicalPlan> {
        plan.transform_up_with_subqueries(|node| {
            if matches!(node, LogicalPlan::Filter(_) | LogicalPlan::Join(_)) {
                expressions::map(node, correct_condition)
            } else {
                expressions::map(node, correct_value)
            }
        })
        .data()
    }
}

/// Corrects a filter or join condition, in which false and NULL have the same effect.
fn correct_condition(expr: Expr) -> Result<Transformed<Expr>> {
    expr.transform_down(|expr| {
        if matches!(expr, Expr::BinaryExpr(BinaryExpr { op: Operator::And | Operator::Or, .. })) {
            return Ok(Transformed::no(expr));
        }
        let corrected = if array_of(&expr).is_some() { expr.map_children(correct_value) } else { correct_value(expr) }?;
        Ok(Transformed::new(corrected.data, corrected.transformed, TreeNodeRecursion::Jump))
    })
    .map(|result| Transformed::new(result.data, result.transformed, TreeNodeRecursion::Continue))
}

fn correct_value(expr: Expr) -> Result<Transformed<Expr>> {
    expr.transform_up(|expr| {
        Ok(match array_of(&expr).cloned() {
            Some(array) => Transformed::yes(ANY_RESULT.call(vec![expr, array])),
            None => Transformed::no(expr),
        })
    })
}

/// Returns the array if the expression is DataFusion's plan for `x op ANY (array)`.
fn array_of(expr: &Expr) -> Option<&Expr> {
    match expr {
        Expr::ScalarFunction(call) if call.name() == "array_has" => call.args.first(),
        // Other operators: CASE WHEN array_min(array) IS NOT NULL THEN … WHEN array IS NOT NULL THEN false END.
        Expr::Case(Case { expr: None, when_then_expr, .. }) => {
            let [(has_bound, _), (_, without_bound)] = when_then_expr.as_slice() else { return None };
            let Expr::IsNotNull(bound) = &**has_bound else { return None };
            let Expr::ScalarFunction(call) = &**bound else { return None };
            let is_any = matches!(call.name(), "array_min" | "array_max")
                && matches!(**without_bound, Expr::Literal(ScalarValue::Boolean(Some(false)), _));
            call.args.first().filter(|_| is_any)
        }
        _ => None,
    }
}

static ANY_RESULT: LazyLock<ScalarUDF> =
    LazyLock::new(|| ScalarUDF::from(AnyResult { signature: Signature::any(2, Volatility::Immutable) }));

/// The correcting function. It takes the result of an ANY that ignored NULL elements, and the array, and returns the
/// result that SQL defines.
#[derive(Debug, PartialEq, Eq, Hash)]
struct AnyResult {
    signature: Signature,
}

impl ScalarUDFImpl for AnyResult {
    fn name(&self) -> &str {
        "atoll_any_result"
    }

    /// Keeps the comparison's column name, because an element of a grouping set cannot be given an alias.
    fn schema_name(&self, args: &[Expr]) -> Result<String> {
        Ok(args.first().map(|comparison| comparison.schema_name().to_string()).unwrap_or_default())
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(DataType::Boolean)
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let [matched, array] = args.args.as_slice() else { return internal_err!("ANY needs two arguments") };
        if array.data_type().is_null() {
            return Ok(ColumnarValue::Scalar(ScalarValue::Boolean(None)));
        }
        // A constant array can be large, so it is examined once and not repeated for each row.
        let is_constant = matches!(array, ColumnarValue::Scalar(_));
        let is_scalar = is_constant && matches!(matched, ColumnarValue::Scalar(_));
        let matched = matched.to_array(if is_scalar { 1 } else { args.number_rows })?;
        let lists = array.to_array(if is_constant { 1 } else { args.number_rows })?;
        let (Some(matched), Some(lists)) = (matched.as_boolean_opt(), lists.as_list_opt::<i32>()) else {
            return internal_err!("ANY over a value of type {}", array.data_type());
        };
        let constant = is_constant.then(|| ArrayNullness::of(lists, 0));
        let corrected: BooleanArray = matched
            .iter()
            .enumerate()
            .map(|(row, matched)| match constant.unwrap_or_else(|| ArrayNullness::of(lists, row)) {
                ArrayNullness::Empty => Some(false),
                ArrayNullness::NoNulls => matched,
                ArrayNullness::HasNull => matched.filter(|matched| *matched),
            })
            .collect();
        Ok(if is_scalar {
            ColumnarValue::Scalar(ScalarValue::try_from_array(&corrected, 0)?)
        } else {
            ColumnarValue::Array(Arc::new(corrected))
        })
    }
}

/// Classification of an array by emptiness and NULLs.
#[derive(Clone, Copy)]
enum ArrayNullness {
    Empty,
    /// At least one element, and no NULL.
    NoNulls,
    /// The array or one of its elements is NULL.
    HasNull,
}

impl ArrayNullness {
    fn of(lists: &ListArray, row: usize) -> Self {
        if lists.is_null(row) {
            ArrayNullness::HasNull
        } else if lists.value_length(row) == 0 {
            ArrayNullness::Empty
        } else if lists.value(row).logical_null_count() > 0 {
            ArrayNullness::HasNull
        } else {
            ArrayNullness::NoNulls
        }
    }
}
