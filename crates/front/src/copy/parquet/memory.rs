//! Divides one reservation among the footer and the columns of a file.
//!
//! A reservation ignores small amounts, which would add up if each of thousands of columns had its own.

use atoll_model::Result;
use atoll_model::memory::Reservation;
use parking_lot::Mutex;
use std::sync::Arc;

/// More than any budget, and small enough that sums of shares cannot overflow.
const MAX_SHARE_BYTES: usize = 1 << 46;

#[derive(Default)]
struct Total {
    bytes: usize,
    reservation: Reservation,
}

/// A part of a file's reservation. Dropping it releases that part.
#[derive(Default)]
pub(super) struct MemoryShare {
    total: Arc<Mutex<Total>>,
    bytes: usize,
}

impl MemoryShare {
    /// Returns an empty share of the same reservation.
    pub(super) fn sibling(&self) -> MemoryShare {
        MemoryShare { total: self.total.clone(), bytes: 0 }
    }

    /// Sets the size. Fails with 53200 if the budget is exhausted.
    pub(super) fn resize(&mut self, bytes: usize) -> Result<()> {
        let bytes = bytes.min(MAX_SHARE_BYTES);
        let mut total = self.total.lock();
        let sum = total.bytes - self.bytes + bytes;
        total.reservation.try_resize(sum)?;
        total.bytes = sum;
        self.bytes = bytes;
        Ok(())
    }

    pub(super) fn grow(&mut self, bytes: usize) -> Result<()> {
        self.resize(self.bytes.saturating_add(bytes))
    }

    pub(super) fn grow_to(&mut self, bytes: usize) -> Result<()> {
        self.resize(self.bytes.max(bytes))
    }
}

impl Drop for MemoryShare {
    fn drop(&mut self) {
        // Shrinking cannot fail.
        let _ = self.resize(0);
    }
}
