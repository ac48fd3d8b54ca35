//! Arrays with up to six dimensions, each with its own lower bound.
//!
//! Invariant: the number of elements is the product of the dimensions' lengths. An array without elements has no
//! dimensions, and no upper bound reaches `i32::MAX`.

mod subscript;

pub use subscript::Subscript;

use super::Datum;
use crate::catalog::TypeId;
use atoll_model::{Error, ErrorKind, Result, check_value_size};
use std::sync::Arc;

/// The maximum number of dimensions of an array.
pub const MAX_DIMENSIONS: usize = 6;

/// PostgreSQL's limit on the number of elements. The limit on the size of a value is lower.
const MAX_ELEMENTS: i32 = 134_217_727;

/// The range of subscripts in one dimension.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Dimension {
    /// The first subscript.
    pub lower: i32,
    /// The number of subscripts.
    pub length: i32,
}

impl Dimension {
    /// Returns the last subscript.
    pub fn upper(self) -> i32 {
        self.lower.saturating_add(self.length.saturating_sub(1))
    }

    /// Returns the dimension with `length` subscripts from `lower`. [`Array::new`] rejects an excessive length.
    pub(crate) fn with_length(lower: i32, length: usize) -> Dimension {
        Dimension { lower, length: i32::try_from(length).unwrap_or(i32::MAX) }
    }
}

/// An array of values of one type.
#[derive(Clone, PartialEq, Debug)]
pub struct Array(Arc<Contents>);

#[derive(Clone, PartialEq, Debug)]
struct Contents {
    element_type: TypeId,
    dimensions: Vec<Dimension>,
    elements: Vec<Datum>,
    /// The sum of the elements' sizes.
    size: usize,
    /// True for an `int2vector` or `oidvector`, which has its own text format.
    is_vector: bool,
}

impl Contents {
    fn new(element_type: TypeId, mut dimensions: Vec<Dimension>, elements: Vec<Datum>) -> Contents {
        if elements.is_empty() {
            dimensions.clear();
        }
        let size = Datum::total_size(&elements);
        Contents { element_type, dimensions, elements, size, is_vector: false }
    }
}

impl Array {
    /// Creates an array from its elements in row-major order.
    ///
    /// # Errors
    /// 54000 if the array has too many dimensions, is too large, or has an upper bound that is out of range.
    pub fn new(element_type: TypeId, dimensions: Vec<Dimension>, elements: Vec<Datum>) -> Result<Array> {
        if Array::element_count(&dimensions)? != elements.len() {
            return Err(Error::internal("array dimensions do not match the number of elements"));
        }
        let array = Array::from_parts(element_type, dimensions, elements);
        check_value_size(array.size())?;
        Ok(array)
    }

    /// Creates an array with one dimension that starts at 1, or an empty array.
    pub fn from_elements(element_type: TypeId, elements: Vec<Datum>) -> Array {
        Array::from_parts(element_type, vec![Dimension::with_length(1, elements.len())], elements)
    }

    /// Creates an `int2vector` or `oidvector`. Its subscripts start at 0, and spaces separate the elements in its text.
    pub fn vector(element_type: TypeId, elements: Vec<Datum>) -> Array {
        let dimensions = vec![Dimension::with_length(0, elements.len())];
        Array(Arc::new(Contents { is_vector: true, ..Contents::new(element_type, dimensions, elements) }))
    }

    /// Returns true for an `int2vector` or `oidvector`.
    pub(super) fn is_vector(&self) -> bool {
        self.0.is_vector
    }

    fn from_parts(element_type: TypeId, dimensions: Vec<Dimension>, elements: Vec<Datum>) -> Array {
        Array(Arc::new(Contents::new(element_type, dimensions, elements)))
    }

