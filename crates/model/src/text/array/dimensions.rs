//! Arrays with several dimensions and any lower bounds, such as `[0:1][1:2]={{a,b},{c,d}}`.
//!
//! Invariant: the number of elements is the product of the dimensions' lengths, and an empty array has no dimensions.

use super::{ArrayLiteral, check_dimension_count, parse_elements, write};
use crate::text::error::utf8;
use crate::{Error, ErrorKind, Result, SqlType, Value, Zone};

/// The contents of a value of [`ExactType::Array`](crate::ExactType::Array).
#[derive(Clone, PartialEq, Debug, Default)]
pub struct ArrayValue {
    /// The lower bound and the length of each dimension, outermost first.
    pub dimensions: Vec<(i32, i32)>,
    /// The elements in row-major order.
    pub elements: Vec<Value>,
}

impl ArrayValue {
    /// Creates an array after checking its dimensions.
    ///
    /// # Errors
    /// 54000 if there are too many dimensions or a bound is too large, and 2202E if they do not match the elements.
    pub fn new(dimensions: Vec<(i32, i32)>, elements: Vec<Value>) -> Result<ArrayValue> {
        check_dimension_count(dimensions.len())?;
        let mut count = Some(usize::from(!dimensions.is_empty()));
        for &(lower, length) in &dimensions {
            if lower.checked_add(length).is_none() {
                return Err(Error::new(ErrorKind::ProgramLimit, format!("array lower bound is too large: {lower}")));
            }
            count = count.and_then(|count| count.checked_mul(usize::try_from(length).ok()?));
        }
        if count != Some(elements.len()) {
            return Err(Error::new(ErrorKind::ArraySubscript, "array dimensions do not match the number of elements"));
        }
        Ok(if elements.is_empty() { ArrayValue::default() } else { ArrayValue { dimensions, elements } })
    }

    /// Creates an array with one dimension that starts at 1, or an empty array.
    pub fn from_elements(elements: Vec<Value>) -> ArrayValue {
        let dimensions = if elements.is_empty() { Vec::new() } else { vec![(1, elements.len() as i32)] };
        ArrayValue { dimensions, elements }
    }

    /// Parses an array with elements of type `item`, using the given session time zone.
    ///
    /// # Errors
    /// 22P02, those of [`ArrayValue::new`], or any error from parsing an element.
    pub fn parse(item: &SqlType, text: &str, zone: &Zone) -> Result<ArrayValue> {
        // The text of the array includes the padding of each `char(n)`. The length `u32::MAX` stands for no limit.
        let padding = match *item {
            SqlType::Char(length) if length < u32::MAX => length as usize,
            _ => 0,
        };
        let literal = ArrayLiteral::parse(text, ',', padding.max(size_of::<u64>()))?;
        ArrayValue::new(literal.dimensions, parse_elements(item, &literal.elements, zone)?)
    }

    /// Formats the array. With [`Zone::UTC`], the text is canonical.
    pub fn to_text(&self, item: &SqlType, zone: &Zone) -> String {
        let mut out = Vec::new();
        write(item, &self.dimensions, &self.elements, zone, &mut out);
        utf8(out)
    }
}
