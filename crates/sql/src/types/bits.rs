//! Bit strings: the values of `bit` and `bit varying`.
//!
//! Invariant: the first bit is the most significant bit of the first byte, and the unused bits of the last byte are 0.

use super::bytes_key::append_bytes_key;
use atoll_model::binary::Reader;
use atoll_model::{Error, ErrorKind, Result, check_value_size};
use std::cmp::Ordering;
use std::sync::Arc;

/// A string of bits.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Bits {
    bytes: Arc<[u8]>,
    length: usize,
}

impl Bits {
    /// PostgreSQL's limit on the number of bits. A length argument above it counts as missing.
    pub(crate) const MAX_LENGTH: i32 = i32::MAX - 7;

    /// Creates a bit string from the first `length` bits of `bytes`, which is padded with zeros if necessary.
    pub(crate) fn from_bytes(mut bytes: Vec<u8>, length: usize) -> Bits {
        bytes.resize(length.div_ceil(8), 0);
        let unused = bytes.len() * 8 - length;
        if let Some(last) = bytes.last_mut() {
            *last &= u8::MAX << unused;
        }
        Bits { bytes: bytes.into(), length }
    }

    /// Checks that a bit string may have `length` bits. The size limit applies to its text, which has a byte per bit.
    ///
    /// # Errors
    /// 54000.
    pub(crate) fn check_length(length: usize) -> Result<()> {
        check_value_size(length)
    }

    /// Returns the number of bits.
    pub fn length(&self) -> usize {
        self.length
    }

    /// Returns the bytes that hold the bits.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the bit at a position that counts from 0. Bits beyond the end are false.
    pub fn get(&self, index: usize) -> bool {
        self.bytes.get(index / 8).is_some_and(|byte| byte & (0x80_u8 >> (index % 8)) != 0)
    }

    /// Returns the bits in order.
    pub fn iter(&self) -> impl Iterator<Item = bool> {
        (0..self.length).map(move |index| self.get(index))
    }

    /// Parses binary digits with the optional prefix `b`, or hexadecimal digits with the prefix `x`.
    ///
    /// # Errors
    /// 22P02 for an invalid digit, and 54000 if there are too many.
    pub fn parse(text: &str) -> Result<Bits> {
        let (digits, bits_per_digit, kind) = match text.strip_prefix(['x', 'X']) {
            Some(digits) => (digits, 4_u32, "hexadecimal"),
            None => (text.strip_prefix(['b', 'B']).unwrap_or(text), 1, "binary"),
        };
        Bits::check_length(digits.len().saturating_mul(bits_per_digit as usize))?;
        let radix = 1_u32 << bits_per_digit;
        if let Some(digit) = digits.chars().find(|digit| !digit.is_digit(radix)) {
            return Err(Error::new(ErrorKind::InvalidText, format!("\"{digit}\" is not a valid {kind} digit")));
        }
        let values = digits.chars().filter_map(|digit| digit.to_digit(radix));
        Ok(values.flat_map(|value| (0..bits_per_digit).rev().map(move |bit| (value >> bit) & 1 == 1)).collect())
    }

    /// Writes the binary digits.
    pub fn write(&self, out: &mut String) {
        out.extend(self.iter().map(|bit| if bit { '1' } else { '0' }));
    }

    /// Reads the binary format.
    ///
    /// # Errors
    /// 08P01 or 22P03 for malformed data.
    pub fn decode(bytes: &[u8]) -> Result<Bits> {
        let mut reader = Reader::new(bytes);
        let length = reader.i32()?;
        if !(0..=Bits::MAX_LENGTH).contains(&length) {
            return Err(Error::new(ErrorKind::InvalidBinary, "invalid length in external bit string"));
        }
        let length = length as usize;
        let bytes = reader.take(length.div_ceil(8))?;
        reader.finish()?;
        Bits::check_length(length)?;
        Ok(Bits::from_bytes(bytes.to_vec(), length))
    }

    /// Writes the binary format.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&(self.length as u32).to_be_bytes());
        out.extend_from_slice(&self.bytes);
    }

    /// Compares two bit strings lexicographically.
    pub fn compare(&self, other: &Bits) -> Ordering {
        self.bytes().cmp(other.bytes()).then(self.length.cmp(&other.length))
    }

    /// Appends the comparison key.
    pub fn append_key(&self, out: &mut Vec<u8>) {
        append_bytes_key(&self.bytes, out);
        out.extend_from_slice(&(self.length as u32).to_be_bytes());
    }

    /// Converts to `bit(length)` or `bit varying(length)`. Only an explicit cast truncates or pads. A length below 1
    /// changes nothing.
    ///
    /// # Errors
    /// 22026 or 22001 if the length does not fit.
    pub fn with_length(&self, length: i32, varying: bool, explicit: bool) -> Result<Bits> {
        if !(1..=Bits::MAX_LENGTH).contains(&length) {
            return Ok(self.clone());
        }
        let length = length as usize;
        if self.length == length || (varying && self.length < length) {
            Ok(self.clone())
        } else if explicit {
            Bits::check_length(length)?;
            Ok(Bits::from_bytes(self.bytes.to_vec(), length))
        } else if varying {
            Err(Error::new(ErrorKind::StringTooLong, format!("bit string too long for type bit varying({length})")))
        } else {
            let message = format!("bit string length {} does not match type bit({length})", self.length);
            Err(Error::new(ErrorKind::StringLengthMismatch, message))
        }
    }
}

impl FromIterator<bool> for Bits {
    fn from_iter<I: IntoIterator<Item = bool>>(bits: I) -> Bits {
        let mut bytes: Vec<u8> = Vec::new();
        let mut length = 0_usize;
        for bit in bits {
            bytes.resize(length / 8 + 1, 0);
            bytes[length / 8] |= u8::from(bit) << (7 - length % 8);
            length += 1;
        }
        Bits { bytes: bytes.into(), length }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_both_notations() -> Result<()> {
        assert_eq!(Bits::parse("x1Fa")?, Bits::parse("B000111111010")?);
        assert_eq!(Bits::parse("")?.length(), 0);
        let message = Bits::parse("1é").map_err(|error| error.to_string());
        assert_eq!(message, Err("\"é\" is not a valid binary digit".to_string()));
        Ok(())
    }

    #[test]
    fn only_explicit_casts_change_the_length() -> Result<()> {
        let bits = Bits::parse("101")?;
        assert_eq!(bits.with_length(2, false, true)?, Bits::parse("10")?);
        assert_eq!(bits.with_length(9, false, true)?, Bits::parse("101000000")?);
        assert_eq!(bits.with_length(9, true, false)?, bits);
        let state = |varying| bits.with_length(2, varying, false).map_err(|error| error.kind().sqlstate());
        assert_eq!((state(false), state(true)), (Err("22026"), Err("22001")));
        Ok(())
    }

    #[test]
    fn decoding_clears_the_unused_bits() -> Result<()> {
        assert_eq!(Bits::decode(&[0, 0, 0, 3, 0xff])?, Bits::parse("111")?);
        Ok(())
    }
}
