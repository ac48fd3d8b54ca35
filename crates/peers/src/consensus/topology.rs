//! Records this node's zone, and drives [`atoll_protocol::voters`] while this node is the Raft leader. A leader
//! outside the primary region hands over to a voter there.
//!
//! Invariant: a change of voters begins only after the previous one is complete.

use super::entry::Command;
use super::members::MAX_PROMOTION_LAG;
use super::{Consensus, Member, resignation};
use crate::membership::Members;
use atoll_model::{NodeId, Result};
use atoll_ports::ticks;
use atoll_protocol::voters::{Candidate, Health, next_voters};
use openraft::ChangeMembers;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Interval between reviews of the voters.
const REVIEW_INTERVAL: Duration = Duration::from_millis(500);

/// How long a voter must not have been alive before it is replaced. A quick restart changes nothing.
const REPLACEMENT_DELAY: Duration = Duration::from_secs(5);

/// Interval between attempts to move the leadership to a more suitable voter. Each delays writes for about a second.
const TRANSFER_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum time that a change of voters or the recording of a zone delays other work.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(3);

/// Records this node's zone in the background. If the zone has changed, waits briefly for that, so that no replicas are
/// placed on a new node before its zone is known.
pub async fn record_zone(consensus: &Arc<Consensus>, node: NodeId, zone: Option<String>) {
    let has_changed = consensus.zone(node) != zone;
    let this = consensus.clone();
    let recorded = consensus.peer.tasks.spawn(async move {
        while write_zone(&this, node, zone.clone()).await.is_err() {
            ticks::pause(REVIEW_INTERVAL).await;
        }
    });
    if has_changed && timeout(CHANGE_TIMEOUT, recorded).await.is_err() {
        tracing::info!("could not record this node's zone yet; retrying");
    }
}

async fn write_zone(consensus: &Consensus, node: NodeId, zone: Option<String>) -> Result<()> {
    consensus.wait_until_caught_up().await?;
    if consensus.zone(node) != zone {
        consensus.writes.write(Command::SetZone { node, zone }).await?;
    }
    Ok(())
}

/// Maintains the set of voters and reports it to the failure detector, until the replica stops.
pub fn maintain_voters(consensus: &Arc<Consensus>, members: Arc<Members>) {
    let this = consensus.clone();
    consensus.peer.tasks.spawn(async move {
        let mut monitors = BTreeSet::new();
        let mut absent_since = BTreeMap::new();
        let mut next_transfer_at = Instant::now();
        loop {
            ticks::pause(REVIEW_INTERVAL).await;
            let voters: BTreeSet<NodeId> = this.members().iter().filter(|m| m.voter).map(|m| m.node).collect();
            if voters != monitors {
                monitors.clone_from(&voters);
                members.set_monitors(voters);
            }
            absent_since.retain(|node, _| monitors.contains(node) && !members.is_alive(*node));
            for node in monitors.iter().filter(|node| !members.is_alive(**node)) {
                absent_since.entry(*node).or_insert_with(Instant::now);
            }
            if this.peer.is_leader() {
                // The replica's maintenance completes a change that is interrupted here.
                let _ = timeout(CHANGE_TIMEOUT, review_voters(&this, &members, &absent_since)).await;
                if next_transfer_at <= Instant::now() && transfer_leadership(&this, &members).await {
                    next_transfer_at = Instant::now() + TRANSFER_INTERVAL;
                }
            }
        }
    });
}

/// Hands the leadership to a more suitable voter. Returns false if none responds.
async fn transfer_leadership(consensus: &Consensus, members: &Members) -> bool {
    let own = consensus.suitability_of(consensus.me);
    let mut successors = consensus.members();
    successors
        .retain(|member| member.voter && members.is_alive(member.node) && consensus.suitability_of(member.node) < own);
    successors.sort_by_key(|member| consensus.suitability_of(member.node));
    for successor in successors {
        // The failure detector takes seconds to notice that a region is lost.
        let id = u64::from(successor.node.0);
        if consensus.peer.identify(&successor.address, crate::wire::VERSION).await.ok() == Some(id) {
            let _changing = consensus.peer.changing_voters.lock().await;
            resignation::transfer(&consensus.peer, id).await;
            return true;
        }
    }
    false
}

async fn review_voters(consensus: &Consensus, members: &Members, absent_since: &BTreeMap<NodeId, Instant>) {
    let _changing = consensus.peer.changing_voters.lock().await;
    if consensus.peer.raft.server_metrics().borrow().membership_config.membership().get_joint_config().len() > 1 {
        return;
    }
    let Some(voters) = next_voters(&candidates(consensus, members, absent_since)) else { return };
    let voters: BTreeSet<u64> = voters.iter().map(|node| u64::from(node.0)).collect();
    match consensus.peer.raft.change_membership(ChangeMembers::ReplaceAllVoters(voters.clone()), true).await {
        Ok(_) => tracing::info!(?voters, "changed the voters of the cluster"),
        Err(error) => tracing::debug!(%error, "could not change the voters of the cluster yet"),
    }
}

fn candidates(consensus: &Consensus, members: &Members, absent_since: &BTreeMap<NodeId, Instant>) -> Vec<Candidate> {
    let coordinator = consensus.peer.replica.read(|state| state.head.register).map(|register| register.holder.node);
    let regions = consensus.regions();
    let candidate = |member: Member| Candidate {
        node: member.node,
        region: regions.of(member.node).map(str::to_owned),
        is_primary: consensus.is_in_primary_region(member.node),
        zone: consensus.zone(member.node),
        health: if absent_since.get(&member.node).is_some_and(|since| since.elapsed() >= REPLACEMENT_DELAY) {
            Health::Lost
        } else if members.is_alive(member.node) && member.lag.is_some_and(|lag| lag <= MAX_PROMOTION_LAG) {
            Health::Ready
        } else {
            Health::Unready
        },
        is_voter: member.voter,
        is_pinned: member.is_leader || coordinator == Some(member.node),
    };
    consensus.members().into_iter().map(candidate).collect()
}
