//! Evaluates subqueries in expressions.
//!
//! Invariant: the rows of an uncorrelated subquery are computed at most once in a statement.

use super::buffer::{self, SharedSpool};
use super::cursor::Cursor;
use super::machine::Machine;
use super::{operators, scalar};
use crate::algebra::{Subquery, SubqueryKind};
use crate::types::{Array, Datum, Type};
use atoll_model::{Error, ErrorKind, Result};

pub(super) fn evaluate<'a>(m: &mut Machine<'a>, subquery: &'a Subquery, ty: &Type) -> Result<Datum> {
    if subquery.kind == SubqueryKind::Exists {
        return exists(m, subquery).map(Datum::Bool);
    }
    let mut rows = open(m, subquery)?;
    let mut values = std::iter::from_fn(|| match rows.advance(m) {
        Ok(true) => Some(scalar::evaluate(m, &subquery.value)),
        Ok(false) => None,
        Err(error) => Some(Err(error)),
    });
    match subquery.kind {
        SubqueryKind::Exists | SubqueryKind::Any => scalar::connective(true, values),
        SubqueryKind::All => scalar::connective(false, values),
        SubqueryKind::Single => match (values.next().transpose()?, values.next().transpose()?) {
            (value, None) => Ok(value.into()),
            _ => Err(Error::new(
                ErrorKind::Cardinality,
                "more than one row returned by a subquery used as an expression",
            )),
        },
        SubqueryKind::Array => {
            let checked = values.enumerate().map(|(count, value)| buffer::check_size(count, 1).and(value));
            let (parts, nested) = (checked.collect::<Result<Vec<_>>>()?, subquery.value.ty.id == ty.id);
            if nested {
                parts.iter().try_for_each(check_subarray)?;
            }
            scalar::array(ty, parts, nested)
        }
    }
}

fn check_subarray(part: &Datum) -> Result<()> {
    match part.get::<Option<&Array>>()? {
        None => Err(Error::new(ErrorKind::NullValueNotAllowed, "cannot accumulate null arrays")),
        Some(array) if array.elements().is_empty() => {
            Err(Error::new(ErrorKind::ArraySubscript, "cannot accumulate empty arrays"))
        }
        Some(_) => Ok(()),
    }
}

fn exists<'a>(m: &mut Machine<'a>, subquery: &'a Subquery) -> Result<bool> {
    let address = std::ptr::from_ref(subquery).addr();
    if let Some(found) = m.existence.get(&address) {
        return Ok(*found);
    }
    let found = operators::open(m, &subquery.relation)?.advance(m)?;
    if !subquery.correlated {
        m.existence.insert(address, found);
    }
    Ok(found)
}

fn open<'a>(m: &mut Machine<'a>, subquery: &'a Subquery) -> Result<Cursor<'a>> {
    let columns = if subquery.correlated { Vec::new() } else { subquery.relation.columns() };
    let Some(first) = columns.first() else { return operators::open(m, &subquery.relation) };
    let spool = m
        .subqueries
        .entry(*first)
        .or_insert_with(|| SharedSpool::new(Cursor::lazy(|m| operators::open(m, &subquery.relation)), columns.clone()));
    Ok(spool.clone().read(columns))
}
