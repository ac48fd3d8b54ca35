//! Mergeable statistics of stored rows: a HyperLogLog sketch for each column, and a sample.
//!
//! Invariant: the sample consists of all rows whose key hashes below a threshold, which falls as the sample fills up.
//! Only very large rows are left out. Merging therefore gives the same result as collecting all rows at once.

use super::corrupt;
use crate::kv::View;
use crate::rows::large::{SplitRow, whole_size};
use crate::rows::{Cell, RowReader, TableCodec};
use atoll_model::{ColumnId, ColumnMask, Error, Result, Row};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use xxhash_rust::xxh3::xxh3_64;

const REGISTER_BITS: u32 = 11;
/// The number of registers in a sketch. The standard error of an estimate is 2.3%.
pub const SKETCH_REGISTERS: usize = 1 << REGISTER_BITS;
const SAMPLE_ROWS: usize = 4096;
/// A segment stores a smaller sample, because it is not compressed as well as the columns.
const STORED_SAMPLE_ROWS: usize = 1024;
const SAMPLE_BYTES: usize = 1 << 20;
/// Larger rows are not sampled, because one of them would displace most others.
const MAX_SAMPLED_ROW_BYTES: usize = SAMPLE_BYTES / 8;

/// The row count, sketches and sample of a set of rows.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Statistics {
    rows: u64,
    /// The concatenated sketches of all slots.
    registers: Vec<u8>,
    /// Stored rows by the hash of their key.
    sample: BTreeMap<u64, Vec<u8>>,
    sample_bytes: usize,
    /// The smallest hash of a row that is not in the sample.
    threshold: Option<u64>,
}

impl Statistics {
    /// Adds a stored row that has all its values.
    ///
    /// # Errors
    /// Returns `DataCorrupted` if the row is invalid.
    pub fn push(&mut self, key: &[u8], payload: &[u8]) -> Result<()> {
        self.count(payload)?;
        if payload.len() <= MAX_SAMPLED_ROW_BYTES {
            self.offer(xxh3_64(key), payload);
        }
        Ok(())
    }

    /// Adds any row of a view. Its large values are read only if it is small enough for the sample.
    pub(crate) fn push_from(&mut self, codec: &TableCodec, view: &View, key: &[u8], payload: &[u8]) -> Result<()> {
        match SplitRow::of(payload)? {
            Some(row) if whole_size(payload) > MAX_SAMPLED_ROW_BYTES => self.count(&row.with_checksums()?),
            _ => self.push(key, &codec.whole_payload(view, payload)?),
        }
    }

    /// Adds a row to the count and the sketches.
    fn count(&mut self, payload: &[u8]) -> Result<()> {
        let row = RowReader::new(payload)?;
        for slot in 0..u16::MAX {
            let cell = row.cell(slot)?;
            if matches!(cell, Cell::Missing) {
                break;
            }
            let start = usize::from(slot) * SKETCH_REGISTERS;
            if start == self.registers.len() {
                self.registers.resize(start + SKETCH_REGISTERS, 0);
            }
            if let Cell::Bytes(bytes) = cell {
                let hash = xxh3_64(bytes);
                let rank = hash.leading_zeros().min(u64::BITS - REGISTER_BITS) as u8 + 1;
                let register = &mut self.registers[start + hash as usize % SKETCH_REGISTERS];
                *register = rank.max(*register);
            }
        }
        self.rows += 1;
        Ok(())
    }

    /// Adds the statistics of other rows.
    pub fn merge(&mut self, other: Statistics) {
        self.rows += other.rows;
        self.registers.resize(self.registers.len().max(other.registers.len()), 0);
        for (register, rank) in self.registers.iter_mut().zip(other.registers) {
            *register = rank.max(*register);
        }
        if let Some(threshold) = other.threshold {
            self.lower_threshold(threshold);
        }
        for (hash, payload) in other.sample {
            self.offer(hash, &payload);
        }
    }

    /// Returns the number of rows.
    pub fn rows(&self) -> u64 {
        self.rows
    }

