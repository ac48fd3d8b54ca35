//! The change of one stored row, and the sizes in which changes are locked and written.

use atoll_model::leaderless::Rules;
use atoll_model::memory::BUDGET;
use atoll_model::{Row, Table, Value};
use atoll_ports::site::RowChange;
use atoll_sql::eval::RowId;
use std::cmp::Ordering;

/// Rows per write call, which bounds the size of a request to a site.
pub(crate) const CHUNK_ROWS: usize = 8192;

/// The factor by which an unread value counts less than its size. A write reads it only if a slot or a move needs it.
const UNREAD_DISCOUNT: usize = 16;

/// Returns the size of the rows in one lock call or write call. Each layer below makes a copy of them.
pub(crate) fn max_chunk_bytes() -> usize {
    (BUDGET.buffer_bytes() / 4).min(4 << 20)
}

/// A change of a stored row.
pub(crate) struct Change {
    pub(crate) id: RowId,
    /// The latest version of the row, once it is locked.
    pub(crate) old: Option<Row>,
    /// The new values by position, or `None` to delete the row.
    pub(crate) assigned: Option<Vec<(usize, Value)>>,
    /// True if locking the row has shown that it differs from the snapshot. It is missing if `old` is then `None`.
    pub(crate) is_stale: bool,
}

impl Change {
    pub(crate) fn new(id: RowId, old: Option<Row>, assigned: Option<Vec<(usize, Value)>>) -> Change {
        Change { id, old, assigned, is_stale: false }
    }

    fn old_bytes(&self) -> usize {
        let unread = |value: &Value| if let Value::Unread(unread) = value { unread.bytes as usize } else { 0 };
        self.old.iter().flatten().map(|value| value.size() + unread(value) / UNREAD_DISCOUNT).sum()
    }

    pub(super) fn assigned_bytes(&self) -> usize {
        self.assigned.iter().flatten().map(|(_, value)| value.size()).sum()
    }

    /// Returns the approximate size of the old and the new row.
    pub(crate) fn bytes(&self) -> usize {
        let old = self.old_bytes();
        if self.assigned.is_some() { old + old.max(self.assigned_bytes()) } else { old }
    }

    /// Returns the size of the change itself.
    pub(super) fn memory_size(&self) -> usize {
        size_of::<Change>() + self.id.len() + self.old_bytes() + self.assigned_bytes()
    }

    pub(super) fn has_unread_values(&self) -> bool {
        self.old.iter().flatten().any(Value::is_unread)
    }

    pub(crate) fn into_row_change(self, table: &Table) -> Option<RowChange> {
        let old = self.old?;
        let Some(assigned) = self.assigned else { return Some(RowChange::Delete(old)) };
        let mut new = old.clone();
        assigned.into_iter().for_each(|(position, value)| new[position] = value);
        normalize(table, &mut new);
        Some(RowChange::Update { old, new })
    }
}

/// Returns the order in which rows are locked.
pub(crate) fn compare_keys(a: &[Value], b: &[Value]) -> Ordering {
    a.iter().zip(b).filter_map(|(a, b)| a.compare(b)).fold(Ordering::Equal, Ordering::then)
}

pub(crate) fn row_bytes(row: &[Value]) -> usize {
    row.iter().map(Value::size).sum()
}

/// Converts a row of a leaderless table to the form in which it is stored.
pub(crate) fn normalize(table: &Table, row: &mut Row) {
    if let Some(rules) = Rules::of(table) {
        rules.normalise(row);
    }
}
