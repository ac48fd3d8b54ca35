//! Numbers the distinct keys of an aggregate.
//!
//! DataFusion's table holds the keys. While there are few groups with short keys, a cache in front of it finds most
//! rows by their key packed into one integer, without hashing or comparing strings.
//!
//! Invariant: different keys have different packed forms.

use super::batches;
use datafusion::arrow::array::{Array, ArrayRef, AsArray, StringArray, UInt32Array};
use datafusion::arrow::compute::take_arrays;
use datafusion::arrow::datatypes::{DataType, Date32Type, Int32Type, SchemaRef};
use datafusion::common::Result;
use datafusion::logical_expr::EmitTo;
use datafusion::physical_plan::aggregates::group_values::{GroupValues, new_group_values};
use datafusion::physical_plan::aggregates::order::GroupOrdering;

const CACHE_BITS: u32 = 12;
const MAX_CACHED_GROUPS: usize = 1 << (CACHE_BITS - 2);
const NO_GROUP: usize = usize::MAX;

pub(super) struct Groups {
    table: Box<dyn GroupValues>,
    /// Packed keys and their groups, at a position that depends on the key.
    cache: Vec<(u64, usize)>,
    has_short_keys: bool,
}

impl Groups {
    pub fn new(keys: SchemaRef) -> Result<Self> {
        Ok(Groups { table: new_group_values(keys, &GroupOrdering::None)?, cache: Vec::new(), has_short_keys: true })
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
            match pack(keys) {
                Some(packed) => return self.through_cache(keys, &packed),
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

    fn through_cache(&mut self, keys: &[ArrayRef], packed: &[u64]) -> Result<Vec<usize>> {
        self.cache.resize(1 << CACHE_BITS, (0, NO_GROUP));
        let cache = &self.cache[..1 << CACHE_BITS];
        let cached = |key: &u64| {
            let (own, group) = cache[batches::scatter(*key, CACHE_BITS)];
            if own == *key { group } else { NO_GROUP }
        };
        let mut groups: Vec<usize> = packed.iter().map(cached).collect();
        if groups.contains(&NO_GROUP) {
            let missing = (0..groups.len() as u32).filter(|row| groups[*row as usize] == NO_GROUP);
            let missing = UInt32Array::from(missing.collect::<Vec<_>>());
            for (row, group) in missing.values().iter().zip(self.through_table(&take_arrays(keys, &missing, None)?)?) {
                let key = packed[*row as usize];
                groups[*row as usize] = group;
                self.cache[batches::scatter(key, CACHE_BITS)] = (key, group);
            }
        }
        Ok(groups)
    }
}

/// Gives each column an equal number of the bytes of an integer. Returns `None` if a value is NULL or does not fit.
fn pack(keys: &[ArrayRef]) -> Option<Vec<u64>> {
    let (mut packed, width) = (vec![0; keys[0].len()], size_of::<u64>() / keys.len());
    for (column, key) in keys.iter().enumerate() {
        let shift = (column * width * 8) as u32;
        let integers = match key.data_type() {
            _ if key.null_count() > 0 => return None,
            DataType::Utf8 if width >= 2 => {
                pack_text(key.as_string(), width, shift, &mut packed)?;
                continue;
            }
            DataType::Int32 if width >= 4 => key.as_primitive::<Int32Type>().values(),
            DataType::Date32 if width >= 4 => key.as_primitive::<Date32Type>().values(),
            _ => return None,
        };
        packed.iter_mut().zip(integers.iter()).for_each(|(key, value)| *key |= u64::from(*value as u32) << shift);
    }
    Some(packed)
}

/// Packs each string as its bytes, with a 1 above them that marks the length.
fn pack_text(texts: &StringArray, width: usize, shift: u32, packed: &mut [u64]) -> Option<()> {
    let bytes = texts.value_data();
    for (key, ends) in packed.iter_mut().zip(texts.value_offsets().windows(2)) {
        let (start, length) = (ends[0] as usize, ends[1].wrapping_sub(ends[0]) as usize);
        if length >= width {
            return None;
        }
        let word = match bytes[start..].first_chunk() {
            Some(word) => u64::from_le_bytes(*word),
            None => bytes[start..].iter().rev().fold(0, |word, byte| (word << 8) | u64::from(*byte)),
        };
        let mark = 1_u64.wrapping_shl((length as u32) << 3);
        *key |= ((word & mark.wrapping_sub(1)) | mark).wrapping_shl(shift);
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;
    use std::sync::Arc;

    #[test]
    fn packed_keys_are_equal_only_for_equal_keys() {
        let texts = ["", "a", "\u{1}", "a\u{1}", "ab", "abc", "é"];
        let column = |step: usize| -> ArrayRef {
            Arc::new(StringArray::from_iter_values((0..98).map(|row| texts[row / step % 7])))
        };
        let packed = pack(&[column(1), column(7)]).expect("three bytes should fit");
        assert_eq!(packed[..49], packed[49..]);
        assert_eq!(packed.iter().collect::<HashSet<_>>().len(), 49);
        assert_eq!(pack(&[column(1), column(7), column(1)]), None);
    }
}
