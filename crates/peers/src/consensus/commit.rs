//! Commits a change of the cluster metadata and determines its outcome.
//!
//! The caller treats the result as final. A commit is therefore resubmitted under the same ID until this node's replica
//! has either applied it or applied the end of its epoch. All replicas apply the same entries in the same order, so
//! that result is certain. The wait lasts for as long as there is no majority.

use super::Consensus;
use super::entry::{self, Command, Commit, check_size};
use super::record::Value;
use super::retry::{RETRY_DELAY, RetryLogger};
use super::state::CommitOutcome;
use atoll_model::{Error, ErrorKind, Result, Timestamp, probes};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// Time allowed for a submitted commit to be applied here before it is resubmitted.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Time after which a leader without a majority resubmits a commit, in case it is not in the log after all.
const LEADER_RESUBMIT_DELAY: Duration = Duration::from_secs(60);

/// Builds the error for an epoch that another coordinator has superseded.
pub(super) fn superseded(epoch: u64) -> Error {
    Error::new(ErrorKind::CoordinatorChanged, format!("coordinator epoch {epoch} has ended"))
        .hint("Retry the transaction. It will be sent to the current coordinator.")
}

fn outcome_unknown(cause: impl std::fmt::Display) -> Error {
    Error::new(ErrorKind::StatementCompletionUnknown, format!("could not determine the outcome of the commit: {cause}"))
        .indeterminate()
}

impl Consensus {
    /// Atomically commits `changes` in `epoch`.
    pub(super) async fn commit(
        &self,
        epoch: u64,
        incarnation_id: u64,
        changes: Vec<(Vec<u8>, Option<Value>)>,
    ) -> Result<Timestamp> {
        check_size(entry::size(&changes))?;
        let pending_commit = self.peer.replica.open_commit(epoch, incarnation_id);
        let command = Command::Commit(Arc::new(Commit {
            id: pending_commit.id,
            completed_below: pending_commit.completed_below,
            changes,
        }));
        let mut outcome = pending_commit.outcome;
        let mut roles = self.watch_members();
        let mut retry = RetryLogger::new("a commit to the cluster's replicated state");
        loop {
            roles.mark_unchanged();
            let submitted = tokio::select! {
                biased;
                outcome = &mut outcome => return self.commit_result(epoch, outcome.map_err(outcome_unknown)?),
                submitted = self.writes.write(command.clone()) => submitted,
            };
            if let Err(error) = &submitted {
                probes::rare("raft: the submission of a commit has failed");
                self.peer.check_running().map_err(outcome_unknown)?;
                retry.warn_periodically(error);
            }
            let resubmit_after = match submitted {
                Ok(()) => APPLY_TIMEOUT,
                // The command is in this node's own log, and stays there while this node is the leader.
                Err(_) if self.peer.is_leader() => LEADER_RESUBMIT_DELAY,
                Err(_) => RETRY_DELAY,
            };
            tokio::select! {
                outcome = &mut outcome => return self.commit_result(epoch, outcome.map_err(outcome_unknown)?),
                Ok(()) = roles.changed() => {}
                () = sleep(resubmit_after) => {}
            }
        }
    }

    fn commit_result(&self, epoch: u64, outcome: CommitOutcome) -> Result<Timestamp> {
        match outcome {
            CommitOutcome::Applied => Ok(self.peer.replica.timestamp()),
            CommitOutcome::Rejected => Err(superseded(epoch)),
            CommitOutcome::Unknown => Err(outcome_unknown("too many coordinator changes have occurred since")),
        }
    }
}
