//! Delivers the notifications of committed transactions to the listening sessions of all nodes.
//!
//! Invariants:
//! - A node's notifications arrive everywhere in the order in which its commits started, and before the commit returns.
//! - A node that leaves its term may miss notifications, so it disconnects its listeners.

use crate::cluster::term::{NodeRequest, Term};
use atoll_model::{Error, ErrorKind, NodeId, Result};
use atoll_ports::mailbox::{ChannelCommand, Mailbox, Notification};
use atoll_protocol::Incarnation;
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use tokio::sync::oneshot;

/// Maximum size of one transaction's commands.
const MAX_PENDING_BYTES: usize = 128 << 20;
/// Maximum number of notifications in one message to another node. Each has less than 8 KiB.
const BATCH_SIZE: usize = 256;

/// The commands of an open transaction.
#[derive(Default)]
pub(crate) struct PendingCommands {
    commands: Vec<ChannelCommand>,
    /// A transaction sends equal notifications only once.
    distinct: HashSet<Arc<Notification>>,
    bytes: usize,
}

fn size(command: &ChannelCommand) -> usize {
    size_of::<ChannelCommand>()
        + if let ChannelCommand::Notify(notification) = command { notification.size() } else { 0 }
}

impl PendingCommands {
    pub(crate) fn push(&mut self, command: ChannelCommand) -> Result<()> {
        if self.bytes > MAX_PENDING_BYTES {
            let message = format!("transaction exceeds the limit of {} MiB of notifications", MAX_PENDING_BYTES >> 20);
            return Err(Error::new(ErrorKind::ProgramLimit, message));
        }
        if let ChannelCommand::Notify(notification) = &command
            && !self.distinct.insert(notification.clone())
        {
            return Ok(());
        }
        self.bytes += size(&command);
        self.commands.push(command);
        Ok(())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.commands.is_empty()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn notifications(&self) -> Vec<Arc<Notification>> {
        let notification = |command: &ChannelCommand| match command {
            ChannelCommand::Notify(notification) => Some(notification.clone()),
            ChannelCommand::Listen(..) | ChannelCommand::Unlisten(..) => None,
        };
        self.commands.iter().filter_map(notification).collect()
    }

    pub(crate) fn savepoint(&self) -> usize {
        self.commands.len()
    }

    pub(crate) fn rollback_to(&mut self, savepoint: usize) {
        for command in self.commands.drain(savepoint.min(self.commands.len())..) {
            self.bytes -= size(&command);
            if let ChannelCommand::Notify(notification) = command {
                self.distinct.remove(&notification);
            }
        }
    }

    /// Removes the commands of a transaction that commits.
    pub(crate) fn take(&mut self) -> Vec<ChannelCommand> {
        std::mem::take(&mut self.commands)
    }
}

/// The listeners of one node.
#[derive(Default)]
pub(crate) struct NotificationHub {
    listeners: Mutex<Listeners>,
    /// Resolves when the commit that started last has delivered its notifications.
    last_delivery: Mutex<Option<oneshot::Receiver<()>>>,
    sent_batches: AtomicU64,
    /// The last batch from each node. A sender repeats a batch whose acknowledgement is lost.
    received_batches: Mutex<HashMap<NodeId, (Incarnation, u64)>>,
}

#[derive(Default)]
struct Listeners {
    mailboxes: Vec<Weak<Mailbox>>,
    is_closed: bool,
}

impl NotificationHub {
    /// Runs a commit, and then its commands if it has succeeded. The caller must not cancel the future.
    pub(crate) async fn commit<T>(
        &self,
        commit: impl Future<Output = Result<T>>,
        commands: Vec<ChannelCommand>,
        cluster: Option<(&Term, Incarnation)>,
    ) -> Result<T> {
        // The transaction still holds its locks, so one that depends on it comes later in this chain.
        let (_delivered, delivery) = oneshot::channel();
        let previous = self.last_delivery.lock().replace(delivery);
        let result = commit.await;
        if let Some(previous) = previous {
            previous.await.ok();
        }
        let outcome = result?;
        let mut notifications = Vec::new();
        for command in commands {
            match command {
                ChannelCommand::Notify(notification) => notifications.push(notification),
                ChannelCommand::Unlisten(mailbox, channel) => mailbox.unlisten(channel.as_ref()),
                ChannelCommand::Listen(mailbox, channel) => {
                    mailbox.listen(channel);
                    self.register(&mailbox);
                }
            }
        }
        self.deliver(&notifications);
        if let Some((term, me)) = cluster {
            for batch in notifications.chunks(BATCH_SIZE) {
                let number = self.sent_batches.fetch_add(1, Ordering::Relaxed);
                term.broadcast(&NodeRequest::Notify(me, number, batch.to_vec())).await;
            }
        }
        Ok(outcome)
    }

