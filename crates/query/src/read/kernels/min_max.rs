//! `min` and `max`.
//!
//! These use DataFusion's accumulators. Unlike DataFusion's functions, they do not let the optimizer take a result from
//! statistics, or assume that the results of a window are sorted.
//!
//! Invariant: NaN is greater than every number, and infinity is an ordinary value.

use arrow::datatypes::DataType;
use datafusion_common::Result;
use datafusion_expr::function::AccumulatorArgs;
use datafusion_expr::utils::AggregateOrderSensitivity;
use datafusion_expr::{Accumulator, AggregateUDF, AggregateUDFImpl, GroupsAccumulator, ReversedUDAF, Signature};
use datafusion_functions_aggregate::min_max::{max_udaf, min_udaf};
use std::sync::{Arc, LazyLock};

pub(crate) static MIN: LazyLock<Arc<AggregateUDF>> = LazyLock::new(|| Arc::new(MinMaxAggregate(min_udaf()).into()));
pub(crate) static MAX: LazyLock<Arc<AggregateUDF>> = LazyLock::new(|| Arc::new(MinMaxAggregate(max_udaf()).into()));

#[derive(Debug, PartialEq, Eq, Hash)]
struct MinMaxAggregate(Arc<AggregateUDF>);

impl AggregateUDFImpl for MinMaxAggregate {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn signature(&self) -> &Signature {
        self.0.signature()
    }

    fn coerce_types(&self, types: &[DataType]) -> Result<Vec<DataType>> {
        self.0.coerce_types(types)
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        self.0.return_type(types)
    }

    fn accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        self.0.accumulator(args)
    }

    fn groups_accumulator_supported(&self, args: AccumulatorArgs<'_>) -> bool {
        self.0.groups_accumulator_supported(args)
    }

    fn create_groups_accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn GroupsAccumulator>> {
        self.0.create_groups_accumulator(args)
    }

    fn create_sliding_accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        self.0.create_sliding_accumulator(args)
    }

    fn is_descending(&self) -> Option<bool> {
        self.0.is_descending()
    }

    fn order_sensitivity(&self) -> AggregateOrderSensitivity {
        self.0.order_sensitivity()
    }

    fn reverse_expr(&self) -> ReversedUDAF {
        ReversedUDAF::Identical
    }
}
