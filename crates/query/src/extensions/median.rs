//! The aggregate `median`. DataFusion's own interpolates between the middle values, which turns an infinity into NaN.
//!
//! Invariant: the median of an even number of values is the sum of the middle two, divided by two in their type.

use arrow::array::downcast_primitive_array;
use arrow::array::{Array, ArrayRef, ArrowNativeTypeOp as _, ArrowPrimitiveType, PrimitiveArray};
use arrow::compute::concat;
use arrow::datatypes::ArrowNativeType as _;
use datafusion_common::{Result, ScalarValue, internal_err};
use datafusion_expr::Accumulator;

/// The batches of one group, which have no NULLs.
#[derive(Debug, Default)]
pub(super) struct Median(Vec<ArrayRef>);

impl Accumulator for Median {
    fn update_batch(&mut self, arguments: &[ArrayRef]) -> Result<()> {
        self.0.extend_from_slice(arguments);
        Ok(())
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        let batches: Vec<&dyn Array> = self.0.iter().map(AsRef::as_ref).collect();
        let values = concat(&batches)?;
        let values = values.as_ref();
        downcast_primitive_array! {
            values => median(values),
            other => internal_err!("the type {other} has no median"),
        }
    }

    fn size(&self) -> usize {
        self.0.iter().map(|batch| batch.get_array_memory_size()).sum()
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        internal_err!("a median has no partial state")
    }

    fn merge_batch(&mut self, _: &[ArrayRef]) -> Result<()> {
        internal_err!("a median has no partial state")
    }
}

fn median<T: ArrowPrimitiveType>(array: &PrimitiveArray<T>) -> Result<ScalarValue> {
    let mut values = array.values().to_vec();
    values.sort_unstable_by(|left, right| left.compare(*right));
    let middle = values.len() / 2;
    let median = match values.len() {
        0 => None,
        count if count.is_multiple_of(2) => {
            let sum = values[middle - 1].add_checked(values[middle])?;
            Some(sum.div_wrapping(T::Native::usize_as(2)))
        }
        _ => Some(values[middle]),
    };
    ScalarValue::new_primitive::<T>(median, array.data_type())
}
