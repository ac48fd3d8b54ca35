//! Background maintenance of a replica: compacts the log, completes and publishes membership changes, and tracks the
//! members and their replication lag.

use super::entry::{Raft, StorageError};
use super::log::Log;
use super::members::{LIVENESS_TIMEOUT, Member, roles};
use super::message::{Lags, LeaderReply, LeaderRequest};
use super::peer::{Peer, stopped};
use atoll_model::invariant;
use atoll_ports::task::spawn_essential;
use futures::FutureExt as _;
use openraft::error::Fatal;
use openraft::metrics::RaftServerMetrics;
use openraft::{BasicNode, ChangeMembers, ServerState};
use rand::seq::SliceRandom as _;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// Log size in bytes that triggers a snapshot, regardless of the number of entries.
const MAX_LOG_BYTES: usize = 64 << 20;

/// Interval between maintenance rounds.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum time to wait for a snapshot in one round.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum number of nodes that are queried in turn for the member list in one round.
const MAX_NODES_QUERIED: usize = 3;

/// The number of members whose lag a node fetches in one round. In a larger cluster, it skips rounds.
const LAGS_PER_ROUND: usize = 32;

/// Returns a watch of the members and their roles.
pub(super) fn watch_member_roles(raft: &Raft) -> watch::Receiver<Vec<Member>> {
    let mut metrics = raft.server_metrics();
    let current_roles =
        |metrics: &RaftServerMetrics<u64, BasicNode>| roles(&metrics.membership_config, metrics.current_leader);
    let (sender, changes) = watch::channel(current_roles(&metrics.borrow_and_update()));
    spawn_essential(async move {
        while metrics.changed().await.is_ok() {
            let all = current_roles(&metrics.borrow_and_update());
            sender.send_if_modified(|current| {
                let has_changed = *current != all;
                *current = all;
                has_changed
            });
        }
    });
    changes
}

/// Runs until the replica stops.
pub(super) async fn run(peer: Peer, log: Log) {
    let raft = &peer.raft;
    let mut joint = None;
    let mut rounds_since_refresh = 0;
    // This watch closes when Raft stops. Unlike the other metrics, it does not change with every message.
    let mut server_metrics = raft.server_metrics();
    while timeout(MAINTENANCE_INTERVAL, server_metrics.wait_for(|_| false).map(drop)).await.is_err() {
        let round = async {
            if log.bytes() > MAX_LOG_BYTES {
                compact_log(raft).await?;
            }
            finish_change(raft, &mut joint).await
        };
        if round.await.is_err() {
            break;
        }
        rounds_since_refresh += 1;
        if rounds_since_refresh * LAGS_PER_ROUND >= peer.members().len() {
            rounds_since_refresh = 0;
            refresh_from_leader(&peer).await;
        }
    }
    report_stop(raft, &log).await;
}

/// Reports why Raft has stopped, and ends the process if the replica is broken. After a failed write, the replica is
/// intact and can still be read.
async fn report_stop(raft: &Raft, log: &Log) {
    let mut state = raft.metrics().borrow().running_state.clone();
    if state.is_ok() {
        // The metrics do not show a panic.
        state = raft.with_raft_state(|_| ()).await;
    }
    if let Err(fatal) = &state
        && !matches!(fatal, Fatal::Stopped)
    {
        let has_failed_check = matches!(fatal, Fatal::Panicked | Fatal::StorageError(StorageError::Defensive { .. }));
        invariant!(!has_failed_check && !log.is_corrupted(), "the replica of the cluster's state is intact: {fatal}");
        let error = stopped(fatal);
        tracing::error!(hint = error.hint_text(), "{}", error.message());
    }
}

/// Fetches the member list and the replication lag from the leader.
async fn refresh_from_leader(peer: &Peer) {
    let reported = if peer.is_leader() { None } else { fetch_members(peer).await };
    if peer.is_leader() || reported.is_some() {
        peer.is_removed.send_replace(reported.as_ref().is_some_and(|lags| !lags.contains_key(&peer.node_id)));
    }
    // Without a response, discard the previous values, which may be outdated.
    *peer.lags.lock() = reported.unwrap_or_default();
}

/// Requests the member list from the leader, if that is another node. A removed node is no longer told who the leader
/// is, so it asks other members, which redirect it.
async fn fetch_members(peer: &Peer) -> Option<Lags> {
    let mut next: Vec<String> = peer.members().into_iter().map(|member| member.address).collect();
    next.shuffle(&mut rand::rng());
    next.extend(peer.leader_address());
    for _ in 0..MAX_NODES_QUERIED {
        next.retain(|address| **address != *peer.address);
        match peer.call_at(&next.pop()?, &LeaderRequest::Lags, Instant::now() + LIVENESS_TIMEOUT).await {
            Ok(LeaderReply::Lags(lags)) => return Some(lags),
            Ok(LeaderReply::NotLeader(leader)) => next.extend(leader),
            _ => {}
        }
    }
    None
}

/// Replaces all applied entries with a snapshot.
async fn compact_log(raft: &Raft) -> Result<(), Box<Fatal<u64>>> {
    let Some(applied) = raft.metrics().borrow().last_applied else { return Ok(()) };
    raft.trigger().snapshot().await?;
    // If the snapshot takes longer, the remaining entries are purged in a later round.
    let _ = raft
        .wait(Some(SNAPSHOT_TIMEOUT))
        .metrics(|metrics| metrics.snapshot >= Some(applied), "snapshot is built")
        .await;
    Ok(raft.trigger().purge_log(applied.index).await?)
}

/// Completes a joint-consensus membership change. It has two steps, and a leader that fails between them leaves the
/// second to its successor.
async fn finish_change(raft: &Raft, previously_pending: &mut Option<u64>) -> Result<(), Box<Fatal<u64>>> {
    let metrics = raft.metrics().borrow().clone();
    metrics.running_state?;
    let membership = &metrics.membership_config;
    let is_leader = metrics.state == ServerState::Leader;
    let pending_change = membership
        .log_id()
        .map(|log_id| log_id.index)
        .filter(|_| is_leader && membership.membership().get_joint_config().len() > 1);
    // Act only if the change was already pending in the previous round. A recent one is probably still in progress.
    if pending_change.is_some()
        && *previously_pending == pending_change
        && let Some(voters) = membership.membership().get_joint_config().last()
        && let Err(error) = raft.change_membership(ChangeMembers::ReplaceAllVoters(voters.clone()), true).await
    {
        tracing::debug!(%error, "could not complete a cluster membership change yet");
    }
    *previously_pending = pending_change;
    Ok(())
}
