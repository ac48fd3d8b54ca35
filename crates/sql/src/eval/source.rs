//! The operators without an input: scans, VALUES and functions in FROM.

use super::cursor::Cursor;
use super::machine::Machine;
use super::scalar::{self, evaluate};
use crate::algebra::{ColumnId, Expr, ExprKind, Sample, Scan, TableFunction};
use crate::catalog::TypeId;
use crate::functions::{Implementation, Rows};
use crate::types::{Datum, Record, Type};
use atoll_model::{Error, ErrorKind, Result};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

pub(super) fn scan<'a>(m: &mut Machine<'a>, scan: &'a Scan) -> Result<Cursor<'a>> {
    let mut rows = m.storage.scan(&scan.table)?;
    let cursor = Cursor::new(move |m| {
        let Some(row) = rows.next().transpose()? else { return Ok(false) };
        m.set_row(&scan.columns, &row.values);
        m.set(scan.row_id, Datum::Int8(row.id));
        Ok(true)
    });
    match &scan.sample {
        Some(sample) => sampled(m, cursor, sample, scan.row_id),
        None => Ok(cursor),
    }
}

/// Keeps a row if a hash of the seed and its ID is small enough, so the same seed chooses the same rows.
fn sampled<'a>(m: &mut Machine<'a>, rows: Cursor<'a>, sample: &'a Sample, row_id: ColumnId) -> Result<Cursor<'a>> {
    let percent = evaluate(m, &sample.percent)?.get::<Option<f64>>()?;
    let percent = percent
        .filter(|percent| (0.0..=100.0).contains(percent))
        .ok_or_else(|| Error::new(ErrorKind::InvalidSampleArgument, "sample percentage must be between 0 and 100"))?;
    let seed = match &sample.seed {
        Some(seed) => evaluate(m, seed)?
            .get::<Option<f64>>()?
            .ok_or_else(|| Error::new(ErrorKind::InvalidSampleSeed, "TABLESAMPLE REPEATABLE parameter cannot be null"))?
            .to_bits(),
        None => m.environment.random(),
    };
    Ok(rows.filter(move |m| {
        let mut hasher = DefaultHasher::new();
        (seed, m.get(row_id).get::<i64>()?).hash(&mut hasher);
        Ok(f64::from(hasher.finish() as u32) < percent / 100.0 * 2_f64.powi(32))
    }))
}

pub(super) fn values<'a>(columns: &'a [ColumnId], rows: &'a [Vec<Expr>]) -> Cursor<'a> {
    let mut rows = rows.iter();
    Cursor::new(move |m| {
        let Some(row) = rows.next() else { return Ok(false) };
        let values = scalar::evaluate_all(m, row)?;
        m.set_row(columns, &values);
        Ok(true)
    })
}

pub(super) fn functions<'a>(
    m: &mut Machine<'a>,
    calls: &'a [TableFunction],
    ordinality: Option<ColumnId>,
) -> Result<Cursor<'a>> {
    let mut results = calls.iter().map(|call| Ok(function_rows(m, call)?.fuse())).collect::<Result<Vec<_>>>()?;
    let mut number = 0;
    Ok(Cursor::new(move |m| {
        let mut found = false;
        for (call, rows) in calls.iter().zip(&mut results) {
            let row = rows.next().transpose()?;
            found |= row.is_some();
            m.set_row(&call.columns, &row.unwrap_or_default());
        }
        number += 1;
        ordinality.into_iter().for_each(|column| m.set(column, Datum::Int8(number)));
        Ok(found)
    }))
}

/// Returns the rows of one function, with a value for each of its columns.
fn function_rows<'a>(m: &mut Machine<'a>, function: &'a TableFunction) -> Result<Rows> {
    let ty = function.expr.ty.clone();
    let (rows, yields_fields): (Rows, bool) = match &function.expr.kind {
        ExprKind::Call(call) if call.function.returns_set => {
            let Some(Implementation::Set(code)) = call.code else {
                return Err(Error::unsupported(format!("function {:?} is not supported", call.function)));
            };
            let arguments = scalar::evaluate_all(m, &call.arguments)?;
            if call.function.strict && arguments.iter().any(Datum::is_null) {
                return Ok(Box::new(std::iter::empty()));
            }
            // `unnest` returns the elements as they are, even if they are row values.
            let yields_fields = ty.id == TypeId::RECORD && call.function.arguments != [TypeId::ANYARRAY];
            (code(&scalar::invocation(m, call, &arguments, &ty))?, yields_fields)
        }
        _ => (Box::new(std::iter::once(Ok(vec![evaluate(m, &function.expr)?]))), false),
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
