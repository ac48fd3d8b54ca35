//! Tells the [scheduler](atoll_ports::scheduler) on whose behalf a statement runs, and makes a bulk statement wait for
//! a slot of its role.
//!
//! Invariant: a statement that waits for a slot is part of no deadlock. It has started and may hold locks, so it gets a
//! slot beyond the limit as soon as another session is found to wait for it.

use super::state::SessionState;
use atoll_ports::scheduler::{Group, Owner, RoleAccount, Slot, Ticket};
use atoll_ports::waits::{WaitEvent, Waits};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// The interval at which a waiting statement checks its timeout and its role's limit, and whether it blocks a
/// transaction of this node.
const LOCAL_CHECK_INTERVAL: Duration = Duration::from_millis(50);

impl Owner for SessionState {
    fn group(&self) -> Group {
        self.account.as_ref().map_or(Group::REMOTE, |account| account.group())
    }

    fn admit(self: Arc<Self>) -> Option<BoxFuture<'static, Ticket>> {
        let slot = self.bulk_slot(self.account.as_ref()?);
        let admission = async move {
            if !slot.is_granted() {
                self.wait_for_slot(&slot).await;
            }
            let ticket: Ticket = slot;
            ticket
        };
        Some(admission.boxed())
    }

    fn blocks_others(&self) -> bool {
        self.shared.cluster.views().is_blocking(self.transaction_id.load(Ordering::Relaxed))
    }

    fn account(&self) -> Option<&Arc<RoleAccount>> {
        self.account.as_ref()
    }

    fn waits(&self) -> Option<&Arc<Waits>> {
        self.waits.as_ref()
    }

    fn client_process_id(&self) -> Option<i32> {
        // Only the process IDs of clients are unique in a cluster.
        (self.process_id > 0).then_some(self.process_id)
    }
}

impl SessionState {
    /// Returns the session's slot. Its open portals and cursors share one, so that it never waits for itself.
    fn bulk_slot(&self, account: &RoleAccount) -> Arc<Slot> {
        let mut current = self.slot.lock();
        let slot = current.upgrade().unwrap_or_else(|| Arc::new(account.slots.request()));
        *current = Arc::downgrade(&slot);
        slot
    }

    async fn wait_for_slot(&self, slot: &Slot) {
        let _wait = self.waits.as_ref().map(|waits| waits.begin(WaitEvent::BulkSlot));
        tokio::select! {
            biased;
            () = slot.granted() => {}
            // The statement must continue in order to notice that.
            () = self.canceller.cancelled() => {}
            () = self.times_out_or_blocks_locally() => {}
            () = self.shared.blockers.until_blocking(&*self.shared.cluster, self.process_id) => {}
        }
        slot.force();
    }

    async fn times_out_or_blocks_locally(&self) {
        while !self.canceller.has_timed_out(Instant::now()) && !self.blocks_others() {
            sleep(LOCAL_CHECK_INTERVAL).await;
            // A higher limit must reach the queue even if the role starts no other statement.
            if let Some(account) = &self.account {
                account.follow(&self.shared.cluster.catalog());
            }
        }
    }
}
