//! RETURN, RETURN NEXT and RETURN QUERY.
//!
//! Invariant: a scalar is converted to the result type, but the fields of a row must already have the right types.

use super::commands;
use super::interpreter::{Flow, Interpreter};
use crate::routines::convert::{self, Typed};
use atoll_model::{Error, ErrorKind, Result};
use atoll_query::row::ValueSpool;
use atoll_sql::algebra::RowIds;
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::plpgsql::{Command, Sql};
use atoll_sql::types::{Datum, RowType};

/// Returns the result of a program that has ended.
pub(super) async fn finish(i: &mut Interpreter<'_>, flow: Flow) -> Result<ValueSpool> {
    let routine = i.routine;
    let value = match flow {
        _ if routine.returns_set => return Ok(std::mem::take(&mut i.results)),
        Flow::Return(Some(value)) => {
            result(i, value, "returned record type does not match expected record type").await?
        }
        _ if routine.outputs().next().is_some() => outputs(i)?,
        _ if matches!(routine.result.id, TypeId::VOID | TypeId::EVENT_TRIGGER) => Datum::Void,
        _ => {
            let kind = if routine.result.id == TypeId::TRIGGER { "trigger procedure" } else { "function" };
            return Err(Error::with_sqlstate("2F005", format!("control reached end of {kind} without RETURN")));
        }
    };
    Ok(ValueSpool::of(vec![value]))
}

/// Returns the current values of the output parameters.
fn outputs(i: &Interpreter<'_>) -> Result<Datum> {
    let outputs = i.routine.parameters.iter().zip(&i.variables).filter(|(parameter, _)| parameter.mode.is_output());
    let mut values: Vec<Datum> = outputs.map(|(_, variable)| variable.value.clone()).collect();
    match &i.routine.result.row {
        Some(row) if i.routine.returns_outputs_as_row() => Ok(Typed::row(row, values)?.value),
        _ => Ok(values.pop().unwrap_or_default()),
    }
}

fn check_fields(i: &Interpreter<'_>, actual: &RowType, message: &'static str) -> Result<()> {
    let expected = i.routine.result.row.as_deref().unwrap_or(actual);
    convert::check_structure(actual, expected.fields.iter().map(|field| &field.ty), message)
}

async fn result(i: &mut Interpreter<'_>, value: Typed, mismatch: &'static str) -> Result<Datum> {
    match (i.routine.result.id, &value.value) {
        (TypeId::TRIGGER, Datum::Record(_)) => return Ok(value.value),
        (TypeId::RECORD, Datum::Record(record)) => check_fields(i, record.row_type(), mismatch)?,
        (TypeId::RECORD | TypeId::TRIGGER, other) if !other.is_null() => {
            let message = "cannot return non-composite value from function returning composite type";
            return Err(Error::new(ErrorKind::DatatypeMismatch, message));
        }
        _ => {}
    }
    convert::to(&mut i.frame, value, &i.routine.result).await
}

fn push(i: &mut Interpreter<'_>, value: Datum) -> Result<()> {
    i.results.push(value, &i.frame.run)
}

pub(super) async fn next(i: &mut Interpreter<'_>, value: Option<&Sql>) -> Result<()> {
    let value = match value {
        Some(value) => {
            let value = i.evaluate(value).await?;
            result(i, value, "wrong record type supplied in RETURN NEXT").await?
        }
        None => outputs(i)?,
    };
    push(i, value)
}

pub(super) async fn query(i: &mut Interpreter<'_>, query: &Command) -> Result<()> {
    const MISMATCH: &str = "structure of query does not match function result type";
    let (columns, rows, _) = commands::rows(i, query, RowIds::None).await?;
    let routine = i.routine;
    let ty = &routine.result;
    if ty.id == TypeId::RECORD {
        check_fields(i, &columns, MISMATCH)?;
    } else {
        convert::check_structure(&columns, std::iter::once(ty), MISMATCH)?;
    }
    i.row_count = rows.len() as u64;
    i.set_found(!rows.is_empty());
    for row in rows {
        let mut row = row?;
        let value = match ty.id {
            TypeId::RECORD => convert::to(&mut i.frame, Typed::row(&columns, row)?, ty).await?,
            _ => row.pop().unwrap_or_default(),
        };
        push(i, value)?;
    }
    Ok(())
}
