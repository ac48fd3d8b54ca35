//! The types `vector` and `halfvec`, with the formats of pgvector.
//!
//! Invariant: a vector has between 1 and [`MAX_DIMENSIONS`] elements. All are finite, and exact in its precision.

use crate::catalog::TypeId;
use crate::types::float::is_space;
use crate::types::{NO_MODIFIER, float};
use atoll_model::binary::Reader;
use atoll_model::{Error, ErrorKind, Result};
use half::f16;

const MAX_DIMENSIONS: usize = 16_000;
const MAX_SPARSE_DIMENSIONS: usize = 1_000_000_000;

/// A `vector` or `halfvec` value.
#[derive(Debug)]
pub struct Vector {
    ty: TypeId,
    elements: Vec<f32>,
}

impl Vector {
    /// Returns a value of the type `ty`, to whose precision it rounds the elements.
    pub(crate) fn new(ty: TypeId, mut elements: Vec<f32>) -> Result<Vector> {
        check_dimensions(ty, elements.len())?;
        check_finite(ty, &elements)?;
        if ty == TypeId::HALFVEC {
            for element in &mut elements {
                let rounded = Vector::round(ty, *element);
                if rounded.is_infinite() {
                    let mut number = String::new();
                    float::write_f32(*element, 1, &mut number);
                    return Err(out_of_range(ty, &number));
                }
                *element = rounded;
            }
        }
        Ok(Vector { ty, elements })
    }

    /// Rounds a number to the precision of the type `ty`. The result can be infinite.
    pub(crate) fn round(ty: TypeId, number: f32) -> f32 {
        if ty == TypeId::HALFVEC { f16::from_f32(number).to_f32() } else { number }
    }

    pub(crate) fn ty(&self) -> TypeId {
        self.ty
    }

    pub(crate) fn elements(&self) -> &[f32] {
        &self.elements
    }

    pub(crate) fn check_modifier(&self, modifier: i32) -> Result<()> {
        check_modifier(self.elements.len(), modifier)
    }

    pub(super) fn parse(text: &str, ty: TypeId) -> Result<Vector> {
        let invalid = || super::input::invalid_text(ty.info().name, text);
        let list = text.trim_matches(is_space).strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
        let list = list.ok_or_else(invalid)?.trim_matches(is_space);
        // Unlike for `real`, a number that is too small becomes zero.
        let element = |number: &str| match number.trim_matches(is_space).parse::<f32>() {
            Ok(value) if value.is_finite() => Ok(value),
            _ => parse_element(ty, number, text),
        };
        let numbers = list.split(',').take(if list.is_empty() { 0 } else { MAX_DIMENSIONS + 1 });
        Vector::new(ty, numbers.map(element).collect::<Result<_>>()?)
    }

    pub(super) fn write(&self, out: &mut String) {
        for (index, element) in self.elements.iter().enumerate() {
            out.push(if index == 0 { '[' } else { ',' });
            float::write_f32(*element, 1, out);
        }
        out.push(']');
    }

    pub(super) fn decode(bytes: &[u8], ty: TypeId) -> Result<Vector> {
        let mut reader = Reader::new(bytes);
        let [count, unused] = [reader.array::<2>()?, reader.array::<2>()?].map(u16::from_be_bytes);
        check_unused(unused.into())?;
        let elements: Vec<f32> = if ty == TypeId::HALFVEC {
            let (elements, _) = reader.take(2 * usize::from(count))?.as_chunks::<2>();
            elements.iter().map(|element| f16::from_be_bytes(*element).to_f32()).collect()
        } else {
            let (elements, _) = reader.take(4 * usize::from(count))?.as_chunks::<4>();
            elements.iter().map(|element| f32::from_be_bytes(*element)).collect()
        };
        reader.finish()?;
        check_dimensions(ty, elements.len())?;
        check_finite(ty, &elements)?;
        Ok(Vector { ty, elements })
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.extend([self.elements.len() as u16, 0].into_iter().flat_map(u16::to_be_bytes));
        if self.ty == TypeId::HALFVEC {
            out.extend(self.elements.iter().flat_map(|element| f16::from_f32(*element).to_be_bytes()));
        } else {
            out.extend(self.elements.iter().flat_map(|element| element.to_be_bytes()));
        }
    }

    /// Appends the comparison key. Its last byte sorts before the key of every finite number.
    pub(super) fn append_key(&self, out: &mut Vec<u8>) {
        self.elements.iter().for_each(|element| float::append_key(f64::from(*element), out));
        out.push(0);
    }
}

fn max_dimensions(ty: TypeId) -> usize {
    if ty == TypeId::SPARSEVEC { MAX_SPARSE_DIMENSIONS } else { MAX_DIMENSIONS }
}

/// Returns the modifier of `vector(dimensions)`, `halfvec(dimensions)` or `sparsevec(dimensions)`.
pub(crate) fn vector_modifier(ty: TypeId, arguments: &[i32]) -> Result<i32> {
    let message = match *arguments {
        [count] if count < 1 => format!("dimensions for type {ty} must be at least 1"),
        [count] if count as usize <= max_dimensions(ty) => return Ok(count),
        [_] => format!("dimensions for type {ty} cannot exceed {}", max_dimensions(ty)),
        _ => "invalid type modifier".to_owned(),
    };
    Err(Error::invalid_value(message))
}

pub(super) fn check_modifier(dimensions: usize, modifier: i32) -> Result<()> {
    if modifier == NO_MODIFIER || usize::try_from(modifier) == Ok(dimensions) {
        return Ok(());
    }
    Err(Error::new(ErrorKind::DataException, format!("expected {modifier} dimensions, not {dimensions}")))
}

pub(super) fn check_dimensions(ty: TypeId, dimensions: usize) -> Result<()> {
    if dimensions == 0 {
        return Err(Error::new(ErrorKind::DataException, format!("{ty} must have at least 1 dimension")));
    }
    if dimensions > max_dimensions(ty) {
        let message = format!("{ty} cannot have more than {} dimensions", max_dimensions(ty));
        return Err(Error::new(ErrorKind::ProgramLimit, message));
    }
    Ok(())
}

pub(super) fn check_finite(ty: TypeId, elements: &[f32]) -> Result<()> {
    // Unlike a search, counting compiles to SIMD instructions.
    if elements.iter().map(|element| u32::from(!element.is_finite())).fold(0, u32::wrapping_add) == 0 {
        return Ok(());
    }
    let value = if elements.iter().any(|element| element.is_nan()) { "NaN" } else { "infinite value" };
    Err(Error::new(ErrorKind::DataException, format!("{value} not allowed in {ty}")))
}

/// Checks the field that the binary formats reserve.
pub(super) fn check_unused(unused: i32) -> Result<()> {
    if unused == 0 {
        return Ok(());
    }
    Err(Error::new(ErrorKind::DataException, format!("expected unused to be 0, not {unused}")))
}

/// Reads `number`, which is a part of `text`, as a `real`.
pub(super) fn parse_element(ty: TypeId, number: &str, text: &str) -> Result<f32> {
    float::parse_f32(number).map_err(|error| match error.kind() {
        ErrorKind::InvalidText => super::input::invalid_text(ty.info().name, text),
        _ => out_of_range(ty, number),
    })
}

fn out_of_range(ty: TypeId, number: &str) -> Error {
    Error::new(ErrorKind::NumericOutOfRange, format!("\"{number}\" is out of range for type {ty}"))
}
