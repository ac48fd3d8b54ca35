//! The values that several columns have together in a sample.

use super::scale;
use crate::types::Datum;
use atoll_model::estimate_distinct;
use std::collections::HashMap;
use std::hash::Hash;

/// Each run of a prepared statement may test this many combinations.
const MAX_KEPT: usize = 1024;

/// The joint distribution of some columns. NULL counts as a value.
#[derive(Debug)]
pub(in crate::planner) struct Combinations {
    /// The number of combinations in the table for each value of the most varied column. It is 1 if that column
    /// determines the others.
    pub per_value: f64,
    /// What `per_value` would be if the columns were independent.
    independent_per_value: f64,
    /// The combinations in the first rows of the sample, each with its number of rows.
    kept: Vec<(Vec<Datum>, usize)>,
    /// The number of those rows.
    pub kept_rows: f64,
}

/// Combinations are compared by identity.
impl PartialEq for Combinations {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Combinations {
    /// Summarizes a sample of `table_rows` rows. All columns have the same length.
    pub(super) fn new(columns: &[Vec<Datum>], table_rows: f64) -> Option<Combinations> {
        let rows = columns.first().map(Vec::len).filter(|rows| *rows > 0)?;
        let mut keys: Vec<Vec<Vec<u8>>> = Vec::new();
        for values in columns {
            keys.push(values.iter().map(scale::key).collect::<Option<Vec<_>>>()?);
        }
        let row_key = |row: usize| keys.iter().map(|column| column[row].as_slice()).collect::<Vec<_>>();

        // All numbers come from the sample, so that its bias cancels out in their ratios.
        let distinct: Vec<f64> = keys.iter().map(|column| count_distinct(column.iter(), table_rows)).collect();
        let most = distinct.iter().copied().fold(1.0, f64::max);
        let per_value = (count_distinct((0..rows).map(row_key), table_rows) / most).max(1.0);
        let independent_per_value = distinct.iter().product::<f64>() / most;

        let mut positions = HashMap::new();
        let mut kept: Vec<(Vec<Datum>, usize)> = Vec::new();
        for row in 0..rows {
            let position = *positions.entry(row_key(row)).or_insert(kept.len());
            if position == MAX_KEPT {
                break;
            }
            if position == kept.len() {
                kept.push((columns.iter().map(|values| values[row].clone()).collect(), 0));
            }
            kept[position].1 += 1;
        }
        let kept_rows = kept.iter().map(|(_, count)| count).sum::<usize>() as f64;
        Some(Combinations { per_value, independent_per_value, kept, kept_rows })
    }

    pub(super) fn memory_size(&self) -> usize {
        let values = self.kept.iter().flat_map(|(values, _)| values);
        size_of::<Self>() + size_of_val(self.kept.as_slice()) + values.map(Datum::memory_size).sum::<usize>()
    }

    /// Returns 1 if one column determines the others, 0 if all combinations occur, and otherwise a number in between.
    pub fn dependency(&self) -> f64 {
        if self.independent_per_value <= self.per_value {
            return 0.0;
        }
        let by_chance = 1.0 / self.independent_per_value;
        (1.0 / self.per_value - by_chance) / (1.0 - by_chance)
    }

    /// Returns the share of the kept rows whose values pass a test.
    pub fn share(&self, passes: &dyn Fn(&[Datum]) -> bool) -> f64 {
        let passing = self.kept.iter().filter(|(values, _)| passes(values.as_slice()));
        passing.map(|(_, count)| count).sum::<usize>() as f64 / self.kept_rows
    }
}

fn count_distinct<K: Hash + Eq>(keys: impl Iterator<Item = K>, table_rows: f64) -> f64 {
    let mut counts: HashMap<K, usize> = HashMap::new();
    for key in keys {
        *counts.entry(key).or_default() += 1;
    }
    estimate_distinct(&counts.into_values().collect::<Vec<_>>(), table_rows)
}
