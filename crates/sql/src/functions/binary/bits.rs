//! The functions, operators, casts and aggregates of bit strings.
//!
//! Invariant: bits count from the left. The rightmost bit corresponds to the least significant bit of an integer.

use super::{bytes, position};
use crate::functions::registry::{Registry, scalar_functions};
use crate::functions::{Accumulator, Call};
use crate::types::{Bits, Datum};
use atoll_model::{Error, ErrorKind, Result};

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "bitlength" | "bit_length(bit)" (bits: &Bits) => bits.length() as i32;
        "bitoctetlength" (bits: &Bits) => bits.bytes().len() as i32;
        "bit_bit_count" (bits: &Bits) => bytes::count_ones(bits.bytes());
        "bit_and" (a: &Bits, b: &Bits) => Bitwise::And.apply(a, b)?;
        "bit_or" (a: &Bits, b: &Bits) => Bitwise::Or.apply(a, b)?;
        "bitxor" (a: &Bits, b: &Bits) => Bitwise::Xor.apply(a, b)?;
        "bitnot" (bits: &Bits) => Bits::from_bytes(bits.bytes().iter().map(|byte| !byte).collect(), bits.length());
        "bitshiftleft" (bits: &Bits, distance: i64) => shift_left(bits, distance);
        "bitshiftright" (bits: &Bits, distance: i64) => shift_left(bits, -distance);
        "bitcat" (a: &Bits, b: &Bits) => concatenate(a, b)?;
        "bitsubstr" | "bitsubstr_no_len" (bits: &Bits, start: i32, count: Option<i32>) =>
            substring(bits, start, count)?;
        "bitoverlay" | "bitoverlay_no_len" (bits: &Bits, new: &Bits, start: i32, count: Option<i32>) =>
            overlay(bits, new, start, count)?;
        "bitposition" (bits: &Bits, needle: &Bits) => find(bits, needle);
        "bitgetbit" (bits: &Bits, index: i32) => i32::from(bits.get(checked_index(bits, index)?));
        "bitsetbit" (bits: &Bits, index: i32, value: i32) => set_bit(bits, index, value)?;
        "bit" (bits: &Bits, length: i32, explicit: bool) => bits.with_length(length, false, explicit)?;
        "varbit" (bits: &Bits, length: i32, explicit: bool) => bits.with_length(length, true, explicit)?;
        "bitfromint4" | "bitfromint8" (value: i64, length: i32) => from_integer(value, length)?;
        "bittoint4" (bits: &Bits) => to_integer(bits, 32, "integer")? as i32;
        "bittoint8" (bits: &Bits) => to_integer(bits, 64, "bigint")?;
    }
    registry.aggregate(&["bit_and(bit)"], || Box::new(Fold { operator: Bitwise::And, result: None }));
    registry.aggregate(&["bit_or(bit)"], || Box::new(Fold { operator: Bitwise::Or, result: None }));
    registry.aggregate(&["bit_xor(bit)"], || Box::new(Fold { operator: Bitwise::Xor, result: None }));
}

/// An operator on two bit strings of equal length.
#[derive(Clone, Copy)]
enum Bitwise {
    And,
    Or,
    Xor,
}

impl Bitwise {
    fn apply(self, left: &Bits, right: &Bits) -> Result<Bits> {
        if left.length() != right.length() {
            let message = format!("cannot {} bit strings of different sizes", self.name());
            return Err(Error::new(ErrorKind::StringLengthMismatch, message));
        }
        let combined = left.bytes().iter().zip(right.bytes()).map(|(a, b)| match self {
            Bitwise::And => a & b,
            Bitwise::Or => a | b,
            Bitwise::Xor => a ^ b,
        });
        Ok(Bits::from_bytes(combined.collect(), left.length()))
    }

    fn name(self) -> &'static str {
        match self {
            Bitwise::And => "AND",
            Bitwise::Or => "OR",
            Bitwise::Xor => "XOR",
        }
    }
}

/// The state of `bit_and`, `bit_or` or `bit_xor`.
struct Fold {
    operator: Bitwise,
    result: Option<Bits>,
}

impl Accumulator for Fold {
    fn add(&mut self, call: &Call<'_>) -> Result<()> {
        let value: &Bits = call.argument(0)?;
        self.result = Some(match &self.result {
            Some(result) => self.operator.apply(result, value)?,
            None => value.clone(),
        });
        Ok(())
    }

