//! Decides when a buffer has used its share of memory.

use super::space::SpillSpace;
use crate::scheduler;
use atoll_model::memory::{BUDGET, Reservation};
use atoll_model::probes;

/// The size that a buffer may have under any setting.
const MIN_BUFFER_BYTES: usize = 32 << 10;
/// The size that a buffer has at most.
const MAX_BUFFER_BYTES: usize = 32 << 20;
/// The number of full buffers that fit into the memory of a role. One statement can have several.
const BUFFERS_PER_ROLE: usize = 16;

/// The size of a buffer, which counts against the budgets of the node and of the role.
#[derive(Clone, Default)]
pub struct Allowance {
    bytes: usize,
    /// 0 until the buffer has exceeded [`MIN_BUFFER_BYTES`].
    limit: usize,
    memory: Reservation,
}

impl Allowance {
    /// Returns the size at which a buffer is full, if there is no shortage of memory.
    pub fn limit(space: &dyn SpillSpace) -> usize {
        let of_role = scheduler::current_account().map_or(usize::MAX, |account| account.memory.limit());
        space.max_buffer_bytes().min(of_role / BUFFERS_PER_ROLE).max(MIN_BUFFER_BYTES).min(usual_limit())
    }

    /// Counts bytes. Returns false if the buffer is now full, and must not grow any further.
    #[inline]
    #[must_use]
    pub fn add(&mut self, bytes: usize, space: &dyn SpillSpace) -> bool {
        self.bytes += bytes;
        self.bytes <= MIN_BUFFER_BYTES.min(usual_limit()) || self.reserve(space)
    }

    fn reserve(&mut self, space: &dyn SpillSpace) -> bool {
        if self.limit == 0 {
            self.limit = Allowance::limit(space);
        }
        let fits = self.bytes <= self.limit && self.memory.try_resize(self.bytes).is_ok();
        if !fits {
            // The work continues, so others must not expect its memory.
            self.memory.reset(self.memory.bytes());
        }
        fits
    }

    /// Releases bytes that [`Allowance::add`] has counted.
    pub fn subtract(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_sub(bytes);
        self.memory.resize(self.bytes.min(self.memory.bytes()));
    }

    /// Releases all bytes.
    pub fn clear(&mut self) {
        self.subtract(self.bytes);
    }

    /// Returns the size of the buffer.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

#[inline]
fn usual_limit() -> usize {
    probes::threshold("spool: bytes in memory", 256, MAX_BUFFER_BYTES).min(BUDGET.buffer_bytes())
}
