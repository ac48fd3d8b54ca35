//! The rows of a system table while they are generated.

use atoll_sql::algebra::Column;
use atoll_sql::catalog::TypeId;
use atoll_sql::types::Datum;

/// The rows of a table, which are filled column by column.
pub(super) struct Rows<'a> {
    columns: &'a [Column],
    is_read: Vec<bool>,
    complete: Vec<Vec<Datum>>,
    row: Vec<Datum>,
    column: usize,
}

impl<'a> Rows<'a> {
    pub fn new(columns: &'a [Column], read: &[usize]) -> Self {
        let is_read = (0..columns.len()).map(|index| read.contains(&index)).collect();
        Rows { columns, is_read, complete: vec![], row: vec![Datum::Null; columns.len()], column: 0 }
    }

    pub fn is_read(&self) -> bool {
        self.is_read[self.column]
    }

    pub fn set(&mut self, value: impl Cell) {
        self.row[self.column] = value.datum(self.columns[self.column].ty.id);
    }

    pub fn advance(&mut self) {
        self.column = (self.column + 1) % self.columns.len();
        if self.column == 0 {
            self.complete.push(std::mem::replace(&mut self.row, vec![Datum::Null; self.columns.len()]));
        }
    }

    pub fn finish(self) -> Vec<Vec<Datum>> {
        self.complete
    }
}

/// A Rust value that adapts to the type of its column.
pub(super) trait Cell {
    fn datum(self, ty: TypeId) -> Datum;
}
