//! Accounts for the rows that a statement must hold in memory.

use crate::row_spool::RowSpool;
use atoll_model::memory::Reservation;
use atoll_model::{Error, ErrorKind, Result, Row, Value};
use atoll_sql::types::Datum;

/// Maximum size of the rows in a buffer that cannot spill.
const MAX_BUFFERED_BYTES: usize = 1 << 30;

/// Returns the rows of a spool, for a caller that needs all of them at once.
///
/// # Errors
/// 53200 if they do not fit in memory.
pub fn load_rows(rows: RowSpool) -> Result<Vec<Vec<Datum>>> {
    rows.try_into_vec().or_else(|rows| {
        let mut usage = Usage::default();
        let counted = |row: Result<Vec<Datum>>| -> Result<Vec<Datum>> {
            let row = row?;
            usage.add_bytes(row.iter().map(Datum::memory_size).sum())?;
            Ok(row)
        };
        rows.into_iter().map(counted).collect()
    })
}

/// The size of the rows in a buffer, which counts against the node's budget.
pub(crate) struct Usage {
    bytes: usize,
    limit: usize,
    memory: Reservation,
}

impl Default for Usage {
    fn default() -> Self {
        Usage::up_to(MAX_BUFFERED_BYTES)
    }
}

impl Usage {
    pub(crate) fn up_to(limit: usize) -> Self {
        Usage { bytes: 0, limit, memory: Reservation::default() }
    }

    pub(crate) fn add<'v>(&mut self, row: impl IntoIterator<Item = &'v Value>) -> Result<()> {
        self.add_bytes(row.into_iter().map(Value::size).sum())
    }

    pub(crate) fn add_bytes(&mut self, row_bytes: usize) -> Result<()> {
        self.bytes += size_of::<Row>() + row_bytes;
        if self.bytes > self.limit {
            let message = format!("the rows of the statement exceed the limit of {} MiB", self.limit >> 20);
            return Err(Error::new(ErrorKind::OutOfMemory, message).hint("Split the work into several statements."));
        }
        self.memory.try_resize(self.bytes)
    }
}
