//! Batches commands into log entries. Commands that are waiting at the same time share one entry.
//!
//! Invariant: every submitter is notified that its command was committed or that the outcome is unknown. At most
//! [`MAX_IN_FLIGHT`] entries are in flight, and at most [`QUEUE_CAPACITY`] commands are queued.

use super::entry::{Batch, Command};
use super::message::LeaderRequest;
use super::peer::{LEADER_REQUEST_TIMEOUT, Peer};
use atoll_model::{Error, ErrorKind, Result, probes};
use atoll_ports::task::spawn_essential;
use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::{mpsc, oneshot};

/// Maximum number of entries in flight. More than one lets the next entry be sent while the previous one is being
/// synced.
const MAX_IN_FLIGHT: usize = 4;

/// Maximum size of an entry in bytes. A single larger command gets its own entry.
const MAX_ENTRY_BYTES: usize = 1 << 20;

/// Maximum number of queued commands. Further submitters wait for space.
const QUEUE_CAPACITY: usize = 1024;

/// The queue of commands for the log.
#[derive(Clone)]
pub(super) struct WriteQueue(mpsc::Sender<QueuedCommand>);

struct QueuedCommand {
    command: Command,
    done: oneshot::Sender<Result<()>>,
}

impl WriteQueue {
    pub(super) fn start(peer: Peer) -> WriteQueue {
        let (queue, receiver) = mpsc::channel(QUEUE_CAPACITY);
        spawn_essential(run(peer, receiver));
        WriteQueue(queue)
    }

    /// Appends a command to the log and waits until it is committed.
    ///
    /// # Errors
    /// After an error, the command may or may not have been committed. Returns `AdminShutdown` or `Io` if this replica
    /// has stopped.
    pub(super) async fn write(&self, command: Command) -> Result<()> {
        let (done, result) = oneshot::channel();
        let closed = || Error::new(ErrorKind::AdminShutdown, "this node's replica of the cluster's state is closed");
        self.0.send(QueuedCommand { command, done }).await.map_err(|_| closed())?;
        result.await.unwrap_or_else(|_| Err(closed()))
    }
}

async fn run(peer: Peer, mut receiver: mpsc::Receiver<QueuedCommand>) {
    let mut in_flight = FuturesUnordered::new();
    let mut next = None;
    loop {
        tokio::select! {
            Some(()) = in_flight.next(), if !in_flight.is_empty() => {}
            first = next_command(&mut next, &mut receiver), if in_flight.len() < MAX_IN_FLIGHT => {
                let Some(first) = first else { break };
                in_flight.push(submit_batch(&peer, collect_batch(first, &mut next, &mut receiver)));
            }
        }
    }
    while in_flight.next().await.is_some() {}
}

async fn next_command(
    next: &mut Option<QueuedCommand>,
    receiver: &mut mpsc::Receiver<QueuedCommand>,
) -> Option<QueuedCommand> {
    match next.take() {
        Some(queued) => Some(queued),
        None => receiver.recv().await,
    }
}

/// Collects queued commands until the entry is full. A command that does not fit is left in `next`.
fn collect_batch(
    first: QueuedCommand,
    next: &mut Option<QueuedCommand>,
    receiver: &mut mpsc::Receiver<QueuedCommand>,
) -> Vec<QueuedCommand> {
    let max_bytes = probes::threshold("raft: bytes of an entry", 64, MAX_ENTRY_BYTES);
    let mut bytes = first.command.size();
    let mut all = vec![first];
    while let Ok(queued) = receiver.try_recv() {
        bytes += queued.command.size();
        if bytes > max_bytes {
            *next = Some(queued);
            break;
        }
        all.push(queued);
    }
    all
}

async fn submit_batch(peer: &Peer, all: Vec<QueuedCommand>) {
    let (commands, senders): (Vec<_>, Vec<_>) = all.into_iter().map(|queued| (queued.command, queued.done)).unzip();
    let outcome = peer.call_leader(&LeaderRequest::Write(Batch(commands)), LEADER_REQUEST_TIMEOUT).await.map(|_| ());
    for done in senders {
        // The submitter may have been cancelled.
        let _ = done.send(outcome.clone());
    }
}
