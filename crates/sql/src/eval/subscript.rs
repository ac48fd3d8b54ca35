//! Reads and replaces parts of arrays and `jsonb` values. `values` has the value of each subscript that is present.

use crate::algebra::{Expr, Subscripts};
use crate::catalog::TypeId;
use crate::types::{Array, Datum, Extended, Hstore, Jsonb, Subscript};
use atoll_model::{Error, ErrorKind, Result};

pub(super) fn fetch(base: &Datum, subscripts: &Subscripts, values: &[Datum]) -> Result<Datum> {
    Ok(match (base, subscripts) {
        (Datum::Jsonb(value), Subscripts::Element(_)) => value.subscript(values)?.into(),
        (Datum::Array(array), Subscripts::Element(_)) => indexes(values)?.map(|indexes| array.get(&indexes)).into(),
        (Datum::Array(array), Subscripts::Slice(list)) => {
            bounds(list, values)?.map(|bounds| array.slice(&bounds)).into()
        }
        (Datum::Extended(Extended::Hstore(map)), _) => {
            values[0].get::<Option<&str>>()?.and_then(|key| map.value(key)).into()
        }
        (Datum::Extended(Extended::Point(point)), _) => {
            values[0].get::<Option<i32>>()?.and_then(|index| point.coordinate(index)).into()
        }
        (Datum::Extended(Extended::Geometry(shape)), _) => {
            values[0].get::<Option<i32>>()?.map_or(Datum::Null, |index| shape.element(index))
        }
        _ => Datum::Null,
    })
}

pub(super) fn assign(ty: TypeId, old: &Datum, subscripts: &Subscripts, values: &[Datum], new: &Datum) -> Result<Datum> {
    let null_subscript =
        || Error::new(ErrorKind::NullValueNotAllowed, "array subscript in assignment must not be null");
    let array = |element_type| match old {
        Datum::Array(array) => array.clone(),
        _ => Array::from_elements(element_type, Vec::new()),
    };
    match (ty.element(), subscripts) {
        _ if ty == TypeId::POINT => {
            let index = values[0].get::<Option<i32>>()?.ok_or_else(null_subscript)?;
            let Datum::Extended(Extended::Point(point)) = old else { return Ok(Datum::Null) };
            Ok(point.assign(index, new.get()?)?.into())
        }
        _ if matches!(ty, TypeId::LSEG | TypeId::BOX | TypeId::LINE) => {
            Err(Error::unsupported(format!("assignment to a subscript of type {ty} is not supported")))
        }
        _ if ty == TypeId::HSTORE => Ok(Hstore::assign(old.get()?, values[0].get()?, new.get()?)?.into()),
        (None, Subscripts::Element(_)) => Ok(Jsonb::assign(old.get()?, values, new.get()?)?.into()),
        (None, Subscripts::Slice(_)) => Err(Error::internal("a slice of a value that is not an array")),
        (Some(element), Subscripts::Element(_)) => {
            Ok(array(element).set(&indexes(values)?.ok_or_else(null_subscript)?, new.clone())?.into())
        }
        (Some(element), Subscripts::Slice(list)) => match (bounds(list, values)?.ok_or_else(null_subscript)?, new) {
            (bounds, Datum::Array(source)) => Ok(array(element).set_slice(&bounds, source)?.into()),
            _ => Ok(array(element).into()),
        },
    }
}

/// Returns the indexes of an element, or `None` if one is NULL.
fn indexes(values: &[Datum]) -> Result<Option<Vec<i32>>> {
    values.iter().map(Datum::get::<Option<i32>>).collect()
}

/// Returns the bounds of a slice, or `None` if one is NULL.
fn bounds(list: &[(Option<Expr>, Option<Expr>)], values: &[Datum]) -> Result<Option<Vec<Subscript>>> {
    let Some(mut values) = indexes(values)?.map(Vec::into_iter) else { return Ok(None) };
    let mut bound = |expr: &Option<Expr>| expr.as_ref().and_then(|_| values.next());
    Ok(Some(list.iter().map(|(lower, upper)| Subscript { lower: bound(lower), upper: bound(upper) }).collect()))
}
