//! Identifies the columns of a plan.

/// Identifies a column of an intermediate result within one statement.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ColumnId(pub u32);

impl ColumnId {
    /// Returns the column's index in `Plan::column_types`.
    pub fn index(self) -> usize {
        self.0 as usize
    }
}
