//! Evaluates expressions and calls of the algebra for the rows of Arrow arrays.
//!
//! Invariant: the results are those of the row evaluator. A volatile expression is evaluated for each row. Any other
//! may be computed on whole arrays, or once for all rows that it cannot tell apart.

use super::codec::{self, Codec, Output};
use super::shortcut::Shortcut;
use crate::read::{DistinctRows, map_error, words};
use arrow::array::{Array, ArrayRef, AsArray, Int64Array};
use arrow::compute::{take, take_arrays};
use arrow::datatypes::TimestampMicrosecondType;
use atoll_model::Result;
use atoll_sql::algebra::{ColumnId, Expr, ExprKind, FunctionCall};
use atoll_sql::eval;
use atoll_sql::functions::{Call, Environment, Resolution};
use atoll_sql::types::{Datum, Type};
use std::sync::Arc;

/// The maximum size of a result that is copied to other rows. Only the evaluator limits the memory of larger ones.
const MAX_SHARED_BYTES: usize = 4 << 10;
/// The maximum number of calls in an expression for which buckets are computed.
const MAX_BUCKET_KEYS: usize = 8;

/// The inputs of an expression, or the arguments of a call.
#[derive(Clone, Copy)]
pub(super) struct Batch<'a> {
    pub codecs: &'a [Codec],
    /// The arrays of one codec after another.
    pub arrays: &'a [ArrayRef],
    pub rows: usize,
    pub environment: &'a dyn Environment,
}

impl<'a> Batch<'a> {
    pub fn column(self, column: ColumnId) -> (&'a Codec, &'a [ArrayRef]) {
        let codec = &self.codecs[column.index()];
        let start: usize = self.codecs[..column.index()].iter().map(Codec::array_count).sum();
        (codec, &self.arrays[start..start + codec.array_count()])
    }

    fn decode(self) -> Result<Vec<Vec<Datum>>> {
        let mut unread = self.arrays.iter();
        self.codecs.iter().map(|codec| codec.decode(&mut unread, self.environment.settings())).collect()
    }

    /// Passes the number and the values of each row to `visit`.
    #[inline]
    pub fn for_each_row(self, mut visit: impl FnMut(usize, &[Datum]) -> Result<()>) -> Result<()> {
        let mut columns = self.decode()?;
        if let [only] = columns.as_slice() {
            return only.iter().map(std::slice::from_ref).enumerate().try_for_each(|(row, values)| visit(row, values));
        }
        let mut values = vec![Datum::Null; columns.len()];
        (0..self.rows).try_for_each(|row| {
            values.iter_mut().zip(&mut columns).for_each(|(value, column)| std::mem::swap(value, &mut column[row]));
            visit(row, &values)
        })
    }

    /// Evaluates an expression for each row.
    pub fn evaluate_each(self, expr: &Expr, output: &Output) -> Result<ArrayRef> {
        let values = eval::evaluate_rows(expr, self.decode()?, self.rows, self.environment)?;
        match output {
            Output::Value(codec) => codec.encode(&values),
            Output::Key => codec::binary_array(&values, Datum::append_key),
        }
    }

    /// Evaluates an expression that is not volatile.
    pub fn evaluate(self, expr: &Expr, output: &Output) -> Result<ArrayRef> {
        if let Output::Value(Codec { form, .. }) = output
            && let Some(shortcut) = Shortcut::of(expr, self.codecs, form)
            && let Some(results) = shortcut.apply(&self.arrays[0], form.arrow())
        {
            return Ok(results);
        }
        if let Some(DistinctRows { first, positions }) = DistinctRows::find(&self.keys(expr)) {
            let arrays = take_arrays(self.arrays, &first, None).map_err(|error| map_error(error.into()))?;
            let results = Batch { arrays: &arrays, rows: first.len(), ..self }.evaluate_each(expr, output)?;
            if words::max_length(&*results).is_none_or(|length| length <= MAX_SHARED_BYTES) {
                return take(&results, &positions, None).map_err(|error| map_error(error.into()));
            }
        }
        self.evaluate_each(expr, output)
    }

    /// Returns arrays that determine the value of an expression: its inputs, or only the buckets of its timestamps.
    fn keys(self, expr: &Expr) -> Vec<ArrayRef> {
        let mut keys = Vec::new();
        let mut pending = vec![expr];
        let mut is_key = vec![false; self.codecs.len()];
        while let Some(expr) = pending.pop() {
            match &expr.kind {
                ExprKind::Column(column) if !is_key[column.index()] => {
                    is_key[column.index()] = true;
                    keys.extend_from_slice(self.column(*column).1);
                }
                ExprKind::Call(call)
                    if keys.len() < MAX_BUCKET_KEYS
                        && let Some(buckets) = self.buckets(call) =>
                {
                    keys.push(buckets)
                }
                _ => expr.for_each_operand(&mut |operand| pending.push(operand)),
            }
        }
        keys
    }

    fn buckets(self, call: &FunctionCall) -> Option<ArrayRef> {
        let constants: Vec<Option<&Datum>> = call.arguments.iter().map(Expr::as_constant).collect();
        let mut resolution = Resolution::of(call.function.implementation, &constants, self.environment.settings())?;
        let mut operand = call.arguments.iter().find(|argument| argument.as_constant().is_none())?;
        if let ExprKind::Call(inner) = &operand.kind
            && let ("timestamptz_zone", [zone, instant]) = (inner.function.implementation, inner.arguments.as_slice())
        {
            (resolution, operand) = (resolution.at_time_zone(zone.as_constant()?.try_get()?)?, instant);
        }
        let timestamps = self.column(operand.as_column()?).1[0].as_primitive_opt::<TimestampMicrosecondType>()?;
        Some(Arc::new(Int64Array::new(resolution.buckets(timestamps.values())?.into(), timestamps.nulls().cloned())))
    }
}

/// Returns what the code of `call` receives.
#[inline]
pub(super) fn invocation<'c>(
    call: &'c FunctionCall,
    arguments: &'c [Datum],
    result_type: &'c Type,
    environment: &'c dyn Environment,
) -> Call<'c> {
    let name = call.function.name;
    let variadic = call.variadic;
    Call { name, arguments, argument_types: &call.argument_types, result_type, variadic, environment }
}
