//! Recovery driver: lists the prepared transactions at each site and resolves the orphaned ones.
//!
//! Invariant: the set of active transactions is read after a site's list arrives. A transaction that is listed but not
//! active has therefore ended. Checked in `finish`.
//!
//! Recovery runs at startup, at every `sweep` interval, and after a lost request. Every node also scans a node that
//! joins the term, because a restored store may again have prepared branches of finished transactions.

use super::agents::Agents;
use super::{
    Coordinator, RecoveredState, TransactionOptions, log, non_home_participants, participant_names, snapshot_driver,
};
use crate::audit;
use crate::cluster::term::{Term, View};
use crate::metadata::prepared_registry;
use crate::sites::groups::decisions::{Lookup, commit_time};
use crate::sites::groups::request_status;
use crate::sites::registry::Sites;
use atoll_model::{
    Catalog, CommitTime, ErrorKind, ParticipantId, Result, Timestamp, VoteStatus, costly_invariant, probes,
};
use atoll_ports::group::ResolveRequest;
use atoll_ports::site::{FinishOutcome, PreparedName, Site};
use atoll_ports::supervisor;
use atoll_ports::task::{self, delay_point};
use atoll_protocol::Incarnation;
use atoll_protocol::Time;
use atoll_protocol::recovery::{self, Effect, Input, Recovery};
use atoll_protocol::{Decision, Gid, TransactionId, snapshot};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

