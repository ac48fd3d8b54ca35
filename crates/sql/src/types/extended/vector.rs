//! The type `vector`, with the formats of pgvector.
//!
//! Invariant: a vector has between 1 and [`MAX_DIMENSIONS`] elements, and all are finite.

use crate::types::float::is_space;
use crate::types::{NO_MODIFIER, float};
use atoll_model::binary::Reader;
use atoll_model::{Error, ErrorKind, Result};

const MAX_DIMENSIONS: usize = 16_000;

/// A `vector` value.
#[derive(Debug)]
pub struct Vector(Vec<f32>);

impl Vector {
    pub(crate) fn new(elements: Vec<f32>) -> Result<Vector> {
        if elements.len() > MAX_DIMENSIONS {
            let message = format!("vector cannot have more than {MAX_DIMENSIONS} dimensions");
            return Err(Error::new(ErrorKind::ProgramLimit, message));
        }
        // Unlike a search, counting compiles to SIMD instructions.
        let message = match elements.iter().map(|element| u32::from(!element.is_finite())).fold(0, u32::wrapping_add) {
            0 if elements.is_empty() => "vector must have at least 1 dimension",
            0 => return Ok(Vector(elements)),
            _ if elements.iter().any(|element| element.is_nan()) => "NaN not allowed in vector",
            _ => "infinite value not allowed in vector",
        };
        Err(Error::new(ErrorKind::DataException, message))
    }

    pub(crate) fn elements(&self) -> &[f32] {
        &self.0
    }

    /// Returns the modifier of `vector(dimensions)`.
    pub(crate) fn modifier(arguments: &[i32]) -> Result<i32> {
        let message = match *arguments {
            [count] if count < 1 => "dimensions for type vector must be at least 1".to_owned(),
            [count] if count as usize <= MAX_DIMENSIONS => return Ok(count),
            [_] => format!("dimensions for type vector cannot exceed {MAX_DIMENSIONS}"),
            _ => "invalid type modifier".to_owned(),
        };
        Err(Error::invalid_value(message))
    }

    pub(crate) fn check_modifier(&self, modifier: i32) -> Result<()> {
        if modifier == NO_MODIFIER || modifier == self.0.len() as i32 {
            return Ok(());
        }
        Err(Error::new(ErrorKind::DataException, format!("expected {modifier} dimensions, not {}", self.0.len())))
    }

    pub(super) fn parse(text: &str) -> Result<Vector> {
        let invalid = || super::input::invalid_text("vector", text);
        let list = text.trim_matches(is_space).strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
        let list = list.ok_or_else(invalid)?.trim_matches(is_space);
        // Unlike for `real`, a number that is too small becomes zero.
        let element = |number: &str| match number.trim_matches(is_space).parse::<f32>() {
            Ok(value) if value.is_finite() => Ok(value),
            _ => float::parse_f32(number).map_err(|error| match error.kind() {
                ErrorKind::InvalidText => invalid(),
                kind => Error::new(kind, format!("\"{number}\" is out of range for type vector")),
            }),
        };
        let numbers = list.split(',').take(if list.is_empty() { 0 } else { MAX_DIMENSIONS + 1 });
        Vector::new(numbers.map(element).collect::<Result<_>>()?)
    }

    pub(super) fn write(&self, out: &mut String) {
        for (index, element) in self.0.iter().enumerate() {
            out.push(if index == 0 { '[' } else { ',' });
            float::write_f32(*element, 1, out);
        }
        out.push(']');
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Vector> {
        let mut reader = Reader::new(bytes);
        let [count, unused] = [reader.array::<2>()?, reader.array::<2>()?].map(u16::from_be_bytes);
        if unused != 0 {
            return Err(Error::new(ErrorKind::DataException, format!("expected unused to be 0, not {unused}")));
        }
        let (elements, _) = reader.take(4 * usize::from(count))?.as_chunks::<4>();
        reader.finish()?;
        Vector::new(elements.iter().map(|element| f32::from_be_bytes(*element)).collect())
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.extend([self.0.len() as u16, 0].into_iter().flat_map(u16::to_be_bytes));
        out.extend(self.0.iter().flat_map(|element| element.to_be_bytes()));
    }

    /// Appends the comparison key. Its last byte sorts before the key of every finite number.
    pub(super) fn append_key(&self, out: &mut Vec<u8>) {
        self.0.iter().for_each(|element| float::append_key(f64::from(*element), out));
        out.push(0);
    }
}
