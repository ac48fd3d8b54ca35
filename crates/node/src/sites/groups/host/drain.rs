//! Lets a group's open transactions finish before its leader, driver or host changes.
//!
//! New branches wait at a gate, but requests that finish a transaction do not. A transaction at the gate may hold a
//! lock in another group for which an open branch's transaction waits. The gate therefore opens after each round.
//! Meanwhile all nodes delay the writers that hold nothing yet, so that such transactions run out.
//!
//! Invariant: a drain ends a transaction only if it is forced and its time is up.
//! Test: `leadership_follows_the_first_member_without_failing_transactions`.

use super::supervised::SupervisedGroup;
use crate::cluster::term::NodeRequest;
use crate::sites::groups::replication::member_handle::MemberHandle;
use crate::sites::groups::replication::writer_pause::PAUSE;
use atoll_ports::join::join_all;
use atoll_protocol::hosts::HostRequest;
use std::time::Duration;
use tokio::sync::RwLockWriteGuard;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// Time for which the gate first stays closed before it admits its queue. Later rounds are longer, for slow readers.
const ROUND: Duration = Duration::from_millis(40);
/// Interval between checks for whether the open branches have ended.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Time that open transactions have to finish in a forced drain on a standalone server.
const STANDALONE_TIMEOUT: Duration = Duration::from_millis(500);
/// Time that open transactions have to finish in a cluster, where they span nodes.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that the commits in progress have to reach a quorum after a drain has timed out.
const COMMIT_TIMEOUT: Duration = Duration::from_millis(500);

/// Keeps new branches out of a group until it is dropped.
pub(crate) type ClosedGate<'a> = RwLockWriteGuard<'a, ()>;

/// Closes the gate when no branch is open. Returns `None` if that does not happen within `limit`, or at most
/// [`CLUSTER_TIMEOUT`].
pub(crate) async fn attempt(group: &SupervisedGroup, limit: Duration) -> Option<ClosedGate<'_>> {
    let idle = || async move {
        while serving_member(group).is_some_and(|handle| handle.open_branch_count() > 0) {
            sleep(POLL_INTERVAL).await;
        }
    };
    let round = || async move {
        let gate = group.gate.write().await;
        idle().await;
        gate
    };
    let pauses_writers = group.current_setup().is_some_and(|setup| setup.is_in_cluster());
    let rounds = async {
        let mut length = ROUND;
        loop {
            if let Ok(gate) = timeout(length, round()).await {
                return gate;
            }
            if pauses_writers {
                // Writers that queue for one row would otherwise pass the gate only one in each round.
                let _ = timeout(2 * length, idle()).await;
            }
            length += length / 2;
        }
    };
    tokio::select! {
        gate = rounds => Some(gate),
        _ = timeout(limit.min(CLUSTER_TIMEOUT), pause_writers(group)) => None,
    }
}

/// Like [`attempt`], but ends the transactions that do not finish in time. Returns `None` if there is no leader, or if
/// a caller that waits for one keeps the gate open.
pub(crate) async fn force(group: &SupervisedGroup) -> Option<ClosedGate<'_>> {
    let is_in_cluster = serving_member(group)?.driver.setup.is_in_cluster();
    if let Some(gate) = attempt(group, if is_in_cluster { CLUSTER_TIMEOUT } else { STANDALONE_TIMEOUT }).await {
        return Some(gate);
    }
    let gate = timeout(ROUND, group.gate.write()).await.ok();
    if let Some(handle) = serving_member(group) {
        handle.ended.cancel();
        // If the driver stopped now, the outcome of the logged commits would be unknown.
        let _ = timeout(COMMIT_TIMEOUT, handle.driver.barrier()).await;
    }
    gate
}

pub(crate) fn serving_member(group: &SupervisedGroup) -> Option<MemberHandle> {
    Some(group.leader_slot.status().serving()?.handle.clone())
}

/// Delays the new writers of all nodes from the second round on. Never returns.
async fn pause_writers(group: &SupervisedGroup) {
    sleep(ROUND).await;
    let node = group.current_setup().map(|setup| setup.node.clone());
    let Some((term, pause)) = node.and_then(|node| Some((node.term?, node.writer_pause))) else {
        return std::future::pending().await;
    };
    let request = NodeRequest::Hosts(HostRequest::PauseWriters);
    loop {
        pause.extend();
        let renew_at = Instant::now() + PAUSE / 3;
        let mut calls = vec![];
        for member in term.other_members() {
            calls.push(term.call_with_timeout::<()>(member.node, &request, PAUSE / 2));
        }
        // A node that misses the request only makes the drain take longer.
        join_all(calls).await;
        sleep_until(renew_at).await;
    }
}
