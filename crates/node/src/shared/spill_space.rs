//! The spill files of a node's transactions, which share their directory and their limit with those of statements.

use atoll_model::Result;
use atoll_model::memory::BUDGET;
use atoll_ports::spool::{SpillFile, SpillSpace};
use std::sync::{Arc, OnceLock};

/// Until it has a space, what does not fit in a buffer fails for lack of memory.
#[derive(Default)]
pub(crate) struct NodeSpillSpace(OnceLock<Arc<dyn SpillSpace>>);

impl NodeSpillSpace {
    pub(crate) fn set(&self, space: Arc<dyn SpillSpace>) {
        self.0.get_or_init(|| space);
    }
}

impl SpillSpace for NodeSpillSpace {
    fn max_buffer_bytes(&self) -> usize {
        self.0.get().map_or(usize::MAX, |space| space.max_buffer_bytes())
    }

    fn create_file(&self) -> Result<Arc<dyn SpillFile>> {
        self.0.get().ok_or_else(|| BUDGET.shortage())?.create_file()
    }

    fn check_interrupt(&self) -> Result<()> {
        self.0.get().map_or(Ok(()), |space| space.check_interrupt())
    }
}
