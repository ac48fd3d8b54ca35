//! Runs a [shipped call](atoll_ports::calls), and commits it if the client has asked for that beforehand.
//!
//! Invariants:
//! - Once the client has been told that there will be no vote, there is none.
//! - The call's response is queued before the vote begins, so a client that recovers a lost vote usually has it.
//! - Every wait before the vote ends with the client's stream. A client that has failed loses its table locks, and DDL
//!   then waits only for the votes that have begun.

use super::requests::ResponseBody;
use super::state::SharedState;
use atoll_model::Result;
use atoll_ports::calls::{CallCommit, ShippedCall};
use atoll_ports::group::VoteRequest;
use atoll_ports::site::Branch;
use atoll_ports::task::{self, delay_point};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

/// The interval at which a call is checked for a lock wait. It is shorter than that of the reports of such waits, so a
/// statement that is seen to wait can be cancelled.
const CHECK_INTERVAL: Duration = Duration::from_millis(40);

/// Runs a call. `on_success` is present if a commit is to follow.
pub(super) async fn run(
    server: Arc<SharedState>,
    branch: Arc<dyn Branch>,
    call: ShippedCall,
    on_success: Option<oneshot::Sender<()>>,
) -> Result<ResponseBody> {
    let outcome = server.host.run_call(&branch, &call, on_success.is_some()).await;
    if let Some(sender) = on_success.filter(|_| outcome.is_ready_to_commit() && branch.has_writes()) {
        // The commit may have been left to the client.
        let _ = sender.send(());
    }
    Ok(ResponseBody::Call(outcome))
}

/// Votes if a call succeeds and may commit within its terms. Otherwise, the client commits or finds the error itself.
pub(super) async fn commit(
    server: Arc<SharedState>,
    branch: Arc<dyn Branch>,
    success: oneshot::Receiver<()>,
    vote: VoteRequest,
    terms: CallCommit,
) -> Result<ResponseBody> {
    let deadline = Instant::now() + terms.time_limit;
    let admission = async { success.await.is_ok() && server.host.admit_commit().await.is_ok() };
    let is_admitted = tokio::select! {
        biased;
        is_admitted = admission => is_admitted,
        () = becomes_slow(&*branch, deadline) => false,
    };
    if !is_admitted || Instant::now() > deadline {
        return Ok(ResponseBody::Vote(None));
    }
    delay_point("shipped call: before its vote").await;
    // A vote must not be interrupted, so it has its own task.
    let task = task::spawn_unboxed(async move { branch.vote(vote).await });
    Ok(ResponseBody::Vote(Some(task.write_result().await?)))
}

/// Ends when the branch is found waiting for a lock, or at the deadline.
async fn becomes_slow(branch: &dyn Branch, deadline: Instant) {
    loop {
        sleep(CHECK_INTERVAL.min(deadline.saturating_duration_since(Instant::now()))).await;
        if Instant::now() >= deadline || !branch.blocked_by().is_empty() {
            return;
        }
    }
}
