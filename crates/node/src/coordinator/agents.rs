//! Default replica groups as last agents: finds and deletes the commit decisions that they store.
//!
//! A decision is an outcome in the group's log, which the group itself deletes. One from before the cluster had
//! timestamps is a row of a table, which recovery deletes.
//!
//! The transaction that drops a group copies the decisions that are still needed to the home site. If the group does
//! not respond, it records there that the decisions are lost.
//!
//! Invariant: a transaction is reported as aborted only if its agent has confirmed that, or has been dropped with all
//! its decisions accounted for. Checked in `audit::record_outcome`.
//! Tests: `decision_outlives_its_coordinator_and_its_group`, `abort_is_not_presumed_if_the_group_is_lost`.

use super::log;
use crate::cluster::term::Term;
use crate::sites::groups::decisions::{self, Lookup};
use crate::sites::groups::request_status;
use crate::sites::registry::Sites;
use atoll_model::{
    Catalog, ClusterId, CommitOutcome, CommitTime, Error, ErrorKind, Outcome, ParticipantId, Result, SiteId, Timestamp,
    VoteStatus, probes,
};
use atoll_ports::group::{ResolveRequest, ResolveResponse, VoteRequest};
use atoll_ports::site::{Branch, Site};
use atoll_ports::supervisor;
use atoll_ports::ticks;
use atoll_protocol::{Decision, Gid, TransactionId};
use futures::future::join_all;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Interval between deletions of obsolete decisions.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of deletions per write.
const DELETE_BATCH_SIZE: usize = 1024;

/// Maximum number of queued deletions for one group. Recovery finds the others after this incarnation has ended.
const MAX_QUEUED_DELETES: usize = 64 * DELETE_BATCH_SIZE;

/// Delay before a failed lookup is retried.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Timeout for a request during a cleanup or a drop.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// The replica groups that can store decisions. Only a node of a cluster has them.
pub(crate) struct Agents {
    cluster: ClusterId,
    sites: Arc<Sites>,
    home: Arc<dyn Site>,
    term: Arc<Term>,
    /// The groups of the current catalog, each with the decisions that are queued for deletion.
    groups: Mutex<BTreeMap<ParticipantId, BTreeSet<TransactionId>>>,
}

impl Agents {
    pub(super) fn start(cluster: ClusterId, sites: Arc<Sites>, home: Arc<dyn Site>, term: Arc<Term>) -> Arc<Agents> {
        let agents = Arc::new(Agents { cluster, sites, home, term, groups: Mutex::default() });
        let weak = Arc::downgrade(&agents);
        supervisor::spawn("group decision cleanup", move |_| run_cleanup(weak.clone()));
        agents
    }

    /// Updates the set of groups to match a committed catalog.
    pub(crate) fn apply_catalog(&self, catalog: &Catalog) {
        let current = default_groups(catalog);
        let mut groups = self.groups.lock();
        *groups = current.into_iter().map(|group| (group, groups.remove(&group).unwrap_or_default())).collect();
    }

    /// Chooses the last agent among the participants that a transaction has written to. A group on this node saves
    /// round trips. `number` spreads the choice over the others.
    pub(crate) fn choose(&self, catalog: &Catalog, writers: &[ParticipantId], number: u64) -> Option<ParticipantId> {
        let mut candidates: Vec<ParticipantId> = writers.iter().copied().filter(|p| self.contains(*p)).collect();
        let first = usize::try_from(number).unwrap_or_default().checked_rem(candidates.len())?;
        candidates.rotate_left(first);
        candidates.sort_by_cached_key(|p| self.sites.hosts.local(SiteId(p.0)).is_none());
        // The loss of one node must not leave the other participants in doubt.
        candidates.into_iter().find(|p| catalog.sites().storage_sites(SiteId(p.0)).len() >= 3)
    }

    fn contains(&self, agent: ParticipantId) -> bool {
        self.groups.lock().contains_key(&agent)
    }

    fn site(&self, agent: ParticipantId) -> Result<Arc<dyn Site>> {
        Ok(self.sites.get(SiteId(agent.0))?.site)
    }

