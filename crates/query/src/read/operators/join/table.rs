//! The hash table of a join.
//!
//! Integer keys from a narrow range are found through a bitmap with ranks, which is small and keeps neighboring keys
//! together. Other keys are found by linear probing.
//!
//! Invariant: a chain holds exactly the rows with one key, in their order. A row whose key equals nothing is in none.

use super::spec::Spec;
use crate::read::operators::batches;
use crate::read::operators::pool::Budget;
use arrow::array::{Array, ArrayRef, AsArray, DynComparator, RecordBatch, make_comparator};
use arrow::buffer::NullBuffer;
use arrow::compute::SortOptions;
use arrow::datatypes::{DataType, Date32Type, Int16Type, Int32Type, Int64Type};
use atoll_ports::scheduler;
use datafusion_common::{Result, internal_err};

/// The end of a chain.
pub(super) const NO_ROW: u32 = u32::MAX;
/// The memory that the table needs for a row, besides its values.
pub(super) const ROW_OVERHEAD: usize = 32;
/// Keys are dense if their range has at most this many values for each row.
const DENSE_VALUES_PER_ROW: u64 = 64;
/// Differs from the seeds that have divided the rows into partitions and buckets.
const SEED: u64 = u64::MAX;
/// The number of rows that count as one [step](scheduler::step), because each takes only nanoseconds.
const ROWS_PER_STEP: usize = 32;

pub(super) struct Table {
    pub rows: RecordBatch,
    pub keys: Vec<ArrayRef>,
    /// The position of the first row in the whole build side.
    pub offset: usize,
    /// The average size of a row.
    pub row_bytes: usize,
    /// The next row in the chain of each row. Empty if all keys are different.
    pub next: Vec<u32>,
    /// The first row of the chain in each slot.
    heads: Vec<u32>,
    slots: Slots,
    _memory: Budget,
}

enum Slots {
    Dense(RankedBitmap),
    /// The number of bits in a slot's position, and the code of each row.
    Hashed(u32, Vec<i64>),
}

impl Table {
    pub fn new(spec: &Spec, rows: RecordBatch, offset: usize, memory: Budget) -> Result<Table> {
        let keys = batches::keys(&spec.build_keys, &rows)?;
        let count = rows.num_rows();
        let codes = Codes::new(spec, &keys, &keys, count)?;
        let members = (0..count).rev().filter(|row| codes.nulls.as_ref().is_none_or(|nulls| nulls.is_valid(*row)));
        let members = members.inspect(|row| {
            if row.is_multiple_of(ROWS_PER_STEP) {
                scheduler::step();
            }
        });
        let mut next = vec![NO_ROW; count];
        let bitmap = codes.comparators.is_empty().then(|| RankedBitmap::new(&codes.values)).flatten();
        let (heads, slots) = if let Some(bitmap) = bitmap {
            let mut heads = vec![NO_ROW; count + 1];
            for row in members {
                next[row] = std::mem::replace(&mut heads[bitmap.slot(codes.values[row])], row as u32);
            }
            (heads, Slots::Dense(bitmap))
        } else {
            let bits = (2 * count).next_power_of_two().ilog2().max(10);
            let mut heads = vec![NO_ROW; 1 << bits];
            for row in members {
                let slot = codes.slot(row, &heads, bits, &codes.values);
                next[row] = std::mem::replace(&mut heads[slot], row as u32);
            }
            (heads, Slots::Hashed(bits, codes.values))
        };
        if next.iter().all(|row| *row == NO_ROW) {
            next = Vec::new();
        }
        let row_bytes = batches::bytes(&rows) / count.max(1);
        Ok(Table { rows, keys, offset, row_bytes, next, heads, slots, _memory: memory })
    }

    /// Returns the first row of the chain for each of `count` probe rows.
    pub fn find(&self, spec: &Spec, keys: &[ArrayRef], count: usize) -> Result<Vec<u32>> {
        let codes = Codes::new(spec, keys, &self.keys, count)?;
        let heads = self.heads.as_slice();
        let mut found: Vec<u32> = match &self.slots {
            Slots::Dense(bitmap) => codes.values.iter().map(|code| heads[bitmap.slot(*code)]).collect(),
            Slots::Hashed(bits, own) => (0..count).map(|row| heads[codes.slot(row, heads, *bits, own)]).collect(),
        };
        if let Some(nulls) = &codes.nulls {
            (!nulls.inner()).set_indices().for_each(|row| found[row] = NO_ROW);
        }
        Ok(found)
    }

