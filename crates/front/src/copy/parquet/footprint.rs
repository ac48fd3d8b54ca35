//! Predicts the memory that the library needs to decode one column, from the pages that it is about to get.
//!
//! The library decodes batches with a fixed number of rows. It holds the column's dictionary, the values of the batch,
//! and the pages that they come from. Lists and prefix compression make their sizes independent of those of the pages.
//!
//! Invariant: the prediction depends on the content of the pages, and not on the counts in the footer.

use super::encodings::{longest_plain_value, split_page, take_delta_lengths};
use super::memory::MemoryShare;
use super::source::damaged;
use super::values::check_length;
use atoll_model::{Error, Result};
use parquet::basic::{ConvertedType, Encoding, Type as PhysicalType};
use parquet::column::page::Page;
use parquet::schema::types::{ColumnDescPtr, ColumnDescriptor};

/// The size of a decoded value, without the contents of a long one.
const VALUE_BYTES: usize = 16;
/// The size of a value's levels, and that of its offset in each enclosing list.
const LEVEL_BYTES: usize = 8;
/// The size of the lengths that are decoded in advance for each value of a page with a delta encoding.
const LENGTH_BYTES: usize = 8;
const MAX_DECIMAL_BYTES: usize = 32;
/// The least text of an element of a list: a digit and a comma.
const MIN_ELEMENT_CHARS: usize = 2;

/// Returns the memory that each value of a leaf takes in a batch, even if it is NULL.
pub(super) fn value_bytes(leaf: &ColumnDescriptor) -> usize {
    let is_fixed = leaf.physical_type() == PhysicalType::FIXED_LEN_BYTE_ARRAY;
    let width = if is_fixed { leaf.type_length().unsigned_abs() as usize } else { 0 };
    // A buffer is copied when it grows, and when its type is converted.
    2 * width.max(VALUE_BYTES) + LEVEL_BYTES * (1 + usize::from(leaf.max_rep_level().unsigned_abs()))
}

pub(super) struct Footprint {
    leaf: ColumnDescPtr,
    batches: BatchCounter,
    dictionary_bytes: Option<usize>,
    /// The size of the pages that have values of the current batch.
    page_bytes: usize,
}

impl Footprint {
    pub(super) fn new(leaf: ColumnDescPtr, batch_rows: usize) -> Self {
        let batches = BatchCounter { batch_rows, ..BatchCounter::default() };
        Footprint { leaf, batches, dictionary_bytes: None, page_bytes: 0 }
    }

    /// Sets `memory` to what the library needs until it asks for the page after this one.
    pub(super) fn reserve(&mut self, page: &Page, memory: &mut MemoryShare) -> Result<()> {
        // This also bounds the time for measuring the lengths.
        memory.grow(length_bytes(page))?;
        let bytes = if page.is_dictionary_page() { self.add_dictionary(page)? } else { self.add_data(page)? };
        memory.resize(bytes)
    }

    fn add_dictionary(&mut self, page: &Page) -> Result<usize> {
        let entries = page.num_values() as usize;
        let content = page.buffer();
        if self.dictionary_bytes.is_some() || self.page_bytes > 0 {
            return Err(self.invalid("a dictionary after its first page"));
        }
        if entries > 8 * content.len() {
            return Err(self.invalid("a dictionary with fewer entries than it declares"));
        }
        // Decimals are copied for each row, whereas other byte arrays refer to the dictionary.
        let is_copied = self.leaf.physical_type() == PhysicalType::BYTE_ARRAY
            && self.leaf.converted_type() == ConvertedType::DECIMAL;
        if is_copied && longest_plain_value(content, entries).is_none_or(|longest| longest > MAX_DECIMAL_BYTES) {
            return Err(self.invalid("an invalid decimal"));
        }
        Ok(*self.dictionary_bytes.insert(content.len() + entries * VALUE_BYTES))
    }

    fn add_data(&mut self, page: &Page) -> Result<usize> {
        let (repetitions, encoded) = split_page(page, &self.leaf).ok_or_else(|| self.invalid("a truncated page"))?;
        self.batches.start_page();
        let counted = repetitions.for_each_run(|level, length| self.batches.add(level == 0, length));
        counted.ok_or_else(|| self.invalid("invalid repetition levels"))?;
        check_length(self.batches.longest_row.saturating_mul(MIN_ELEMENT_CHARS))?;

        let batch_values = self.batches.largest_batch;
        let expansion = expansion(page, encoded, batch_values).ok_or_else(|| self.invalid("invalid value lengths"))?;
        let own_bytes = expansion.saturating_add(page.buffer().len() + length_bytes(page));
        let held_bytes = self.page_bytes.saturating_add(own_bytes);
        self.page_bytes = if self.batches.has_new_batch { own_bytes } else { held_bytes };
        let decoded_bytes = batch_values.saturating_mul(value_bytes(&self.leaf));
        Ok(decoded_bytes.saturating_add(held_bytes).saturating_add(self.dictionary_bytes.unwrap_or_default()))
    }

