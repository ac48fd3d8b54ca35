//! The two `array_agg` aggregates: of values, and of arrays.
//!
//! Invariant: the size limit is checked for each row, so the state never holds more than a result may.

use super::build::result_element_type;
use crate::functions::registry::Registry;
use crate::functions::{Accumulator, Call};
use crate::types::{Array, Datum};
use atoll_model::{Error, ErrorKind, Result, check_value_size};

pub(super) fn register(registry: &mut Registry) {
    registry.aggregate_with_nulls(&["array_agg(anynonarray)"], || Box::new(Elements::default()));
    registry.aggregate_with_nulls(&["array_agg(anyarray)"], || Box::new(Subarrays::default()));
}

/// Collects values as the elements of an array.
#[derive(Default)]
struct Elements {
    values: Vec<Datum>,
    size: usize,
}

impl Accumulator for Elements {
    fn add(&mut self, call: &Call<'_>) -> Result<()> {
        let value: &Datum = call.argument(0)?;
        self.size = self.size.saturating_add(value.size());
        check_value_size(self.size)?;
        self.values.push(value.clone());
        Ok(())
    }

    fn finish(&self, call: &Call<'_>) -> Result<Datum> {
        if self.values.is_empty() {
            return Ok(Datum::Null);
        }
        Ok(Array::from_elements(result_element_type(call)?, self.values.clone()).into())
    }
}

/// Collects arrays with equal dimensions into an array with one more dimension.
#[derive(Default)]
struct Subarrays(Elements);

impl Accumulator for Subarrays {
    fn add(&mut self, call: &Call<'_>) -> Result<()> {
        let Some(array) = call.argument::<Option<&Array>>(0)? else {
            return Err(Error::new(ErrorKind::NullValueNotAllowed, "cannot accumulate null arrays"));
        };
        let invalid = |message: &'static str| Error::new(ErrorKind::ArraySubscript, message);
        match self.0.values.first() {
            None if array.elements().is_empty() => return Err(invalid("cannot accumulate empty arrays")),
            None => Array::check_dimension_count(array.dimensions().len() + 1)?,
            Some(first) => {
                if first.get::<&Array>()?.dimensions() != array.dimensions() {
                    return Err(invalid("cannot accumulate arrays of different dimensionality"));
                }
            }
        }
        self.0.add(call)
    }

    fn finish(&self, call: &Call<'_>) -> Result<Datum> {
        if self.0.values.is_empty() {
            return Ok(Datum::Null);
        }
        Array::stack(result_element_type(call)?, &self.0.values).map(Datum::Array)
    }
}
