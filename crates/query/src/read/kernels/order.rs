//! Sorts rows by integers that hold only the bits in which their keys differ.
//!
//! Invariant: the order is Arrow's, and rows with equal keys are in the order of their numbers.

use super::words::{self, MAX_WORDS};
use arrow::array::{Array, ArrayRef};
use arrow::compute::SortOptions;
use arrow::row::{RowConverter, Rows, SortField};
use datafusion_common::Result;

/// No further words are packed once the keys have this many parts.
const MAX_PARTS: usize = 4;

pub(crate) struct RowOrder {
    /// The packed keys, with the most significant part first. Each entry ends with the number of its row.
    parts: Vec<Vec<u64>>,
    row_bits: u32,
    /// The unused bits of the last part.
    free_bits: u32,
    /// The keys that are not completely packed.
    rest: Option<Rows>,
}

impl RowOrder {
    pub fn new(keys: &[(ArrayRef, SortOptions)], rows: usize) -> Result<Self> {
        let mut order = RowOrder { parts: Vec::new(), row_bits: rows.max(1).ilog2() + 1, free_bits: 0, rest: None };
        if let Some(first) = keys.iter().position(|(key, options)| order.pack_key(&**key, *options).is_none()) {
            let mut fields = Vec::new();
            let mut columns = Vec::new();
            for (key, options) in &keys[first..] {
                fields.push(SortField::new_with_options(key.data_type().clone(), *options));
                columns.push(key.clone());
            }
            order.rest = Some(RowConverter::new(fields)?.convert_columns(&columns)?);
        }
        Ok(order)
    }

    /// Returns `None` if only the start of the key was packed.
    fn pack_key(&mut self, key: &dyn Array, options: SortOptions) -> Option<()> {
        let nulls = key.nulls().filter(|nulls| nulls.null_count() > 0);
        if nulls.is_some() {
            self.pack(&words::nulls(key), options.nulls_first);
        }
        for index in 0..words::count(key) {
            if index >= MAX_WORDS || self.parts.len() >= MAX_PARTS {
                return None;
            }
            let mut words = words::at(key, index)?;
            if let Some(nulls) = nulls {
                let filler = nulls.valid_indices().next().map_or(0, |row| words[row]);
                (!nulls.inner()).set_indices().for_each(|row| words[row] = filler);
            }
            self.pack(&words, options.descending);
        }
        Some(())
    }

    fn pack(&mut self, words: &[u64], descending: bool) {
        let (min, max) = words.iter().fold((u64::MAX, 0_u64), |(min, max), word| (min.min(*word), max.max(*word)));
        let distance = |word: &u64| if descending { max.wrapping_sub(*word) } else { word.wrapping_sub(min) };
        let used = words.iter().fold(0_u64, |used, word| used | distance(word));
        let low = used.trailing_zeros();
        let mut high = u64::BITS - used.leading_zeros();
        while high > low {
            if self.free_bits == 0 {
                self.parts.push((0..words.len() as u64).collect());
                self.free_bits = u64::BITS - self.row_bits;
            }
            let bits = (high - low).min(self.free_bits);
            (high, self.free_bits) = (high - bits, self.free_bits - bits);
            let mask = (1_u64 << bits) - 1;
            let shift = self.row_bits + self.free_bits;
            let last = self.parts.len() - 1;
            for (entry, word) in self.parts[last].iter_mut().zip(words) {
                *entry |= ((distance(word) >> high) & mask) << shift;
            }
        }
    }

    /// Sorts row numbers, which must be ascending.
    pub fn sort(&self, rows: &mut [u64]) {
        self.sort_from(0, rows);
        rows.iter_mut().for_each(|entry| *entry = self.row(*entry) as u64);
    }

    fn sort_from(&self, level: usize, entries: &mut [u64]) {
        if let Some(part) = self.parts.get(level) {
            entries.iter_mut().for_each(|entry| *entry = part[self.row(*entry)]);
            entries.sort_unstable();
            let ties = entries.chunk_by_mut(|a, b| (a ^ b) >> self.row_bits == 0);
            ties.filter(|ties| ties.len() > 1).for_each(|ties| self.sort_from(level + 1, ties));
        } else if let Some(rest) = &self.rest {
            entries.sort_by_key(|entry| rest.row(self.row(*entry)));
        }
    }

    #[inline]
    fn row(&self, entry: u64) -> usize {
        (entry & !(u64::MAX << self.row_bits)) as usize
    }

    pub fn are_equal(&self, a: usize, b: usize) -> bool {
        self.parts.iter().all(|part| (part[a] ^ part[b]) >> self.row_bits == 0)
            && self.rest.as_ref().is_none_or(|rest| rest.row(a) == rest.row(b))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arrow::array::{Decimal128Array, Float32Array, Float64Array, Int64Array, StringArray};
    use std::sync::Arc;

    const ROWS: usize = 90;

    /// Repeats the values and a NULL.
    fn column<T: Copy, A: Array + FromIterator<Option<T>> + 'static>(values: &[T]) -> ArrayRef {
        let all: ArrayRef =
            Arc::new((0..=ROWS).map(|row| values.get(row % (values.len() + 1)).copied()).collect::<A>());
        all.slice(1, ROWS)
    }

    #[test]
    fn the_order_is_that_of_arrow() -> Result<()> {
        let long = "a".repeat(40);
        let columns = [
            column::<i64, Int64Array>(&[i64::MAX, 0, i64::MIN, -1]),
            column::<i64, Int64Array>(&[24, -8]),
            column::<i128, Decimal128Array>(&[1 << 70, -1, 5]),
            column::<f64, Float64Array>(&[f64::NAN, -1.5, 0.0, f64::NEG_INFINITY, 2.0, 1e-9]),
            column::<f32, Float32Array>(&[1.0, -1.0]),
            column::<&str, StringArray>(&["é", "a\0", "a", "", &long[..8], &long[..7], &long[..], &long[..39]]),
        ];
        for case in 0..6 * 6 * 4 {
            let options = SortOptions { descending: case & 1 == 1, nulls_first: case & 2 == 2 };
            let keys = [(columns[case / 4 % 6].clone(), options), (columns[case / 24].clone(), !options)];
            let fields =
                keys.iter().map(|(key, options)| SortField::new_with_options(key.data_type().clone(), *options));
            let encoded = RowConverter::new(fields.collect())?.convert_columns(&keys.clone().map(|(key, _)| key))?;
            let mut rows: Vec<u64> = (0..ROWS as u64).collect();
            let order = RowOrder::new(&keys, ROWS)?;
            let mut expected = rows.clone();
            order.sort(&mut rows);
            expected.sort_by_key(|row| encoded.row(*row as usize));
            assert_eq!(rows, expected, "{case}");
            assert!((0..ROWS).all(|row| order.are_equal(5, row) == (encoded.row(5) == encoded.row(row))), "{case}");
        }
        Ok(())
    }
}
