//! `sum` with PostgreSQL's result types.
//!
//! Invariant: a sum cannot wrap around. `smallint` and `integer` are summed as `bigint`, and `bigint` as `numeric`,
//! whose overflow is an error.

use super::float_sum::{FloatSum, FloatSums};
use crate::read::external;
use arrow::array::{Array, ArrayRef, AsArray, BooleanArray};
use arrow::compute::cast;
use arrow::datatypes::{DataType, Decimal128Type, FieldRef};
use atoll_model::{Error, ErrorKind};
use datafusion_common::{Result, ScalarValue, internal_err};
use datafusion_expr::expr::{AggregateFunctionParams, WindowFunctionParams};
use datafusion_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion_expr::utils::AggregateOrderSensitivity;
use datafusion_expr::{
    Accumulator, AggregateUDF, AggregateUDFImpl, EmitTo, GroupsAccumulator, ReversedUDAF, SetMonotonicity, Signature,
    Volatility,
};
use datafusion_functions_aggregate::sum::sum_udaf;
use std::sync::{Arc, LazyLock};

pub(crate) static SUM: LazyLock<Arc<AggregateUDF>> = LazyLock::new(|| {
    Arc::new(ExactSum { inner: sum_udaf(), signature: Signature::user_defined(Volatility::Immutable) }.into())
});

/// DataFusion's `sum` with other argument types and a check for overflow.
#[derive(Debug, PartialEq, Eq, Hash)]
struct ExactSum {
    inner: Arc<AggregateUDF>,
    signature: Signature,
}

/// Keeps one of DataFusion's accumulators, which wrap around, from overflowing.
#[derive(Debug)]
struct CheckedAccumulator<A>(A, Magnitude);

/// The sum of the absolute values of all decimals so far. No group's sum can exceed it.
#[derive(Debug, Default)]
struct Magnitude(u128);

impl Magnitude {
    fn add(&mut self, values: &[ArrayRef]) -> Result<()> {
        for array in values.iter().filter_map(|array| array.as_primitive_opt::<Decimal128Type>()) {
            let add = |sum: u128, value: i128| sum.saturating_add(value.unsigned_abs());
            self.0 = match array.null_count() {
                0 => array.values().iter().copied().fold(self.0, add),
                _ => array.iter().flatten().fold(self.0, add),
            };
        }
        let overflow = |_| external(Error::new(ErrorKind::NumericOutOfRange, "value overflows numeric format"));
        i128::try_from(self.0).map(drop).map_err(overflow)
    }
}

/// Casts `integer` to `bigint`.
fn widen(values: &[ArrayRef]) -> Result<Vec<ArrayRef>> {
    let widen =
        |v: &ArrayRef| Ok(if *v.data_type() == DataType::Int32 { cast(v, &DataType::Int64)? } else { v.clone() });
    values.iter().map(widen).collect()
}

impl Accumulator for CheckedAccumulator<Box<dyn Accumulator>> {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        self.1.add(values)?;
        self.0.update_batch(&widen(values)?)
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        self.0.evaluate()
    }

    fn size(&self) -> usize {
        self.0.size()
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        self.0.state()
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        self.1.add(states)?;
        self.0.merge_batch(states)
    }

    fn retract_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        self.0.retract_batch(&widen(values)?)
    }

    fn supports_retract_batch(&self) -> bool {
        self.0.supports_retract_batch()
    }
}

impl GroupsAccumulator for CheckedAccumulator<Box<dyn GroupsAccumulator>> {
    fn update_batch(
        &mut self,
        values: &[ArrayRef],
        groups: &[usize],
        filter: Option<&BooleanArray>,
        total: usize,
    ) -> Result<()> {
        self.1.add(values)?;
        self.0.update_batch(&widen(values)?, groups, filter, total)
    }

    fn evaluate(&mut self, emit_to: EmitTo) -> Result<ArrayRef> {
        self.0.evaluate(emit_to)
    }

    fn state(&mut self, emit_to: EmitTo) -> Result<Vec<ArrayRef>> {
        self.0.state(emit_to)
    }