    fn finish(&self, _: &Call<'_>) -> Result<Datum> {
        Ok(Datum::from(self.result.clone()))
    }
}

/// Shifts in zeros and keeps the length. A negative distance shifts to the right.
fn shift_left(bits: &Bits, distance: i64) -> Bits {
    (0..bits.length() as i64).map(|index| usize::try_from(index + distance).is_ok_and(|from| bits.get(from))).collect()
}

fn concatenate(left: &Bits, right: &Bits) -> Result<Bits> {
    Bits::check_length(left.length() + right.length())?;
    Ok(left.iter().chain(right.iter()).collect())
}

fn substring(bits: &Bits, start: i32, count: Option<i32>) -> Result<Bits> {
    Ok(position::substring(bits.length(), start, count)?.map(|index| bits.get(index)).collect())
}

fn overlay(bits: &Bits, replacement: &Bits, start: i32, count: Option<i32>) -> Result<Bits> {
    let (head, tail) = position::overlay(bits.length(), replacement.length(), start, count)?;
    Bits::check_length(head.len() + replacement.length() + tail.len())?;
    let get = |index: usize| bits.get(index);
    Ok(head.map(get).chain(replacement.iter()).chain(tail.map(get)).collect())
}

/// Returns the position of `needle`, or 0. An empty bit string contains nothing, not even itself.
fn find(bits: &Bits, needle: &Bits) -> i32 {
    let unpacked = |bits: &Bits| bits.iter().map(u8::from).collect::<Vec<u8>>();
    if bits.length() == 0 { 0 } else { position::find(&unpacked(bits), &unpacked(needle)) }
}

fn checked_index(bits: &Bits, index: i32) -> Result<usize> {
    usize::try_from(index).ok().filter(|index| *index < bits.length()).ok_or_else(|| {
        let message = format!("bit index {index} out of valid range (0..{})", bits.length() as i64 - 1);
        Error::new(ErrorKind::ArraySubscript, message)
    })
}

fn set_bit(bits: &Bits, index: i32, value: i32) -> Result<Bits> {
    let target = checked_index(bits, index)?;
    let value = position::new_bit(value)?;
    Ok(bits.iter().enumerate().map(|(index, bit)| if index == target { value } else { bit }).collect())
}

/// Returns the lowest `length` bits of `value`, extended with its sign. A missing length is 1.
fn from_integer(value: i64, length: i32) -> Result<Bits> {
    let length = if (1..=Bits::MAX_LENGTH).contains(&length) { length as usize } else { 1 };
    Bits::check_length(length)?;
    Ok((0..length).rev().map(|bit| (value >> bit.min(63)) & 1 == 1).collect())
}

fn to_integer(bits: &Bits, width: usize, type_name: &str) -> Result<i64> {
    if bits.length() > width {
        return Err(position::out_of_range(type_name));
    }
    Ok(bits.iter().fold(0_i64, |value, bit| (value << 1) | i64::from(bit)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bits(text: &str) -> Bits {
        Bits::parse(text).expect("valid bit string")
    }

    #[test]
    fn operators_match_postgresql() -> Result<()> {
        assert_eq!(Bitwise::Xor.apply(&bits("101"), &bits("110"))?, bits("011"));
        assert!(Bitwise::And.apply(&bits("101"), &bits("1")).is_err());
        assert_eq!([1, -1, 9].map(|distance| shift_left(&bits("101"), distance)), ["010", "010", "000"].map(bits));
        assert_eq!(concatenate(&bits("101"), &bits("000011"))?, bits("101000011"));
        assert_eq!(overlay(&bits("101"), &bits("0"), 3, Some(-1))?, bits("10001"));
        for (haystack, needle, expected) in [("", "", 0), ("1", "", 1), ("1", "10", 0), ("000000011", "11", 8)] {
            assert_eq!(find(&bits(haystack), &bits(needle)), expected);
        }
        Ok(())
    }

    #[test]
    fn integer_casts_match_postgresql() -> Result<()> {
        assert_eq!(from_integer(-2, 68)?, bits("xFFFFFFFFFFFFFFFFE"));
        assert_eq!(from_integer(5, -1)?, bits("1"));
        assert_eq!(to_integer(&from_integer(-1, 31)?, 32, "integer")?, i64::from(i32::MAX));
        assert_eq!(to_integer(&from_integer(i64::MIN, 64)?, 64, "bigint")?, i64::MIN);
        assert!(to_integer(&from_integer(0, 33)?, 32, "integer").is_err());
        Ok(())
    }
}
