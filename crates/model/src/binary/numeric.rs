//! The binary format of `numeric`: the number of groups, the weight, the sign, the scale and the groups, in 16 bits
//! each. A group has four decimal digits, and groups are aligned at the decimal point.

use crate::{Error, ErrorKind, Result};

/// The place value of each decimal digit in a group.
const PLACES: [u16; 4] = [1000, 100, 10, 1];

/// The sign field, which also marks the values that are not finite.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u16)]
pub enum NumericSign {
    /// A finite number that is not negative.
    Positive = 0,
    /// A finite, negative number.
    Negative = 0x4000,
    /// `NaN`.
    NaN = 0xC000,
    /// `Infinity`.
    Infinity = 0xD000,
    /// `-Infinity`.
    NegativeInfinity = 0xF000,
}

impl NumericSign {
    const ALL: [Self; 5] = [Self::Positive, Self::Negative, Self::NaN, Self::Infinity, Self::NegativeInfinity];

    /// Returns false for `NaN` and the infinities.
    #[inline]
    pub fn is_finite(self) -> bool {
        matches!(self, Self::Positive | Self::Negative)
    }
}

/// A well-formed binary `numeric`. Its magnitude is the integer of its digits, times ten to its exponent.
#[derive(Clone, Copy, Debug)]
pub struct RawNumeric<'a> {
    /// The sign, or the kind of a value that is not finite.
    pub sign: NumericSign,
    /// The power of 10,000 of the first group.
    pub weight: i16,
    /// The number of digits that the text has after the decimal point.
    pub scale: u16,
    groups: &'a [[u8; 2]],
}

impl<'a> RawNumeric<'a> {
    /// Checks a value and splits it into its fields.
    ///
    /// # Errors
    /// 22P03 for an invalid length, sign or digit.
    #[inline]
    pub fn parse(bytes: &'a [u8]) -> Result<Self> {
        let ([count, weight, sign, scale, groups @ ..], []) = bytes.as_chunks::<2>() else {
            return Err(Self::invalid("length"));
        };
        if groups.len() != usize::from(u16::from_be_bytes(*count)) {
            return Err(Self::invalid("length"));
        }
        let sign = NumericSign::ALL.into_iter().find(|known| *known as u16 == u16::from_be_bytes(*sign));
        let sign = sign.ok_or_else(|| Self::invalid("sign"))?;
        let number =
            RawNumeric { sign, weight: i16::from_be_bytes(*weight), scale: u16::from_be_bytes(*scale), groups };
        if number.groups().any(|group| group > 9999) {
            return Err(Self::invalid("digit"));
        }
        Ok(number)
    }

    /// Returns the error for an invalid field.
    #[cold]
    pub fn invalid(field: &str) -> Error {
        Error::new(ErrorKind::InvalidBinary, format!("invalid {field} in external \"numeric\" value"))
    }

    /// Returns true for a finite, negative number.
    #[inline]
    pub fn is_negative(&self) -> bool {
        self.sign == NumericSign::Negative
    }

    /// Returns the groups, the most significant first.
    #[inline]
    pub fn groups(&self) -> impl ExactSizeIterator<Item = u16> + Clone + use<'a> {
        self.groups.iter().map(|group| u16::from_be_bytes(*group))
    }

    /// Returns the decimal digits of all groups, including leading and trailing zeros.
    #[inline]
    pub fn digits(&self) -> impl Iterator<Item = u8> + Clone + use<'a> {
        self.groups().flat_map(digits_of)
    }

    /// Returns the power of ten of the last digit.
    #[inline]
    pub fn exponent(&self) -> i32 {
        4 * (i32::from(self.weight) + 1 - self.groups.len() as i32)
    }

    /// Returns the text format. Digits beyond the scale are dropped.
    pub fn to_text(self) -> String {
        let mut text = String::from(match self.sign {
            NumericSign::NaN => return "NaN".to_owned(),
            NumericSign::Infinity => return "Infinity".to_owned(),
            NumericSign::NegativeInfinity => return "-Infinity".to_owned(),
            NumericSign::Negative => "-",
            NumericSign::Positive => "",
        });
        // The sender omits groups of zeros at both ends.
        let characters = |index: i32| {
            let group = usize::try_from(index).ok().and_then(|index| self.groups.get(index));
            digits_of(group.map_or(0, |group| u16::from_be_bytes(*group))).map(|digit| char::from(b'0' + digit))
        };
        let weight = i32::from(self.weight);
        let mut whole = (0..=weight).flat_map(characters).skip_while(|digit| *digit == '0');
        text.push(whole.next().unwrap_or('0'));
        text.extend(whole);
        if self.scale > 0 {
            text.push('.');
            text.extend((weight + 1..).flat_map(characters).take(self.scale.into()));
        }
        text
    }
}

#[inline]
fn digits_of(group: u16) -> [u8; 4] {
    PLACES.map(|place| (group / place % 10) as u8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_numbers_and_names_invalid_fields() {
        for (words, expected) in [
            (vec![3_u16, 1, 0, 2, 1, 2345, 6000], Ok("12345.60")),
            (vec![1, 0xFFFE, 0, 9, 1], Ok("0.000000010")),
            (vec![1, 2, 0x4000, 1, 7], Ok("-700000000.0")),
            (vec![0, 0, 0, 0], Ok("0")),
            (vec![0, 0, 0xC000, 0], Ok("NaN")),
            (vec![0, 0, 0xF000, 32], Ok("-Infinity")),
            (vec![0, 0, 0], Err("length")),
            (vec![1, 0, 0, 0], Err("length")),
            (vec![0, 0, 0, 0, 1], Err("length")),
            (vec![0, 0, 0x8000, 0], Err("sign")),
            (vec![1, 0, 0, 0, 10_000], Err("digit")),
        ] {
            let mut bytes: Vec<u8> = words.iter().flat_map(|word| word.to_be_bytes()).collect();
            let text = RawNumeric::parse(&bytes).map(RawNumeric::to_text).map_err(|error| error.to_string());
            let expected = expected.map(str::to_owned).map_err(|field| RawNumeric::invalid(field).to_string());
            assert_eq!(text, expected, "{words:?}");
            bytes.push(0);
            assert!(RawNumeric::parse(&bytes).is_err(), "{words:?} with another byte");
        }
    }
}
