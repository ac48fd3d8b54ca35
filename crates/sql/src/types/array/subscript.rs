//! Reading and assigning elements and slices of arrays.
//!
//! Invariant: reading outside the bounds is never an error. An assignment outside the bounds extends an empty or
//! one-dimensional array, and is an error for any other.

use super::{Array, Dimension, too_many_elements};
use crate::types::Datum;
use atoll_model::{Error, ErrorKind, Result};

/// The bounds of a slice in one dimension. A missing bound stands for the array's own.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Subscript {
    /// The first subscript.
    pub lower: Option<i32>,
    /// The last subscript.
    pub upper: Option<i32>,
}

impl Array {
    /// Returns an element, or NULL if `indexes` does not identify one.
    pub fn get(&self, indexes: &[i32]) -> Datum {
        if indexes.len() != self.dimensions().len() {
            return Datum::Null;
        }
        let offset = self.dimensions().iter().zip(indexes).try_fold(0, |outer, (dimension, &index)| {
            (dimension.lower..=dimension.upper()).contains(&index).then(|| element_offset(outer, *dimension, index))
        });
        offset.and_then(|offset| self.elements().get(offset)).cloned().unwrap_or_default()
    }

    /// Returns the part of the array within the given bounds. All its dimensions start at 1.
    pub fn slice(&self, subscripts: &[Subscript]) -> Array {
        let clip = |(dimension, (lower, upper)): (Dimension, (i32, i32))| {
            let lower = lower.max(dimension.lower);
            let upper = upper.min(dimension.upper());
            (lower <= upper).then(|| Dimension { lower, length: upper - lower + 1 })
        };
        match self.bounds(subscripts).map(clip).collect::<Option<Vec<Dimension>>>() {
            Some(region) if !region.is_empty() && subscripts.len() <= region.len() => {
                let elements = offsets(self.dimensions(), &region).into_iter().map(|at| self.elements()[at].clone());
                let dimensions = region.iter().map(|dimension| Dimension { lower: 1, ..*dimension }).collect();
                Array::from_parts(self.element_type(), dimensions, elements.collect())
            }
            _ => Array::from_elements(self.element_type(), Vec::new()),
        }
    }

    /// Returns the array with one element replaced or added. Gaps are filled with NULLs.
    ///
    /// # Errors
    /// 2202E for invalid subscripts, and 54000 if the result is too large.
    pub fn set(&self, indexes: &[i32], value: Datum) -> Result<Array> {
        if indexes.len() < self.dimensions().len() {
            return Err(subscript_error("wrong number of array subscripts"));
        }
        let subscripts: Vec<Subscript> =
            indexes.iter().map(|&index| Subscript { lower: Some(index), upper: Some(index) }).collect();
        self.assign(&subscripts, &[value])
    }

    /// Returns the array with a slice replaced by the first elements of `source`. Gaps are filled with NULLs.
    ///
    /// # Errors
    /// 2202E for invalid subscripts or too few elements, and 54000 if the result is too large.
    pub fn set_slice(&self, subscripts: &[Subscript], source: &Array) -> Result<Array> {
        self.assign(subscripts, source.elements())
    }

    fn assign(&self, subscripts: &[Subscript], source: &[Datum]) -> Result<Array> {
        if self.elements().is_empty() {
            let dimensions = subscripts.iter().map(explicit_dimension).collect::<Result<Vec<_>>>()?;
            let elements = first_elements(source, Array::element_count(&dimensions)?)?.to_vec();
            return Array::new(self.element_type(), dimensions, elements);
        }
        let region = self.assigned_region(subscripts)?;
        let (dimensions, mut elements) = self.extended_to(&region)?;
        let targets = offsets(&dimensions, &region);
        for (&target, value) in targets.iter().zip(first_elements(source, targets.len())?) {
            elements[target] = value.clone();
        }
        Array::new(self.element_type(), dimensions, elements)
    }

    /// Returns each dimension with the lower and upper bound that `subscripts` selects in it.
    fn bounds(&self, subscripts: &[Subscript]) -> impl Iterator<Item = (Dimension, (i32, i32))> {
        self.dimensions().iter().enumerate().map(move |(index, &dimension)| {
            let Subscript { lower, upper } = subscripts.get(index).copied().unwrap_or_default();
            (dimension, (lower.unwrap_or(dimension.lower), upper.unwrap_or(dimension.upper())))
        })
    }

    /// Returns the subscripts that an assignment to a nonempty array writes.
    fn assigned_region(&self, subscripts: &[Subscript]) -> Result<Vec<Dimension>> {
        if subscripts.len() > self.dimensions().len() {
            return Err(subscript_error("wrong number of array subscripts"));
        }
        let can_grow = self.dimensions().len() == 1;
        self.bounds(subscripts)
            .map(|(dimension, (lower, upper))| {
                if lower > upper {
                    Err(subscript_error("upper bound cannot be less than lower bound"))
                } else if !can_grow && (lower < dimension.lower || upper > dimension.upper()) {
                    Err(subscript_error("array subscript out of range"))
                } else {
                    span(lower, upper)
                }
            })
            .collect()
    }