    /// Creates the array `ARRAY[a, b, …]` from arrays or NULLs. It has one more dimension than its parts.
    ///
    /// # Errors
    /// 2202E if the parts have different dimensions, and 54000 if the result is too large.
    pub fn stack(element_type: TypeId, parts: &[Datum]) -> Result<Array> {
        let arrays = parts.iter().map(|part| part.get::<Option<&Array>>()).collect::<Result<Vec<_>>>()?;
        let Some(first) = arrays.iter().flatten().find(|array| !array.elements().is_empty()) else {
            return Ok(Array::from_elements(element_type, Vec::new()));
        };
        Array::check_dimension_count(first.dimensions().len() + 1)?;
        if !arrays.iter().all(|array| array.is_some_and(|array| array.dimensions() == first.dimensions())) {
            let message = "multidimensional arrays must have array expressions with matching dimensions";
            return Err(Error::new(ErrorKind::ArraySubscript, message));
        }
        check_value_size(Datum::total_size(parts))?;
        let mut dimensions = vec![Dimension::with_length(1, parts.len())];
        dimensions.extend_from_slice(first.dimensions());
        let elements = arrays.iter().flatten().flat_map(|array| array.elements()).cloned().collect();
        Array::new(element_type, dimensions, elements)
    }

    /// Returns the type of the elements.
    pub fn element_type(&self) -> TypeId {
        self.0.element_type
    }

    /// Returns the dimensions, outermost first. An empty array has none.
    pub fn dimensions(&self) -> &[Dimension] {
        &self.0.dimensions
    }

    /// Returns the elements in row-major order.
    pub fn elements(&self) -> &[Datum] {
        &self.0.elements
    }

    /// Returns an array with the same dimensions whose elements are the results of `f`. It is also called for NULLs.
    ///
    /// # Errors
    /// Those of `f`, and 54000 if the result is too large.
    pub fn map(&self, element_type: TypeId, f: impl FnMut(&Datum) -> Result<Datum>) -> Result<Array> {
        let elements = Datum::collect_within_limit(self.elements().iter().map(f))?;
        Ok(Array::from_parts(element_type, self.dimensions().to_vec(), elements))
    }

    /// Returns true for an array with exactly one dimension, other than a vector.
    pub(crate) fn is_list(&self) -> bool {
        self.dimensions().len() == 1 && !self.is_vector()
    }

    /// Appends elements to a [list](Array::is_list). It is copied only if another value shares it.
    ///
    /// # Errors
    /// 54000 if the result is too large. The array is then unchanged.
    pub(crate) fn extend_list(&mut self, elements: Vec<Datum>) -> Result<()> {
        assert!(self.is_list(), "only a list should grow");
        let dimension = Dimension::with_length(self.dimensions()[0].lower, self.elements().len() + elements.len());
        Array::element_count(&[dimension])?;
        let size = self.size().saturating_add(Datum::total_size(&elements));
        check_value_size(size)?;
        let contents = Arc::make_mut(&mut self.0);
        contents.dimensions[0] = dimension;
        contents.elements.extend(elements);
        contents.size = size;
        Ok(())
    }

    /// Like [`Array::extend_list`], but replaces the element at an offset.
    pub(crate) fn replace_element(&mut self, offset: usize, element: Datum) -> Result<()> {
        let size = self.size().saturating_sub(self.elements()[offset].size()).saturating_add(element.size());
        check_value_size(size)?;
        let contents = Arc::make_mut(&mut self.0);
        contents.elements[offset] = element;
        contents.size = size;
        Ok(())
    }

    /// Applies [`Datum::relabel`] to the elements.
    pub(super) fn relabel(self, element_type: TypeId) -> Array {
        if element_type == self.element_type() {
            return self;
        }
        let elements = self.elements().iter().map(|element| element.clone().relabel(element_type)).collect();
        Array::from_parts(element_type, self.dimensions().to_vec(), elements)
    }

    /// Returns the sum of the elements' [sizes](Datum::size).
    pub(super) fn size(&self) -> usize {
        self.0.size
    }

