//! What reaches a client without being requested: the notifications of LISTEN, the urgent notices of a running
//! statement, and the termination of its session.
//!
//! Invariant: a [`Mailbox`] never drops a notification silently. If it cannot keep one, it closes.

use crate::counters::Event;
use crate::notice::Notice;
use atoll_model::{Error, ErrorKind, Result};
use futures::task::AtomicWaker;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::Poll;

/// Maximum size of the notifications that wait for one client. Mailboxes share their memory.
const MAX_QUEUED_BYTES: usize = 256 << 20;
/// Maximum number of channels that a session listens on.
const MAX_CHANNELS: usize = 100_000;

/// A notification channel.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Channel {
    /// The object ID of the database.
    pub database: u32,
    /// The name.
    pub name: String,
}

/// A message sent with NOTIFY. Nodes exchange it in this form.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Notification {
    /// The channel.
    pub channel: Channel,
    /// The text.
    pub payload: String,
    /// The process ID of the sending session.
    pub sender: i32,
}

impl Notification {
    /// Returns the approximate size in memory.
    pub fn size(&self) -> usize {
        size_of::<Notification>() + self.channel.name.len() + self.payload.len()
    }
}

/// A command that takes effect when its transaction commits.
#[derive(Clone, Debug)]
pub enum ChannelCommand {
    /// NOTIFY
    Notify(Arc<Notification>),
    /// LISTEN
    Listen(Arc<Mailbox>, Channel),
    /// UNLISTEN, with `None` for all channels.
    Unlisten(Arc<Mailbox>, Option<Channel>),
}

/// The asynchronous messages for one session.
#[derive(Debug, Default)]
pub struct Mailbox {
    state: Mutex<MailboxState>,
    has_notifications: AtomicBool,
    has_notices: AtomicBool,
    closed: OnceLock<Error>,
    end: OnceLock<Option<Event>>,
    reader: AtomicWaker,
}

#[derive(Debug, Default)]
struct MailboxState {
    channels: BTreeSet<Channel>,
    queue: Vec<Arc<Notification>>,
    queued_bytes: usize,
    notices: Vec<Notice>,
}

impl Mailbox {
    fn state(&self) -> MutexGuard<'_, MailboxState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts listening on a channel.
    pub fn listen(&self, channel: Channel) {
        let mut state = self.state();
        state.channels.insert(channel);
        if state.channels.len() > MAX_CHANNELS {
            let message = format!("terminating connection because it listens on more than {MAX_CHANNELS} channels");
            self.close(Error::new(ErrorKind::ProgramLimit, message));
        }
    }

    /// Stops listening on one channel or on all, and discards their queued notifications.
    pub fn unlisten(&self, channel: Option<&Channel>) {
        let is_kept = |other: &Channel| channel.is_some_and(|channel| channel != other);
        let mut state = self.state();
        state.channels.retain(is_kept);
        state.queue.retain(|notification| is_kept(&notification.channel));
        state.queued_bytes = state.queue.iter().map(|notification| notification.size()).sum();
    }

    /// Returns true if the session listens on any channel.
    pub fn is_listening(&self) -> bool {
        !self.state().channels.is_empty()
    }

    /// Returns the names of the channels that the session listens on.
    pub fn channel_names(&self) -> Vec<String> {
        self.state().channels.iter().map(|channel| channel.name.clone()).collect()
    }

    /// Returns the fraction of the queue that is in use.
    pub fn usage(&self) -> f64 {
        self.state().queued_bytes as f64 / MAX_QUEUED_BYTES as f64
    }

    /// Queues the notifications on the session's channels.
    pub fn offer(&self, notifications: &[Arc<Notification>]) {
        let mut state = self.state();
        for notification in notifications {
            if state.channels.contains(&notification.channel) {
                state.queued_bytes += notification.size();
                state.queue.push(notification.clone());
            }
        }
        if state.queued_bytes > MAX_QUEUED_BYTES {
            *state = MailboxState::default();
            let error = Error::new(ErrorKind::ProgramLimit, "terminating connection due to too many notifications");
            self.close(error.hint("A session receives notifications only between its transactions."));
        } else if !state.queue.is_empty() {
            self.has_notifications.store(true, Ordering::Release);
            self.reader.wake();
        }
    }

    /// Removes and returns the queued notifications.
    pub fn take(&self) -> Vec<Arc<Notification>> {
        if !self.has_notifications.load(Ordering::Acquire) {
            return Vec::new();
        }
        let mut state = self.state();
        self.has_notifications.store(false, Ordering::Release);
        state.queued_bytes = 0;
        std::mem::take(&mut state.queue)
    }

    /// Queues notices that the client should get before its statement ends.
    pub fn send_notices(&self, notices: Vec<Notice>) {
        let mut state = self.state();
        state.notices.extend(notices);
        self.has_notices.store(true, Ordering::Release);
        self.reader.wake();
    }

    /// Removes and returns the queued notices.
    pub fn take_notices(&self) -> Vec<Notice> {
        if !self.has_notices.load(Ordering::Acquire) {
            return Vec::new();
        }
        let mut state = self.state();
        self.has_notices.store(false, Ordering::Release);
        std::mem::take(&mut state.notices)
    }

    /// Waits until notices are queued. Only one task may wait for the mailbox.
    pub fn wait_for_notices(&self) -> impl Future<Output = ()> {
        std::future::poll_fn(|context| {
            self.reader.register(context.waker());
            if self.has_notices.load(Ordering::Acquire) { Poll::Ready(()) } else { Poll::Pending }
        })
    }

    /// Ends the session with a fatal error, as soon as it runs no statement.
    pub fn close(&self, reason: Error) {
        self.closed.get_or_init(|| reason);
        self.reader.wake();
    }

    /// Records how the connection has ended, with `None` if the client asked for it. Only the first call has an effect.
    pub fn set_end(&self, event: Option<Event>) {
        self.end.get_or_init(|| event);
    }

    /// Returns how the end of the session counts in `pg_stat_database`.
    pub fn end(&self) -> Option<Event> {
        self.end.get().copied().flatten()
    }

    /// Checks that the session may continue.
    ///
    /// # Errors
    /// The error that closed the mailbox.
    pub fn check_open(&self) -> Result<()> {
        self.closed.get().map_or(Ok(()), |reason| Err(reason.clone()))
    }

    /// Waits until the mailbox closes or, if the session `is_idle`, has notifications. Only one task may wait.
    pub async fn wait(&self, is_idle: bool) {
        std::future::poll_fn(|context| {
            self.reader.register(context.waker());
            let is_ready = self.closed.get().is_some() || (is_idle && self.has_notifications.load(Ordering::Acquire));
            if is_ready { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_mailbox_closes_and_frees_its_queue() {
        let channel = Channel { database: 1, name: "jobs".into() };
        let notification = Arc::new(Notification { channel: channel.clone(), payload: "x".repeat(7000), sender: 1 });
        let almost_full = vec![notification.clone(); MAX_QUEUED_BYTES / notification.size()];
        let mailbox = Mailbox::default();
        mailbox.listen(channel);
        mailbox.offer(&almost_full);
        assert_eq!(mailbox.take().len(), almost_full.len());
        mailbox.offer(&almost_full);
        assert!(mailbox.check_open().is_ok());
        mailbox.offer(&[notification]);
        assert_eq!(mailbox.check_open().map_err(|error| error.kind()), Err(ErrorKind::ProgramLimit));
        assert!(mailbox.take().is_empty());
    }
}