    /// Returns the dimensions and elements of the array, padded with NULLs so that it contains `region`.
    fn extended_to(&self, region: &[Dimension]) -> Result<(Vec<Dimension>, Vec<Datum>)> {
        let ([old], [region]) = (self.dimensions(), region) else {
            return Ok((self.dimensions().to_vec(), self.elements().to_vec()));
        };
        let new = span(old.lower.min(region.lower), old.upper().max(region.upper()))?;
        let mut elements = vec![Datum::Null; Array::element_count(&[new])?];
        let start = element_offset(0, new, old.lower);
        elements[start..start + self.elements().len()].clone_from_slice(self.elements());
        Ok((vec![new], elements))
    }
}

/// Returns the position of `index`, which must be within `dimension`, given the position in the outer dimensions.
fn element_offset(outer: usize, dimension: Dimension, index: i32) -> usize {
    outer * dimension.length as usize + index.abs_diff(dimension.lower) as usize
}

/// Returns the positions of the elements of `region`, which must be within `dimensions`, in row-major order.
fn offsets(dimensions: &[Dimension], region: &[Dimension]) -> Vec<usize> {
    let mut offsets = vec![0];
    for (&dimension, &part) in dimensions.iter().zip(region) {
        let expand = |outer: usize| (part.lower..=part.upper()).map(move |at| element_offset(outer, dimension, at));
        offsets = offsets.into_iter().flat_map(expand).collect();
    }
    offsets
}

fn span(lower: i32, upper: i32) -> Result<Dimension> {
    let length = i32::try_from(i64::from(upper) - i64::from(lower) + 1).map_err(|_| too_many_elements())?;
    Ok(Dimension { lower, length })
}

fn explicit_dimension(subscript: &Subscript) -> Result<Dimension> {
    let (Some(lower), Some(upper)) = (subscript.lower, subscript.upper) else {
        return Err(subscript_error("array slice subscript must provide both boundaries")
            .detail("When assigning to a slice of an empty array value, slice boundaries must be fully specified."));
    };
    span(lower, upper)
}

fn first_elements(source: &[Datum], count: usize) -> Result<&[Datum]> {
    source.get(..count).ok_or_else(|| subscript_error("source array too small"))
}

fn subscript_error(message: &'static str) -> Error {
    Error::new(ErrorKind::ArraySubscript, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(lower: i32, upper: i32) -> Subscript {
        Subscript { lower: Some(lower), upper: Some(upper) }
    }

    fn outcome(result: Result<Array>) -> Result<Array, &'static str> {
        result.map_err(|error| error.kind().sqlstate())
    }

    #[test]
    fn reads_outside_the_bounds_give_null_or_an_empty_array() {
        let matrix = Array::of_integers("[2:3][4:5]={{1,2},{3,4}}");
        assert_eq!(matrix.get(&[3, 4]), Datum::Int4(3));
        assert_eq!([matrix.get(&[3]), matrix.get(&[1, 4]), matrix.get(&[i32::MIN, 4])], [const { Datum::Null }; 3]);
        assert_eq!(matrix.slice(&[range(3, 9)]), Array::of_integers("{{3,4}}"));
        assert_eq!(matrix.slice(&[Subscript::default(), range(5, i32::MAX)]), Array::of_integers("{{2},{4}}"));
        assert_eq!(matrix.slice(&[range(3, 2)]), Array::of_integers("{}"));
        assert_eq!(matrix.slice(&[Subscript::default(); 3]), Array::of_integers("{}"));
    }

    #[test]
    fn element_assignments_match_postgresql() {
        let set = |array: &str, indexes: &[i32]| outcome(Array::of_integers(array).set(indexes, Datum::Int4(5)));
        assert_eq!(set("{}", &[3, 4]), Ok(Array::of_integers("[3:3][4:4]={{5}}")));
        assert_eq!(set("{1}", &[-1]), Ok(Array::of_integers("[-1:1]={5,NULL,1}")));
        assert_eq!([set("{1}", &[1, 1]), set("{{1}}", &[1]), set("{{1}}", &[1, 2])], [const { Err("2202E") }; 3]);
        for array in ["{}", "{1}"] {
            assert_eq!(set(array, &[i32::MAX]), Err("54000"));
        }
        assert_eq!(set("{1}", &[i32::MIN]), Err("54000"));
    }

    #[test]
    fn slice_assignments_match_postgresql() {
        let set = |array: &str, subscripts: &[Subscript]| {
            outcome(Array::of_integers(array).set_slice(subscripts, &Array::of_integers("{7,8}")))
        };
        assert_eq!(set("{}", &[range(2, 2)]), Ok(Array::of_integers("[2:2]={7}")));
        assert_eq!(set("{}", &[range(3, 2)]), Ok(Array::of_integers("{}")));
        assert_eq!(set("{1}", &[range(3, 4)]), Ok(Array::of_integers("{1,NULL,7,8}")));
        assert_eq!(set("{{1,2},{3,4}}", &[range(1, 2), range(2, 2)]), Ok(Array::of_integers("{{1,7},{3,8}}")));
        assert_eq!(set("{}", &[Subscript::default()]), Err("2202E"));
        assert_eq!(set("{1}", &[range(1, 3)]), Err("2202E"));
        assert_eq!(set("{1}", &[range(i32::MIN, i32::MAX)]), Err("54000"));
    }
}