/// Fires the recovery state machine's timers until the coordinator is dropped.
async fn run(coordinator: Weak<Coordinator>, wake: Arc<Notify>) {
    loop {
        let Some((started_at, wake_time)) =
            coordinator.upgrade().map(|this| (this.started_at, this.recovery.lock().wake_at()))
        else {
            return;
        };
        let timer = async {
            match wake_time {
                Some(wake_time) => {
                    tokio::time::sleep_until(started_at + std::time::Duration::from_millis(wake_time.0)).await
                }
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = timer => {}
            () = wake.notified() => continue,
        }
        let Some(this) = coordinator.upgrade() else { return };
        this.recover(Input::Tick);
    }
}

/// Sweeps each node that joins the term with an incarnation number above `last_number`. A restored store may again have
/// prepared branches of finished transactions, whose locks would block its rebuild until the next periodic sweep.
async fn sweep_joining_nodes(coordinator: Weak<Coordinator>, mut views: watch::Receiver<View>, mut last_number: u32) {
    while views.changed().await.is_ok() {
        let view = views.borrow_and_update().clone();
        let Some(this) = coordinator.upgrade() else { return };
        let joined = view.members.iter().filter(|member| member.number > last_number);
        for participant in joined.filter_map(|member| this.sites.participant_of_node(member.node)) {
            // A sweep is repeated until it succeeds, so the node's sites may still be offline.
            this.recover(Input::Sweep(participant));
        }
        last_number = view.last_number;
    }
}

impl Coordinator {
    /// Feeds an input to the recovery state machine and applies its effects.
    pub(super) fn recover(self: &Arc<Self>, input: Input) {
        let effects = {
            let mut machine = self.recovery.lock();
            machine.step(self.now(), input)
        };
        self.apply_recovery_effects(effects);
        self.wake.notify_one();
    }

    /// Like [`Coordinator::recover`], but reads first have to wait until their participants are resolved again.
    pub(super) fn suspend_reads_and_recover(self: &Arc<Self>, input: Input) {
        let participants = self.sites.participants();
        let effects = {
            // Hold the lock, so that no participant is marked as resolved in between.
            let mut machine = self.recovery.lock();
            for participant in participants.into_iter().filter(|p| !self.is_home(*p)) {
                self.step_snapshots(snapshot::Input::Unresolved(participant));
            }
            machine.step(self.now(), input)
        };
        self.apply_recovery_effects(effects);
        self.wake.notify_one();
    }

    pub(super) fn apply_recovery_effects(self: &Arc<Self>, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::List { participant, round } => match self.site(participant) {
                    Some(site) => drop(task::spawn(list_prepared(Arc::downgrade(self), site, round))),
                    None => self.recover(Input::ListFailed { participant, round }),
                },
                Effect::Commit(gid) => self.finish(gid, true, self.decided_commit_time(gid.transaction)),
                Effect::Abort(gid) => self.finish(gid, false, None),
                Effect::QueryLedger(gid) if gid.is_parallel() => {
                    drop(task::spawn(query_group(Arc::downgrade(self), gid)))
                }
                Effect::QueryLedger(gid) => drop(task::spawn(query_agent(Arc::downgrade(self), gid))),
                Effect::Resolved(participant) => {
                    // Check again, because a coordinator may have failed since the effect was produced. Holding the
                    // lock prevents a new failure from being recorded.
                    let machine = self.recovery.lock();
                    if machine.is_resolved(participant) {
                        self.step_snapshots(snapshot::Input::Resolved(participant));
                    }
                }
                Effect::DeleteDecision(decision) => {
                    self.record_recovered(&decision);
                    self.delete_decision(decision);
                }
            }
        }
    }

    /// Returns the timestamp of a decision that recovery is applying, if commits have timestamps.
    pub(super) fn decided_commit_time(&self, id: TransactionId) -> Option<CommitTime> {
        self.timestamp_source()?;
        self.recovery.lock().decisions().find(|decision| decision.transaction == id)?.timestamp.map(commit_time)
    }

    /// Adds a branch whose outcome came from a replica group's log to the history.
    fn record_recovered_branch(&self, gid: Gid, at: CommitTime) {
        let Gid { transaction, participant, ledger } = gid;
        if transaction.coordinator != self.me {
            let timestamp = Some(Timestamp(at.micros));
            self.record_recovered(&Decision { transaction, prepared: vec![participant], ledger, timestamp });
        }
    }

    fn finish(self: &Arc<Self>, gid: Gid, commit: bool, at: Option<CommitTime>) {
        costly_invariant!(!self.active.lock().contains_key(&gid.transaction), "recovery leaves {gid} to its driver");
        if commit {
            probes::rare("recovery: commits a prepared branch");
        } else {
            probes::rare("recovery: rolls back a prepared branch");
        }
        match self.site(gid.participant) {
            Some(site) => drop(task::spawn(finish(Arc::downgrade(self), site, gid, commit, at))),
            None => self.recover(Input::Failed(gid)),
        }
    }

    /// Creates the coordinator and starts recovery. Requires a Tokio runtime.
    pub(crate) fn start(
        options: TransactionOptions,
        recovered: RecoveredState,
        sites: Arc<Sites>,
        home: Arc<dyn Site>,
        term: Option<Arc<Term>>,
    ) -> Arc<Coordinator> {
        let me = recovered.me;
        let started_at = Instant::now();
        let others = non_home_participants(&sites, &*home);
        let recovery_options = recovery::Options {
            timeout: options.timeout,
            sweep_interval: options.sweep,
            retry: options.retry,
            first_live_incarnation: if term.as_ref().is_none_or(|term| term.is_coordinator()) { me.number } else { 0 },
            ..recovery::Options::new(recovered.cluster, me)
        };
        // A site that is no longer in the catalog holds no replicas, so commit decisions need not be applied there.
        let dropped: BTreeSet<ParticipantId> =
            recovered.decisions.iter().flat_map(|d| d.prepared.iter().copied()).collect();
        let dropped = dropped.into_iter().filter(|p| !others.contains(p));
        let now = Time::default();
        let (mut recovery, mut effects) =
            Recovery::begin(now, recovery_options, others.iter().copied(), recovered.decisions);
        for p in dropped {
            tracing::warn!(participant = %p, "the decision log refers to a participant whose site was dropped");
            effects.extend(recovery.step(now, Input::Remove(p)));
        }
        let names = participant_names(sites.clone(), home.participant());
        let snapshot_options =
            snapshot::Options { timeout: options.timeout, names: names.clone(), ..snapshot::Options::default() };
        let shared_term = term.clone().filter(|_| sites.minority_state().is_none());
        let coordinator = Arc::new(Coordinator {
            agents: shared_term.map(|term| Agents::start(recovered.cluster, sites.clone(), home.clone(), term)),
            options,
            participant_names: names,
            cluster: recovered.cluster,
            me,
            resolves_in_doubt: recovered.resolves_in_doubt,
            started_at,
            log_cleaner: log::LogCleaner::start(home.clone(), recovered.history),
            next_catalog_id: AtomicU32::new(0),
            sequence: AtomicU64::new(1),
            active: Mutex::default(),
            voting: Mutex::default(),
            reads: Mutex::new(snapshot_driver::SnapshotDriver::new(snapshot_options, others.iter().copied())),
            recovery: Mutex::new(recovery),
            wake: Arc::default(),
            single_participant: AtomicBool::new(others.is_empty()),
            contended_until: AtomicU64::new(0),
            has_timestamps: AtomicBool::new(true),
            // Recovery does not list the home participant.
            has_client_branches: AtomicBool::new(term.is_none()),
            abandoned: watch::Sender::new(false),
            sites,
            home,
            term,
        });
        if let Some(views) = coordinator.term.as_ref().map(|term| term.watch_view()) {
            let last_number = views.borrow().last_number;
            let weak = Arc::downgrade(&coordinator);
            supervisor::spawn("recovery of joining nodes", move |_| {
                sweep_joining_nodes(weak.clone(), views.clone(), last_number)
            });
        }
        coordinator.clone().apply_recovery_effects(effects);
        let weak = Arc::downgrade(&coordinator);
        let wake = coordinator.wake.clone();
        supervisor::spawn("transaction recovery", move |_| run(weak.clone(), wake.clone()));
        coordinator
    }

    /// Registers the participants of the current catalog.
    pub(crate) fn apply_catalog(self: &Arc<Self>, catalog: &Catalog) {
        self.next_catalog_id.store(catalog.next_id(), Ordering::Release);
        if let Some(agents) = &self.agents {
            agents.apply_catalog(catalog);
        }
        let participants = catalog.sites().keys().filter_map(|site| self.sites.participant(*site).ok());
        let others: BTreeSet<ParticipantId> = participants.filter(|p| !self.is_home(*p)).collect();
        if others.is_empty() {
            return;
        }
        self.single_participant.store(false, Ordering::Relaxed);
        for p in others {
            // Adding a participant twice has no effect. Recovery keeps scanning a dropped site until it is closed.
            self.recover(Input::Add(p));
        }
    }

    /// Stops recovery at the participant of a closed site.
    pub(crate) fn remove_participant(self: &Arc<Self>, participant: ParticipantId) {
        self.recover(Input::Remove(participant));
    }

    /// Records the failure of another coordinator, which may have left partially applied commits at any participant.
    /// The caller must call [`Coordinator::take_over`] afterwards.
    pub(crate) fn mark_coordinator_lost(self: &Arc<Self>, peer: Incarnation) {
        self.suspend_reads_and_recover(Input::Lost(peer));
    }

    /// Recovers the transactions of all incarnations numbered up to `up_to`, except those in `live`. They must be
    /// unable to record further decisions, and `log` must contain all decisions of the home site.
    pub(crate) fn inherit_recovery(self: &Arc<Self>, up_to: u32, live: &[Incarnation], log: Vec<Decision>) {
        let log = self.without_dropped_participants(log);
        self.suspend_reads_and_recover(Input::Inherit { up_to, live: live.iter().copied().collect(), log });
    }

    /// Recovers the transactions of another node's failed incarnation. That incarnation must be unable to record
    /// further decisions, and `log` must contain all decisions.
    pub(crate) fn take_over(self: &Arc<Self>, failed: Incarnation, log: Vec<Decision>) {
        let is_from_failed = |decision: &Decision| {
            let owner = decision.transaction.coordinator;
            owner.node == failed.node && owner.number <= failed.number
        };
        let log = self.without_dropped_participants(log.into_iter().filter(is_from_failed).collect());
        self.recover(Input::Died { node: failed.node, through: failed.number, log });
    }
}