    #[inline]
    pub fn after(&self, row: u32) -> u32 {
        self.next.get(row as usize).copied().unwrap_or(NO_ROW)
    }
}

/// The keys of some rows, each as one integer.
struct Codes {
    values: Vec<i64>,
    /// If the codes are hashes, these compare each key column with that of the table.
    comparators: Vec<DynComparator>,
    /// The rows that match nothing.
    nulls: Option<NullBuffer>,
}

impl Codes {
    fn new(spec: &Spec, keys: &[ArrayRef], table_keys: &[ArrayRef], count: usize) -> Result<Codes> {
        if keys.iter().zip(table_keys).any(|(a, b)| !a.data_type().equals_datatype(b.data_type())) {
            return internal_err!("the keys of a join have different types");
        }
        let nullable = keys.iter().filter(|_| !spec.nulls_are_equal);
        let nulls =
            nullable.fold(None, |all, key| NullBuffer::union(Option::as_ref(&all), key.logical_nulls().as_ref()));
        let exact = match keys {
            [] => Some(vec![0; count]),
            _ if spec.nulls_are_equal => None,
            [only] => integers(only),
            [high, low] if keys.iter().all(|key| *key.data_type() != DataType::Int64) => {
                let pair = |(high, low): (i64, i64)| (high << 32) | i64::from(low as u32);
                integers(high).zip(integers(low)).map(|(high, low)| high.into_iter().zip(low).map(pair).collect())
            }
            _ => None,
        };
        if let Some(values) = exact {
            return Ok(Codes { values, comparators: Vec::new(), nulls });
        }
        let values = batches::hashes(keys, count, SEED)?.into_iter().map(u64::cast_signed).collect();
        let comparators = keys.iter().zip(table_keys).map(|(a, b)| make_comparator(a, b, SortOptions::default()));
        Ok(Codes { values, comparators: comparators.collect::<Result<_, _>>()?, nulls })
    }

    /// Returns the slot that has the key of a row, or else the free slot for it.
    #[inline]
    fn slot(&self, row: usize, heads: &[u32], bits: u32, table_codes: &[i64]) -> usize {
        let code = self.values[row];
        let mut slot = batches::scatter(code.cast_unsigned(), bits);
        loop {
            let head = heads[slot] as usize;
            let Some(other) = table_codes.get(head) else { return slot };
            if *other == code && self.comparators.iter().all(|compare| compare(row, head).is_eq()) {
                return slot;
            }
            slot = (slot + 1) & (heads.len() - 1);
        }
    }
}

/// Returns the values of integers or dates. They are arbitrary for NULL.
pub(super) fn integers(array: &ArrayRef) -> Option<Vec<i64>> {
    let widen = |values: &[i32]| values.iter().copied().map(i64::from).collect();
    Some(match array.data_type() {
        DataType::Int64 => array.as_primitive::<Int64Type>().values().to_vec(),
        DataType::Int32 => widen(array.as_primitive::<Int32Type>().values()),
        DataType::Date32 => widen(array.as_primitive::<Date32Type>().values()),
        DataType::Int16 => array.as_primitive::<Int16Type>().values().iter().copied().map(i64::from).collect(),
        _ => return None,
    })
}

/// A set of integers that numbers its members from 1.
struct RankedBitmap {
    min: i64,
    /// For each 32 values, their bits and the number of the first member.
    words: Vec<(u32, u32)>,
}

impl RankedBitmap {
    /// Returns `None` unless the values are dense.
    fn new(values: &[i64]) -> Option<Self> {
        let min = values.iter().copied().min()?;
        let max = values.iter().copied().max()?;
        if max.abs_diff(min) > (values.len() as u64 + 1024) * DENSE_VALUES_PER_ROW {
            return None;
        }
        let mut words = vec![(0_u32, 0); max.abs_diff(min) as usize / 32 + 1];
        for offset in values.iter().map(|value| value.wrapping_sub(min) as usize) {
            words[offset / 32].0 |= 1 << (offset % 32);
        }
        let mut next = 1;
        for (bits, first) in &mut words {
            *first = next;
            next += bits.count_ones();
        }
        Some(RankedBitmap { min, words })
    }

    /// Returns the number of a member, and 0 for any other value.
    #[inline]
    fn slot(&self, value: i64) -> usize {
        let offset = value.wrapping_sub(self.min) as usize;
        let (bits, first) = self.words.get(offset / 32).copied().unwrap_or((0, 0));
        let rank = (bits & !(u32::MAX << (offset % 32))).count_ones();
        (first.wrapping_add(rank) & ((bits >> (offset % 32)) & 1).wrapping_neg()) as usize
    }
}
