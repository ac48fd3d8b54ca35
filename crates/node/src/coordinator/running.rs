//! Tracks distributed commits in progress, and reports them and the sites' prepared branches to the system views.
//!
//! Invariant: a branch can be resolved manually only if that contradicts neither a running commit nor a commit decision
//! available on this node. Tests: `commit_in_progress_is_visible`, `resolves_orphaned_transactions_manually`.

use super::history::Entry;
use super::recover::{finish_branch, recover_in_group};
use super::{Coordinator, RunningCommit};
use crate::metadata::prepared_registry;
use crate::sites::groups::decisions::Lookup;
use atoll_model::{
    CommitTime, Error, ErrorKind, ParticipantId, Result, SiteEngine, Timestamp, VoteStatus, clock, invariant,
};
use atoll_ports::cluster::{EndedTransaction, InDoubt, TransactionInfo, TransactionState};
use atoll_ports::site::{PreparedBranch, Site};
use atoll_protocol::recovery::{Input, Verdict};
use atoll_protocol::{Decision, Gid, TransactionId};
use futures::future::join_all;
use std::collections::BTreeSet;
use std::sync::Arc;

impl Coordinator {
    pub(super) fn next_transaction_id(&self) -> TransactionId {
        let sequence = self.sequence.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        TransactionId { cluster: self.cluster, coordinator: self.me, sequence }
    }

    /// Allocates a transaction ID and registers the transaction as active.
    pub(super) fn register_commit(&self, number: u64, participants: Vec<ParticipantId>) -> TransactionId {
        let id = self.next_transaction_id();
        let started_at = clock::now();
        let state = TransactionState::Preparing;
        let pending = BTreeSet::new();
        self.active
            .lock()
            .insert(id, RunningCommit { number, participants, started_at, state, pending, timestamp: None });
        id
    }

    /// Records that the decision is being sent to a participant.
    pub(super) fn record_decision_sent(&self, id: TransactionId, participant: ParticipantId, commit: bool) {
        if let Some(running) = self.active.lock().get_mut(&id) {
            let state = if commit { TransactionState::Committed } else { TransactionState::RollingBack };
            let is_first = running.state == TransactionState::Preparing;
            invariant!(is_first || running.state == state, "all participants of {id} get the same decision");
            running.state = state;
            running.pending.insert(participant);
        }
    }

    /// Records that a participant has applied the decision.
    pub(super) fn record_applied(&self, id: TransactionId, participant: ParticipantId) {
        if let Some(running) = self.active.lock().get_mut(&id) {
            running.pending.remove(&participant);
        }
    }

    /// Records the cluster-wide commit timestamp.
    pub(super) fn record_timestamp(&self, id: TransactionId, timestamp: Option<Timestamp>) {
        if let Some(running) = self.active.lock().get_mut(&id) {
            running.timestamp = timestamp;
        }
    }

    /// Returns the participants that were sent the decision and have not acknowledged it.
    pub(super) fn pending_participants(&self, id: TransactionId) -> Vec<ParticipantId> {
        self.active.lock().get(&id).map(|running| running.pending.iter().copied().collect()).unwrap_or_default()
    }

    /// Adds the outcome of an active transaction to the history.
    pub(super) fn record_outcome(
        &self,
        id: TransactionId,
        committed: bool,
        reason: Option<String>,
        is_transient: bool,
    ) {
        let (participants, started_at, timestamp) = match self.active.lock().get(&id) {
            Some(running) => (running.participants.clone(), Some(running.started_at), running.timestamp),
            None => return,
        };
        let ended_at = clock::now();
        let timestamp = timestamp.filter(|_| committed);
        self.log_cleaner.add_to_history(Entry {
            transaction: id,
            committed,
            participants,
            started_at,
            ended_at,
            reason,
            timestamp,
            is_transient,
        });
    }

    /// Adds a transaction of an earlier incarnation to the history, once recovery has committed it everywhere.
    pub(super) fn record_recovered(&self, decision: &Decision) {
        self.log_cleaner.add_to_history(Entry {
            transaction: decision.transaction,
            committed: true,
            participants: decision.prepared.clone(),
            started_at: None,
            ended_at: clock::now(),
            reason: Some("finished after a restart".into()),
            timestamp: decision.timestamp,
            is_transient: decision.ledger.is_some(),
        });
    }

    /// Adds to the history branches that were rolled back for lack of a decision, or were resolved manually.
    pub(super) fn record_resolved_branches(
        &self,
        transaction: TransactionId,
        participants: Vec<ParticipantId>,
        commit: bool,
        reason: &str,
    ) {
        self.log_cleaner.add_to_history(Entry {
            transaction,
            committed: commit,
            participants,
            started_at: None,
            ended_at: clock::now(),
            reason: Some(reason.to_owned()),
            timestamp: None,
            is_transient: false,
        });
    }

    /// Returns a participant's name for messages and views.
    pub(crate) fn name_of(&self, participant: ParticipantId) -> String {
        if self.is_home(participant) {
            let is_site = self.sites.of_participant(participant).is_some();
            return if is_site { SiteEngine::Embedded.name() } else { "catalog" }.to_owned();
        }
        self.sites.name_of(participant).unwrap_or_else(|| format!("site {participant}, which was dropped"))
    }

