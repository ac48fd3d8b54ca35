//! Numbers the distinct keys of an aggregate.
//!
//! DataFusion's table holds the keys. While there are few groups with short keys, a cache in front of it finds most
//! rows by the [`words`] of their keys, without hashing or comparing strings.
//!
//! Invariant: all keys in the cache have the same shapes, so different keys have different words.

use super::batches;
use crate::read::kernels::words::{self, MAX_WORDS};
use arrow::array::{Array, ArrayRef, UInt32Array};
use arrow::compute::take_arrays;
use arrow::datatypes::SchemaRef;
use datafusion_common::Result;
use datafusion_expr::EmitTo;
use datafusion_physical_plan::aggregates::group_values::{GroupValues, new_group_values};
use datafusion_physical_plan::aggregates::order::GroupClustering;
use std::ops::Range;

const CACHE_BITS: u32 = 12;
const MAX_CACHED_GROUPS: usize = 1 << (CACHE_BITS - 2);
const MAX_CACHED_COLUMNS: usize = 4;
/// The number of rows from which [`DistinctRows`] estimates how often values repeat, and the repetitions that it needs
/// among them. That many are expected of about 8,000 equally frequent values.
const SAMPLE_ROWS: usize = 512;
const MIN_REPETITIONS: usize = 16;
const NO_GROUP: usize = usize::MAX;

pub(super) struct Groups {
    table: Box<dyn GroupValues>,
    /// For each column, the number of its words, and whether it has had a NULL.
    shapes: Vec<(usize, bool)>,
    /// Groups, at a slot that depends on their key, and each word of those keys.
    cached_groups: Vec<usize>,
    cached_words: Vec<Vec<u64>>,
    has_short_keys: bool,
}

impl Groups {
    pub fn new(keys: SchemaRef) -> Result<Self> {
        Ok(Groups {
            shapes: vec![(0, false); keys.fields().len()],
            has_short_keys: keys.fields().len() <= MAX_CACHED_COLUMNS,
            table: new_group_values(keys, &GroupClustering::None)?,
            cached_groups: Vec::new(),
            cached_words: Vec::new(),
        })
    }

    pub fn count(&self) -> usize {
        self.table.len()
    }

    pub fn bytes(&self) -> usize {
        self.table.size()
    }

    /// Returns the keys in the order of their numbers.
    pub fn into_keys(mut self) -> Result<Vec<ArrayRef>> {
        self.table.emit(EmitTo::All)
    }

    /// Returns the group of each row.
    pub fn find_or_add(&mut self, keys: &[ArrayRef]) -> Result<Vec<usize>> {
        if self.has_short_keys && (1..=MAX_CACHED_GROUPS).contains(&self.count()) {
            match self.words(keys) {
                Some(words) => return self.through_cache(keys, &words),
                None => self.has_short_keys = false,
            }
        }
        self.through_table(keys)
    }

    fn through_table(&mut self, keys: &[ArrayRef]) -> Result<Vec<usize>> {
        let mut groups = Vec::with_capacity(keys[0].len());
        self.table.intern(keys, &mut groups)?;
        Ok(groups)
    }

    /// Returns each word of all rows, unless a key is too long. Shapes only grow, so a new one adds words.
    fn words(&mut self, keys: &[ArrayRef]) -> Option<Vec<Vec<u64>>> {
        let mut all = Vec::new();
        for (key, (count, has_nulls)) in keys.iter().zip(&mut self.shapes) {
            *count = Some(words::count(&**key).max(*count)).filter(|count| *count <= MAX_WORDS)?;
            *has_nulls |= key.null_count() > 0;
            for index in 0..*count {
                all.push(words::at(&**key, index)?);
            }
            if *has_nulls {
                all.push(words::nulls(&**key));
            }
        }
        Some(all)
    }

