//! `tid`, the type of `ctid`.
//!
//! Invariant: a value is one number, whose last 16 bits are the offset. Unlike in PostgreSQL, the offset can have a
//! fraction, which holds a key that is too long for the number. A stored value can also have a block beyond 32 bits.

use atoll_model::Result;
use num_bigint::BigUint;
use std::fmt::{self, Write as _};

use super::input::{invalid_binary, invalid_text};

/// The size of PostgreSQL's binary format.
const STANDARD_BYTES: usize = 6;
const MAX_BYTES: usize = 1 << 14;

/// The address of a row.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Tid {
    /// Big-endian, with leading zeros only to fill six bytes.
    number: Vec<u8>,
    fraction: String,
}

impl Tid {
    /// Creates an address. `fraction` has the digits after the offset's decimal point, if there are any.
    pub fn new(block: u32, offset: u16, fraction: String) -> Tid {
        Tid { number: [&block.to_be_bytes()[..], &offset.to_be_bytes()[..]].concat(), fraction }
    }

    fn from_number(number: &[u8]) -> Tid {
        let digits = &number[number.iter().take_while(|byte| **byte == 0).count()..];
        let number = [&[0; STANDARD_BYTES][digits.len().min(STANDARD_BYTES)..], digits].concat();
        Tid { number, fraction: String::new() }
    }

    fn with_fraction(self, digits: &str) -> Option<Tid> {
        let is_valid = self.is_standard() && !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
        is_valid.then(|| Tid { fraction: digits.to_owned(), ..self })
    }

    /// Returns the block and the offset, unless the block exceeds 32 bits.
    pub fn position(&self) -> Option<(u32, u16)> {
        let (block, offset) = self.number.split_last_chunk::<2>()?;
        Some((u32::from_be_bytes(block.try_into().ok()?), u16::from_be_bytes(*offset)))
    }

    /// Returns the digits after the offset's decimal point.
    pub fn fraction(&self) -> &str {
        &self.fraction
    }

    /// Returns true if PostgreSQL's formats can hold the value.
    pub fn is_standard(&self) -> bool {
        self.size() == STANDARD_BYTES
    }

    pub(super) fn size(&self) -> usize {
        self.number.len() + self.fraction.len()
    }

    /// Reads the text format.
    ///
    /// # Errors
    /// 22P02 if the text is invalid.
    pub fn parse(text: &str) -> Result<Tid> {
        let parse = || {
            // PostgreSQL ignores the text around the parentheses, and DuckDB puts quotes there.
            let (block, offset) = text.split_once('(')?.1.split_once(')')?.0.split_once(',')?;
            let block = Some(block.trim()).filter(|block| block.len() <= 2 * MAX_BYTES && !block.contains('_'))?;
            let mut number = block.parse::<BigUint>().ok()?.to_bytes_be();
            let mut parts = offset.trim().splitn(2, '.');
            number.extend(parts.next()?.parse::<u16>().ok()?.to_be_bytes());
            parts.try_fold(Tid::from_number(&number), Tid::with_fraction)
        };
        parse().ok_or_else(|| invalid_text("tid", text))
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Tid> {
        let decoded = match bytes {
            [0, rest @ ..] if rest.len() > STANDARD_BYTES => {
                let (number, digits) = rest.split_at(STANDARD_BYTES);
                std::str::from_utf8(digits).ok().and_then(|digits| Tid::from_number(number).with_fraction(digits))
            }
            _ => (STANDARD_BYTES..=MAX_BYTES).contains(&bytes.len()).then(|| Tid::from_number(bytes)),
        };
        decoded.ok_or_else(invalid_binary)
    }

    /// A leading zero byte distinguishes a value with a fraction from one with a long block.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.extend((!self.fraction.is_empty()).then_some(0_u8));
        out.extend(&self.number);
        out.extend(self.fraction.as_bytes());
    }

    pub(super) fn write(&self, out: &mut String) {
        let _ = write!(out, "{self}");
    }

    pub(super) fn append_key(&self, out: &mut Vec<u8>) {
        out.extend((self.number.len() as u32).to_be_bytes());
        out.extend(&self.number);
        if !self.fraction.is_empty() {
            // This byte sorts the fraction after the key of a following column.
            out.push(u8::MAX);
            out.extend(self.fraction.as_bytes());
            out.push(0);
        }
    }
}

impl fmt::Display for Tid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (block, offset) = self.number.split_at(self.number.len() - 2);
        let block = BigUint::from_bytes_be(block);
        let offset = BigUint::from_bytes_be(offset);
        let point = if self.fraction.is_empty() { "" } else { "." };
        write!(f, "({block},{offset}{point}{})", self.fraction)
    }
}