    /// Returns the number of elements of an array with the given dimensions. Call it before allocating them.
    ///
    /// # Errors
    /// 54000 if no such array can exist.
    pub(crate) fn element_count(dimensions: &[Dimension]) -> Result<usize> {
        Array::check_dimension_count(dimensions.len())?;
        let count = dimensions
            .iter()
            .try_fold(1_i32, |count, dimension| count.checked_mul(dimension.length).filter(|_| dimension.length >= 0))
            .filter(|count| *count <= MAX_ELEMENTS)
            .ok_or_else(too_many_elements)?;
        if let Some(dimension) = dimensions.iter().find(|it| it.lower.checked_add(it.length).is_none()) {
            let message = format!("array lower bound is too large: {}", dimension.lower);
            return Err(Error::new(ErrorKind::ProgramLimit, message));
        }
        let count = if dimensions.is_empty() { 0 } else { count as usize };
        check_value_size(count.saturating_mul(size_of::<Datum>()))?;
        Ok(count)
    }

    /// Checks that an array can have `count` dimensions.
    ///
    /// # Errors
    /// 54000 above [`MAX_DIMENSIONS`].
    pub(crate) fn check_dimension_count(count: usize) -> Result<()> {
        atoll_model::text::check_dimension_count(count)
    }
}

fn too_many_elements() -> Error {
    Error::new(ErrorKind::ProgramLimit, format!("array size exceeds the maximum allowed ({MAX_ELEMENTS})"))
}

#[cfg(test)]
impl Array {
    /// Parses an `integer[]`.
    pub(crate) fn of_integers(text: &str) -> Array {
        let datum = Datum::parse(text, &TypeId::INT4_ARRAY.into(), &super::Settings::default()).expect("valid array");
        datum.get::<&Array>().expect("an array").clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stack(parts: &[Option<&str>]) -> Result<Array, ErrorKind> {
        let parts: Vec<Datum> = parts.iter().map(|part| Datum::from(part.map(Array::of_integers))).collect();
        Array::stack(TypeId::INT4, &parts).map_err(|error| error.kind())
    }

    #[test]
    fn stacked_arrays_need_equal_dimensions() {
        assert_eq!(stack(&[Some("[2:2]={1}"), Some("[2:2]={3}")]), Ok(Array::of_integers("[1:2][2:2]={{1},{3}}")));
        assert_eq!(stack(&[None, Some("{}")]), Ok(Array::of_integers("{}")));
        assert_eq!(stack(&[Some("{1}"), None]), Err(ErrorKind::ArraySubscript));
        assert_eq!(stack(&[Some("{1}"), Some("[2:2]={1}")]), Err(ErrorKind::ArraySubscript));
        assert_eq!(stack(&[Some("{{{{{{1}}}}}}")]), Err(ErrorKind::ProgramLimit));
    }

    #[test]
    fn lists_change_in_place_unless_they_are_shared() -> Result<()> {
        let original = Array::of_integers("[0:1]={1,2}");
        let mut list = original.clone();
        list.extend_list(vec![Datum::Int4(3)])?;
        let address = Arc::as_ptr(&list.0);
        list.extend_list(vec![Datum::Null, Datum::Int4(5)])?;
        list.replace_element(0, Datum::Int4(7))?;
        assert_eq!(Arc::as_ptr(&list.0), address);
        assert_eq!(list, Array::of_integers("[0:4]={7,2,3,NULL,5}"));
        assert_eq!(original, Array::of_integers("[0:1]={1,2}"));

        let last = "[2147483646:2147483646]={1}";
        let mut full = Array::of_integers(last);
        assert_eq!(full.extend_list(vec![Datum::Null]).map_err(|error| error.kind()), Err(ErrorKind::ProgramLimit));
        assert_eq!(full, Array::of_integers(last));
        Ok(())
    }

    #[test]
    fn shared_elements_count_towards_the_size_limit() {
        let elements = vec![Datum::from("x".repeat(1 << 20)); 300];
        let result = Array::new(TypeId::TEXT, vec![Dimension { lower: 1, length: 300 }], elements);
        assert_eq!(result.err().map(|error| error.kind()), Some(ErrorKind::ProgramLimit));
    }
}
