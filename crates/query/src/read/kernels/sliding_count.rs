//! `count` over a window frame whose start moves.
//!
//! If the argument is sorted or constant, DataFusion 56 assumes that the results of its own `count` ascend, and omits a
//! sort by them. But they start again in each partition, and fall when NULLs enter the frame. This function has the
//! same results, and claims no order.

use arrow::datatypes::{DataType, FieldRef};
use datafusion_common::{Result, ScalarValue};
use datafusion_expr::function::AccumulatorArgs;
use datafusion_expr::{Accumulator, AggregateUDF, AggregateUDFImpl, ReversedUDAF, Signature};
use datafusion_functions_aggregate::count::count_udaf;
use std::sync::{Arc, LazyLock};

pub(in crate::read) static SLIDING_COUNT: LazyLock<Arc<AggregateUDF>> =
    LazyLock::new(|| Arc::new(SlidingCount(count_udaf()).into()));

#[derive(Debug, PartialEq, Eq, Hash)]
struct SlidingCount(Arc<AggregateUDF>);

impl AggregateUDFImpl for SlidingCount {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn signature(&self) -> &Signature {
        self.0.signature()
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        self.0.return_type(types)
    }

    fn return_field(&self, fields: &[FieldRef]) -> Result<FieldRef> {
        self.0.return_field(fields)
    }

    fn default_value(&self, ty: &DataType) -> Result<ScalarValue> {
        self.0.default_value(ty)
    }

    fn accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        self.0.accumulator(args)
    }

    fn create_sliding_accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        self.0.create_sliding_accumulator(args)
    }

    fn reverse_expr(&self) -> ReversedUDAF {
        ReversedUDAF::Identical
    }
}
