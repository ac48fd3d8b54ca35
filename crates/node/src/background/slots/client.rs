//! Sends requests about slots to the coordinator, and holds slots for this node's sessions.
//!
//! Invariant: a hold is released after its request to create or acquire has ended, even if the session stops waiting.
//! The coordinator releases the holds of a node that has failed.

use super::coordinator::SlotCoordinator;
use crate::cluster::term::wire::{SlotAction, SlotHolder, SlotRequest};
use crate::cluster::term::{NodeRequest, term_ended};
use crate::shared::change_log::ChangeLog;
use crate::shared::context::NodeContext;
use atoll_model::Result;
use atoll_ports::task::{self, TaskScope};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

const RETRY_DELAY: Duration = Duration::from_millis(200);

/// A node's access to the coordinator's state, which may be its own.
pub(super) struct SlotClient {
    pub(super) node: Arc<NodeContext>,
    pub(super) change_log: Arc<ChangeLog>,
    /// The state of the last epoch in which this node was the coordinator.
    coordinator: Mutex<Option<Arc<SlotCoordinator>>>,
    next_token: AtomicU64,
}

impl SlotClient {
    pub(super) fn new(node: Arc<NodeContext>, change_log: Arc<ChangeLog>) -> Arc<SlotClient> {
        Arc::new(SlotClient { node, change_log, coordinator: Mutex::default(), next_token: AtomicU64::new(1) })
    }

    /// Returns the state of an epoch in which this node is or was the coordinator.
    pub(super) fn coordinator(&self, epoch: u64) -> Result<Arc<SlotCoordinator>> {
        let mut last = self.coordinator.lock();
        if last.as_ref().is_none_or(|last| last.epoch < epoch) {
            *last = Some(SlotCoordinator::new(self.node.clone(), epoch));
        }
        last.clone().filter(|last| last.epoch == epoch).ok_or_else(term_ended)
    }

    pub(super) async fn call(&self, request: SlotRequest) -> Result<u64> {
        self.node.role.check_majority_to("use replication slots")?;
        let remote = NodeRequest::Slots(request.clone());
        self.node.role.at_coordinator(&remote, |epoch| self.serve(epoch, request)).await
    }

    /// Uses a task, because a reader whose client is slow stops polling, and must not keep the registry locked.
    async fn serve(&self, epoch: u64, request: SlotRequest) -> Result<u64> {
        let coordinator = self.coordinator(epoch)?;
        task::spawn(async move { coordinator.serve(&request).await }).abort_on_drop().result().await
    }
}

/// The name and the holder with which requests about a slot are sent. It keeps neither the slot nor the node.
#[derive(Clone)]
pub(super) struct SlotRef {
    client: Weak<SlotClient>,
    name: String,
    holder: SlotHolder,
}

impl SlotRef {
    fn client(&self) -> Result<Arc<SlotClient>> {
        self.client.upgrade().filter(|client| !client.node.coordinator.has_ended()).ok_or_else(term_ended)
    }

    pub(super) fn node(&self) -> Result<Arc<NodeContext>> {
        Ok(self.client()?.node.clone())
    }

    pub(super) async fn call(&self, action: SlotAction) -> Result<u64> {
        self.client()?.call(SlotRequest::Slot { name: self.name.clone(), holder: self.holder, action }).await
    }

    async fn release_eventually(self) {
        while self.client().is_ok() && self.call(SlotAction::Release).await.is_err() {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Releases a slot when it is dropped.
pub(super) struct Hold {
    pub(super) slot: SlotRef,
    has_ended: AtomicBool,
}

impl Hold {
    /// Creates or acquires a slot.
    pub(super) async fn begin(client: &Arc<SlotClient>, name: &str, pid: i32, action: SlotAction) -> Result<Hold> {
        let token = client.next_token.fetch_add(1, Ordering::Relaxed);
        let holder = SlotHolder { node: client.node.coordinator.me(), token, pid };
        let slot = SlotRef { client: Arc::downgrade(client), name: name.to_owned(), holder };
        let hold = Hold { slot, has_ended: AtomicBool::new(false) };
        let request = async move {
            let result = hold.slot.call(action).await;
            result.map(|_| hold)
        };
        task::spawn(request).result().await
    }

    /// Releases or removes the slot.
    pub(super) async fn end(&self, action: SlotAction) -> Result<()> {
        self.slot.call(action).await?;
        self.has_ended.store(true, Ordering::Relaxed);
        Ok(())
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        if !*self.has_ended.get_mut()
            && let Some(tasks) = TaskScope::try_current()
        {
            tasks.spawn(self.slot.clone().release_eventually());
        }
    }
}
