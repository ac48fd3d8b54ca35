//! Sums, differences and products of decimals that fit into 64 bits, as nearly all do.
//!
//! Invariant: their results cannot overflow 128 bits. A batch with a larger value goes to Arrow's checked kernel.

use arrow::array::{Array, ArrayRef, AsArray, Datum, Decimal128Array, new_empty_array};
use arrow::buffer::NullBuffer;
use arrow::compute::kernels::numeric;
use arrow::datatypes::{DataType, Decimal128Type};
use arrow::error::ArrowError;
use datafusion_common::{Result, ScalarValue};
use datafusion_expr::{ColumnarValue, Operator};
use std::sync::Arc;

type CheckedKernel = fn(&dyn Datum, &dyn Datum) -> Result<ArrayRef, ArrowError>;

#[derive(Debug)]
pub(super) struct Operation {
    /// For a sum or a difference, the factors that give each operand its sign and the scale of the result.
    factors: Option<(i64, i64)>,
    checked: CheckedKernel,
    result: DataType,
}

impl Operation {
    pub fn new(left: &DataType, operator: Operator, right: &DataType) -> Option<Operation> {
        let (&DataType::Decimal128(_, a), &DataType::Decimal128(_, b)) = (left, right) else { return None };
        let factor = |scale: i8| 10_i64.checked_pow(a.max(b).abs_diff(scale).into());
        let (checked, factors) = match operator {
            Operator::Plus => (numeric::add as CheckedKernel, Some((factor(a)?, factor(b)?))),
            Operator::Minus => (numeric::sub as CheckedKernel, Some((factor(a)?, -factor(b)?))),
            Operator::Multiply => (numeric::mul as CheckedKernel, None),
            _ => return None,
        };
        let result = checked(&new_empty_array(left), &new_empty_array(right)).ok()?.data_type().clone();
        Some(Operation { factors, checked, result })
    }

    pub fn apply(&self, left: &ColumnarValue, right: &ColumnarValue, rows: usize) -> Result<ArrayRef> {
        let product = |a: i64, b: i64| i128::from(a).wrapping_mul(b.into());
        let narrow = match self.factors {
            Some((x, y)) => combine(left, right, |a, b| product(a, x).wrapping_add(product(b, y))),
            None => combine(left, right, product),
        };
        match narrow {
            Some(values) => Ok(Arc::new(values.with_data_type(self.result.clone()))),
            None => Ok((self.checked)(&left.to_array(rows)?, &right.to_array(rows)?)?),
        }
    }
}

fn array(value: &ColumnarValue) -> Option<&Decimal128Array> {
    let ColumnarValue::Array(array) = value else { return None };
    let excess = |bits: u64, value: &i128| bits | (value.wrapping_add(1 << 63) >> 64) as u64;
    array.as_primitive_opt::<Decimal128Type>().filter(|array| array.values().iter().fold(0, excess) == 0)
}

fn constant(value: &ColumnarValue) -> Option<i64> {
    let ColumnarValue::Scalar(ScalarValue::Decimal128(value, ..)) = value else { return None };
    (*value)?.try_into().ok()
}

/// Returns `None` unless all values fit into 64 bits.
fn combine(left: &ColumnarValue, right: &ColumnarValue, apply: impl Fn(i64, i64) -> i128) -> Option<Decimal128Array> {
    if let Some(a) = constant(left) {
        return Some(array(right)?.unary(|b| apply(a, b as i64)));
    }
    if let Some(b) = constant(right) {
        return Some(array(left)?.unary(|a| apply(a as i64, b)));
    }
    let left = array(left)?;
    let right = array(right)?;
    let values = left.values().iter().zip(right.values().iter()).map(|(a, b)| apply(*a as i64, *b as i64));
    Some(Decimal128Array::new(values.collect::<Vec<_>>().into(), NullBuffer::union(left.nulls(), right.nulls())))
}
