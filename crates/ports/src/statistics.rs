//! Statistics about the values of a table, and how they are combined from samples of its fragments.
//!
//! Invariant: statistics affect only the choice of a plan. They ignore privileges and row-level security, so the
//! sampled values and the summary of a column may reach only a role that can read all of that column.

use atoll_model::{FragmentId, Row, Value, estimate_distinct};
use serde::{Deserialize, Serialize};
use std::any::Any;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

/// The limits on the sample of a table.
const MAX_SAMPLE_ROWS: f64 = 4096.0;
const MAX_SAMPLE_BYTES: f64 = 4_194_304.0;
/// The size below which a sample is not reduced for a fragment that has given too few rows.
const MIN_COMBINED_ROWS: f64 = 1024.0;
/// The size below which a sample is not reduced to save memory.
const MIN_HALVED_ROWS: usize = 64;
/// The share of distinct values above which their number is assumed to grow with the table, as in PostgreSQL.
const GROWING_DISTINCT_SHARE: f64 = 0.1;

/// The effort that a site spends on a sample.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SampleEffort {
    /// Uses the existing column segments and reads few rows, because it runs beside the statements.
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

/// What is known about a table at this moment.
#[derive(Clone, Debug)]
pub struct TableEstimate {
    /// The number of committed rows. It lags for fragments on other nodes and in external databases.
    pub rows: u64,
    /// The statistics, which can date from a time when the table had another size.
    pub statistics: Option<Arc<TableStatistics>>,
    /// A number that changes with each new sample, or 0 if there is none.
    pub generation: u64,
}

/// Estimates for a whole table.
#[derive(Debug, Default)]
pub struct TableStatistics {
    /// The number of rows.
    pub rows: u64,
    /// The number of rows from which the sample was drawn. It lacks those that column segments do not have yet.
    pub described_rows: u64,
    /// The number of distinct values other than NULL in each column, by position. At least 1.
    pub distinct: Vec<u64>,
    /// Randomly chosen rows in random order, or all rows of a small table.
    pub sample: Arc<[Row]>,
    /// True if most rows of a fragment were not examined. Better statistics may soon be available.
    pub is_partial: bool,
    /// What the planner has derived from the sample.
    pub derived: OnceLock<Arc<dyn Any + Send + Sync>>,
}

impl TableStatistics {
    /// Combines the samples of some of a table's `fragments`. The others are assumed to be similar.
    pub fn combine(mut samples: Vec<ReplicaSample>, fragments: usize, columns: usize) -> Self {
        let extrapolate = |known: u64| known.saturating_mul(fragments as u64) / samples.len().max(1) as u64;
        let is_partial = |part: &ReplicaSample| part.examined_rows < part.rows / 2;
        let described =
            |part: &ReplicaSample| if is_partial(part) { part.rows } else { part.rows.min(part.examined_rows) };
        let rows = extrapolate(samples.iter().map(|part| part.rows).sum());
        let described_rows = extrapolate(samples.iter().map(described).sum());
        let sample = interleave(&mut samples);
        let examined = samples.iter().map(|part| part.examined_rows).sum::<u64>().max(1) as f64;
        // The sketches of scattered rows say little about the rows between them.
        let is_scattered = samples.iter().any(|part| is_partial(part) && part.examined_rows as f64 <= MAX_SAMPLE_ROWS);
        let distinct = (0..columns).map(|column| {
            let seen = count_distinct(samples.iter().filter_map(|part| part.sketches.get(column)));
            let estimate = if is_scattered {
                seen.max(distinct_in_sample(&sample, column, rows))
            } else if seen > GROWING_DISTINCT_SHARE * examined {
                seen * (rows as f64 / examined).max(1.0)
            } else {
                seen
            };
            (estimate.round() as u64).min(rows).max(1)
        });
        TableStatistics {
            rows,
            described_rows,
            distinct: distinct.collect(),
            sample: sample.into(),
            is_partial: samples.iter().any(is_partial),
            derived: OnceLock::new(),
        }
    }

    /// Returns the statistics with half of the sample, unless that would be too small.
    pub fn halved(&self) -> Option<Self> {
        let half = Some(self.sample.len() / 2).filter(|half| *half >= MIN_HALVED_ROWS)?;
        let distinct = self.distinct.clone();
        Some(TableStatistics { distinct, sample: self.sample[..half].into(), derived: OnceLock::new(), ..*self })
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

/// Takes rows from the samples of fragments in proportion to their sizes, so that each prefix is a sample of all.
fn interleave(samples: &mut [ReplicaSample]) -> Vec<Row> {
    let known_rows = samples.iter().map(|part| part.rows).sum::<u64>().max(1) as f64;
    let incomplete = samples.iter().filter(|part| (part.sample.len() as u64) < part.rows);
    let supported = incomplete.map(|part| part.sample.len() as f64 * known_rows / part.rows as f64);
    let size = supported.fold(MAX_SAMPLE_ROWS, f64::min).max(MIN_COMBINED_ROWS);
    let mut placed = Vec::new();
    for part in samples {
        let share = part.rows as f64 / known_rows;
        let mut bytes = 0;
        for (nth, row) in std::mem::take(&mut part.sample).into_iter().enumerate() {
            let place = (nth as f64 + 0.5) / share;
            bytes += row_bytes(&row);
            if place > size || bytes as f64 > share * MAX_SAMPLE_BYTES {
                break;
            }
            placed.push((place, row));
        }
    }
    placed.sort_by(|a, b| a.0.total_cmp(&b.0));
    placed.into_iter().map(|(_, row)| row).collect()
}

/// Estimates the number of distinct values in a column of a table from the repetitions in its sample.
fn distinct_in_sample(sample: &[Row], position: usize, rows: u64) -> f64 {
    let mut counts = BTreeMap::<Vec<u8>, usize>::new();
    for value in sample.iter().filter_map(|row| row.get(position)).filter(|value| !value.is_null()) {
        *counts.entry(postcard::to_vec(value).unwrap_or_default()).or_default() += 1;
    }
    let counts: Vec<usize> = counts.into_values().collect();
    let present_share = counts.iter().sum::<usize>() as f64 / sample.len().max(1) as f64;
    estimate_distinct(&counts, rows as f64 * present_share)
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
        let from_first = |rows: &[Row]| rows.iter().filter(|row| row[0] == Value::Bool(true)).count();
        assert_eq!((from_first(&table.sample), table.sample.len()), (341, 1365));
        assert_eq!(from_first(&table.sample[..100]), 25);
    }

    #[test]
    fn distinct_values_of_unread_rows_are_estimated_from_repetitions() {
        let sample = (0..1000).map(|n| vec![Value::Int8(n), Value::Int8(n % 200)]).collect();
        let sketches = vec![sketch(0..1000), sketch(0..200)];
        let part = ReplicaSample { rows: 1_000_000, examined_rows: 1000, sketches, sample };
        let table = TableStatistics::combine(vec![part], 1, 2);
        assert_eq!(table.distinct[0], 1_000_000);
        assert!(table.is_partial && (200..220).contains(&table.distinct[1]), "{:?}", table.distinct);
    }

    #[test]
    fn only_mostly_distinct_columns_are_extrapolated() {
        let table = TableStatistics::combine(vec![fragment(0..10_000)], 10, 2);
        assert!((90_000..=100_000).contains(&table.distinct[0]), "{:?}", table.distinct);
        assert_eq!((table.rows, table.distinct[1]), (100_000, 7));
    }
}
