//! Caches the sizes of replicas at a server and refreshes them in the background.
//!
//! Invariant: no caller waits for statistics. A caller gets the cached values and triggers a refresh if they are old.

use atoll_model::FragmentId;
use atoll_ports::site::FragmentStatistics;
use atoll_ports::task::TaskScope;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;

/// The age at which statistics are refreshed.
const MAX_AGE: Duration = Duration::from_secs(30);

/// The cached statistics of each replica at a site, with the time of the last refresh request.
#[derive(Default)]
pub(super) struct StatisticsCache(Mutex<HashMap<FragmentId, CachedStatistics>>);

#[derive(Clone, Copy)]
struct CachedStatistics {
    statistics: FragmentStatistics,
    requested_at: Instant,
}

impl StatisticsCache {
    /// Returns the cached statistics of a replica, and calls `refresh` if they are old.
    pub(super) fn get_or_refresh(&self, fragment: FragmentId, refresh: impl FnOnce(TaskScope)) -> FragmentStatistics {
        let now = Instant::now();
        let mut entries = self.0.lock();
        let cached = entries.entry(fragment).or_insert(CachedStatistics {
            statistics: FragmentStatistics::default(),
            requested_at: now.checked_sub(MAX_AGE).unwrap_or(now),
        });
        if now.duration_since(cached.requested_at) >= MAX_AGE
            && let Some(tasks) = TaskScope::try_current()
        {
            cached.requested_at = now;
            refresh(tasks);
        }
        cached.statistics
    }

    /// Stores the values that the server returned.
    pub(super) fn update(&self, fragment: FragmentId, rows: u64, bytes: u64) {
        let statistics = FragmentStatistics { rows, bytes, change_version: 0 };
        self.0.lock().insert(fragment, CachedStatistics { statistics, requested_at: Instant::now() });
    }

    /// Removes the entry of a dropped replica.
    pub(super) fn remove(&self, fragment: FragmentId) {
        self.0.lock().remove(&fragment);
    }
}