    /// Returns the HyperLogLog registers of a column's stored values, or `None` if all rows predate the column.
    pub fn sketch(&self, column: ColumnId) -> Option<&[u8]> {
        self.registers.as_chunks::<SKETCH_REGISTERS>().0.get(usize::from(column.0)).map(|sketch| sketch.as_slice())
    }

    /// Returns the sample in random order, so that each prefix is a uniform sample too.
    ///
    /// # Errors
    /// Returns `DataCorrupted` if a row does not match the table.
    pub fn sample(&self, codec: &TableCodec) -> Result<Vec<Row>> {
        self.sample.values().map(|payload| codec.decode_stored(payload, ColumnMask::ALL)).collect()
    }

    /// Returns the largest number of slots in a row.
    pub(super) fn slots(&self) -> usize {
        self.registers.len() / SKETCH_REGISTERS
    }

    /// Reduces the sample to the size that a segment stores.
    pub(super) fn shrink(&mut self) {
        if let Some(threshold) = self.sample.keys().nth(STORED_SAMPLE_ROWS).copied() {
            self.lower_threshold(threshold);
        }
    }

    pub(super) fn encode(&self) -> Result<Vec<u8>> {
        postcard::to_vec(self).map_err(|error| Error::internal(error.to_string()))
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self> {
        postcard::from_bytes(bytes).map_err(|_| corrupt("invalid statistics"))
    }

    fn offer(&mut self, hash: u64, payload: &[u8]) {
        if self.threshold.is_some_and(|threshold| hash >= threshold) {
            return;
        }
        self.sample_bytes += payload.len();
        self.sample_bytes -= self.sample.insert(hash, payload.to_vec()).map_or(0, |replaced| replaced.len());
        while (self.sample.len() > SAMPLE_ROWS || self.sample_bytes > SAMPLE_BYTES)
            && let Some((&largest, _)) = self.sample.last_key_value()
        {
            self.lower_threshold(largest);
        }
    }

    fn lower_threshold(&mut self, threshold: u64) {
        self.threshold = Some(self.threshold.map_or(threshold, |current| current.min(threshold)));
        while let Some(last) = self.sample.last_entry().filter(|last| *last.key() >= threshold) {
            self.sample_bytes -= last.remove().len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::encode_row;
    use atoll_model::{SqlType, Value};
    use std::ops::Range;

    fn collect(keys: Range<i64>, padding: usize) -> Result<Statistics> {
        let mut statistics = Statistics::default();
        for key in keys {
            let row = [Value::Int8(key / 2), Value::Bytea(vec![0; padding])];
            let mut payload = Vec::new();
            encode_row(&[(0, SqlType::Int8), (1, SqlType::Bytea)], &row, &mut payload)?;
            statistics.push(&key.to_be_bytes(), &payload)?;
        }
        Ok(statistics)
    }

    #[test]
    fn merging_unequal_parts_equals_collecting_at_once() -> Result<()> {
        for padding in [0, 4000] {
            let mut merged = Statistics::default();
            for part in [0..10, 10..5000, 5000..5000, 5000..5500] {
                merged.merge(Statistics::decode(&collect(part, padding)?.encode()?)?);
            }
            assert!(merged == collect(0..5500, padding)?);
            assert!((250..=SAMPLE_ROWS).contains(&merged.sample.len()) && merged.sample_bytes <= SAMPLE_BYTES);
        }
        Ok(())
    }

    #[test]
    fn sketch_estimates_distinct_values() -> Result<()> {
        let statistics = collect(0..60_000, 0)?;
        let registers = statistics.sketch(ColumnId(0)).unwrap_or_default();
        let sum: f64 = registers.iter().map(|rank| 0.5f64.powi(i32::from(*rank))).sum();
        let estimate = 0.721 * (SKETCH_REGISTERS as f64).powi(2) / sum;
        assert!((27_000.0..33_000.0).contains(&estimate), "{estimate}");
        assert_eq!(statistics.sketch(ColumnId(2)), None);
        Ok(())
    }
}
