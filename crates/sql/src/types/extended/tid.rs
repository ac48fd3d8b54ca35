//! `tid`, the type of `ctid`.
//!
//! Invariant: a value is one number, whose last 16 bits are the offset. Unlike in PostgreSQL, the block can exceed 32
//! bits, because the number encodes the key of a row.

use super::{invalid_binary, invalid_text};
use atoll_model::Result;
use num_bigint::BigUint;
use std::fmt::Write as _;

/// The size of PostgreSQL's binary format.
const MIN_BYTES: usize = 6;
const MAX_BYTES: usize = 1 << 14;

/// The address of a row.
#[derive(Clone, Debug)]
pub struct Tid(Vec<u8>);

impl Tid {
    /// Creates an address from a big-endian number.
    pub fn new(number: &[u8]) -> Tid {
        let digits = &number[number.iter().take_while(|byte| **byte == 0).count()..];
        Tid([&[0; MIN_BYTES][digits.len().min(MIN_BYTES)..], digits].concat())
    }

    /// Returns the big-endian number. It has leading zeros only to fill six bytes.
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    pub(super) fn parse(text: &str) -> Result<Tid> {
        let parse = || {
            let (block, offset) = text.trim().strip_prefix('(')?.strip_suffix(')')?.split_once(',')?;
            let block = Some(block.trim()).filter(|block| block.len() <= 2 * MAX_BYTES && !block.contains('_'))?;
            let mut number = block.parse::<BigUint>().ok()?.to_bytes_be();
            number.extend(offset.trim().parse::<u16>().ok()?.to_be_bytes());
            Some(Tid::new(&number))
        };
        parse().ok_or_else(|| invalid_text("tid", text))
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Tid> {
        (MIN_BYTES..=MAX_BYTES).contains(&bytes.len()).then(|| Tid::new(bytes)).ok_or_else(invalid_binary)
    }

    pub(super) fn write(&self, out: &mut String) {
        let (block, offset) = self.0.split_at(self.0.len() - 2);
        let _ = write!(out, "({},{})", BigUint::from_bytes_be(block), BigUint::from_bytes_be(offset));
    }

    pub(super) fn append_key(&self, out: &mut Vec<u8>) {
        out.extend((self.0.len() as u32).to_be_bytes());
        out.extend(&self.0);
    }
}
