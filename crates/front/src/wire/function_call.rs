//! The FunctionCall message, or fast path, with which drivers access large objects.
//!
//! Invariant: a call runs as the query `SELECT f($1, …)`, and leaves the unnamed statement and portal unchanged.

use super::backend;
use super::connection::Connection;
use super::frontend::{FunctionCall, protocol_violation};
use super::results::next_batch;
use super::stop::Stop;
use crate::cells::{Cell, columns_of};
use crate::encode::Format;
use crate::params;
use atoll_model::{Error, Result, TextBudget};
use atoll_ports::session::Execution;
use atoll_sql::catalog::{self, FunctionKind};

impl Connection {
    pub(super) async fn call_function(&mut self, call: FunctionCall<'_>) -> Result<(), Stop> {
        self.channel.finalize_complete();
        let parsed = self.session.parse(&query(&call)?)?.into_iter().next().ok_or_else(no_result)?;
        self.needs_sync = true;
        self.canceller.reset();
        let prepared = self.channel.drive(&self.canceller, self.session.prepare(parsed, &[])).await??;
        let zone = self.session.zone();
        let mut budget = TextBudget::default();
        let mut values = Vec::new();
        for (index, (bytes, ty)) in call.values.iter().zip(&prepared.param_types).enumerate() {
            let value = match prepared.param_codecs.iter().find(|(own, _)| *own == index) {
                Some((_, codec)) => params::decode_with(&**codec, call.formats.of(index), *bytes)?,
                None => params::decode_parameter(ty, call.formats.of(index), *bytes, &zone)?,
            };
            values.push(budget.admit(value)?);
        }
        let execution = self.execute(&prepared, values, false).await?;
        self.send_function_result(execution, call.result_format).await
    }

    async fn send_function_result(&mut self, execution: Execution, format: Format) -> Result<(), Stop> {
        let zone = self.session.zone();
        match execution {
            Execution::Rows { columns, rows, .. } => {
                let (column, value) = columns.first().zip(rows.iter().flatten().next()).ok_or_else(no_result)?;
                backend::function_result(&mut self.channel.out, column, Cell::from(value), format, &zone)?;
            }
            Execution::Batches { columns, mut stream, .. } => {
                let mut result = Vec::new();
                while let Some(batch) =
                    self.channel.drive(&self.canceller, next_batch(&mut stream, &self.canceller)).await?
                {
                    let batch = batch?;
                    if batch.num_rows() > 0 {
                        result = columns_of(&batch, &columns)?;
                    }
                }
                let (column, values) = columns.first().zip(result.first()).ok_or_else(no_result)?;
                backend::function_result(&mut self.channel.out, column, values.cell(0), format, &zone)?;
            }
            _ => return Err(no_result().into()),
        }
        Ok(())
    }
}

fn no_result() -> Error {
    Error::internal("a function call has no result")
}

fn query(call: &FunctionCall<'_>) -> Result<String> {
    let function = catalog::function(call.function)
        .filter(|own| own.schema == "pg_catalog" && own.kind == FunctionKind::Plain)
        .filter(|own| !own.returns_set && own.variadic.is_none());
    let Some(function) = function else {
        let message = format!("cannot call function with OID {} via fastpath interface", call.function);
        return Err(Error::unsupported(message).hint("Call the function with SELECT."));
    };
    let given = call.values.len();
    let required = function.arguments.len();
    if given != required {
        let message = format!("function call message contains {given} arguments but function requires {required}");
        return Err(protocol_violation(message));
    }
    if !call.formats.matches_count(given) {
        let formats = call.formats.len();
        let message = format!("function call message contains {formats} argument formats but {given} arguments");
        return Err(protocol_violation(message));
    }
    let types = function.arguments.iter().zip(1..);
    let arguments: Vec<_> = types.map(|(ty, number)| format!("${number}::pg_catalog.\"{}\"", ty.info().name)).collect();
    Ok(format!("SELECT pg_catalog.\"{}\"({})", function.name, arguments.join(", ")))
}
