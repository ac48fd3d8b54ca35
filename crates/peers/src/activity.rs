//! Tells periodic jobs whether the store is being written, so that an idle node leaves its disk alone.
//!
//! Invariant: the first check after a write has begun reports activity, however late that check is.

use atoll_storage::Store;
use std::time::Duration;
use tokio::time::Instant;

/// The time without writes after which a store is idle.
const IDLE_DELAY: Duration = Duration::from_secs(10);

/// One job's last observation of [`Store::write_count`], and the time at which it first saw that value.
#[derive(Default)]
pub(crate) struct WriteActivity(Option<(u64, Instant)>);

impl WriteActivity {
    /// Returns true if the store has been written recently.
    pub(crate) fn check(&mut self, store: &Store) -> bool {
        let count = store.write_count();
        self.0 = self.0.filter(|(seen, _)| *seen == count);
        self.0.get_or_insert_with(|| (count, Instant::now())).1.elapsed() < IDLE_DELAY
    }
}
