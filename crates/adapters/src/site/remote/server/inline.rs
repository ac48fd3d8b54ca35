//! Lets a small transaction's branch run on the event loop that receives its stream, which saves two thread switches
//! for each request. The drivers of replica groups also run there, so the branch must not keep the loop busy.
//!
//! Invariant: a stream moves to the workers for good before its first command that is likely to be long.

use super::disk_waits;
use super::state::SharedState;
use crate::site::clock::Clock;
use crate::site::remote::wire::{Command, Request};
use atoll_model::{CommitTime, effort, probes};
use atoll_ports::site::StepAction;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::task::Poll;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

/// The total size of the commands that a stream may run on the event loop, and the rows of one command.
const MAX_BYTES: usize = 32 << 10;
const MAX_ROWS: usize = 16;
/// The batch size of a scan. The workers read what follows its first full batch.
const MAX_SCAN_ROWS: usize = 128;
/// The total work that a stream may do on the event loop.
const MAX_STREAM_STEPS: u64 = 50 * effort::MILLISECOND;
/// A read at an older timestamp may have to undo many commits.
const MAX_SNAPSHOT_AGE_MICROS: u64 = 1_000_000;

/// The share of the event loop's time that all branches may use. The others run on the workers, and thus on more cores.
const MAX_LOAD_PERCENT: u64 = 80;
/// The time for which an unused share is saved.
const BURST_MICROS: u64 = 20_000;

/// A poll that takes this many microseconds has probably waited for the disk.
const SLOW_MICROS: u64 = 20_000;
/// The time after such a poll for which all branches run on the workers.
const OFFLOAD_MICROS: u64 = 200_000;

/// A stream's permission to run on the event loop. Dropping it asks for the move to the workers.
pub(super) struct InlinePermit {
    bytes: usize,
    read_time: Option<CommitTime>,
    /// True if the client has declared its call short.
    has_short_call: bool,
    _revoked: oneshot::Sender<()>,
}

impl InlinePermit {
    /// Returns a permit, and a future that resolves when it is dropped.
    pub(super) fn new() -> (InlinePermit, oneshot::Receiver<()>) {
        let (_revoked, receiver) = oneshot::channel();
        (InlinePermit { bytes: 0, read_time: None, has_short_call: false, _revoked }, receiver)
    }

    /// Returns true if a command of this encoded size may run on the event loop.
    pub(super) fn allows(&mut self, server: &SharedState, command: &Command<'_>, bytes: usize) -> bool {
        self.bytes += bytes;
        match command {
            Command::ReadAt(at) => self.read_time = Some(*at),
            Command::BeginStatement => self.read_time = None,
            Command::Request(_, Request::CommitNextCall(_, terms)) => self.has_short_call = terms.is_short,
            _ => {}
        }
        let is_recent = |at: CommitTime| Clock::default().now().0.saturating_sub(at.micros) <= MAX_SNAPSHOT_AGE_MICROS;
        let is_call = matches!(command, Command::Request(_, Request::Call(_) | Request::CommitNextCall(..)));
        let now = server.now();
        self.bytes <= probes::threshold("remote branch: bytes on the event loop", 64, MAX_BYTES)
            && ((is_call && self.has_short_call) || is_short(server, command))
            && self.read_time.is_none_or(is_recent)
            && now >= server.offload_branches_until.load(Ordering::Relaxed)
            && !disk_waits::is_disk_bound(server, now)
    }
}

/// Serves a stream on the event loop. Returns `None` if it must continue on the workers.
pub(super) async fn serve<F: Future>(
    server: &SharedState,
    mut serving: Pin<&mut F>,
    mut revoked: oneshot::Receiver<()>,
) -> Option<F::Output> {
    let offload_until = &server.offload_branches_until;
    let mut steps = 0;
    poll_fn(|context| {
        let start = server.now();
        let steps_before = effort::steps();
        let poll = serving.as_mut().poll(context);
        steps += effort::steps().wrapping_sub(steps_before);
        let elapsed = server.now().saturating_sub(start);
        offload_until.store(charge(offload_until.load(Ordering::Relaxed), start, elapsed), Ordering::Relaxed);
        disk_waits::record(server, start, start + elapsed);
        let must_move = steps > MAX_STREAM_STEPS || revoked.try_recv() == Err(TryRecvError::Closed);
        if poll.is_pending() && must_move { Poll::Ready(None) } else { poll.map(Some) }
    })
    .await
}

/// Returns the time until which branches run on the workers, after a poll on the event loop.
fn charge(offload_until: u64, start: u64, elapsed: u64) -> u64 {
    if elapsed > SLOW_MICROS {
        return start + elapsed + OFFLOAD_MICROS;
    }
    offload_until.max(start.saturating_sub(BURST_MICROS)) + elapsed * 100 / MAX_LOAD_PERCENT
}

fn is_short(server: &SharedState, command: &Command<'_>) -> bool {
    match command {
        Command::Write(_, changes) | Command::Request(_, Request::Apply(_, changes)) => changes.len() <= MAX_ROWS,
        Command::Request(_, Request::Lock(_, keys, ..)) => keys.len() <= MAX_ROWS,
        Command::Request(_, Request::Steps(steps)) => {
            let has_scans = steps.iter().any(|(_, action)| matches!(**action, StepAction::Scan { .. }));
            !has_scans && steps.iter().map(|(_, action)| action.items()).sum::<usize>() <= MAX_ROWS
        }
        Command::Request(_, Request::ScanRows(_, scan)) => scan.batch_size <= MAX_SCAN_ROWS,
        Command::Request(_, Request::ScanRanges(_, scan) | Request::ScanFirstRows(_, scan, _)) => {
            scan.batch_size <= MAX_SCAN_ROWS && scan.range_count() <= MAX_SCAN_ROWS
        }
        Command::Request(_, Request::Call(call)) => server.host.is_short_call(call),
        Command::Request(_, request) => matches!(
            request,
            Request::Get(..)
                | Request::LockExisting(..)
                | Request::FindUnique(..)
                | Request::RunPlan(..)
                | Request::Vote(_)
        ),
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn branches_leave_a_saturated_or_stalled_event_loop() {
        // A poll starts in each millisecond of one second.
        let offload_until = |elapsed: u64| (0..1000).fold(0, |until, millis| charge(until, millis * 1000, elapsed));
        assert!(offload_until(700) < 1_000_000);
        assert!(offload_until(900) > 1_000_000);
        assert!(charge(0, 1_000_000, 30_000) > 1_200_000);
    }
}
