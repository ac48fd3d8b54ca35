//! Sets of columns that fit in one word.

use serde::{Deserialize, Serialize};

/// The bit that stands for this column and all later ones.
const LAST_BIT: usize = 63;

/// A set of column numbers. If it has any number from 63 on, it has them all. The encoding is part of the wire format.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ColumnMask(u64);

impl ColumnMask {
    /// Every column.
    pub const ALL: ColumnMask = ColumnMask(u64::MAX);

    /// No column.
    pub const NONE: ColumnMask = ColumnMask(0);

    /// Returns the smallest set that has these columns.
    pub fn of(columns: impl IntoIterator<Item = usize>) -> Self {
        ColumnMask(columns.into_iter().fold(0, |bits, column| bits | (1 << column.min(LAST_BIT))))
    }

    /// Returns true if the set has a column.
    #[inline]
    pub fn contains(self, column: usize) -> bool {
        (self.0 >> column.min(LAST_BIT)) & 1 == 1
    }
}
