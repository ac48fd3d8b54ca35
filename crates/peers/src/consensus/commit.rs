//! Commits a change of the cluster metadata and determines its outcome.
//!
//! The caller treats the result as final. A commit is therefore resubmitted under the same ID until this node's replica
//! has either applied it or applied the end of its epoch. All replicas apply the same entries in the same order, so
//! that result is certain. The wait lasts for as long as there is no majority.

use super::Consensus;
use super::entry::{self, Command, Commit};
use super::record::Value;
use super::state::Fate;
use atoll_model::{Error, ErrorKind, Result, Timestamp};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Maximum size of one command in bytes. It must fit in one message with room to spare.
const MOST: usize = 32 << 20;

/// Time allowed for a submitted commit to be applied here before it is resubmitted.
const ARRIVES: Duration = Duration::from_secs(2);

/// Time after which a leader without a majority resubmits a commit, in case it is not in the log after all.
const STAYS: Duration = Duration::from_secs(60);

/// Delay before the first warning about a long wait, and the interval between further warnings.
const QUIET: Duration = Duration::from_secs(5);

/// Delay before a failed operation is retried.
const PAUSE: Duration = Duration::from_millis(200);

/// Rejects a command that would not fit in one message.
pub(super) fn check_size(bytes: usize) -> Result<()> {
    if bytes <= MOST {
        return Ok(());
    }
    Err(Error::new(
        ErrorKind::ProgramLimit,
        format!("write of {bytes} bytes to the cluster's replicated state exceeds the maximum of {MOST} bytes"),
    ))
}

/// Builds the error for an epoch that another coordinator has superseded.
pub(super) fn superseded(epoch: u64) -> Error {
    Error::new(ErrorKind::CoordinatorChanged, format!("coordinator epoch {epoch} has ended"))
        .hint("Retry the transaction. It will be sent to the current coordinator.")
}

fn unknown(why: impl std::fmt::Display) -> Error {
    Error::new(ErrorKind::StatementCompletionUnknown, format!("could not determine the outcome of the commit: {why}"))
        .indeterminate()
}

/// Waits between attempts and periodically logs the reason.
pub(super) struct Patience {
    doing: &'static str,
    next_warning: Instant,
}

impl Patience {
    pub(super) fn new(doing: &'static str) -> Patience {
        Patience { doing, next_warning: Instant::now() + QUIET }
    }

    /// Waits before the next attempt.
    pub(super) async fn wait(&mut self, why: &Error) {
        self.tell(why);
        sleep(PAUSE).await;
    }

    fn tell(&mut self, why: &Error) {
        if self.next_warning <= Instant::now() {
            tracing::warn!(error = %why, "{} is taking a long time; retrying", self.doing);
            self.next_warning = Instant::now() + QUIET;
        }
    }
}

impl Consensus {
    /// Atomically commits `changes` in `epoch`.
    pub(super) async fn commit(
        &self,
        epoch: u64,
        run: u64,
        changes: Vec<(Vec<u8>, Option<Value>)>,
    ) -> Result<Timestamp> {
        check_size(entry::size(&changes))?;
        let open = self.peer.replica.open_commit(epoch, run);
        let command = Command::Commit(Arc::new(Commit { id: open.id, settled: open.settled, changes }));
        let mut fate = open.fate;
        let mut roles = self.changes();
        let mut patience = Patience::new("a commit to the cluster's replicated state");
        loop {
            roles.mark_unchanged();
            let passed = tokio::select! {
                biased;
                fate = &mut fate => return self.end(epoch, fate.map_err(unknown)?),
                passed = self.writes.write(command.clone()) => passed,
            };
            if let Err(error) = &passed {
                self.peer.check_running().map_err(unknown)?;
                patience.tell(error);
            }
            let again = match passed {
                Ok(()) => ARRIVES,
                // The command is in this node's own log, and stays there while this node is the leader.
                Err(_) if self.peer.leads() => STAYS,
                Err(_) => PAUSE,
            };
            tokio::select! {
                fate = &mut fate => return self.end(epoch, fate.map_err(unknown)?),
                Ok(()) = roles.changed() => {}
                () = sleep(again) => {}
            }
        }
    }

    fn end(&self, epoch: u64, fate: Fate) -> Result<Timestamp> {
        match fate {
            Fate::Applied => Ok(self.peer.replica.timestamp()),
            Fate::Refused => Err(superseded(epoch)),
            Fate::Forgotten => Err(unknown("too many coordinator changes have occurred since")),
        }
    }
}
