//! The rows of a system table during one statement.
//!
//! Clients read the catalogs with correlated subqueries, which scan a table once for each outer row. Such scans find
//! their rows through hash indexes that are built on demand.
//!
//! Invariant: a scan returns every row that satisfies its restrictions, in the order in which they were generated.

use atoll_model::Result;
use atoll_sql::eval::{Restriction, RowId, StoredRow};
use atoll_sql::types::Datum;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::collections::hash_map::Entry;

/// The positions of the rows, by the comparison key of one column.
type Index = HashMap<Vec<u8>, Vec<usize>>;

/// Generated rows that can be scanned repeatedly.
pub struct SystemRows {
    rows: Vec<Vec<Datum>>,
    /// The indexes by column.
    indexes: Mutex<HashMap<usize, Index>>,
}

impl SystemRows {
    /// Wraps rows that have a value for every column.
    pub fn new(rows: Vec<Vec<Datum>>) -> Self {
        SystemRows { rows, indexes: Mutex::default() }
    }

    /// Returns the given columns of the rows that satisfy the most selective equality among the restrictions.
    ///
    /// # Errors
    /// Those of computing a comparison key.
    pub fn select(&self, columns: &[usize], restrictions: &[(usize, Restriction)]) -> Result<Vec<StoredRow>> {
        let mut candidates = Vec::new();
        for (column, restriction) in restrictions {
            if let Restriction::OneOf(values) = restriction {
                candidates.push(self.positions(*column, values)?);
            }
        }
        let positions = candidates.into_iter().min_by_key(Vec::len).unwrap_or_else(|| (0..self.rows.len()).collect());
        let row = |position: usize| StoredRow {
            id: Some(RowId::from(position.to_be_bytes())),
            values: columns.iter().map(|column| self.rows[position][*column].clone()).collect(),
        };
        Ok(positions.into_iter().map(row).collect())
    }

    fn positions(&self, column: usize, values: &[Datum]) -> Result<Vec<usize>> {
        let mut indexes = self.indexes.lock();
        let index = match indexes.entry(column) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(self.build_index(column)?),
        };
        let mut keys = values.iter().map(key).collect::<Result<Vec<_>>>()?;
        keys.sort_unstable();
        keys.dedup();
        let mut positions: Vec<usize> = keys.iter().filter_map(|key| index.get(key)).flatten().copied().collect();
        positions.sort_unstable();
        Ok(positions)
    }

    fn build_index(&self, column: usize) -> Result<Index> {
        let mut index = Index::new();
        for (position, row) in self.rows.iter().enumerate().filter(|(_, row)| !row[column].is_null()) {
            index.entry(key(&row[column])?).or_default().push(position);
        }
        Ok(index)
    }
}

fn key(value: &Datum) -> Result<Vec<u8>> {
    let mut key = Vec::new();
    value.append_key(&mut key)?;
    Ok(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lookup_returns_each_matching_row_once_and_in_order() {
        let rows = [(Some(2_i16), "a"), (None, "b"), (Some(1), "c"), (Some(2), "d"), (Some(3), "e")];
        let rows = SystemRows::new(rows.map(|(number, name)| vec![number.into(), name.into()]).into());
        let restriction = Restriction::OneOf([1, 2, 1, 9].map(Datum::Int8).into());
        let found = rows.select(&[1], &[(0, restriction)]).expect("integers have keys");
        let names: Vec<Datum> = found.into_iter().flat_map(|row| row.values).collect();
        assert_eq!(names, ["a", "c", "d"].map(Datum::from));
    }
}
