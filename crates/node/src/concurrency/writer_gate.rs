//! Makes new writers of some tables wait, so that the coordinator can lock these tables once their writers have ended.
//!
//! Unlike a request for a cluster-wide lock, the gate covers several tables at once and can be withdrawn. It is not in
//! the wait-for graph, so no client becomes a deadlock victim because of it.
//!
//! Invariants:
//! - Only progress depends on the gate, never correctness.
//! - The gate opens by itself after [`LEASE`]. Test: `stops_only_new_writers_until_it_opens_or_expires`.

use atoll_model::RelationId;
use std::time::Duration;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, timeout, timeout_at};

/// The time for which one request closes the gate.
pub(crate) const LEASE: Duration = Duration::from_secs(2);

struct Closure {
    tables: Vec<RelationId>,
    until: Instant,
}

/// One node's gate.
pub(crate) struct WriterGate {
    closure: watch::Sender<Option<Closure>>,
    /// On the coordinator, held by the task that operates the gates of all nodes.
    pub(crate) operator: Mutex<()>,
}

impl Default for WriterGate {
    fn default() -> Self {
        WriterGate { closure: watch::Sender::new(None), operator: Mutex::new(()) }
    }
}

impl WriterGate {
    /// Closes the gate for `tables`, and opens it for all others.
    pub(crate) fn close_for(&self, tables: Vec<RelationId>) {
        self.closure.send_replace(Some(Closure { tables, until: Instant::now() + LEASE }));
    }

    /// Returns true if a transaction must wait before it writes to `table`. One that `has_locked` any of the gate's
    /// tables continues, because the coordinator waits for its end.
    pub(crate) fn stops(&self, table: RelationId, has_locked: impl Fn(RelationId) -> bool) -> bool {
        self.closure.borrow().as_ref().is_some_and(|Closure { tables, until }| {
            tables.contains(&table) && Instant::now() < *until && !tables.iter().copied().any(has_locked)
        })
    }

    /// Waits while the gate [stops](Self::stops) a transaction. After its `lock_timeout`, unless that is zero, the
    /// transaction passes the gate, so that background work does not make it fail.
    pub(crate) async fn wait(
        &self,
        table: RelationId,
        has_locked: impl Fn(RelationId) -> bool + Copy,
        lock_timeout: Duration,
    ) {
        let limit = if lock_timeout.is_zero() { Duration::MAX } else { lock_timeout };
        let _ = timeout(limit, self.wait_until_open(table, has_locked)).await;
    }

    async fn wait_until_open(&self, table: RelationId, has_locked: impl Fn(RelationId) -> bool + Copy) {
        let mut changes = self.closure.subscribe();
        while self.stops(table, has_locked) {
            let until = changes.borrow().as_ref().map_or_else(Instant::now, |closure| closure.until);
            let _ = timeout_at(until, changes.changed()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn stops_only_new_writers_until_it_opens_or_expires() {
        let gate = WriterGate::default();
        let [parent, child, other] = [1, 2, 3].map(RelationId);
        gate.close_for(vec![parent, child]);
        assert!(gate.stops(parent, |locked| locked == other));
        assert!(!gate.stops(parent, |locked| locked == child) && !gate.stops(other, |_| false));

        let started_at = Instant::now();
        futures::join!(gate.wait(parent, |_| false, Duration::ZERO), async { gate.close_for(vec![child]) });
        gate.wait(child, |_| false, LEASE / 4).await;
        assert!((LEASE / 4..LEASE).contains(&started_at.elapsed()));
        gate.wait(child, |_| false, Duration::ZERO).await;
        assert!(started_at.elapsed() >= LEASE);
    }
}
