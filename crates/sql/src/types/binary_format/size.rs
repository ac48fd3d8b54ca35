//! The size of values, which limits how large arrays and records can become.
//!
//! Invariant: a value that is shared counts each time it occurs. The size therefore bounds the length of the binary
//! format and the time for a comparison, as well as the memory.

use crate::types::Datum;
use atoll_model::{Result, check_value_size};

impl Datum {
    /// Returns the approximate number of bytes that the value occupies. Arrays and records store theirs.
    pub(crate) fn size(&self) -> usize {
        let contents = match self {
            Datum::Text(text) | Datum::Bpchar(text) | Datum::Json(text) => text.len(),
            Datum::Bytea(bytes) => bytes.len(),
            Datum::Bits(bits) => bits.bytes().len(),
            Datum::Jsonb(value) => value.text_size(),
            Datum::Extended(value) => value.size(),
            Datum::Numeric(value) if value.to_scaled(value.scale()).is_none() => value.encoded_length(),
            Datum::JsonPath(_) => encoded_length(self),
            Datum::Array(array) => array.size(),
            Datum::Range(ranges) | Datum::Multirange(ranges) => ranges.size(),
            Datum::Record(record) => record.size(),
            _ => 0,
        };
        contents.saturating_add(size_of::<Datum>())
    }

    /// Returns the sum of the values' sizes.
    pub(in crate::types) fn total_size(values: &[Datum]) -> usize {
        values.iter().map(Datum::size).fold(0, usize::saturating_add)
    }

    /// Collects the values of an array or a record, and stops as soon as they exceed the size limit.
    pub(in crate::types) fn collect_within_limit(values: impl Iterator<Item = Result<Datum>>) -> Result<Vec<Datum>> {
        let mut collected = Vec::new();
        let mut size = 0_usize;
        for value in values {
            let value = value?;
            size = size.saturating_add(value.size());
            check_value_size(size)?;
            collected.push(value);
        }
        Ok(collected)
    }
}

fn encoded_length(value: &Datum) -> usize {
    let mut bytes = Vec::new();
    value.encode(&mut bytes);
    bytes.len()
}
