//! Reads and replaces parts of arrays and `jsonb` values.

use super::machine::Machine;
use super::scalar::{evaluate, evaluate_all};
use crate::algebra::{Expr, Subscripts};
use crate::types::{Array, Datum, Jsonb, Subscript};
use atoll_model::{Error, ErrorKind, Result};

pub(super) fn fetch<'a>(m: &mut Machine<'a>, base: &'a Expr, subscripts: &'a Subscripts) -> Result<Datum> {
    Ok(match (evaluate(m, base)?, subscripts) {
        (Datum::Jsonb(value), Subscripts::Element(path)) => value.subscript(&evaluate_all(m, path)?)?.into(),
        (Datum::Array(array), Subscripts::Element(list)) => indexes(m, list)?.map(|indexes| array.get(&indexes)).into(),
        (Datum::Array(array), Subscripts::Slice(list)) => bounds(m, list)?.map(|bounds| array.slice(&bounds)).into(),
        _ => Datum::Null,
    })
}

pub(super) fn assign<'a>(
    m: &mut Machine<'a>,
    base: &'a Expr,
    subscripts: &'a Subscripts,
    value: &'a Expr,
) -> Result<Datum> {
    let (old, value) = (evaluate(m, base)?, evaluate(m, value)?);
    let null_subscript =
        || Error::new(ErrorKind::NullValueNotAllowed, "array subscript in assignment must not be null");
    let array = |element_type| match &old {
        Datum::Array(array) => array.clone(),
        _ => Array::from_elements(element_type, Vec::new()),
    };
    match (base.ty.id.element(), subscripts) {
        (None, Subscripts::Element(path)) => {
            Ok(Jsonb::assign(old.get()?, &evaluate_all(m, path)?, value.get()?)?.into())
        }
        (None, Subscripts::Slice(_)) => Err(Error::internal("a slice of a value that is not an array")),
        (Some(element), Subscripts::Element(list)) => {
            Ok(array(element).set(&indexes(m, list)?.ok_or_else(null_subscript)?, value)?.into())
        }
        (Some(element), Subscripts::Slice(list)) => match (bounds(m, list)?.ok_or_else(null_subscript)?, value) {
            (bounds, Datum::Array(source)) => Ok(array(element).set_slice(&bounds, &source)?.into()),
            _ => Ok(array(element).into()),
        },
    }
}

/// Evaluates the indexes of an element. Returns `None` if one is NULL.
fn indexes<'a>(m: &mut Machine<'a>, list: &'a [Expr]) -> Result<Option<Vec<i32>>> {
    evaluate_all(m, list)?.iter().map(Datum::get::<Option<i32>>).collect()
}

/// Evaluates the bounds of a slice. Returns `None` if one is NULL.
fn bounds<'a>(m: &mut Machine<'a>, list: &'a [(Option<Expr>, Option<Expr>)]) -> Result<Option<Vec<Subscript>>> {
    let (mut bounds, mut has_null) = (Vec::new(), false);
    let mut bound = |expr: &'a Option<Expr>| -> Result<Option<i32>> {
        let Some(expr) = expr else { return Ok(None) };
        let value = evaluate(m, expr)?;
        has_null |= value.is_null();
        value.get()
    };
    for (lower, upper) in list {
        bounds.push(Subscript { lower: bound(lower)?, upper: bound(upper)? });
    }
    Ok((!has_null).then_some(bounds))
}
