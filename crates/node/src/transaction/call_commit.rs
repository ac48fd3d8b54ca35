//! Both sides of a [shipped call](super::calls) that its host also commits, which saves the caller a round trip.
//!
//! The caller is still the commit's coordinator. It names the commit, holds the table locks, and asks the group for
//! the outcome if the response is lost. That inquiry also rejects a vote that is still on its way.
//!
//! Invariants:
//! - The statement runs again only if the group has not committed it, and never will.
//!   Test: `statement_that_its_leader_commits_runs_at_most_once`.
//! - Neither an interrupt nor the deadlock detector stops the caller while the host may still commit.

use super::{Txn, commit_metrics, outcomes};
use crate::shared::context::NodeContext;
use crate::shared::recent_transactions::{Ending, PendingCommit};
use crate::shared::transaction_status::Status;
use atoll_model::{CommitTime, Error, ErrorKind, Outcome, Result, probes};
use atoll_ports::calls::{CallCommit, CallOutcome, ShippedCall};
use atoll_ports::cluster::TransactionIds as _;
use atoll_ports::interrupt::uninterruptible;
use atoll_ports::site::{Branch, Isolation, ParticipantId};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

/// Returns true if a vote of one group is all that the commit of a new transaction would need. The commit of a
/// serializable one validates its replicas.
pub(super) fn is_possible(txn: &Txn, group: ParticipantId) -> bool {
    txn.branch_set.is_empty()
        && txn.options.isolation != Isolation::Serializable
        && !txn.has_public_id()
        && txn.node.coordinator.timestamp_source().is_some()
        && txn.node.sites.is_timestamped_group(group)
}

/// Sends a call with the request to commit it. Returns `None` if it was lost without an effect. The transaction keeps
/// the branch only if the call was answered, and remains to be committed.
pub(super) async fn send(
    txn: &Txn,
    branch: &Arc<dyn Branch>,
    call: &ShippedCall,
    terms: CallCommit,
) -> Result<Option<CallOutcome>> {
    let site = call.scope.site;
    let group = txn.node.sites.participant(site)?;
    let discard = || {
        branch.rollback();
        txn.branches().discard_branch(group);
    };
    txn.node.role.confirm_term().await?;
    let pending = outcomes::begin_commit(txn);
    let mut voting = pin!(txn.node.coordinator.commit_next_call(txn.id, (group, branch.clone()), terms));
    let mut running = pin!(branch.run_call(call));
    let mut answered = None;
    let both = poll_fn(|context| {
        let vote = voting.as_mut().poll(context);
        if answered.is_none()
            && let Poll::Ready(outcome) = running.as_mut().poll(context)
        {
            answered = Some(outcome);
        }
        vote
    });
    let vote = uninterruptible(both).await;
    if let Some(pending) = pending {
        record_vote(txn, pending, &vote);
    }
    let outcome = pin!(async {
        match answered {
            Some(outcome) => outcome,
            None => running.await,
        }
    });
    match vote {
        Ok(Some(_)) => {
            discard();
            commit_metrics::count(false);
            let outcome = uninterruptible(outcome).await.ok().filter(CallOutcome::is_ready_to_commit);
            outcome.map(Some).ok_or_else(lost_result_error)
        }
        Ok(None) => {
            let outcome = txn.node.deadlocks().with_deadlock_detection(txn.id, outcome).await;
            let outcome = txn.branches().detect_site_failure(site, outcome)?;
            if matches!(outcome, CallOutcome::Declined(_)) {
                discard();
            }
            txn.node.role.confirm_term().await.map(|()| Some(outcome))
        }
        Err(error) => {
            discard();
            if error.outcome() == Outcome::Determinate { Ok(None) } else { Err(error) }
        }
    }
}

/// Records what a vote means for the transaction's ID.
fn record_vote(txn: &Txn, pending: PendingCommit<'_>, vote: &Result<Option<CommitTime>>) {
    let (ending, status) = match vote {
        Ok(Some(at)) if txn.options.synchronous_commit => (Ending::At(*at), Status::Committed),
        Ok(Some(at)) => (Ending::At(*at), Status::Unknown),
        Err(error) if error.outcome() != Outcome::Determinate => (Ending::Unknown, Status::Unknown),
        Ok(None) | Err(_) => return pending.resume(),
    };
    pending.end(ending);
    outcomes::change_status(txn, Status::Open, status);
}

fn lost_result_error() -> Error {
    probes::rare("shipped call: has committed, but its result is lost");
    Error::new(ErrorKind::StatementCompletionUnknown, "the result of the statement was lost")
        .detail("The statement has committed, but the node that ran it failed before its result arrived.")
        .hint("Do not run the statement again.")
        .indeterminate()
}

/// Makes the checks that precede every commit, on the host of a call.
pub(crate) async fn admit_commit(node: &NodeContext) -> Result<()> {
    drop(node.commits.lock_shared().await?);
    node.fence.admit(&node.catalog.current.load())?;
    node.role.confirm_term().await
}
