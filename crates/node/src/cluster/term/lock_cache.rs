//! The cluster locks that this node has cached, and its messages about them to the coordinator.

use atoll_protocol::locks::{LockCache, LockDowngrade, LockNotification, LockReport, Mode};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::mpsc::UnboundedSender;

use super::wire::{MemberMessage, Resource};

pub(super) struct ClusterLocks {
    pub(super) cache: Mutex<LockCache<Resource>>,
    /// Messages to the lock manager: a few for each lock.
    sender: Mutex<UnboundedSender<MemberMessage>>,
    pub(super) granted: Notify,
}

impl ClusterLocks {
    pub(super) fn new(sender: UnboundedSender<MemberMessage>) -> ClusterLocks {
        ClusterLocks { cache: Mutex::default(), sender: Mutex::new(sender), granted: Notify::new() }
    }

    /// Sends a message to the coordinator. It is lost if there is no connection, and the next report replaces it.
    pub(super) fn send(&self, message: MemberMessage) {
        let _ = self.sender.lock().send(message);
    }

    pub(super) fn send_release(&self, resource: Resource, downgrade: Option<LockDowngrade>) {
        if let Some((remaining_mode, value)) = downgrade {
            self.send(MemberMessage::ReleaseLock(resource, remaining_mode, value));
        }
    }

    pub(super) fn held_mode(&self, resource: Resource) -> Option<Mode> {
        self.cache.lock().held_mode(resource)
    }

    /// Switches to a new connection, and returns the locks to report on it. Waiters then repeat their requests.
    pub(super) fn reconnect(&self, sender: UnboundedSender<MemberMessage>) -> LockReport<Resource> {
        let mut cache = self.cache.lock();
        *self.sender.lock() = sender;
        self.granted.notify_waiters();
        cache.reconnect()
    }

    pub(super) fn handle_notice(&self, notification: LockNotification<Resource>) {
        let mut cache = self.cache.lock();
        if let Some((resource, downgrade)) = cache.handle_notification(notification) {
            self.send_release(resource, Some(downgrade));
        }
        drop(cache);
        self.granted.notify_waiters();
    }
}
