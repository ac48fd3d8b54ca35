//! Lets a small transaction's branch run on the event loop that receives its stream, which saves two thread switches
//! for each request. The drivers of replica groups also run there, so the branch must not keep the loop busy.
//!
//! Invariant: a stream moves to the workers for good before its first command that is not limited to a few rows.

use super::SharedState;
use crate::site::remote::wire::{Command, Request};
use std::sync::atomic::Ordering;
use tokio::sync::oneshot;

/// The total size of the commands that a stream may run on the event loop, and the rows of one command.
const MAX_BYTES: usize = 32 << 10;
const MAX_ROWS: usize = 16;

/// A command that takes this many microseconds has probably waited for the disk.
const SLOW_MICROS: u64 = 20_000;
/// The time after such a command for which all branches run on the workers.
const OFFLOAD_MICROS: u64 = 200_000;

/// A stream's permission to run on the event loop. Dropping it asks for the move to the workers.
pub(super) struct InlinePermit {
    bytes: usize,
    _revoked: oneshot::Sender<()>,
}

impl InlinePermit {
    /// Returns a permit, and a future that resolves when it is dropped.
    pub(super) fn new() -> (InlinePermit, oneshot::Receiver<()>) {
        let (_revoked, receiver) = oneshot::channel();
        (InlinePermit { bytes: 0, _revoked }, receiver)
    }

    /// Returns true if a command of this encoded size may run on the event loop.
    pub(super) fn allows(&mut self, server: &SharedState, command: &Command<'_>, bytes: usize) -> bool {
        self.bytes += bytes;
        self.bytes <= MAX_BYTES
            && is_short(command)
            && server.now() >= server.offload_branches_until.load(Ordering::Relaxed)
    }

    /// Records the end of a command that has run on the event loop.
    pub(super) fn record(&self, server: &SharedState, start_micros: u64) {
        let now = server.now();
        if now > start_micros + SLOW_MICROS {
            server.offload_branches_until.store(now + OFFLOAD_MICROS, Ordering::Relaxed);
        }
    }
}

fn is_short(command: &Command<'_>) -> bool {
    match command {
        Command::Write(_, changes)
        | Command::Request(_, Request::Apply(_, changes) | Request::ApplyAndLockParents(_, changes, _)) => {
            changes.len() <= MAX_ROWS
        }
        Command::Request(_, Request::Lock(_, keys, ..)) => keys.len() <= MAX_ROWS,
        Command::Request(_, request) => matches!(
            request,
            Request::Get(..)
                | Request::FindUnique(..)
                | Request::UpdateRow(..)
                | Request::UpdateAndRead(..)
                | Request::UpdateReturning(..)
                | Request::Vote(_)
        ),
        // A read at an old timestamp may have to undo many commits.
        Command::ReadAt(_) => false,
        _ => true,
    }
}
