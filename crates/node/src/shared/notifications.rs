//! Delivers the notifications of committed transactions to the listening sessions of all nodes.
//!
//! Invariants:
//! - A node's notifications arrive everywhere in the order in which its commits started, and before the commit returns.
//! - A sender omits only the nodes that have told it that they never had a listener. Such a node revokes that at all
//!   members before its first LISTEN commits.
//! - A node that leaves its term may miss notifications, so it disconnects its listeners.

use crate::cluster::term::{NodeRequest, Term};
use atoll_model::{Error, ErrorKind, NodeId, Result};
use atoll_ports::cluster::Release;
use atoll_ports::mailbox::{ChannelCommand, Mailbox, Notification};
use atoll_protocol::Incarnation;
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};
use tokio::sync::{OnceCell, oneshot};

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
    /// Resolves when the commit that started last has delivered its notifications on this node, and queued them.
    last_delivery: Mutex<Option<oneshot::Receiver<()>>>,
    outbox: Mutex<Outbox>,
    /// Locked by the commit that sends the outbox.
    sent: tokio::sync::Mutex<SentCounts>,
    /// Set once all members know that this node has had a listener.
    announcement: OnceCell<()>,
    /// The latest incarnation of each node that has reported on its listeners, and true if it has had one.
    audiences: Mutex<HashMap<NodeId, (u32, bool)>>,
    /// The last batch from each node. A sender repeats a batch whose acknowledgement is lost.
    received_batches: Mutex<HashMap<NodeId, (Incarnation, u64)>>,
}

/// The notifications that wait for their transfer to other nodes. Each of their commits waits too.
#[derive(Default)]
struct Outbox {
    notifications: Vec<Arc<Notification>>,
    /// The number of commits that have ever added to it.
    commits: u64,
}

#[derive(Default)]
struct SentCounts {
    commits: u64,
    batches: u64,
}

#[derive(Default)]
struct Listeners {
    mailboxes: Vec<Weak<Mailbox>>,
    has_had_any: bool,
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
        if let Some((term, me)) = cluster
            && commands.iter().any(|command| matches!(command, ChannelCommand::Listen(..)))
        {
            // Another node may answer this transaction as soon as it sees one of its rows or notifications.
            self.announce_listener(term, me).await;
        }
        // The transaction still holds its locks, so one that depends on it comes later in this chain.
        let (delivered, delivery) = oneshot::channel();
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
        let Some((term, me)) = cluster else { return Ok(outcome) };
        let position = (!notifications.is_empty()).then(|| self.enqueue(notifications));
        drop(delivered);
        if let Some(position) = position {
            self.send_through(position, term, me).await;
        }
        Ok(outcome)
    }

    /// Returns when no member omits this node any more.
    async fn announce_listener(&self, term: &Term, me: Incarnation) {
        self.listeners.lock().has_had_any = true;
        // Until all nodes are upgraded, this node tells none that it lacks listeners.
        if term.all_nodes_run(Release::V0_6) {
            let request = NodeRequest::Listening(me);
            self.announcement.get_or_init(|| term.broadcast(&request)).await;
        }
    }

    /// Adds the notifications of a commit to the outbox, and returns the position of that commit.
    fn enqueue(&self, notifications: Vec<Arc<Notification>>) -> u64 {
        let mut outbox = self.outbox.lock();
        outbox.notifications.extend(notifications);
        outbox.commits += 1;
        outbox.commits
    }

    /// Returns when the commits up to `position` have been sent. Those that end during one transfer share the next.
    async fn send_through(&self, position: u64, term: &Term, me: Incarnation) {
        let mut sent = self.sent.lock().await;
        if sent.commits >= position {
            return;
        }
        let (notifications, commits) = {
            let mut outbox = self.outbox.lock();
            (std::mem::take(&mut outbox.notifications), outbox.commits)
        };
        for batch in notifications.chunks(BATCH_SIZE) {
            let request = NodeRequest::Notify(me, sent.batches, batch.to_vec());
            sent.batches += 1;
            self.send(&request, term).await;
        }
        sent.commits = commits;
    }

    /// Sends a batch to the members that may have listeners.
    async fn send(&self, request: &NodeRequest, term: &Term) {
        if !term.all_nodes_run(Release::V0_6) {
            return term.broadcast(request).await;
        }
        let mut members = term.other_members();
        members.retain(|member| self.may_have_listeners(*member));
        let responses: Vec<Option<Incarnation>> = term.multicast(members, request).await;
        for member in responses.into_iter().flatten() {
            self.record_audience(member, false);
        }
    }

    fn may_have_listeners(&self, member: Incarnation) -> bool {
        self.audiences.lock().get(&member.node) != Some(&(member.number, false))
    }

    /// Records whether a member has had a listener. Reports can arrive in any order, so `true` is final.
    pub(crate) fn record_audience(&self, member: Incarnation, has_listened: bool) {
        let report = (member.number, has_listened);
        let mut audiences = self.audiences.lock();
        let known = audiences.entry(member.node).or_insert(report);
        *known = report.max(*known);
    }

    /// Returns true if `sender` may omit this node until it receives [`NodeRequest::Listening`].
    pub(crate) fn can_be_omitted_by(&self, sender: Incarnation, term: &Term) -> bool {
        // The listeners are checked last, so that a concurrent LISTEN finds the other conditions true as well.
        term.all_nodes_run(Release::V0_6) && term.includes(sender) && !self.listeners.lock().has_had_any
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
    fn late_report_does_not_hide_a_listener() {
        let hub = NotificationHub::default();
        let first = Incarnation { node: NodeId(2), number: 1 };
        let second = Incarnation { number: 2, ..first };
        assert!(hub.may_have_listeners(first));
        hub.record_audience(first, false);
        assert!(!hub.may_have_listeners(first));
        assert!(hub.may_have_listeners(second));
        hub.record_audience(second, true);
        for member in [first, second] {
            hub.record_audience(member, false);
            assert!(hub.may_have_listeners(second));
        }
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
