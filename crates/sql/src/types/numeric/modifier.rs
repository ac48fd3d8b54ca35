//! The type modifier of `numeric(precision, scale)`.
//!
//! Invariant: the encoding is that of `atttypmod`: 4 plus the precision in the upper 16 bits and the signed scale in
//! the lower 11 bits.

use super::Numeric;
use atoll_model::{Error, ErrorKind, Result};

const OFFSET: i32 = 4;
const MAX_PRECISION: i32 = 1000;

pub(super) fn encode(arguments: &[i32]) -> Result<i32> {
    let invalid = |message: String| Err(Error::invalid_value(message));
    let (precision, scale) = match *arguments {
        [precision] => (precision, 0),
        [precision, scale] => (precision, scale),
        _ => return invalid("invalid NUMERIC type modifier".to_owned()),
    };
    if !(1..=MAX_PRECISION).contains(&precision) {
        return invalid(format!("NUMERIC precision {precision} must be between 1 and {MAX_PRECISION}"));
    }
    if !(-MAX_PRECISION..=MAX_PRECISION).contains(&scale) {
        return invalid(format!("NUMERIC scale {scale} must be between -{MAX_PRECISION} and {MAX_PRECISION}"));
    }
    Ok(((precision << 16) | (scale & 0x7ff)) + OFFSET)
}

/// Returns the precision and the scale, or `None` for an unconstrained type.
pub(super) fn decode(modifier: i32) -> Option<(i32, i32)> {
    let bits = modifier.checked_sub(OFFSET).filter(|bits| *bits >= 0)?;
    Some((bits >> 16, (bits << 21) >> 21))
}

pub(super) fn apply(value: &Numeric, precision: i32, scale: i32) -> Result<Numeric> {
    let overflow = |requirement: &str| {
        Error::new(ErrorKind::NumericOutOfRange, "numeric field overflow")
            .detail(format!("A field with precision {precision}, scale {scale} {requirement}."))
    };
    if value.is_infinite() {
        return Err(overflow("cannot hold an infinite value"));
    }
    let rounded = value.round(scale)?;
    let integer_digits = precision - scale;
    if rounded.with_digits(|digits| digits.is_zero() || digits.exponent() < integer_digits) {
        return Ok(rounded);
    }
    let limit = if integer_digits == 0 { "1".to_owned() } else { format!("10^{integer_digits}") };
    Err(overflow(&format!("must round to an absolute value less than {limit}")))
}

impl Numeric {
    /// Encodes the arguments of `numeric(precision, scale)` as a type modifier.
    ///
    /// # Errors
    /// 22023.
    pub fn modifier(arguments: &[i32]) -> Result<i32> {
        encode(arguments)
    }

    /// Appends a type modifier as `(10,2)`, or nothing if there is none.
    pub fn write_modifier(modifier: i32, out: &mut String) {
        if let Some((precision, scale)) = decode(modifier) {
            out.push_str(&format!("({precision},{scale})"));
        }
    }

    /// Rounds to the scale of a type modifier.
    ///
    /// # Errors
    /// 22003 if the result exceeds the precision.
    pub fn with_modifier(&self, modifier: i32) -> Result<Numeric> {
        match decode(modifier) {
            Some((precision, scale)) => self.with_precision(precision, scale),
            None => Ok(self.clone()),
        }
    }

    /// Casts to `numeric(precision, scale)`.
    pub(crate) fn with_precision(&self, precision: i32, scale: i32) -> Result<Numeric> {
        apply(self, precision, scale)
    }
}