    /// Commits an agent's branch together with the decision, and returns the service value in the commit timestamp. If
    /// the response is lost, waits until the agent can report the outcome.
    ///
    /// # Errors
    /// The error is indeterminate only if this node has left the term.
    pub(super) async fn vote(
        &self,
        branch: &dyn Branch,
        agent: ParticipantId,
        decision: Decision,
        floor: CommitTime,
        finished_through: u64,
    ) -> Result<Timestamp> {
        let Decision { transaction, prepared: peers, .. } = decision;
        // The prepared branches make the agent keep the outcome for as long as this node may ask for it.
        let id = transaction.commit_id();
        let allowance = branch.commit_allowance();
        let request = VoteRequest { id, floor, peers, is_parallel: false, finished_through, allowance };
        let error = match branch.vote(request).await {
            Err(error) if !is_rejection(&error) => error,
            result => return result.map(|at| Timestamp(at.micros)),
        };
        probes::rare("last agent: the response to its commit is lost");
        branch.rollback();
        tokio::select! {
            outcome = Box::pin(self.wait_for_outcome(agent, transaction)) => outcome,
            () = self.term.ended() => Err(error.indeterminate()),
        }
    }

    async fn wait_for_outcome(&self, agent: ParticipantId, id: TransactionId) -> Result<Timestamp> {
        loop {
            match self.find(agent, id).await {
                Ok(Lookup::Committed(decision)) => {
                    return Ok(decision.timestamp.unwrap_or(Timestamp(atoll_model::clock::now().cast_unsigned())));
                }
                Ok(Lookup::CommittedAt(at)) => return Ok(Timestamp(at.micros)),
                // Without a lease, recovery on another node may have applied the decision and deleted it.
                Ok(Lookup::Aborted) if self.term.check_lease().is_ok() => {
                    let group = self.sites.name_of(agent).unwrap_or_default();
                    let message =
                        format!("the transaction was rolled back because replica group \"{group}\" did not commit it");
                    return Err(Error::new(ErrorKind::SerializationFailure, message).hint("Retry the transaction."));
                }
                Ok(_) => {}
                Err(error) => tracing::debug!(transaction = %id, %error, "could not look up a commit decision"),
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Looks up the decision of a transaction that has prepared a branch.
    pub(super) async fn find(&self, agent: ParticipantId, id: TransactionId) -> Result<Lookup> {
        if !self.contains(agent)
            && let Some(found) = decisions::find_preserved(&self.term, &*self.home, agent, id).await?
        {
            return Ok(found);
        }
        let site = self.site(agent)?;
        match request_status(&*site, ResolveRequest::Inquire(id.commit_id())).await? {
            VoteStatus::Committed(at) => Ok(Lookup::CommittedAt(at)),
            VoteStatus::Aborted => {
                // The branch may be from before the cluster had timestamps.
                let row = decisions::list(&*site).await?.into_iter().find(|decision| decision.transaction == id);
                Ok(row.map_or(Lookup::Aborted, Lookup::Committed))
            }
            _ => Err(Error::new(ErrorKind::SiteUnavailable, "the replica group is still logging the decision")),
        }
    }

    /// Lists the decisions that ended incarnations have left at a participant. Only the cluster's coordinator deletes
    /// these, so the list is empty on other nodes.
    pub(super) async fn leftovers(&self, participant: ParticipantId) -> Result<Vec<Decision>> {
        let queued = self.groups.lock().get(&participant).cloned();
        let Some(queued) = queued.filter(|_| self.term.coordinator_node() == self.term.me().node) else {
            return Ok(vec![]);
        };
        let mut found = decisions::list(&*self.site(participant)?).await?;
        found.retain(|d| !self.term.includes(d.transaction.coordinator) && !queued.contains(&d.transaction));
        Ok(found)
    }

    /// Queues a decision for deletion. Returns false if no current group stores it.
    pub(super) fn queue_delete(&self, decision: &Decision) -> bool {
        let mut groups = self.groups.lock();
        let Some(queued) = decision.ledger.and_then(|agent| groups.get_mut(&agent)) else { return false };
        if queued.len() < MAX_QUEUED_DELETES {
            queued.insert(decision.transaction);
        }
        true
    }

    /// Deletes the queued decisions at all available groups.
    pub(super) async fn flush(&self) {
        let groups: Vec<ParticipantId> =
            self.groups.lock().iter().filter(|(_, queued)| !queued.is_empty()).map(|(agent, _)| *agent).collect();
        let deletions: Vec<_> = groups.into_iter().map(|agent| self.delete_queued(agent)).collect();
        join_all(deletions).await;
    }

    async fn delete_queued(&self, agent: ParticipantId) {
        loop {
            let batch: Vec<TransactionId> =
                self.groups.lock().get(&agent).into_iter().flatten().take(DELETE_BATCH_SIZE).copied().collect();
            let Some(site) = self.site(agent).ok().filter(|_| !batch.is_empty()) else { return };
            // After a failure, the decisions stay queued for the next round.
            let Ok(Ok(())) = timeout(REQUEST_TIMEOUT, decisions::delete(&*site, &batch)).await else { return };
            if let Some(queued) = self.groups.lock().get_mut(&agent) {
                queued.retain(|id| batch.binary_search(id).is_err());
            }
            if batch.len() < DELETE_BATCH_SIZE {
                return;
            }
        }
    }

    /// Preserves the decisions of the groups that a catalog change drops, by writing to its branch at the home site.
    ///
    /// # Errors
    /// `NotSupported` if the change turns a default group into an ordinary one, or the reverse.
    pub(crate) async fn preserve(&self, before: &Catalog, after: &Catalog, home: &dyn Branch) -> Result<()> {
        let old = default_groups(before);
        let new = default_groups(after);
        let mut changed = (&old ^ &new).into_iter().map(|agent| SiteId(agent.0));
        if let Some(group) = changed.find(|id| before.sites().is_group(*id) && after.sites().is_group(*id)) {
            let name = after.sites().name_of(group);
            return Err(Error::unsupported(format!("cannot add or drop option \"default_for\" of site \"{name}\""))
                .detail("A default replica group stores commit decisions.")
                .hint("Create another group, and move the fragments there."));
        }
        let mut dropped = &old - &new;
        let groups = before
            .sites()
            .groups()
            .filter(|group| !after.sites().is_group(group.id))
            .map(|group| ParticipantId(group.id.0));
        dropped.extend(groups.filter(|group| self.sites.is_timestamped(*group)));
        let requests: Vec<_> = dropped.iter().map(|agent| self.needed_decisions(*agent)).collect();
        let results = join_all(requests).await;
        for (agent, needed) in dropped.into_iter().zip(results) {
            match needed {
                Some(needed) => needed.iter().try_for_each(|decision| log::write(home, decision))?,
                None => decisions::record_loss(home, agent)?,
            }
        }
        Ok(())
    }

    /// Returns a group's decisions, or `None` if it is unavailable.
    async fn stored_decisions(&self, agent: ParticipantId) -> Option<Vec<Decision>> {
        let site = self.site(agent).ok()?;
        let response = timeout(REQUEST_TIMEOUT, site.resolve(ResolveRequest::Outcomes)).await.ok()?.ok()?;
        let ResolveResponse::Outcomes(outcomes) = response else { return None };
        let rows = timeout(REQUEST_TIMEOUT, decisions::list(&*site)).await.ok()?.ok()?;
        let to_decision = |CommitOutcome { id, at, peers, is_parallel }| Decision {
            transaction: TransactionId::of(self.cluster, id),
            prepared: peers,
            ledger: if is_parallel { Gid::PARALLEL } else { Some(agent) },
            timestamp: Some(Timestamp(at.micros)),
        };
        Some(outcomes.into_iter().map(to_decision).chain(rows).collect())
    }

    /// Returns a group's decisions that may still have a prepared branch, or `None` if the group is unavailable.
    async fn needed_decisions(&self, agent: ParticipantId) -> Option<Vec<Decision>> {
        let mut stored = self.stored_decisions(agent).await?;
        let participants: BTreeSet<ParticipantId> = stored.iter().flat_map(|d| d.prepared.clone()).collect();
        for participant in participants {
            let Some(site) = self.sites.of_participant(participant) else { continue };
            let Ok(Ok(names)) = timeout(REQUEST_TIMEOUT, site.in_doubt()).await else { continue };
            let prepared: BTreeSet<Gid> = names.iter().filter_map(|name| name.as_str().parse().ok()).collect();
            for decision in &mut stored {
                if !prepared.contains(&decision.transaction.branch(participant, decision.ledger)) {
                    decision.prepared.retain(|p| *p != participant);
                }
            }
        }
        stored.retain(|decision| !decision.prepared.is_empty());
        Some(stored)
    }
}

fn default_groups(catalog: &Catalog) -> BTreeSet<ParticipantId> {
    catalog.sites().default_groups().map(|group| ParticipantId(group.id.0)).collect()
}

async fn run_cleanup(agents: Weak<Agents>) {
    loop {
        ticks::pause(CLEANUP_INTERVAL).await;
        let Some(agents) = agents.upgrade() else { return };
        tokio::select! {
            () = agents.flush() => {}
            () = agents.term.ended() => return,
        }
    }
}

/// Returns true if a vote's error proves that the group has logged nothing, and never will.
pub(super) fn is_rejection(error: &Error) -> bool {
    error.outcome() == Outcome::Determinate && error.kind() != ErrorKind::Internal
}
