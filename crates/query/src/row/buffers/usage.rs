//! Accounts for the rows that a statement holds in memory.

use atoll_model::memory::Reservation;
use atoll_model::{Error, ErrorKind, Result, Row, Value};

/// Maximum size of the changes, or of the result, that a statement holds in memory.
pub(crate) const MAX_BUFFERED_BYTES: usize = 1 << 30;

/// The size of the rows in a buffer, which counts against the node's budget.
#[derive(Clone)]
pub(crate) struct Usage {
    pub(crate) bytes: usize,
    limit: usize,
    pub(crate) memory: Reservation,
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
