//! The type `sparsevec`, with the formats of pgvector.
//!
//! Invariant: the positions ascend and are less than the dimensions. Their values are finite and not zero.

use super::input::invalid_text;
use super::vector::{Vector, check_dimensions, check_finite, check_modifier, check_unused, parse_element};
use crate::catalog::TypeId;
use crate::types::float::{self, is_space};
use atoll_model::binary::Reader;
use atoll_model::{Error, ErrorKind, Result};
use std::num::IntErrorKind;

const TYPE: TypeId = TypeId::SPARSEVEC;
const MAX_ENTRIES: usize = 16_000;

/// A `sparsevec` value.
#[derive(Debug)]
pub struct SparseVector {
    dimensions: usize,
    /// Where each of `values` is, counted from 0.
    positions: Vec<u32>,
    values: Vec<f32>,
}

impl SparseVector {
    /// Returns the vector with the given positions and values, in any order. It ignores zeros.
    pub(crate) fn new(dimensions: usize, entries: impl Iterator<Item = (u32, f32)>) -> Result<SparseVector> {
        check_dimensions(TYPE, dimensions)?;
        let mut entries: Vec<(u32, f32)> = entries.filter(|(_, value)| *value != 0.0).collect();
        check_count(entries.len())?;
        entries.sort_unstable_by_key(|(position, _)| *position);
        let (positions, values): (Vec<u32>, Vec<f32>) = entries.into_iter().unzip();
        check_finite(TYPE, &values)?;
        if positions.last().is_some_and(|last| *last as usize >= dimensions) {
            return Err(invalid("sparsevec index out of bounds"));
        }
        if !positions.is_sorted_by(|a, b| a < b) {
            return Err(invalid("sparsevec indices must not contain duplicates"));
        }
        Ok(SparseVector { dimensions, positions, values })
    }

    pub(crate) fn from_dense(elements: &[f32]) -> Result<SparseVector> {
        SparseVector::new(elements.len(), (0_u32..).zip(elements.iter().copied()))
    }

    /// Converts the value to `vector` or `halfvec`.
    pub(crate) fn to_dense(&self, ty: TypeId) -> Result<Vector> {
        check_dimensions(ty, self.dimensions)?;
        let mut elements = vec![0.0; self.dimensions];
        for (position, value) in self.entries() {
            elements[position as usize] = value;
        }
        Vector::new(ty, elements)
    }

    pub(crate) fn dimensions(&self) -> usize {
        self.dimensions
    }

    /// Returns the elements that are not zero.
    pub(crate) fn values(&self) -> &[f32] {
        &self.values
    }

    /// Returns the elements that are not zero, each after its position.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (u32, f32)> {
        self.positions.iter().copied().zip(self.values.iter().copied())
    }

    pub(crate) fn check_modifier(&self, modifier: i32) -> Result<()> {
        check_modifier(self.dimensions, modifier)
    }

    /// Reads text such as `{1:0.5,3:2}/5`.
    pub(super) fn parse(text: &str) -> Result<SparseVector> {
        let syntax = || invalid_text("sparsevec", text);
        let (list, rest) =
            text.trim_matches(is_space).strip_prefix('{').and_then(|rest| rest.split_once('}')).ok_or_else(syntax)?;
        let dimensions = rest.trim_start_matches(is_space).strip_prefix('/').and_then(integer).ok_or_else(syntax)?;
        let list = list.trim_matches(is_space);
        let count = if list.is_empty() { 0 } else { list.split(',').count() };
        check_count(count)?;
        let mut entries = Vec::with_capacity(count);
        for entry in list.split(',').take(count) {
            let (index, number) = entry.split_once(':').ok_or_else(syntax)?;
            // An index below 1 wraps around, and is then out of bounds like one that is too large.
            let position = integer(index).ok_or_else(syntax)?.max(0).cast_unsigned().wrapping_sub(1);
            entries.push((position, parse_element(TYPE, number, text)?));
        }
        SparseVector::new(usize::try_from(dimensions).unwrap_or(0), entries.into_iter())
    }

    pub(super) fn write(&self, out: &mut String) {
        out.push('{');
        for (index, (position, value)) in self.entries().enumerate() {
            if index > 0 {
                out.push(',');
            }
            out.push_str(itoa::Buffer::new().format(position + 1));
            out.push(':');
            float::write_f32(value, 1, out);
        }
        out.push_str("}/");
        out.push_str(itoa::Buffer::new().format(self.dimensions));
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<SparseVector> {
        let mut reader = Reader::new(bytes);
        let dimensions = usize::try_from(reader.i32()?).unwrap_or(0);
        let count =
            usize::try_from(reader.i32()?).map_err(|_| invalid("sparsevec cannot have negative number of elements"))?;
        check_count(count)?;
        check_unused(reader.i32()?)?;
        let (positions, _) = reader.take(4 * count)?.as_chunks::<4>();
        let (values, _) = reader.take(4 * count)?.as_chunks::<4>();
        reader.finish()?;
        let positions = positions.iter().copied().map(u32::from_be_bytes);
        let values = values.iter().copied().map(f32::from_be_bytes);
        if !positions.clone().is_sorted() {
            return Err(invalid("sparsevec indices must be in ascending order"));
        }
        if values.clone().any(|value| value == 0.0) {
            return Err(invalid("binary representation of sparsevec cannot contain zero values"));
        }
        SparseVector::new(dimensions, positions.zip(values))
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.extend([self.dimensions as u32, self.values.len() as u32, 0].into_iter().flat_map(u32::to_be_bytes));
        out.extend(self.positions.iter().flat_map(|position| position.to_be_bytes()));
        out.extend(self.values.iter().flat_map(|value| value.to_be_bytes()));
    }

    /// Appends a key that has the order of the dense vectors. Where the other vector has a zero, a negative value or
    /// the end makes this one the lesser, and a positive value makes it the greater.
    pub(super) fn append_key(&self, out: &mut Vec<u8>) {
        const LESSER: u8 = 0;
        const GREATER: u8 = 1;
        for (position, value) in self.entries() {
            let (side, rank) = if value < 0.0 { (LESSER, position) } else { (GREATER, !position) };
            out.push(side);
            out.extend(rank.to_be_bytes());
            float::append_key(f64::from(value), out);
        }
        out.push(LESSER);
        out.extend((self.dimensions as u32).to_be_bytes());
        // This sorts before the key of every finite number.
        out.push(0);
    }
}

/// Reads an integer. One that is out of range becomes the nearest that is not.
fn integer(text: &str) -> Option<i32> {
    match text.trim_matches(is_space).parse::<i32>() {
        Ok(number) => Some(number),
        Err(error) if *error.kind() == IntErrorKind::PosOverflow => Some(i32::MAX),
        Err(error) if *error.kind() == IntErrorKind::NegOverflow => Some(i32::MIN),
        Err(_) => None,
    }
}

fn check_count(entries: usize) -> Result<()> {
    if entries <= MAX_ENTRIES {
        return Ok(());
    }
    Err(Error::new(ErrorKind::ProgramLimit, format!("sparsevec cannot have more than {MAX_ENTRIES} non-zero elements")))
}

fn invalid(message: &'static str) -> Error {
    Error::new(ErrorKind::DataException, message)
}
