//! Runs DataFusion's aggregates, such as `median` and `approx_distinct`, for the row evaluator.
//!
//! Invariant: the state of a group is limited like the size of a value. Rows reach DataFusion in batches, except
//! those with a `numeric`: they are kept until the end, when their greatest scale is known.

use super::median::Median;
use super::registry::AGGREGATES;
use super::values;
use crate::read::function_error;
use arrow::array::ArrayRef;
use arrow::datatypes::{FieldRef, Schema};
use atoll_model::{Error, Result, check_value_size};
use atoll_sql::algebra::Expr;
use atoll_sql::catalog::TypeId;
use atoll_sql::functions::{Accumulator, Call, Implementation};
use atoll_sql::types::Datum;
use datafusion_common::{DataFusionError, ScalarValue};
use datafusion_expr::AggregateUDF;
use datafusion_expr::function::AccumulatorArgs;
use datafusion_physical_expr::PhysicalExpr;
use datafusion_physical_expr::expressions::{Column, Literal};
use std::cell::RefCell;
use std::sync::Arc;

/// The size of the rows that are passed to DataFusion at once.
const BATCH_BYTES: usize = 256 << 10;
/// The size of a centroid of the approximate percentiles.
const CENTROID_BYTES: usize = 16;

pub(super) const IMPLEMENTATION: Implementation =
    Implementation::Aggregate { new: || Box::<Group>::default(), accepts_nulls: false };

/// Returns the number of arguments that vary by row. The others are options, such as a percentile.
fn row_arguments(function: &str) -> usize {
    if function == "approx_percentile_cont_with_weight" { 2 } else { 1 }
}

pub(super) fn has_constant_options(function: &str, arguments: &[Expr]) -> bool {
    arguments.iter().skip(row_arguments(function)).all(|option| !option.reads(|_| true) && !option.is_volatile())
}

/// The state of one group. DataFusion needs mutable access to compute a result.
#[derive(Default)]
struct Group(RefCell<State>);

#[derive(Default)]
struct State {
    /// The buffered values of each argument.
    columns: Vec<Vec<Datum>>,
    bytes: usize,
    accumulator: Option<Box<dyn datafusion_expr::Accumulator>>,
}

impl Accumulator for Group {
    fn add(&mut self, call: &Call<'_>) -> Result<()> {
        let state = self.0.get_mut();
        state.columns.resize(call.arguments.len(), Vec::new());
        for (column, value) in state.columns.iter_mut().zip(call.arguments) {
            state.bytes += value.memory_size();
            column.push(value.clone());
        }
        if state.bytes >= BATCH_BYTES && !keeps_rows(call) { state.flush(call) } else { check_value_size(state.bytes) }
    }

    fn finish(&self, call: &Call<'_>) -> Result<Datum> {
        let mut state = self.0.borrow_mut();
        state.flush(call)?;
        let Some(accumulator) = &mut state.accumulator else {
            return Ok(if call.name == "approx_distinct" { Datum::Int8(0) } else { Datum::Null });
        };
        values::result(
            &accumulator.evaluate().and_then(|value| value.to_array()).map_err(function_error)?,
            call.result_type,
        )
    }
}

fn keeps_rows(call: &Call<'_>) -> bool {
    call.argument_types.first().is_some_and(|ty| ty.element().unwrap_or(*ty) == TypeId::NUMERIC)
}

impl State {
    /// Passes the buffered rows to the accumulator.
    fn flush(&mut self, call: &Call<'_>) -> Result<()> {
        if self.columns.is_empty() {
            return Ok(());
        }
        call.environment.check_interrupt()?;
        let unknown = || Error::internal(format!("unknown aggregate {}", call.name));
        let (_, udf) = AGGREGATES.get(call.name).ok_or_else(unknown)?;
        if let Some(centroids) = self.columns.get(row_arguments(call.name) + 1) {
            let count = centroids[0].try_get::<i64>().and_then(|count| usize::try_from(count).ok());
            check_value_size(count.unwrap_or(0).saturating_mul(CENTROID_BYTES))?;
        }
        let columns = self.columns.iter().map(Vec::as_slice);
        let (arrays, fields) = values::arguments(udf.as_ref(), columns, call.argument_types)?;
        let mut accumulator = match self.accumulator.take() {
            Some(accumulator) if !keeps_rows(call) => accumulator,
            _ => new_accumulator(udf, &arrays, &fields).map_err(function_error)?,
        };
        accumulator.update_batch(&arrays).map_err(function_error)?;
        if !keeps_rows(call) {
            (self.columns, self.bytes) = (Vec::new(), 0);
        }
        check_value_size(self.accumulator.insert(accumulator).size())
    }
}

fn new_accumulator(
    udf: &AggregateUDF,
    arrays: &[ArrayRef],
    fields: &[FieldRef],
) -> Result<Box<dyn datafusion_expr::Accumulator>, DataFusionError> {
    if udf.name() == "median" {
        return Ok(Box::<Median>::default());
    }
    let mut exprs: Vec<Arc<dyn PhysicalExpr>> = Vec::new();
    for (index, (array, field)) in arrays.iter().zip(fields).enumerate() {
        if index < row_arguments(udf.name()) {
            exprs.push(Arc::new(Column::new(field.name(), index)));
        } else {
            exprs.push(Arc::new(Literal::new(ScalarValue::try_from_array(array, 0)?)));
        }
    }
    udf.accumulator(AccumulatorArgs {
        return_field: udf.return_field(fields)?,
        schema: &Schema::new(fields.to_vec()),
        ignore_nulls: false,
        order_bys: &[],
        is_reversed: false,
        name: udf.name(),
        is_distinct: false,
        exprs: &exprs,
        expr_fields: fields,
    })
}
