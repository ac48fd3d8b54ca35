//! Statistics about the values of a table, and how they are combined from samples of its fragments.
//!
//! Invariant: statistics affect only the choice of a plan. They ignore privileges and row-level security, so the
//! sampled values must never reach a client, and the summary of a column only a role that may read all of it.

use atoll_model::{FragmentId, Row, Value};
use serde::{Deserialize, Serialize};

/// The limits on the sample of a table.
const MAX_SAMPLE_ROWS: u64 = 1024;
const MAX_SAMPLE_BYTES: usize = 4 << 20;
/// The share of distinct values above which their number is assumed to grow with the table, as in PostgreSQL.
const GROWING_DISTINCT_SHARE: f64 = 0.1;

/// The effort that a site spends on a sample.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SampleEffort {
    /// Uses the existing column segments and reads few rows, because a query is waiting.
    Quick,
    /// Builds the missing segments first, for ANALYZE.
    Thorough,
}

/// A summary of the committed rows of a replica.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ReplicaSample {
    /// The approximate number of rows in the replica.
    pub rows: u64,
    /// The number of rows that the sketches and the sample describe.
    pub examined_rows: u64,
    /// The HyperLogLog registers of each column, by position. A column that no row stores has none.
    pub sketches: Vec<Vec<u8>>,
    /// Randomly chosen rows, in random order.
    pub sample: Vec<Row>,
}

/// Estimates for a whole table.
#[derive(Clone, Debug, Default)]
pub struct TableStatistics {
    /// The number of rows.
    pub rows: u64,
    /// The number of distinct values other than NULL in each column, by position. At least 1.
    pub distinct: Vec<u64>,
    /// Randomly chosen rows, or all rows of a small table.
    pub sample: Vec<Row>,
}

impl TableStatistics {
    /// Combines the samples of some of a table's `fragments`. The others are assumed to be similar.
    pub fn combine(samples: Vec<ReplicaSample>, fragments: usize, columns: usize) -> Self {
        let known_rows: u64 = samples.iter().map(|part| part.rows).sum();
        let rows = known_rows.saturating_mul(fragments as u64) / samples.len().max(1) as u64;
        let examined = samples.iter().map(|part| part.examined_rows).sum::<u64>().max(1) as f64;
        let distinct = (0..columns).map(|column| {
            let seen = count_distinct(samples.iter().filter_map(|part| part.sketches.get(column)));
            let growth = if seen > GROWING_DISTINCT_SHARE * examined { rows as f64 / examined } else { 1.0 };
            ((seen * growth.max(1.0)).round() as u64).min(rows).max(1)
        });
        let distinct = distinct.collect();
        let mut sample = vec![];
        for part in samples {
            let share = part.rows as f64 / known_rows.max(1) as f64;
            let quota = (share * MAX_SAMPLE_ROWS as f64).round() as usize;
            let mut bytes = 0;
            sample.extend(part.sample.into_iter().take(quota).take_while(|row| {
                bytes += row_bytes(row);
                bytes as f64 <= share * MAX_SAMPLE_BYTES as f64
            }));
        }
        TableStatistics { rows, distinct, sample }
    }

    /// Returns `null_frac` and `n_distinct` of `pg_stats` for a column, or `None` if no row was sampled.
    pub fn summarize(&self, position: usize) -> Option<(f32, f32)> {
        let distinct = *self.distinct.get(position).filter(|_| !self.sample.is_empty())? as f64;
        let nulls = self.sample.iter().filter(|row| matches!(row.get(position), Some(Value::Null))).count();
        let share = distinct / self.rows.max(1) as f64;
        let distinct = if share > GROWING_DISTINCT_SHARE { -share } else { distinct };
        // Zero means that the number is unknown.
        Some((nulls as f32 / self.sample.len() as f32, if nulls == self.sample.len() { 0.0 } else { distinct as f32 }))
    }

    /// Returns the approximate size in memory.
    pub fn bytes(&self) -> usize {
        self.sample.iter().map(|row| row_bytes(row)).sum()
    }
}

fn row_bytes(row: &[Value]) -> usize {
    row.iter().map(|value| value.size().max(size_of::<Value>())).sum()
}

/// Estimates the number of distinct values in the union of HyperLogLog sketches.
fn count_distinct<'a>(sketches: impl Iterator<Item = &'a Vec<u8>>) -> f64 {
    let mut union: Vec<u8> = vec![];
    for sketch in sketches {
        union.resize(union.len().max(sketch.len()), 0);
        union.iter_mut().zip(sketch).for_each(|(register, other)| *register = (*register).max(*other));
    }
    if union.is_empty() {
        return 0.0;
    }
    let size = union.len() as f64;
    let unused = union.iter().filter(|register| **register == 0).count() as f64;
    let sum: f64 = union.iter().map(|register| 0.5f64.powi(i32::from(*register))).sum();
    let estimate = 0.7213 / (1.0 + 1.079 / size) * size * size / sum;
    // Linear counting is more accurate for small sets.
    if estimate <= 2.5 * size && unused > 0.0 { size * (size / unused).ln() } else { estimate }
}

/// The column segments of one replica.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct SegmentUsage {
    /// The replica's fragment.
    pub fragment: FragmentId,
    /// The number of segments.
    pub segments: u64,
    /// The number of rows that they were built from.
    pub rows: u64,
    /// The size of their files.
    pub bytes: u64,
    /// The number of row changes since they were built.
    pub changed_rows: u64,
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::hash::{DefaultHasher, Hasher};
    use std::ops::Range;

    fn sketch(values: Range<u64>) -> Vec<u8> {
        let mut registers = vec![0; 2048];
        for value in values {
            let mut hasher = DefaultHasher::new();
            hasher.write_u64(value);
            let register = &mut registers[hasher.finish() as usize % 2048];
            *register = (hasher.finish().leading_zeros() as u8 + 1).max(*register);
        }
        registers
    }

    /// Returns a fragment with a unique column and a column of seven values.
    fn fragment(keys: Range<u64>) -> ReplicaSample {
        let rows = keys.end - keys.start;
        let sample = vec![vec![Value::Bool(keys.start == 0)]; 1024];
        ReplicaSample { rows, examined_rows: rows, sketches: vec![sketch(keys), sketch(0..7)], sample }
    }

    #[test]
    fn fragments_are_weighted_by_size() {
        let table = TableStatistics::combine(vec![fragment(0..10_000), fragment(10_000..40_000)], 2, 3);
        assert!((36_000..=40_000).contains(&table.distinct[0]), "{:?}", table.distinct);
        assert_eq!((table.rows, table.distinct[1], table.distinct[2]), (40_000, 7, 1));
        let from_first = table.sample.iter().filter(|row| row[0] == Value::Bool(true)).count();
        assert_eq!((from_first, table.sample.len()), (256, 1024));
    }

    #[test]
    fn only_mostly_distinct_columns_are_extrapolated() {
        let table = TableStatistics::combine(vec![fragment(0..10_000)], 10, 2);
        assert!((90_000..=100_000).contains(&table.distinct[0]), "{:?}", table.distinct);
        assert_eq!((table.rows, table.distinct[1]), (100_000, 7));
    }
}
