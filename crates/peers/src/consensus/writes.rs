//! Batches commands into log entries. Commands that are waiting at the same time share one entry.
//!
//! Invariant: every submitter is notified that its command was committed or that the outcome is unknown. At most
//! [`MAX_IN_FLIGHT`] entries are in flight, and at most [`QUEUE_CAPACITY`] commands are queued.

use super::entry::{Batch, Command};
use super::message::Request;
use super::peer::{PATIENCE, Peer};
use atoll_model::{Error, ErrorKind, Result};
use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::{mpsc, oneshot};

/// Maximum number of entries in flight. More than one lets the next entry be sent while the previous one is being
/// synced.
const AT_ONCE: usize = 4;

/// Maximum size of an entry in bytes. A single larger command gets its own entry.
const ENTRY: usize = 1 << 20;

/// Maximum number of queued commands. Further submitters wait for space.
const WAITING: usize = 1024;

/// The queue of commands for the log.
#[derive(Clone)]
pub(super) struct Writes(mpsc::Sender<Handed>);

struct Handed {
    command: Command,
    done: oneshot::Sender<Result<()>>,
}

impl Writes {
    pub(super) fn begin(peer: Peer) -> Writes {
        let (queue, waiting) = mpsc::channel(WAITING);
        tokio::spawn(run(peer, waiting));
        Writes(queue)
    }

    /// Appends a command to the log and waits until it is committed.
    ///
    /// # Errors
    /// After an error, the command may or may not have been committed. Returns `AdminShutdown` or `Io` if this replica
    /// has stopped.
    pub(super) async fn write(&self, command: Command) -> Result<()> {
        let (done, answer) = oneshot::channel();
        let gone = || Error::new(ErrorKind::AdminShutdown, "this node's replica of the cluster's state is closed");
        self.0.send(Handed { command, done }).await.map_err(|_| gone())?;
        answer.await.unwrap_or_else(|_| Err(gone()))
    }
}

async fn run(peer: Peer, mut waiting: mpsc::Receiver<Handed>) {
    let mut under_way = FuturesUnordered::new();
    let mut next = None;
    loop {
        tokio::select! {
            Some(()) = under_way.next(), if !under_way.is_empty() => {}
            first = take(&mut next, &mut waiting), if under_way.len() < AT_ONCE => {
                let Some(first) = first else { break };
                under_way.push(pass_on(&peer, together(first, &mut next, &mut waiting)));
            }
        }
    }
    while under_way.next().await.is_some() {}
}

async fn take(next: &mut Option<Handed>, waiting: &mut mpsc::Receiver<Handed>) -> Option<Handed> {
    match next.take() {
        Some(handed) => Some(handed),
        None => waiting.recv().await,
    }
}

/// Collects queued commands until the entry is full. A command that does not fit is left in `next`.
fn together(first: Handed, next: &mut Option<Handed>, waiting: &mut mpsc::Receiver<Handed>) -> Vec<Handed> {
    let mut bytes = first.command.size();
    let mut all = vec![first];
    while let Ok(handed) = waiting.try_recv() {
        bytes += handed.command.size();
        if bytes > ENTRY {
            *next = Some(handed);
            break;
        }
        all.push(handed);
    }
    all
}

async fn pass_on(peer: &Peer, all: Vec<Handed>) {
    let (commands, answers): (Vec<_>, Vec<_>) = all.into_iter().map(|handed| (handed.command, handed.done)).unzip();
    let outcome = peer.ask_leader(&Request::Write(Batch(commands)), PATIENCE).await.map(|_| ());
    for done in answers {
        // The submitter may have been cancelled.
        let _ = done.send(outcome.clone());
    }
}