async fn list_prepared(coordinator: Weak<Coordinator>, site: Arc<dyn Site>, round: u64) {
    let participant = site.participant();
    let result = site.in_doubt().await;
    delay_point("recovery: after listing the prepared branches").await;
    let agents = coordinator.upgrade().and_then(|this| this.agents.clone());
    let leftovers = match agents.filter(|_| result.is_ok()) {
        // The list only serves to delete decisions, so after an error it can wait for the next round.
        Some(agents) => agents.leftovers(participant).await.unwrap_or_default(),
        None => vec![],
    };
    let Some(this) = coordinator.upgrade() else { return };
    let names = match result {
        Ok(names) if this.resolves_in_doubt => names,
        // Leave in-doubt transactions to other nodes. Their changes remain invisible.
        Ok(_) => vec![],
        Err(error) => {
            tracing::debug!(participant = %participant, %error, "could not list prepared transactions");
            return this.recover(Input::ListFailed { participant, round });
        }
    };
    if names.iter().any(|name| prepared_registry::lock_of(name).is_some()) {
        this.has_client_branches.store(true, Ordering::Relaxed);
    }
    let in_doubt: Vec<Gid> = names.iter().filter_map(|name| name.as_str().parse().ok()).collect();
    let active = {
        let active = this.active.lock();
        in_doubt.iter().map(|gid| gid.transaction).filter(|id| active.contains_key(id)).collect()
    };
    let recorded = this.without_dropped_participants(leftovers);
    this.recover(Input::Listed { participant, round, in_doubt, recorded, active });
}