    fn through_cache(&mut self, keys: &[ArrayRef], words: &[Vec<u64>]) -> Result<Vec<usize>> {
        if self.cached_words.len() != words.len() {
            self.cached_words = vec![vec![0; 1 << CACHE_BITS]; words.len()];
            self.cached_groups = vec![NO_GROUP; 1 << CACHE_BITS];
        }
        let mut slots = vec![0_usize; keys[0].len()];
        for words in words {
            for (slot, word) in slots.iter_mut().zip(words) {
                *slot = batches::scatter(*word ^ ((*slot as u64) << 20), CACHE_BITS);
            }
        }
        let mut groups: Vec<usize> = slots.iter().map(|slot| self.cached_groups[*slot]).collect();
        for (cached, words) in self.cached_words.iter().zip(words) {
            for ((group, slot), word) in groups.iter_mut().zip(&slots).zip(words) {
                *group |= if cached[*slot] == *word { 0 } else { NO_GROUP };
            }
        }
        if groups.contains(&NO_GROUP) {
            let missing = (0..groups.len() as u32).filter(|row| groups[*row as usize] == NO_GROUP);
            let missing = UInt32Array::from(missing.collect::<Vec<_>>());
            for (row, group) in missing.values().iter().zip(self.through_table(&take_arrays(keys, &missing, None)?)?) {
                let row = *row as usize;
                (groups[row], self.cached_groups[slots[row]]) = (group, group);
                self.cached_words.iter_mut().zip(words).for_each(|(cached, words)| cached[slots[row]] = words[row]);
            }
        }
        Ok(groups)
    }
}

/// Returns the first row of each of the last groups, all of which must occur in `groups`.
pub(super) fn first_rows(groups: &[usize], last: Range<usize>) -> UInt32Array {
    let mut rows = vec![0_u32; last.len()];
    for (row, group) in groups.iter().enumerate().rev().filter(|(_, group)| **group >= last.start) {
        rows[*group - last.start] = row as u32;
    }
    rows.into()
}

/// The distinct rows of a batch, for which a function is computed only once.
pub(crate) struct DistinctRows {
    /// The first row with each key.
    pub first: UInt32Array,
    /// For each row, the position of its key in `first`.
    pub positions: UInt32Array,
}

impl DistinctRows {
    /// Returns `None` if few rows repeat, or if equal keys could be different values, such as 0 and -0.
    pub fn find(keys: &[ArrayRef]) -> Option<DistinctRows> {
        let rows = keys.first().map(|key| key.len()).filter(|rows| *rows > SAMPLE_ROWS)?;
        if keys.iter().any(|key| key.data_type().is_floating() || key.data_type().is_nested()) {
            return None;
        }
        let mut table = Groups::new(batches::unnamed(keys.to_vec(), rows).ok()?.schema()).ok()?;
        let mut groups = Vec::with_capacity(rows);
        // The cache learns from each slice for the next.
        for range in batches::ranges(rows, SAMPLE_ROWS) {
            let slices: Vec<ArrayRef> = keys.iter().map(|key| key.slice(range.start, range.len())).collect();
            groups.extend(table.find_or_add(&slices).ok()?);
            if range.end - table.count() < MIN_REPETITIONS {
                return None;
            }
        }
        let positions = UInt32Array::from_iter_values(groups.iter().map(|group| *group as u32));
        Some(DistinctRows { first: first_rows(&groups, 0..table.count()), positions })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arrow::array::StringArray;
    use std::sync::Arc;

    #[test]
    fn the_cache_agrees_with_the_table_while_keys_grow() -> Result<()> {
        let texts = [Some(""), Some("a"), Some("a\0"), Some("abcdefg"), None, Some("abcdefgh"), Some("abcdefgi")];
        let column = |step: usize, count: usize| -> ArrayRef {
            Arc::new((0..49).map(|row| texts[row / step % count]).collect::<StringArray>())
        };
        let mut groups = Groups::new(batches::unnamed(vec![column(1, 1), column(1, 1)], 49)?.schema())?;
        for (first, second) in [(2, 2), (4, 4), (5, 4), (4, 5), (7, 4), (7, 7), (7, 7), (3, 3)] {
            let keys = [column(1, first), column(7, second)];
            assert_eq!(groups.find_or_add(&keys)?, groups.through_table(&keys)?);
        }
        assert_eq!((groups.count(), groups.cached_words.len()), (49, 6));
        Ok(())
    }
}
