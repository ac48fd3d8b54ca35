//! The functions that create, extend and shorten arrays.
//!
//! Invariant: the number of elements is checked before they are allocated.

use crate::catalog::TypeId;
use crate::functions::Call;
use crate::functions::registry::{Registry, scalar_functions};
use crate::types::{Array, Datum, Dimension, Subscript};
use atoll_model::{Error, ErrorKind, Result, check_value_size};

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "array_append" (array: Option<&Array>, value: &Datum) => append(result_element_type(call)?, array, value)?;
        "array_prepend" (value: &Datum, array: Option<&Array>) => prepend(result_element_type(call)?, value, array)?;
        "array_cat" (left: Option<&Array>, right: Option<&Array>) => concatenate(left, right)?;
        "array_fill" (value: &Datum, lengths: Option<&Array>) =>
            fill(result_element_type(call)?, value, required(lengths)?, None)?;
        "array_fill_with_lower_bounds" (value: &Datum, lengths: Option<&Array>, lower_bounds: Option<&Array>) =>
            fill(result_element_type(call)?, value, required(lengths)?, Some(required(lower_bounds)?))?;
        "trim_array" (array: &Array, count: i32) => trim(array, count)?;
    }
}

fn append(element_type: TypeId, array: Option<&Array>, value: &Datum) -> Result<Array> {
    let (lower, elements) = as_list(array)?;
    list(element_type, lower, [elements, std::slice::from_ref(value)].concat())
}

fn prepend(element_type: TypeId, value: &Datum, array: Option<&Array>) -> Result<Array> {
    let (lower, elements) = as_list(array)?;
    // PostgreSQL stores the value at the subscript before the first, and then restores the lower bound.
    if lower == i32::MIN {
        return Err(Error::new(ErrorKind::NumericOutOfRange, "integer out of range"));
    }
    list(element_type, lower, [std::slice::from_ref(value), elements].concat())
}

/// Returns the lower bound and the elements of an array with at most one dimension. NULL counts as empty.
fn as_list(array: Option<&Array>) -> Result<(i32, &[Datum])> {
    let elements = array.map(Array::elements).unwrap_or_default();
    match array.map(Array::dimensions).unwrap_or_default() {
        [] => Ok((1, elements)),
        [dimension] => Ok((dimension.lower, elements)),
        _ => Err(Error::new(ErrorKind::DataException, "argument must be empty or one-dimensional array")),
    }
}

/// Creates an array with at most one dimension.
pub(super) fn list(element_type: TypeId, lower: i32, elements: Vec<Datum>) -> Result<Array> {
    Array::new(element_type, vec![Dimension::with_length(lower, elements.len())], elements)
}

fn concatenate(left: Option<&Array>, right: Option<&Array>) -> Result<Option<Array>> {
    match (left, right) {
        (Some(left), Some(right)) if left.elements().is_empty() => Ok(Some(right.clone())),
        (Some(left), Some(right)) if !right.elements().is_empty() => {
            let dimensions = concatenated_dimensions(left.dimensions(), right.dimensions())?;
            Array::element_count(&dimensions)?;
            Array::new(left.element_type(), dimensions, [left.elements(), right.elements()].concat()).map(Some)
        }
        _ => Ok(left.or(right).cloned()),
    }
}

/// Joins two nonempty arrays along the outer dimension. An array with one dimension less becomes one item of it.
fn concatenated_dimensions(left: &[Dimension], right: &[Dimension]) -> Result<Vec<Dimension>> {
    let (outer, other) = if left.len() >= right.len() { (left, right) } else { (right, left) };
    let detail = match outer.len() - other.len() {
        0 if outer[1..] == other[1..] => return Ok(lengthened(outer, other[0].length)),
        1 if outer[1..] == other[..] => return Ok(lengthened(outer, 1)),
        0 => "Arrays with differing element dimensions".to_string(),
        1 => "Arrays with differing dimensions".to_string(),
        _ => format!("Arrays of {} and {} dimensions", left.len(), right.len()),
    };
    Err(Error::new(ErrorKind::ArraySubscript, "cannot concatenate incompatible arrays")
        .detail(format!("{detail} are not compatible for concatenation.")))
}

fn lengthened(dimensions: &[Dimension], added: i32) -> Vec<Dimension> {
    let mut dimensions = dimensions.to_vec();
    dimensions[0].length = dimensions[0].length.saturating_add(added);
    dimensions
}

fn required(array: Option<&Array>) -> Result<&Array> {
    array.ok_or_else(|| Error::new(ErrorKind::NullValueNotAllowed, "dimension array or low bound array cannot be null"))
}

