//! The operators that compute their rows: VALUES and functions in FROM.

use super::cursor::{Cursor, Operator};
use super::expression::{evaluate, evaluate_all};
use super::machine::Machine;
use super::{routine, scalar};
use crate::algebra::{ColumnId, Expr, ExprKind, TableFunction};
use crate::catalog::TypeId;
use crate::functions::{Implementation, Rows};
use crate::types::{Datum, Record, Type};
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, Result};
use std::iter::Fuse;
use std::sync::Arc;

pub(super) fn values<'a>(columns: &'a [ColumnId], rows: &'a [Vec<Expr>]) -> Cursor<'a> {
    Cursor::new(Values { columns, rows: rows.iter() })
}

struct Values<'a> {
    columns: &'a [ColumnId],
    rows: std::slice::Iter<'a, Vec<Expr>>,
}

#[dyn_async]
impl<'a> Operator<'a> for Values<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        let Some(row) = self.rows.next() else { return Ok(false) };
        let values = evaluate_all(m, row).await?;
        m.set_row(self.columns, &values);
        Ok(true)
    }
}

pub(super) async fn functions<'a>(
    m: &mut Machine<'a>,
    calls: &'a [TableFunction],
    ordinality: Option<ColumnId>,
) -> Result<Cursor<'a>> {
    let mut results = Vec::new();
    for call in calls {
        results.push(function_rows(m, call).await?.fuse());
    }
    Ok(Cursor::new(Functions { calls, results, ordinality, number: 0 }))
}

struct Functions<'a> {
    calls: &'a [TableFunction],
    results: Vec<Fuse<Rows>>,
    ordinality: Option<ColumnId>,
    number: i64,
}

#[dyn_async]
impl<'a> Operator<'a> for Functions<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        let mut found = false;
        for (call, rows) in self.calls.iter().zip(&mut self.results) {
            let row = rows.next().transpose()?;
            found |= row.is_some();
            m.set_row(&call.columns, &row.unwrap_or_default());
        }
        self.number += 1;
        self.ordinality.into_iter().for_each(|column| m.set(column, Datum::Int8(self.number)));
        Ok(found)
    }
}

/// Returns the rows of one function, with a value for each of its columns.
async fn function_rows<'a>(m: &mut Machine<'a>, function: &'a TableFunction) -> Result<Rows> {
    let ty = function.expr.ty.clone();
    let (rows, yields_fields): (Rows, bool) = match &function.expr.kind {
        ExprKind::Call(call) if let Some(defined) = call.routine.as_ref().filter(|_| call.function.returns_set) => {
            (routine::set(m, defined, call).await?, false)
        }
        ExprKind::Call(call) if call.function.returns_set && call.code.is_none() => {
            let arguments = evaluate_all(m, &call.arguments).await?;
            if call.function.strict && arguments.iter().any(Datum::is_null) {
                return Ok(Box::new(std::iter::empty()));
            }
            (m.calls()?.call_session_set(call.function, &arguments, call.is_implicit).await?, false)
        }
        ExprKind::Call(call) if call.function.returns_set => {
            let Some(Implementation::Set(code)) = call.code else {
                return Err(Error::unsupported(format!("function {:?} is not supported", call.function)));
            };
            let arguments = evaluate_all(m, &call.arguments).await?;
            if call.function.strict && arguments.iter().any(Datum::is_null) {
                return Ok(Box::new(std::iter::empty()));
            }
            // `unnest` returns the elements as they are, even if they are row values.
            let yields_fields = ty.id == TypeId::RECORD && call.function.implementation != "array_unnest";
            (code(&scalar::invocation(m, call, &arguments, &ty))?, yields_fields)
        }
        _ => (Box::new(std::iter::once(Ok(vec![evaluate(m, &function.expr).await?]))), false),
    };
    Ok(match (yields_fields, function.expand) {
        (true, false) => Box::new(rows.map(move |fields| Ok(vec![record(&ty, fields?)?]))),
        (false, true) => Box::new(rows.map(move |row| fields(&ty, &row?))),
        _ => rows,
    })
}

/// Builds a row value of a type whose fields are known.
pub(super) fn record(ty: &Type, fields: Vec<Datum>) -> Result<Datum> {
    let row = ty.row.as_ref().ok_or_else(|| {
        Error::unsupported("function returning record called in context that cannot accept type record")
    })?;
    let record = Record::new(Arc::clone(row), fields);
    record.check_limits().map(|()| record.into())
}

/// Returns the fields of the only value in `row`, after checking them against those that the query expects.
fn fields(expected: &Type, row: &[Datum]) -> Result<Vec<Datum>> {
    let Some(Datum::Record(record)) = row.first() else { return Ok(Vec::new()) };
    let expected = expected.row.iter().flat_map(|row| &row.fields).map(|field| field.ty.id);
    if !record.row_type().fields.iter().map(|field| field.ty.id).eq(expected) {
        let message = "function return row and query-specified return row do not match";
        return Err(Error::new(ErrorKind::DatatypeMismatch, message));
    }
    Ok(record.values().to_vec())
}
