//! The functions and operators that compare the elements of arrays with other values.
//!
//! Invariant: the search functions treat NULL as equal to NULL, while the containment operators never match it.

use super::build::list;
use crate::catalog::TypeId;
use crate::functions::Environment;
use crate::functions::pattern::interrupt::InterruptTimer;
use crate::functions::registry::{Registry, scalar_functions};
use crate::types::{Array, Datum};
use atoll_model::{Error, ErrorKind, Result};

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "array_position" (array: Option<&Array>, value: &Datum) => position(array, value, Some(i32::MIN))?;
        "array_position_start" (array: Option<&Array>, value: &Datum, start: Option<i32>) =>
            position(array, value, start)?;
        "array_positions" (array: Option<&Array>, value: &Datum) => array.map(|it| positions(it, value)).transpose()?;
        "array_remove" (array: Option<&Array>, value: &Datum) => array.map(|it| remove(it, value)).transpose()?;
        "array_replace" (array: Option<&Array>, old: &Datum, new: &Datum) =>
            array.map(|it| replace(it, old, new)).transpose()?;
        "arraycontains" (a: &Array, b: &Array) => !has_element(b, false, a, call.environment)?;
        "arraycontained" (a: &Array, b: &Array) => !has_element(a, false, b, call.environment)?;
        "arrayoverlap" (a: &Array, b: &Array) => has_element(a, true, b, call.environment)?;
        "width_bucket_array" (value: &Datum, thresholds: &Array) => width_bucket(value, thresholds)?;
    }
}

/// Returns the subscripts and elements that a search for `value` must test, or `None` if it cannot succeed.
fn candidates<'a>(array: &'a Array, value: &Datum) -> Result<Option<impl Iterator<Item = (i32, &'a Datum)> + use<'a>>> {
    if array.dimensions().len() > 1 {
        return Err(Error::unsupported("searching for elements in multidimensional arrays is not supported"));
    }
    let can_match = !value.is_null() || array.elements().iter().any(Datum::is_null);
    let dimension = array.dimensions().first().copied().filter(|_| can_match);
    Ok(dimension.map(move |dimension| (dimension.lower..=dimension.upper()).zip(array.elements())))
}

fn position(array: Option<&Array>, value: &Datum, start: Option<i32>) -> Result<Option<i32>> {
    let Some(array) = array else { return Ok(None) };
    let Some(candidates) = candidates(array, value)? else { return Ok(None) };
    let start = start.ok_or_else(|| Error::new(ErrorKind::NullValueNotAllowed, "initial position must not be null"))?;
    array.require_equality()?;
    for (subscript, element) in candidates {
        if subscript >= start && value.equals(element)? {
            return Ok(Some(subscript));
        }
    }
    Ok(None)
}

fn positions(array: &Array, value: &Datum) -> Result<Array> {
    let mut subscripts = Vec::new();
    if let Some(candidates) = candidates(array, value)? {
        array.require_equality()?;
        for (subscript, element) in candidates {
            if value.equals(element)? {
                subscripts.push(Datum::Int4(subscript));
            }
        }
    }
    Ok(Array::from_elements(TypeId::INT4, subscripts))
}

fn remove(array: &Array, value: &Datum) -> Result<Array> {
    let lower = match array.dimensions() {
        [] => return Ok(array.clone()),
        [dimension] => dimension.lower,
        _ => return Err(Error::unsupported("removing elements from multidimensional arrays is not supported")),
    };
    array.require_equality()?;
    let mut kept = Vec::new();
    for element in array.elements() {
        if !element.equals(value)? {
            kept.push(element.clone());
        }
    }
    list(array.element_type(), lower, kept)
}

fn replace(array: &Array, old: &Datum, new: &Datum) -> Result<Array> {
    if !array.elements().is_empty() {
        array.require_equality()?;
    }
    array.map(array.element_type(), |element| Ok(if element.equals(old)? { new.clone() } else { element.clone() }))
}

/// Returns true if some element of `array` occurs in `other` (if `occurring`), or is missing from it (otherwise).
fn has_element(array: &Array, occurring: bool, other: &Array, environment: &dyn Environment) -> Result<bool> {
    array.require_equality()?;
    let mut timer = InterruptTimer::new(environment);
    let searched_bytes: usize = other.elements().iter().map(Datum::memory_size).sum();
    for element in array.elements() {
        timer.tick(searched_bytes)?;
        if occurs(element, other)? == occurring {
            return Ok(true);
        }
    }
    Ok(false)
}

fn occurs(value: &Datum, array: &Array) -> Result<bool> {
    if value.is_null() {
        return Ok(false);
    }
    for element in array.elements() {
        if value.equals(element)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the number of thresholds that are at most `value`, provided that they are sorted.
fn width_bucket(value: &Datum, thresholds: &Array) -> Result<i32> {
    if thresholds.dimensions().len() > 1 {
        return Err(Error::new(ErrorKind::ArraySubscript, "thresholds must be one-dimensional array"));
    }
    if thresholds.elements().iter().any(Datum::is_null) {
        return Err(Error::new(ErrorKind::NullValueNotAllowed, "thresholds array must not contain NULLs"));
    }
    thresholds.require_order()?;
    let mut low = 0;
    let mut high = thresholds.elements().len();
    while low < high {
        let middle = usize::midpoint(low, high);
        if value.compare(&thresholds.elements()[middle])?.is_lt() {
            high = middle;
        } else {
            low = middle + 1;
        }
    }
    Ok(low as i32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn searches_use_subscripts_and_match_nulls() -> Result<()> {
        let array = Array::of_integers("[3:6]={1,NULL,2,1}");
        let one = Datum::Int4(1);
        assert_eq!(position(Some(&array), &one, Some(4))?, Some(6));
        assert_eq!(position(Some(&array), &Datum::Null, Some(i32::MIN))?, Some(4));
        assert_eq!(positions(&array, &one)?, Array::of_integers("{3,6}"));
        assert_eq!(remove(&array, &one)?, Array::of_integers("[3:4]={NULL,2}"));
        assert_eq!(replace(&array, &Datum::Null, &one)?, Array::of_integers("[3:6]={1,1,2,1}"));
        assert!(occurs(&one, &array)? && !occurs(&Datum::Null, &array)?);
        Ok(())
    }

    #[test]
    fn a_bucket_includes_its_lower_threshold() -> Result<()> {
        let thresholds = Array::of_integers("{1,3,3,5}");
        for (value, bucket) in [(0, 0), (1, 1), (3, 3), (9, 4)] {
            assert_eq!(width_bucket(&Datum::Int4(value), &thresholds)?, bucket);
        }
        Ok(())
    }
}