    fn names_of<'p>(&self, participants: impl IntoIterator<Item = &'p ParticipantId>) -> Vec<String> {
        participants.into_iter().map(|p| self.name_of(*p)).collect()
    }

    /// Returns the distributed commits in progress, including those of earlier incarnations.
    pub(crate) fn running_commits(&self) -> Vec<TransactionInfo> {
        let running = |(id, running): (&TransactionId, &RunningCommit)| TransactionInfo {
            id: Some(running.number),
            name: Some(id.to_string()),
            state: running.state,
            participants: self.names_of(&running.participants),
            pending: self.names_of(&running.pending),
            started_at: Some(running.started_at),
            isolation: None,
            has_writes: true,
        };
        let mut all: Vec<TransactionInfo> = self.active.lock().iter().map(running).collect();
        let recovery = self.recovery.lock();
        all.extend(recovery.decisions().map(|decision| TransactionInfo {
            id: None,
            name: Some(decision.transaction.to_string()),
            state: TransactionState::Committed,
            participants: self.names_of(&decision.prepared),
            pending: self.names_of(&decision.prepared),
            started_at: None,
            isolation: None,
            has_writes: true,
        }));
        all
    }

    /// Returns the outcomes of recent distributed transactions, newest first.
    pub(crate) fn ended_transactions(&self) -> Vec<EndedTransaction> {
        let describe = |entry: Entry| EndedTransaction {
            name: entry.transaction.to_string(),
            committed: entry.committed,
            participants: self.names_of(&entry.participants),
            started_at: entry.started_at,
            ended_at: entry.ended_at,
            reason: entry.reason,
            timestamp: entry.timestamp,
        };
        self.log_cleaner.history().into_iter().map(describe).collect()
    }

    /// Returns the names and commit timestamps of recent distributed transactions.
    pub(crate) fn commit_timestamps(&self) -> Vec<(String, Timestamp)> {
        let name_and_timestamp = |entry: Entry| Some((entry.transaction.to_string(), entry.timestamp?));
        self.log_cleaner.history().into_iter().filter_map(name_and_timestamp).collect()
    }

    /// Returns one site for each participant that prepares branches.
    fn preparing_sites(&self) -> Vec<Arc<dyn Site>> {
        let removed = self.sites.removed_participants();
        let participants = self.sites.participants().into_iter().filter(|p| !self.is_home(*p) && !removed.contains(p));
        participants.filter_map(|p| self.site(p)).collect()
    }

    /// Lists the branches that are currently prepared at the sites.
    pub(crate) async fn in_doubt(&self) -> Vec<InDoubt> {
        let requests =
            self.preparing_sites().into_iter().map(|site| async move { (site.participant(), site.prepared().await) });
        let mut all = vec![];
        for (participant, prepared) in join_all(requests).await {
            let site = self.name_of(participant);
            match prepared {
                Ok(branches) => {
                    all.extend(branches.into_iter().map(|branch| self.describe_branch(site.clone(), branch)))
                }
                Err(error) => all.push(InDoubt {
                    site,
                    branch: None,
                    transaction: None,
                    owner: None,
                    decision: None,
                    problem: Some(error.message().to_owned()),
                }),
            }
        }
        all
    }

    fn describe_branch(&self, site: String, branch: PreparedBranch) -> InDoubt {
        let gid: Option<Gid> = branch.name.as_str().parse().ok();
        let (owner, decision) = match gid {
            None if prepared_registry::lock_of(&branch.name).is_some() => ("a client", None),
            None => ("unknown", None),
            Some(gid) => (self.owner(gid.transaction), self.verdict(gid)),
        };
        let decision = decision.and_then(|verdict| match verdict {
            Verdict::Commit => Some("commit"),
            Verdict::Abort => Some("rollback"),
            Verdict::Leave if self.active.lock().contains_key(&gid?.transaction) => Some("open"),
            Verdict::QueryLedger | Verdict::Leave => None,
        });
        let transaction = gid.map(|gid| gid.transaction.to_string());
        InDoubt { site, branch: Some(branch), transaction, owner: Some(owner), decision, problem: None }
    }

    fn owner(&self, transaction: TransactionId) -> &'static str {
        let coordinator = transaction.coordinator;
        if transaction.cluster != self.cluster {
            "another cluster"
        } else if coordinator.node != self.me.node {
            "another node"
        } else if coordinator.number == self.me.number {
            "this run"
        } else if coordinator.number < self.me.number {
            "an earlier run"
        } else {
            "a later run"
        }
    }

    /// Returns how a branch must be resolved, or `None` if it belongs to another cluster.
    fn verdict(&self, gid: Gid) -> Option<Verdict> {
        if gid.transaction.cluster != self.cluster {
            return None;
        }
        let is_active = self.active.lock().contains_key(&gid.transaction);
        let verdict = self.recovery.lock().verdict(&gid, |_| is_active);
        // If the decision log may be outdated relative to the site, a missing decision does not imply an abort.
        let is_unknown = verdict == Verdict::Abort && self.sites.ownership.is_unresolved(gid.participant);
        Some(if is_unknown { Verdict::Leave } else { verdict })
    }

    /// Manually commits or rolls back the prepared branches of a transaction.
    ///
    /// # Errors
    /// See [`atoll_ports::cluster::Cluster::resolve`].
    pub(crate) async fn resolve(self: &Arc<Self>, name: &str, commit: bool) -> Result<u64> {
        let branch = || name.parse::<Gid>().map(|gid| gid.transaction);
        let id: TransactionId = name.parse().or_else(|_| branch()).map_err(|_| {
            Error::new(ErrorKind::InvalidParameterValue, format!("invalid transaction name {name:?}"))
                .hint("Run SELECT transaction_name FROM atoll.in_doubt to list the valid names.")
        })?;
        let runs_on_peer =
            self.term.as_ref().is_some_and(|term| term.includes(id.coordinator) && id.coordinator != self.me);
        if runs_on_peer || self.active.lock().contains_key(&id) {
            return Err(Error::new(ErrorKind::NotInPrerequisiteState, format!("transaction {id} is being committed"))
                .hint("Its coordinator is still running and will complete it."));
        }
        let mut prepared_branches: Vec<(Arc<dyn Site>, Gid, PreparedBranch)> = vec![];
        for site in self.preparing_sites() {
            // Search every site, because the name of another cluster's branch may contain a different site's ID.
            for branch in site.prepared().await? {
                if let Ok(gid) = branch.name.as_str().parse::<Gid>()
                    && gid.transaction == id
                {
                    prepared_branches.push((site.clone(), gid, branch));
                }
            }
        }
        if prepared_branches.is_empty() {
            return Err(Error::new(
                ErrorKind::UndefinedObject,
                format!("transaction {id} is not prepared at any site"),
            ));
        }
        let mut at = None;
        for (site, gid, _) in &prepared_branches {
            at = at.or(Box::pin(self.check_resolution(&**site, *gid, commit)).await?);
        }
        let at = match self.timestamp_source().filter(|_| commit) {
            Some(term) if at.is_none() => Some(term.now().await?.next()),
            term => term.and(at),
        };
        let mut resolved_count = 0;
        let outcome = async {
            for (site, gid, branch) in &prepared_branches {
                finish_branch(&**site, &branch.name, commit, at).await?;
                self.recover(Input::Finished(*gid));
                resolved_count += 1;
            }
            Ok(())
        };
        let outcome: Result<()> = outcome.await;
        let participants = prepared_branches.iter().take(resolved_count).map(|(site, ..)| site.participant()).collect();
        tracing::warn!(transaction = %id, commit, ended = resolved_count, "a transaction was resolved manually");
        self.record_resolved_branches(id, participants, commit, "resolved by hand");
        outcome.map(|()| resolved_count as u64)
    }

    /// Returns an error if the requested resolution contradicts the commit decision, and otherwise the commit timestamp
    /// if it is known.
    async fn check_resolution(&self, site: &dyn Site, gid: Gid, commit: bool) -> Result<Option<CommitTime>> {
        let unavailable = |place: String, error: Error| {
            let message = format!("the decision for transaction {} is stored in {place}", gid.transaction);
            Error::new(ErrorKind::NotInPrerequisiteState, message)
                .detail(error.message())
                .hint("Start the group's members. If they are lost, use REOPEN SITE.")
        };
        let (is_committed, at) = match self.verdict(gid) {
            Some(Verdict::Commit) => (true, self.decided_commit_time(gid.transaction)),
            Some(Verdict::Abort) => (false, None),
            Some(_) if gid.is_parallel() => match recover_in_group(site, gid).await {
                Ok(VoteStatus::Committed(at)) => (true, Some(at)),
                Ok(VoteStatus::Aborted) => (false, None),
                Err(error) if error.kind() != ErrorKind::NotInPrerequisiteState => {
                    return Err(unavailable("an unavailable replica group".to_owned(), error));
                }
                _ => return Ok(None),
            },
            Some(Verdict::QueryLedger) => {
                let Some((agents, agent)) = self.agents.as_ref().zip(gid.ledger) else { return Ok(None) };
                let place = format!("replica group \"{}\"", self.name_of(agent));
                match agents.find(agent, gid.transaction).await.map_err(|error| unavailable(place, error))? {
                    Lookup::Aborted => (false, None),
                    Lookup::Lost => return Ok(None),
                    committed => (true, committed.commit_time()),
                }
            }
            Some(Verdict::Leave) | None => return Ok(None),
        };
        if is_committed == commit {
            return Ok(at);
        }
        let outcome = if is_committed { "was committed" } else { "has no commit decision and must be rolled back" };
        Err(Error::new(ErrorKind::NotInPrerequisiteState, format!("transaction {} {outcome}", gid.transaction))
            .hint("Its branches are resolved automatically as soon as their sites are reachable."))
    }
}
