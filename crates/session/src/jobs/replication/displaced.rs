//! Holds the rows whose primary key another row still has. If the publisher's key is deferrable, its values can repeat
//! within a transaction, but Atoll stores rows under it.

use super::writer::tuple_bytes;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::publisher::{Field, Tuple};
use std::collections::HashMap;

/// Maximum size of the displaced rows of a table.
const MAX_BYTES: usize = 64 << 20;

/// Rows that wait for their keys to become free.
#[derive(Default)]
pub(super) struct DisplacedRows {
    by_key: HashMap<Tuple, Vec<Tuple>>,
    bytes: usize,
}

impl DisplacedRows {
    pub(super) fn add(&mut self, key: Tuple, row: Tuple) -> Result<()> {
        self.bytes += tuple_bytes(&row);
        if self.bytes > MAX_BYTES {
            return Err(Error::new(ErrorKind::ProgramLimit, "too many rows have the primary key of another row")
                .hint("If the publisher's key is deferrable, declare it DEFERRABLE INITIALLY DEFERRED here."));
        }
        self.by_key.entry(key).or_default().push(row);
        Ok(())
    }

    /// Removes and returns the first row with a key that satisfies a condition.
    pub(super) fn take(&mut self, key: &[Field], condition: impl Fn(&Tuple) -> bool) -> Option<Tuple> {
        let rows = self.by_key.get_mut(key)?;
        let position = rows.iter().position(condition)?;
        let row = rows.remove(position);
        if rows.is_empty() {
            self.by_key.remove(key);
        }
        self.bytes -= tuple_bytes(&row);
        Some(row)
    }

    pub(super) fn into_rows(self) -> Vec<Tuple> {
        self.by_key.into_values().flatten().collect()
    }
}
