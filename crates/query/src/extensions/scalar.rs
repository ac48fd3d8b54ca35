//! Calls DataFusion's scalar functions for one row.
//!
//! Invariant: a function runs only after the size of its result was checked.

use super::registry::SCALARS;
use super::{sizes, values};
use crate::read::function_error;
use arrow::array::ArrayRef;
use arrow::datatypes::FieldRef;
use atoll_model::{Error, Result};
use atoll_ports::scheduler;
use atoll_sql::functions::Call;
use atoll_sql::types::Datum;
use datafusion_common::config::ConfigOptions;
use datafusion_common::{DataFusionError, ScalarValue};
use datafusion_expr::{ColumnarValue, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF};
use std::sync::{Arc, LazyLock};

static OPTIONS: LazyLock<Arc<ConfigOptions>> = LazyLock::new(Arc::default);

pub(super) fn result_field<'a>(
    udf: &ScalarUDF,
    arg_fields: &[FieldRef],
    constants: impl Iterator<Item = Option<&'a ScalarValue>>,
) -> Result<FieldRef, DataFusionError> {
    udf.return_field_from_args(ReturnFieldArgs { arg_fields, scalar_arguments: &constants.collect::<Vec<_>>() })
}

pub(super) fn call(call: &Call<'_>) -> Result<Datum> {
    let (_, udf) = SCALARS.get(call.name).ok_or_else(|| Error::internal(format!("unknown function {}", call.name)))?;
    let (arrays, fields) = values::arguments(udf.as_ref(), call.arguments.chunks(1), call.argument_types)?;
    sizes::check(udf.name(), &arrays)?;
    let result = if sizes::is_long_call(udf.name(), &arrays) {
        call.environment.check_interrupt()?;
        scheduler::run_blocking(|| invoke(udf, &arrays, fields))
    } else {
        invoke(udf, &arrays, fields)
    };
    values::result(&result.map_err(function_error)?, call.result_type)
}

fn invoke(udf: &ScalarUDF, arrays: &[ArrayRef], arg_fields: Vec<FieldRef>) -> Result<ArrayRef, DataFusionError> {
    let scalars = arrays.iter().map(|array| ScalarValue::try_from_array(array, 0)).collect::<Result<Vec<_>, _>>()?;
    let return_field = result_field(udf, &arg_fields, scalars.iter().map(Some))?;
    let args = scalars.into_iter().map(ColumnarValue::Scalar).collect();
    let config_options = Arc::clone(&OPTIONS);
    udf.invoke_with_args(ScalarFunctionArgs { args, arg_fields, number_rows: 1, return_field, config_options })?
        .into_array(1)
}
