//! The result for a client whose commit was in progress when this node left its term.
//!
//! Invariant: a commit is acknowledged only once no other node's read can miss it.
//! Test: `random_scenarios_keep_all_guarantees`.

use super::Coordinator;
use atoll_model::{Error, ErrorKind, Outcome, Result, Timestamp};
use futures::future::{BoxFuture, Shared};
use std::time::Duration;

/// Maximum wait for an in-flight decision log write after the term has ended.
const DECISION_LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Time after which every node has detected that a term has ended or that this node has left it. The delay is the
/// duration of one lease plus the time that external databases need to fence the node.
const FENCING_DELAY: Duration = Duration::from_millis(2500);

/// The write that records a commit decision. Resolves to the timestamp of that write.
pub(super) type DecisionWrite = Shared<BoxFuture<'static, Result<Timestamp>>>;

/// Returns the result to send to the client.
pub(super) async fn result(coordinator: &Coordinator, decision_write: Option<DecisionWrite>) -> Result<Timestamp> {
    let timestamp = outcome(decision_write).await?;
    // Other nodes may be unaware of the unapplied commit, and their reads would miss it. Their leases do not bound
    // that time.
    let superseded = tokio::time::timeout(FENCING_DELAY, coordinator.wait_until_superseded()).await;
    if superseded.is_err() && coordinator.term.is_some() { Err(unknown_outcome_error()) } else { Ok(timestamp) }
}

/// Determines the transaction's outcome after this node has been fenced and can no longer record decisions. An
/// unrecorded decision will never be recorded, and recovery rolls back the prepared branches.
async fn outcome(decision_write: Option<DecisionWrite>) -> Result<Timestamp> {
    let recorded = match decision_write {
        None => Some(None),
        // The result of the log write is final.
        Some(decision_write) => match tokio::time::timeout(DECISION_LOOKUP_TIMEOUT, decision_write).await {
            Ok(Ok(timestamp)) => Some(Some(timestamp)),
            Ok(Err(error)) if error.outcome() == Outcome::Determinate => Some(None),
            _ => None,
        },
    };
    match recorded {
        Some(Some(timestamp)) => Ok(timestamp),
        Some(None) => {
            let message = "the transaction was rolled back because the coordinator changed";
            Err(Error::new(ErrorKind::CoordinatorChanged, message).hint("Retry the transaction."))
        }
        None => Err(unknown_outcome_error()),
    }
}

pub(super) fn unknown_outcome_error() -> Error {
    let message = "the outcome of the commit is unknown because the coordinator changed";
    let error = Error::new(ErrorKind::StatementCompletionUnknown, message);
    error.hint("Check whether the transaction took effect before retrying it.").indeterminate()
}