    fn invalid(&self, problem: &str) -> Error {
        damaged(format!("column {} has {problem}", self.leaf.path()))
    }
}

fn length_bytes(page: &Page) -> usize {
    let has_lengths = matches!(page.encoding(), Encoding::DELTA_LENGTH_BYTE_ARRAY | Encoding::DELTA_BYTE_ARRAY);
    if has_lengths { page.num_values() as usize * LENGTH_BYTES } else { 0 }
}

/// Returns the memory for the strings that a batch builds from a page, whose values are `encoded`. Also checks that a
/// delta encoding has no more lengths than the page has values.
fn expansion(page: &Page, mut encoded: &[u8], batch_values: usize) -> Option<usize> {
    let count = page.num_values() as usize;
    match page.encoding() {
        Encoding::DELTA_LENGTH_BYTE_ARRAY => take_delta_lengths(&mut encoded, count).map(|_| 0),
        Encoding::DELTA_BYTE_ARRAY => {
            let prefixes = take_delta_lengths(&mut encoded, count)?;
            let suffixes = take_delta_lengths(&mut encoded, count)?;
            let longest_batch = batch_values.saturating_mul(prefixes.longest + suffixes.longest);
            let text_bytes = longest_batch.min(prefixes.sum + suffixes.sum);
            // The buffer for the text grows by doubling.
            Some(text_bytes.saturating_mul(2))
        }
        _ => Some(0),
    }
}

/// Follows the division of a column's values into rows and batches.
#[derive(Default)]
struct BatchCounter {
    batch_rows: usize,
    /// The number of rows that can still start in the current batch.
    room: usize,
    batch_values: usize,
    row_values: usize,
    longest_row: usize,
    /// The greatest number of values in a batch that has values of the current page.
    largest_batch: usize,
    /// True if a batch starts in the current page.
    has_new_batch: bool,
}

impl BatchCounter {
    fn start_page(&mut self) {
        // The library allocates at least one value for each row.
        self.largest_batch = self.batch_values.max(self.batch_rows);
        self.has_new_batch = false;
    }

    /// Counts values, which either all start a row or all continue one.
    fn add(&mut self, starts_rows: bool, count: usize) {
        if starts_rows {
            self.start_rows(count);
        } else if count > 0 {
            // The first value of a column starts a row, whatever its level is.
            let first = usize::from(self.row_values == 0);
            self.start_rows(first);
            self.batch_values += count - first;
            self.row_values += count - first;
            self.longest_row = self.longest_row.max(self.row_values);
        }
        self.largest_batch = self.largest_batch.max(self.batch_values);
    }

    fn start_rows(&mut self, count: usize) {
        if count == 0 {
            return;
        }
        self.row_values = 1;
        if count <= self.room {
            self.room -= count;
            self.batch_values += count;
            return;
        }
        self.largest_batch = self.largest_batch.max(self.batch_values + self.room);
        self.batch_values = (count - self.room - 1) % self.batch_rows + 1;
        self.room = self.batch_rows - self.batch_values;
        self.has_new_batch = true;
    }
}

#[cfg(test)]
mod tests {
    use super::BatchCounter;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn counts_the_values_of_the_largest_batch(
            batch_rows in 1_usize..6,
            runs in prop::collection::vec((any::<bool>(), 0_usize..12), 0..12),
        ) {
            let mut counter = BatchCounter { batch_rows, ..BatchCounter::default() };
            let mut rows: Vec<usize> = Vec::new();
            counter.start_page();
            for (starts_rows, count) in runs {
                counter.add(starts_rows, count);
                for _ in 0..count {
                    match rows.last_mut().filter(|_| !starts_rows) {
                        Some(values) => *values += 1,
                        None => rows.push(1),
                    }
                }
            }
            let largest = rows.chunks(batch_rows).map(|batch| batch.iter().sum()).fold(batch_rows, usize::max);
            prop_assert_eq!(counter.largest_batch, largest);
        }
    }
}
