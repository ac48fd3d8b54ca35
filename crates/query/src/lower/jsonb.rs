//! Computes `jsonb` operators on whole arrays, with a [`JsonbKernel`].
//!
//! Each value in a stored `jsonb` array is text or has the [binary form](atoll_model::jsonb). Column segments and
//! kernels return the binary form, so a chain of kernels parses nothing.

use super::codec::{Codec, Form, Output};
use arrow::array::{Array as _, ArrayRef, AsArray, BooleanArray, Int32Array, NullBufferBuilder, StringArray};
use arrow::buffer::{BooleanBuffer, Buffer, OffsetBuffer};
use atoll_model::jsonb::Encoder;
use atoll_model::{Error, ErrorKind, ExactType, Result, SqlType};
use atoll_sql::algebra::{Expr, FunctionCall};
use atoll_sql::catalog::TypeId;
use atoll_sql::eval::{JsonbKernel, JsonbResult};
use atoll_sql::functions::Environment;
use atoll_sql::types::Type;
use std::sync::Arc;

const ROWS_PER_INTERRUPT_CHECK: usize = 256;

pub(super) fn is_stored(codec: &Codec) -> bool {
    matches!(&codec.form, Form::Stored(ty) if ty.is_jsonb())
}

/// Returns the codec of a kernel's results.
pub(super) fn result_codec(ty: &Type) -> Option<Codec> {
    let form = Form::Stored(SqlType::Exact(ExactType::Jsonb));
    if ty.id == TypeId::JSONB { Some(Codec { ty: ty.id, form }) } else { Codec::of(ty) }
}

/// Computes a function that `split` has created.
pub(super) fn evaluate(
    expr: &Expr,
    inputs: &[Codec],
    output: &Output,
    arrays: &[ArrayRef],
    environment: &dyn Environment,
) -> Option<Result<ArrayRef>> {
    let ([input], Output::Value(output)) = (inputs, output) else { return None };
    (is_stored(input) && result_codec(&expr.ty)? == *output).then_some(())?;
    let kernel = JsonbKernel::of(expr).filter(|kernel| kernel.operand().as_column().is_some())?;
    Some(run(&kernel, &arrays[0], output.ty, environment).map(|(results, _)| results))
}

/// Returns the kernel for a column of a set-returning function whose first argument has the given codec.
pub(super) fn set_kernel<'a>(call: &'a FunctionCall, column: usize, argument: &Codec) -> Option<JsonbKernel<'a>> {
    JsonbKernel::of_set(call, column).filter(|_| is_stored(argument))
}

/// Returns the results for all values, which have the type `ty`, and their number for each value.
pub(super) fn run(
    kernel: &JsonbKernel<'_>,
    values: &ArrayRef,
    ty: TypeId,
    environment: &dyn Environment,
) -> Result<(ArrayRef, Vec<usize>)> {
    let values = values.as_string_opt::<i32>().ok_or_else(|| Error::internal("a jsonb array has no strings"))?;
    let mut results = ResultBuilder::new(values.len());
    let mut counts = Vec::with_capacity(values.len());
    let mut encoder = Encoder::default();
    for (row, value) in values.iter().enumerate() {
        if row.is_multiple_of(ROWS_PER_INTERRUPT_CHECK) {
            environment.check_interrupt()?;
        }
        let before = results.numbers.len();
        kernel.apply(value, &mut encoder, environment, &mut |result| results.push(result))?;
        counts.push(results.numbers.len() - before);
    }
    Ok((results.finish(ty)?, counts))
}

struct ResultBuilder {
    /// Each Boolean or integer, or the start of each string.
    numbers: Vec<i32>,
    strings: String,
    nulls: NullBufferBuilder,
}

impl ResultBuilder {
    fn new(rows: usize) -> Self {
        let numbers = Vec::with_capacity(rows + 1);
        let nulls = NullBufferBuilder::new(rows);
        ResultBuilder { numbers, strings: String::new(), nulls }
    }

    fn push(&mut self, result: JsonbResult<'_>) {
        let mut number = self.strings.len() as i32;
        match result {
            JsonbResult::Null => {}
            JsonbResult::Bool(value) => number = i32::from(value),
            JsonbResult::Integer(value) => number = value,
            JsonbResult::Text(text) => self.strings.push_str(text),
            JsonbResult::Jsonb(value) => value.write(&mut self.strings),
        }
        self.numbers.push(number);
        self.nulls.append(!matches!(result, JsonbResult::Null));
    }

    fn finish(mut self, ty: TypeId) -> Result<ArrayRef> {
        let nulls = self.nulls.finish();
        let mut numbers = self.numbers;
        Ok(match ty {
            TypeId::BOOL => {
                Arc::new(BooleanArray::new(BooleanBuffer::collect_bool(numbers.len(), |at| numbers[at] != 0), nulls))
            }
            TypeId::INT4 => Arc::new(Int32Array::new(numbers.into(), nulls)),
            _ => {
                let message = "the values of one batch exceed the limit of 2 GiB";
                let end = i32::try_from(self.strings.len());
                numbers.push(end.map_err(|_| Error::new(ErrorKind::ProgramLimit, message))?);
                let bytes = Buffer::from_vec(self.strings.into_bytes());
                Arc::new(StringArray::new(OffsetBuffer::new(numbers.into()), bytes, nulls))
            }
        })
    }
}