    /// Delivers a batch from another node, unless it is a repetition.
    pub(crate) fn receive(&self, from: Incarnation, number: u64, notifications: &[Arc<Notification>]) {
        let mut received = self.received_batches.lock();
        if received
            .get(&from.node)
            .is_none_or(|&(last, last_number)| (last.number, last_number) < (from.number, number))
        {
            received.insert(from.node, (from, number));
            self.deliver(notifications);
        }
    }

    /// Disconnects the current listeners and all later ones.
    pub(crate) fn close(&self) {
        let mut listeners = self.listeners.lock();
        listeners.is_closed = true;
        for mailbox in listeners.mailboxes.iter().filter_map(Weak::upgrade).filter(|mailbox| mailbox.is_listening()) {
            mailbox.close(missed_notifications());
        }
    }

    fn register(&self, mailbox: &Arc<Mailbox>) {
        let mut listeners = self.listeners.lock();
        let new = Arc::downgrade(mailbox);
        listeners.mailboxes.retain(|other| other.strong_count() > 0 && !other.ptr_eq(&new));
        listeners.mailboxes.push(new);
        if listeners.is_closed {
            mailbox.close(missed_notifications());
        }
    }

    fn deliver(&self, notifications: &[Arc<Notification>]) {
        for mailbox in self.listeners.lock().mailboxes.iter().filter_map(Weak::upgrade) {
            mailbox.offer(notifications);
        }
    }
}

fn missed_notifications() -> Error {
    Error::new(ErrorKind::AdminShutdown, "terminating connection because it may have missed notifications")
        .detail("The cluster's coordinator has changed, or this node has lost contact with it.")
        .hint("Reconnect and run LISTEN again.")
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_ports::mailbox::Channel;

    fn channel() -> Channel {
        Channel { database: 1, name: "jobs".into() }
    }

    fn notification(payload: &str) -> Arc<Notification> {
        Arc::new(Notification { channel: channel(), payload: payload.into(), sender: 1 })
    }

    fn listener(hub: &NotificationHub) -> Arc<Mailbox> {
        let mailbox = Arc::new(Mailbox::default());
        mailbox.listen(channel());
        hub.register(&mailbox);
        mailbox
    }

    #[tokio::test]
    async fn slow_commit_is_not_overtaken() {
        let hub = NotificationHub::default();
        let mailbox = listener(&hub);
        let commands = |payload| vec![ChannelCommand::Notify(notification(payload))];
        let slow = async {
            tokio::task::yield_now().await;
            Ok(())
        };
        let (first, second, third) = tokio::join!(
            hub.commit(slow, commands("slow"), None),
            hub.commit(async { Err::<(), _>(Error::internal("failed")) }, commands("failed"), None),
            hub.commit(async { Ok(()) }, commands("fast"), None),
        );
        assert!(first.is_ok() && second.is_err() && third.is_ok());
        assert_eq!(mailbox.take(), ["slow", "fast"].map(notification));
    }

    #[test]
    fn repeated_batch_is_delivered_once() {
        let hub = NotificationHub::default();
        let mailbox = listener(&hub);
        for (number, batch, payload) in [(1, 0, "a"), (1, 0, "a"), (1, 1, "b"), (1, 0, "a"), (2, 0, "c")] {
            hub.receive(Incarnation { node: NodeId(2), number }, batch, &[notification(payload)]);
        }
        assert_eq!(mailbox.take(), ["a", "b", "c"].map(notification));
    }
}
