//! The accumulators of `sum` for floats. DataFusion's lose the sign of -0, and overflow to infinity.
//!
//! Invariant: a sum starts at -0, the only number whose addition changes no other.

use crate::read::external;
use arrow::array::{ArrayRef, AsArray, BooleanArray, Float64Array};
use arrow::compute;
use arrow::datatypes::Float64Type;
use atoll_model::{Error, ErrorKind};
use datafusion_common::{Result, ScalarValue};
use datafusion_expr::{Accumulator, EmitTo, GroupsAccumulator};
use datafusion_physical_expr::NullState;
use std::sync::Arc;

/// Adds a value to a sum, and sets `has_overflowed` if two finite numbers give an infinite one.
#[inline]
fn add(sum: &mut f64, value: f64, has_overflowed: &mut bool) {
    let previous = *sum;
    *sum += value;
    if !sum.is_finite() {
        *has_overflowed |= previous.is_finite() && value.is_finite();
        // Arrow orders a NaN by its sign, which depends on the processor.
        if sum.is_nan() {
            *sum = f64::NAN;
        }
    }
}

fn check_overflow(has_overflowed: bool) -> Result<()> {
    if has_overflowed {
        return Err(external(Error::new(ErrorKind::NumericOutOfRange, "value out of range: overflow")));
    }
    Ok(())
}

/// The sum of a single group.
#[derive(Debug, Default)]
pub(super) struct FloatSum(Option<f64>);

impl Accumulator for FloatSum {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        let values = values[0].as_primitive::<Float64Type>();
        let Some(total) = compute::sum(values) else { return Ok(()) };
        let sum = self.0.get_or_insert(-0.0);
        let mut has_overflowed = false;
        // Arrow's kernel is faster, and has the faults of DataFusion's accumulators only for other totals.
        if total.is_normal() {
            add(sum, total, &mut has_overflowed);
        } else {
            values.iter().flatten().for_each(|value| add(sum, value, &mut has_overflowed));
        }
        check_overflow(has_overflowed)
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        Ok(ScalarValue::Float64(self.0))
    }

    fn size(&self) -> usize {
        size_of::<Self>()
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        Ok(vec![self.evaluate()?])
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        self.update_batch(states)
    }
}

/// The sums of many groups.
#[derive(Debug, Default)]
pub(super) struct FloatSums {
    sums: Vec<f64>,
    nulls: NullState,
}

impl GroupsAccumulator for FloatSums {
    fn update_batch(
        &mut self,
        values: &[ArrayRef],
        groups: &[usize],
        filter: Option<&BooleanArray>,
        total: usize,
    ) -> Result<()> {
        self.sums.resize(total, -0.0);
        let sums = self.sums.as_mut_slice();
        let mut has_overflowed = false;
        self.nulls.accumulate(groups, values[0].as_primitive::<Float64Type>(), filter, total, |group, value| {
            add(&mut sums[group], value, &mut has_overflowed);
        });
        check_overflow(has_overflowed)
    }

    fn evaluate(&mut self, emit_to: EmitTo) -> Result<ArrayRef> {
        Ok(Arc::new(Float64Array::new(emit_to.take_needed(&mut self.sums).into(), self.nulls.build(emit_to))))
    }

    fn state(&mut self, emit_to: EmitTo) -> Result<Vec<ArrayRef>> {
        Ok(vec![self.evaluate(emit_to)?])
    }

    fn merge_batch(&mut self, values: &[ArrayRef], groups: &[usize], total: usize) -> Result<()> {
        self.update_batch(values, groups, None, total)
    }

    fn convert_to_state(&self, values: &[ArrayRef], filter: Option<&BooleanArray>) -> Result<Vec<ArrayRef>> {
        let Some(filter) = filter else { return Ok(values.to_vec()) };
        let rows = values[0].as_primitive::<Float64Type>().iter().zip(filter);
        let kept: Float64Array = rows.map(|(value, is_kept)| value.filter(|_| is_kept == Some(true))).collect();
        Ok(vec![Arc::new(kept)])
    }

    fn size(&self) -> usize {
        self.sums.capacity() * size_of::<f64>() + self.nulls.size()
    }
}