/// Makes a group resolve its branch of a parallel commit now.
pub(super) async fn recover_in_group(group: &dyn Site, gid: Gid) -> Result<VoteStatus> {
    request_status(group, ResolveRequest::Recover(gid.transaction.commit_id())).await
}

async fn query_group(coordinator: Weak<Coordinator>, gid: Gid) {
    probes::rare("recovery: finds a branch of a parallel commit");
    let Some(site) = coordinator.upgrade().and_then(|this| this.site(gid.participant)) else { return };
    let result = recover_in_group(&*site, gid).await;
    let Some(this) = coordinator.upgrade() else { return };
    match &result {
        Ok(VoteStatus::Committed(at)) => this.record_recovered_branch(gid, *at),
        Ok(_) => {}
        Err(error) if error.kind() == ErrorKind::NotInPrerequisiteState => {
            tracing::warn!(%gid, "the decision of a prepared transaction is lost; use atoll.resolve_transaction");
        }
        Err(error) => tracing::debug!(%gid, %error, "could not resolve prepared transaction"),
    }
    this.recover(if result.is_ok() { Input::Finished(gid) } else { Input::Failed(gid) });
}

async fn query_agent(coordinator: Weak<Coordinator>, gid: Gid) {
    probes::rare("recovery: asks a last agent for the decision");
    let agents = coordinator.upgrade().and_then(|this| this.agents.clone());
    let result = match agents.zip(gid.ledger) {
        Some((agents, agent)) => agents.find(agent, gid.transaction).await,
        None => Ok(Lookup::Lost),
    };
    let Some(this) = coordinator.upgrade() else { return };
    this.recover(match result {
        Ok(Lookup::Committed(decision)) => {
            Input::LedgerResult { gid, decision: this.without_dropped_participants(vec![decision]).pop() }
        }
        Ok(Lookup::CommittedAt(at)) => {
            this.record_recovered_branch(gid, at);
            return this.finish(gid, true, Some(at));
        }
        Ok(Lookup::Aborted) => Input::LedgerResult { gid, decision: None },
        Ok(Lookup::Lost) => {
            tracing::warn!(%gid, "the decision of a prepared transaction is lost; use atoll.resolve_transaction");
            Input::Failed(gid)
        }
        Err(error) => {
            tracing::debug!(%gid, %error, "could not look up the decision of a prepared transaction");
            Input::Failed(gid)
        }
    });
}

async fn finish(coordinator: Weak<Coordinator>, site: Arc<dyn Site>, gid: Gid, commit: bool, at: Option<CommitTime>) {
    delay_point("recovery: before resolving a branch").await;
    let result = match prepared_name(gid) {
        Ok(name) => finish_branch(&*site, &name, commit, at).await,
        Err(error) => Err(error),
    };
    let Some(this) = coordinator.upgrade() else { return };
    match result {
        Ok(outcome) => {
            tracing::info!(%gid, commit, found = ?outcome, "resolved a prepared transaction");
            // A commit is added to the history when its decision record is deleted. Transactions of this incarnation
            // are added by their own commit driver.
            if !commit && outcome == FinishOutcome::Resolved && gid.transaction.coordinator != this.me {
                let reason = "no decision was recorded before a restart";
                this.record_resolved_branches(gid.transaction, vec![gid.participant], false, reason);
            }
            this.recover(Input::Finished(gid));
        }
        Err(error) => {
            tracing::debug!(%gid, %error, "could not resolve prepared transaction");
            this.recover(Input::Failed(gid));
        }
    }
}

/// Commits a prepared branch, at a timestamp if there is one, or rolls it back.
pub(super) async fn finish_branch(
    site: &dyn Site,
    name: &PreparedName,
    commit: bool,
    at: Option<CommitTime>,
) -> Result<FinishOutcome> {
    let outcome = match at {
        Some(at) if commit => site.finish_at(name, at).await?,
        _ => site.finish(name, commit).await?,
    };
    if outcome == FinishOutcome::Resolved {
        audit::report(|audit| audit.record_branch(name, commit, at));
    }
    Ok(outcome)
}

/// Converts a global transaction ID to the name of its prepared branch.
pub(super) fn prepared_name(gid: Gid) -> Result<PreparedName> {
    PreparedName::new(gid.to_string())
}
