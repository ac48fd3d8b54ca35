//! `sum` and `avg` with PostgreSQL's result types.
//!
//! Invariant: a sum of integers cannot wrap, because `smallint` and `integer` are summed as `bigint`, and `bigint` as
//! `numeric`. An average of integers or numerics is a `numeric` with a scale of at least [`AVERAGE_SCALE`].
//! DataFusion's accumulators are reused, and only the argument coercion differs.

use crate::read::external;
use atoll_model::{Error, ErrorKind, SqlType};
use datafusion::arrow::array::{Array, ArrayRef, AsArray, BooleanArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Decimal128Type, FieldRef};
use datafusion::common::{DataFusionError, Result, ScalarValue};
use datafusion::logical_expr::expr::{AggregateFunctionParams, WindowFunctionParams};
use datafusion::logical_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion::logical_expr::utils::AggregateOrderSensitivity;
use datafusion::logical_expr::{
    Accumulator, AggregateUDF, AggregateUDFImpl, EmitTo, GroupsAccumulator, ReversedUDAF, SetMonotonicity, Signature,
    StatisticsArgs, Volatility,
};
use std::sync::{Arc, LazyLock};

/// Scale of an average. DataFusion's `avg` adds [`ADDED_SCALE`] to the scale of its input.
const AVERAGE_SCALE: i8 = 18;
const ADDED_SCALE: i8 = 4;

/// A wrapper that changes the argument coercion of a DataFusion aggregate.
#[derive(Debug, PartialEq, Eq, Hash)]
struct CoercingAggregate {
    inner: Arc<AggregateUDF>,
    signature: Signature,
    is_average: bool,
    aliases: Vec<String>,
}

/// The internal name of `sum`. A different name avoids a DataFusion rewrite: if a query also has a DISTINCT aggregate,
/// the optimizer turns any function named "sum" into a sum of sums, and assumes that the inner and outer sums have the
/// same type.
const SUM: &str = "exact_sum";

/// Returns `sum` and `avg`.
pub(super) fn functions() -> Vec<AggregateUDF> {
    use datafusion::functions_aggregate::{average::avg_udaf, sum::sum_udaf};
    vec![coercing_aggregate(sum_udaf(), false), coercing_aggregate(avg_udaf(), true)]
}

fn coercing_aggregate(inner: Arc<AggregateUDF>, is_average: bool) -> AggregateUDF {
    let aliases = if is_average { vec![] } else { vec![inner.name().to_owned()] };
    let signature = Signature::user_defined(Volatility::Immutable);
    AggregateUDF::from(CoercingAggregate { inner, signature, is_average, aliases })
}

/// The `sum` function, for plans that are built programmatically.
pub(crate) static SUM_FUNCTION: LazyLock<Arc<AggregateUDF>> =
    LazyLock::new(|| Arc::new(coercing_aggregate(datafusion::functions_aggregate::sum::sum_udaf(), false)));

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

impl CoercingAggregate {
    fn undefined_function_error(&self, ty: &DataType) -> DataFusionError {
        let type_name = SqlType::of_arrow(ty).map_or_else(|| ty.to_string(), |t| t.to_string());
        DataFusionError::External(Box::new(
            Error::new(
                ErrorKind::UndefinedFunction,
                format!("function {}({type_name}) does not exist", self.inner.name()),
            )
            .hint("No function matches the given name and argument types. You might need to add explicit type casts."),
        ))
    }
}

impl AggregateUDFImpl for CoercingAggregate {
    fn name(&self) -> &str {
        if self.is_average { self.inner.name() } else { SUM }
    }

    fn aliases(&self) -> &[String] {
        &self.aliases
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
        let [ty] = types else {
            return Err(DataFusionError::External(Box::new(Error::new(
                ErrorKind::UndefinedFunction,
                format!("function {} requires exactly one argument", self.inner.name()),
            ))));
        };
        let min_scale = AVERAGE_SCALE - ADDED_SCALE;
        Ok(vec![match (ty, self.is_average) {
            (DataType::Null, true) => DataType::Float64,
            (DataType::Null, false) => DataType::Int32,
            // Coercion runs more than once, so it must be idempotent. The accumulator widens int4 to int8.
            (DataType::Int8 | DataType::Int16 | DataType::Int32 | DataType::UInt8 | DataType::UInt16, false) => {
                DataType::Int32
            }
            (DataType::Int64 | DataType::UInt32 | DataType::UInt64, false) => DataType::Decimal128(38, 0),
            (ty, true) if ty.is_integer() => DataType::Decimal128(38, min_scale),
            (DataType::Decimal128(_, s), true) => DataType::Decimal128(38, min_scale.max(*s)),
            (DataType::Float16 | DataType::Float32 | DataType::Float64, _) => DataType::Float64,
            (DataType::Decimal128(..) | DataType::Decimal256(..), _) | (DataType::Interval(_), false) => ty.clone(),
            _ => return Err(self.undefined_function_error(ty)),
        }])
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        match types {
            [DataType::Int32] if !self.is_average => Ok(DataType::Int64),
            types => self.inner.return_type(types),
        }
    }

    fn accumulator(&self, args: AccumulatorArgs) -> Result<Box<dyn Accumulator>> {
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

    fn reverse_expr(&self) -> ReversedUDAF {
        ReversedUDAF::Identical
    }

    fn value_from_stats(&self, args: &StatisticsArgs) -> Option<ScalarValue> {
        self.inner.value_from_stats(args)
    }

    fn default_value(&self, ty: &DataType) -> Result<ScalarValue> {
        self.inner.default_value(ty)
    }

    fn set_monotonicity(&self, _: &DataType) -> SetMonotonicity {
        SetMonotonicity::NotMonotonic
    }
}
