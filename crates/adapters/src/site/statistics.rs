//! Caches the sizes of replicas at a server and refreshes them in the background.
//!
//! Invariant: no caller waits for statistics. A caller gets the cached values and triggers a refresh if they are old.

use atoll_model::FragmentId;
use atoll_ports::site::FragmentStatistics;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;

/// The age at which statistics are refreshed.
const AGE: Duration = Duration::from_secs(30);

/// The cached statistics of each replica at a site, with the time of the last refresh request.
#[derive(Default)]
pub(super) struct Statistics(Mutex<HashMap<FragmentId, Known>>);

#[derive(Clone, Copy)]
struct Known {
    statistics: FragmentStatistics,
    asked: Instant,
}

impl Statistics {
    /// Returns the cached statistics of a replica, and calls `refresh` if they are old.
    pub(super) fn of(&self, fragment: FragmentId, ask: impl FnOnce(tokio::runtime::Handle)) -> FragmentStatistics {
        let now = Instant::now();
        let mut all = self.0.lock();
        let known = all
            .entry(fragment)
            .or_insert(Known { statistics: FragmentStatistics::default(), asked: now.checked_sub(AGE).unwrap_or(now) });
        if now.duration_since(known.asked) >= AGE
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            known.asked = now;
            ask(runtime);
        }
        known.statistics
    }

    /// Stores the values that the server returned.
    pub(super) fn learn(&self, fragment: FragmentId, rows: u64, bytes: u64) {
        if let Some(known) = self.0.lock().get_mut(&fragment) {
            known.statistics = FragmentStatistics { rows, bytes, modifications: 0 };
        }
    }

    /// Removes the entry of a dropped replica.
    pub(super) fn forget(&self, fragment: FragmentId) {
        self.0.lock().remove(&fragment);
    }
}
