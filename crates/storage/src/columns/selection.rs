//! The rows of a block that have passed a scan's filters so far, and the loops over them.
//!
//! Invariant: row numbers ascend and are below the block's row count, which is the length of every source.

use arrow_buffer::BooleanBuffer;
use std::ops::Range;

/// A set of row numbers within a block.
pub(super) enum Selection {
    Range(Range<usize>),
    List(Vec<u16>),
}

impl Selection {
    pub(super) fn len(&self) -> usize {
        match self {
            Selection::Range(rows) => rows.len(),
            Selection::List(rows) => rows.len(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the number of selected rows before `row`.
    pub(super) fn rank(&self, row: usize) -> usize {
        match self {
            Selection::Range(rows) => row.saturating_sub(rows.start).min(rows.len()),
            Selection::List(rows) => rows.partition_point(|selected| usize::from(*selected) < row),
        }
    }

    pub(super) fn to_vec(&self) -> Vec<u16> {
        match self {
            Selection::Range(rows) => (rows.start as u16..rows.end as u16).collect(),
            Selection::List(rows) => rows.clone(),
        }
    }

    /// Converts the selected items of `source`.
    #[inline]
    pub(super) fn gather<S: Copy, T>(&self, source: &[S], convert: impl Fn(S) -> T) -> Vec<T> {
        match self {
            Selection::Range(rows) => source[rows.clone()].iter().map(move |item| convert(*item)).collect(),
            Selection::List(rows) => rows.iter().map(move |row| convert(source[usize::from(*row)])).collect(),
        }
    }

    pub(super) fn gather_bits(&self, source: &BooleanBuffer) -> BooleanBuffer {
        match self {
            Selection::Range(rows) => source.slice(rows.start, rows.len()),
            Selection::List(rows) => BooleanBuffer::collect_bool(rows.len(), |at| source.value(usize::from(rows[at]))),
        }
    }

    /// Keeps the rows that pass `test`. The loops do not branch on the outcome, which is unpredictable.
    #[inline]
    pub(super) fn retain(&mut self, test: impl Fn(usize) -> bool) {
        let mut kept = 0usize;
        match self {
            Selection::Range(range) => {
                let mut rows = vec![0u16; range.len()];
                for row in range.clone() {
                    rows[kept] = row as u16;
                    kept = kept.wrapping_add(usize::from(test(row)));
                }
                if kept < rows.len() {
                    rows.truncate(kept);
                    *self = Selection::List(rows);
                }
            }
            Selection::List(list) => {
                let rows = list.as_mut_slice();
                for at in 0..rows.len() {
                    let row = rows[at];
                    rows[kept] = row;
                    kept = kept.wrapping_add(usize::from(test(usize::from(row))));
                }
                list.truncate(kept);
            }
        }
    }

    /// Keeps the rows whose bit is set. `mask` has one bit for each selected row.
    pub(super) fn retain_masked(&mut self, mask: &BooleanBuffer) {
        let count = mask.count_set_bits();
        if count == self.len() {
            return;
        }
        let mut kept = Vec::with_capacity(count);
        match &*self {
            Selection::Range(rows) => kept.extend(mask.set_indices().map(|at| (rows.start + at) as u16)),
            Selection::List(rows) => kept.extend(mask.set_indices().map(|at| rows[at])),
        }
        *self = Selection::List(kept);
    }

    /// Removes the rows in `removed`, which must ascend.
    pub(super) fn remove(&mut self, removed: impl Iterator<Item = usize>) {
        let rows = self.to_vec();
        let mut rest = rows.as_slice();
        let mut kept = Vec::with_capacity(rows.len());
        for row in removed {
            let (before, after) = rest.split_at(rest.partition_point(|selected| usize::from(*selected) < row));
            kept.extend_from_slice(before);
            rest = after.strip_prefix(&[row as u16]).unwrap_or(after);
        }
        kept.extend_from_slice(rest);
        *self = Selection::List(kept);
    }
}