    fn merge_batch(&mut self, values: &[ArrayRef], groups: &[usize], total: usize) -> Result<()> {
        self.1.add(values)?;
        self.0.merge_batch(values, groups, total)
    }

    fn convert_to_state(&self, values: &[ArrayRef], filter: Option<&BooleanArray>) -> Result<Vec<ArrayRef>> {
        self.0.convert_to_state(&widen(values)?, filter)
    }

    fn size(&self) -> usize {
        self.0.size()
    }
}

impl AggregateUDFImpl for ExactSum {
    /// If a query also has a DISTINCT aggregate, the optimizer turns a function named "sum" into a sum of sums, and
    /// assumes that both have the same type.
    fn name(&self) -> &str {
        "exact_sum"
    }

    fn schema_name(&self, params: &AggregateFunctionParams) -> Result<String> {
        self.inner.schema_name(params)
    }

    fn human_display(&self, params: &AggregateFunctionParams) -> Result<String> {
        self.inner.human_display(params)
    }

    fn display_name(&self, params: &AggregateFunctionParams) -> Result<String> {
        self.inner.display_name(params)
    }

    fn window_function_schema_name(&self, params: &WindowFunctionParams) -> Result<String> {
        self.inner.window_function_schema_name(params)
    }

    fn window_function_display_name(&self, params: &WindowFunctionParams) -> Result<String> {
        self.inner.window_function_display_name(params)
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn coerce_types(&self, types: &[DataType]) -> Result<Vec<DataType>> {
        Ok(vec![match types {
            // Coercion runs more than once, so it must be idempotent. The accumulator widens int4 to int8.
            [DataType::Int16 | DataType::Int32] => DataType::Int32,
            [DataType::Int64] => DataType::Decimal128(38, 0),
            [DataType::Float32 | DataType::Float64] => DataType::Float64,
            [ty @ (DataType::Decimal128(..) | DataType::Decimal256(..))] => ty.clone(),
            _ => return internal_err!("cannot sum values of the types {types:?}"),
        }])
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        match types {
            [DataType::Int32] => Ok(DataType::Int64),
            types => self.inner.return_type(types),
        }
    }

    fn accumulator(&self, args: AccumulatorArgs) -> Result<Box<dyn Accumulator>> {
        if *args.return_type() == DataType::Float64 && !args.is_distinct {
            return Ok(Box::new(FloatSum::default()));
        }
        let inner = self.inner.accumulator(args)?;
        Ok(Box::new(CheckedAccumulator(inner, Magnitude::default())))
    }

    fn state_fields(&self, args: StateFieldsArgs) -> Result<Vec<FieldRef>> {
        self.inner.state_fields(args)
    }

    fn groups_accumulator_supported(&self, args: AccumulatorArgs) -> bool {
        self.inner.groups_accumulator_supported(args)
    }

    fn create_groups_accumulator(&self, args: AccumulatorArgs) -> Result<Box<dyn GroupsAccumulator>> {
        if *args.return_type() == DataType::Float64 {
            return Ok(Box::new(FloatSums::default()));
        }
        let inner = self.inner.create_groups_accumulator(args)?;
        Ok(Box::new(CheckedAccumulator(inner, Magnitude::default())))
    }

    fn create_sliding_accumulator(&self, args: AccumulatorArgs) -> Result<Box<dyn Accumulator>> {
        let inner = self.inner.create_sliding_accumulator(args)?;
        Ok(Box::new(CheckedAccumulator(inner, Magnitude::default())))
    }

    fn order_sensitivity(&self) -> AggregateOrderSensitivity {
        self.inner.order_sensitivity()
    }

    /// In the opposite order, a growing frame shrinks. Its rows would be subtracted, which is not exact for floats.
    fn reverse_expr(&self) -> ReversedUDAF {
        ReversedUDAF::NotSupported
    }

    fn default_value(&self, ty: &DataType) -> Result<ScalarValue> {
        self.inner.default_value(ty)
    }

    fn set_monotonicity(&self, _: &DataType) -> SetMonotonicity {
        SetMonotonicity::NotMonotonic
    }
}
