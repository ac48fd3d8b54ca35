//! A leader's background work for parallel commits. It finishes the prepares whose verdict does not arrive, and settles
//! the outcomes that no other participant needs. A group without either sends nothing.
//!
//! Invariant: every prepare is resolved once its participants have leaders, with or without its coordinator.
//! Test: `lost_commit_responses_are_resolved`.

use super::supervised::SupervisedGroup;
use crate::cluster::term::term_ended;
use crate::sites::groups::log::entry::parallel_commit;
use crate::sites::groups::transactions::commit::Resolution;
use crate::sites::groups::transactions::held;
use crate::sites::groups::transactions::inquiry::Inquiry;
use crate::sites::groups::transactions::leader::Leader;
use atoll_model::{CommitId, ErrorKind, ParticipantId, Result, VoteStatus};
use atoll_ports::join::join_all;
use atoll_ports::site::FinishOutcome;
use atoll_ports::task::delay_point;
use atoll_ports::ticks;
use atoll_protocol::Gid;
use atoll_protocol::parallel::{Tally, Verdict};
use futures::future::join3;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Interval between rounds.
const INTERVAL: Duration = Duration::from_secs(1);
/// Time for which a prepare is left to its coordinator. An inquiry aborts a commit that has not reached every group.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the requests of one round.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs for as long as the leader serves. Never returns.
pub(crate) async fn run(group: &SupervisedGroup, leader: &Arc<Leader>) {
    if !leader.handle.driver.is_on_nodes {
        return std::future::pending().await;
    }
    join3(recover_overdue(leader), settle_outcomes(group, leader), held::run(leader)).await;
}

async fn recover_overdue(leader: &Arc<Leader>) {
    // The previous leader may have acknowledged the verdicts of the inherited prepares, which are then not sent again.
    let mut deadlines: BTreeMap<CommitId, Instant> =
        leader.inherited.iter().filter_map(parallel_commit).map(|id| (id, Instant::now())).collect();
    loop {
        let prepared: BTreeSet<CommitId> = leader.prepared.lock().keys().filter_map(parallel_commit).collect();
        deadlines.retain(|id, _| prepared.contains(id));
        let now = Instant::now();
        let mut recoveries = vec![];
        for id in prepared {
            if *deadlines.entry(id).or_insert(now + VERDICT_TIMEOUT) <= now {
                recoveries.push(leader.clone().recover(id));
            }
        }
        for error in join_all(recoveries).await.into_iter().filter_map(Result::err) {
            tracing::debug!(group = leader.handle.driver.name(), %error, "could not resolve a prepared transaction");
        }
        ticks::pause(INTERVAL).await;
    }
}

async fn settle_outcomes(group: &SupervisedGroup, leader: &Leader) {
    loop {
        ticks::pause(INTERVAL).await;
        let mut by_peer = BTreeMap::<ParticipantId, Vec<CommitId>>::new();
        leader.handle.driver.with_outcomes(|log| {
            let now = log.now();
            log.kept.expire(now);
            for outcome in log.kept.unsettled() {
                outcome.peers.iter().for_each(|peer| by_peer.entry(*peer).or_default().push(outcome.id));
            }
        });
        let mut requests = vec![];
        for (peer, commits) in by_peer {
            requests.push(timeout(REQUEST_TIMEOUT, settle_with(group, leader, peer, commits)));
        }
        // After a failure, the outcomes stay for the next round.
        join_all(requests).await;
    }
}

async fn settle_with(
    group: &SupervisedGroup,
    leader: &Leader,
    peer: ParticipantId,
    commits: Vec<CommitId>,
) -> Result<()> {
    let driver = &leader.handle.driver;
    let site = driver.setup.node.sites.upgrade().ok_or_else(term_ended)?.participant_site(peer);
    let names = match site {
        Some(site) => site.in_doubt().await?,
        // The site was dropped, unless it belongs to a catalog that this node has yet to receive.
        None if peer.0 < group.catalog().next_id() => vec![],
        None => return Ok(()),
    };
    let prepared: BTreeSet<CommitId> =
        names.iter().filter_map(|name| Some(name.as_str().parse::<Gid>().ok()?.transaction.commit_id())).collect();
    driver.with_outcomes(|log| {
        let now = log.now();
        commits.into_iter().filter(|id| !prepared.contains(id)).for_each(|id| log.kept.settle(now, id, peer));
    });
    Ok(())
}

impl Leader {
    /// Finishes this group's branch of a parallel commit. Returns `Pending` if another caller has finished it.
    pub(crate) async fn recover(self: Arc<Self>, id: CommitId) -> Result<VoteStatus> {
        let driver = &self.handle.driver;
        let name = self.branch_name(id)?;
        let own_status = self.report(id).await?;
        if own_status == VoteStatus::Pending {
            return Err(driver.unavailable("it is still logging the transaction"));
        }
        let Some(vote) = driver.with_state(|state| Leader::logged_vote(state, &name)) else {
            return Ok(VoteStatus::Pending);
        };
        let mut tally = Tally::new(vote.participants.iter().map(|group| ParticipantId(group.0)));
        tally.record(self.participant(), own_status);
        let inquiry = Inquiry {
            sites: driver.setup.node.sites.upgrade().ok_or_else(term_ended)?,
            home: driver.setup.node.home.clone(),
            term: self.term()?.clone(),
            transaction: self.transaction(id),
        };
        let verdict = Box::pin(inquiry.decide(tally, REQUEST_TIMEOUT)).await.map_err(|error| {
            // Another group's failure must not be taken for that of this host.
            match error.kind() {
                ErrorKind::NotInPrerequisiteState => error,
                _ => driver.unavailable("a transaction is in doubt").detail(error.message().to_owned()),
            }
        })?;
        let (resolution, status) = match verdict {
            Verdict::Commit(at) => (Resolution::Commit(Some(at)), VoteStatus::Committed(at)),
            Verdict::Abort => (Resolution::Abort, VoteStatus::Aborted),
        };
        delay_point("groups: before a recovered verdict is logged").await;
        if self.clone().finish(name.clone(), resolution).await? == FinishOutcome::Missing {
            return Ok(VoteStatus::Pending);
        }
        tracing::info!(gid = %name, ?verdict, "resolved a prepared transaction");
        Ok(status)
    }
}