fn fill(element_type: TypeId, value: &Datum, lengths: &Array, lower_bounds: Option<&Array>) -> Result<Array> {
    let lengths = integers(lengths)?;
    Array::check_dimension_count(lengths.len())?;
    let lower_bounds = lower_bounds.map_or_else(|| Ok(vec![1; lengths.len()]), integers)?;
    if lower_bounds.len() != lengths.len() {
        return Err(wrong_subscripts("Low bound array has different size than dimensions array."));
    }
    let dimensions: Vec<Dimension> =
        lower_bounds.into_iter().zip(lengths).map(|(lower, length)| Dimension { lower, length }).collect();
    let count = Array::element_count(&dimensions)?;
    // The array would measure each copy before it rejects them.
    check_value_size(value.size().saturating_mul(count))?;
    let elements = vec![value.clone(); count];
    Array::new(element_type, dimensions, elements)
}

/// Reads the lengths or lower bounds that `array_fill` is given.
fn integers(array: &Array) -> Result<Vec<i32>> {
    if array.dimensions().len() > 1 {
        return Err(wrong_subscripts("Dimension array must be one dimensional."));
    }
    if array.elements().iter().any(Datum::is_null) {
        return Err(Error::new(ErrorKind::NullValueNotAllowed, "dimension values cannot be null"));
    }
    array.elements().iter().map(|element| element.get::<i32>()).collect()
}

fn wrong_subscripts(detail: &str) -> Error {
    Error::new(ErrorKind::ArraySubscript, "wrong number of array subscripts").detail(detail)
}

/// Removes the last `count` items of the outer dimension.
fn trim(array: &Array, count: i32) -> Result<Array> {
    let outer = array.dimensions().first().copied().unwrap_or(Dimension { lower: 1, length: 0 });
    if !(0..=outer.length).contains(&count) {
        let message = format!("number of elements to trim must be between 0 and {}", outer.length);
        return Err(Error::new(ErrorKind::ArraySubscript, message));
    }
    if count == outer.length {
        return Ok(Array::from_elements(array.element_type(), Vec::new()));
    }
    Ok(array.slice(&[Subscript { lower: None, upper: Some(outer.upper() - count) }]))
}

/// Returns the element type of a call that returns an array.
pub(in crate::functions) fn result_element_type(call: &Call<'_>) -> Result<TypeId> {
    let id = call.result_type.id;
    id.element().ok_or_else(|| Error::internal(format!("result type {id} is not an array")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn array(text: &str) -> Array {
        Array::of_integers(text)
    }

    fn state<T>(result: Result<T>) -> Option<&'static str> {
        result.err().map(|error| error.kind().sqlstate())
    }

    #[test]
    fn lists_keep_their_lower_bound() -> Result<()> {
        let one = Datum::Int4(1);
        assert_eq!(append(TypeId::INT4, None, &Datum::Null)?, array("{NULL}"));
        assert_eq!(prepend(TypeId::INT4, &one, Some(&array("[5:5]={2}")))?, array("[5:6]={1,2}"));
        assert_eq!(state(append(TypeId::INT4, Some(&array("{{1}}")), &one)), Some("22000"));
        assert_eq!(state(append(TypeId::INT4, Some(&array("[2147483646:2147483646]={1}")), &one)), Some("54000"));
        Ok(())
    }

    #[test]
    fn concatenation_matches_postgresql() -> Result<()> {
        let join = |left: &str, right: &str| concatenate(Some(&array(left)), Some(&array(right)));
        assert_eq!(join("[5:5]={1}", "[2:2][5:5]={{2}}")?, Some(array("[2:3][5:5]={{1},{2}}")));
        assert_eq!(join("[0:0]={1}", "{2,3}")?, Some(array("[0:2]={1,2,3}")));
        assert_eq!(join("{}", "[2:2]={1}")?, Some(array("[2:2]={1}")));
        for (left, right) in [("{{{1}}}", "{1}"), ("{{1}}", "{{1,2}}"), ("{{1}}", "{1,2}")] {
            assert_eq!(state(join(left, right)), Some("2202E"));
        }
        Ok(())
    }

    #[test]
    fn filling_and_trimming_match_postgresql() -> Result<()> {
        let ones =
            |lengths: &str, lower: &str| fill(TypeId::INT4, &Datum::Int4(1), &array(lengths), Some(&array(lower)));
        assert_eq!(ones("{1,2}", "{4,0}")?, array("[4:4][0:1]={{1,1}}"));
        assert_eq!(ones("{0}", "{2147483647}")?, array("{}"));
        assert_eq!(state(ones("{0,-1}", "{1,1}")), Some("54000"));
        assert_eq!(trim(&array("[2:3][4:4]={{1},{2}}"), 1)?, array("{{1}}"));
        assert_eq!(state(trim(&array("{1}"), 2)), Some("2202E"));
        Ok(())
    }
}
