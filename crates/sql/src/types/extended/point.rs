//! The type `point`.
//!
//! Invariant: coordinates are printed exactly, whatever `extra_float_digits` is.

use crate::types::float::{self, is_space};
use atoll_model::binary::Reader;
use atoll_model::{Error, ErrorKind, Result};

/// A `point` value: x and y.
#[derive(Debug)]
pub struct Point(pub(crate) [f64; 2]);

impl Point {
    /// Returns `self[index]`.
    pub(crate) fn coordinate(&self, index: i32) -> Option<f64> {
        self.0.get(usize::try_from(index).ok()?).copied()
    }

    /// Returns the point after the assignment `self[index] = value`, which NULL leaves unchanged.
    pub(crate) fn assign(&self, index: i32, value: Option<f64>) -> Result<Point> {
        match (index, value) {
            (_, None) => Ok(Point(self.0)),
            (0, Some(x)) => Ok(Point([x, self.0[1]])),
            (1, Some(y)) => Ok(Point([self.0[0], y])),
            _ => Err(Error::new(ErrorKind::ArraySubscript, "array subscript out of range")),
        }
    }

    pub(super) fn parse(text: &str) -> Result<Point> {
        let invalid = || super::input::invalid_text("point", text);
        let pair = text.trim_matches(is_space);
        let pair = pair.strip_prefix('(').and_then(|pair| pair.strip_suffix(')')).unwrap_or(pair);
        let (x, y) = pair.split_once(',').ok_or_else(invalid)?;
        let coordinate = |text: &str| {
            float::parse_f64(text)
                .map_err(|error| if error.kind() == ErrorKind::InvalidText { invalid() } else { error })
        };
        Ok(Point([coordinate(x)?, coordinate(y)?]))
    }

    pub(super) fn write(&self, out: &mut String) {
        for (before, coordinate) in ['(', ','].into_iter().zip(self.0) {
            out.push(before);
            float::write_f64(coordinate, 1, out);
        }
        out.push(')');
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Point> {
        let mut reader = Reader::new(bytes);
        let point = Point([reader.array::<8>()?, reader.array::<8>()?].map(f64::from_be_bytes));
        reader.finish().map(|()| point)
    }
}
