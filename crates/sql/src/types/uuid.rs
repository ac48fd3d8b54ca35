//! The `uuid` type.
//!
//! Invariant: values are ordered by their bytes.

use atoll_model::Result;
use atoll_model::text::{invalid_text, uuid_bytes, uuid_text};
use std::cmp::Ordering;

use atoll_model::binary::read_exactly;

/// A universally unique identifier.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Uuid(pub [u8; 16]);

impl Uuid {
    /// Parses 32 hexadecimal digits, with optional hyphens and braces.
    ///
    /// # Errors
    /// 22P02.
    pub fn parse(text: &str) -> Result<Uuid> {
        uuid_bytes(text).map(Uuid).ok_or_else(|| invalid_text("uuid", text))
    }

    /// Writes the canonical text.
    pub fn write(&self, out: &mut String) {
        out.push_str(&uuid_text(self.0));
    }

    /// Reads the binary format.
    ///
    /// # Errors
    /// 08P01 or 22P03 unless there are 16 bytes.
    pub fn decode(bytes: &[u8]) -> Result<Uuid> {
        read_exactly(bytes).map(Uuid)
    }

    /// Writes the binary format.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0);
    }

    /// Compares two values in SQL's order.
    pub fn compare(&self, other: &Uuid) -> Ordering {
        self.0.cmp(&other.0)
    }

    /// Returns the time of a version 7 UUID, in microseconds since the Unix epoch.
    pub fn unix_micros(self) -> Option<i64> {
        let high = (u128::from_be_bytes(self.0) >> 64) as u64;
        // The fraction counts 4096ths of a millisecond.
        let millis = high >> 16;
        let version = (high >> 12) & 0xf;
        let fraction = high & 0xfff;
        (version == 7).then(|| (millis * 1000 + fraction * 1000 / 4096).cast_signed())
    }

    /// Appends the comparison key.
    pub fn append_key(&self, out: &mut Vec<u8>) {
        self.encode(out);
    }
}
