//! Recovery driver: lists the prepared transactions at each site and resolves the orphaned ones.
//!
//! Invariant: the set of active transactions is read after a site's list arrives. A transaction that is listed but not
//! active has therefore ended.

use super::Coordinator;
use crate::groups::decisions::{Lookup, commit_time};
use crate::groups::request_status;
use crate::prepared_registry;
use crate::term::View;
use atoll_model::{CommitTime, ErrorKind, Result, Timestamp, VoteStatus};
use atoll_ports::group::ResolveRequest;
use atoll_ports::site::{FinishOutcome, PreparedName, Site};
use atoll_protocol::recovery::{Effect, Input};
use atoll_protocol::{Decision, Gid, TransactionId, snapshot};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use tokio::sync::{Notify, watch};

/// Fires the recovery state machine's timers until the coordinator is dropped.
pub(super) async fn run(coordinator: Weak<Coordinator>, wake: Arc<Notify>) {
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
pub(super) async fn sweep_joining_nodes(
    coordinator: Weak<Coordinator>,
    mut views: watch::Receiver<View>,
    mut last_number: u32,
) {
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
                    Some(site) => drop(tokio::spawn(list_prepared(Arc::downgrade(self), site, round))),
                    None => self.recover(Input::ListFailed { participant, round }),
                },
                Effect::Commit(gid) => self.finish(gid, true, self.decided_commit_time(gid.transaction)),
                Effect::Abort(gid) => self.finish(gid, false, None),
                Effect::QueryLedger(gid) if gid.is_parallel() => {
                    drop(tokio::spawn(query_group(Arc::downgrade(self), gid)))
                }
                Effect::QueryLedger(gid) => drop(tokio::spawn(query_agent(Arc::downgrade(self), gid))),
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
        match self.site(gid.participant) {
            Some(site) => drop(tokio::spawn(finish(Arc::downgrade(self), site, gid, commit, at))),
            None => self.recover(Input::Failed(gid)),
        }
    }
}

async fn list_prepared(coordinator: Weak<Coordinator>, site: Arc<dyn Site>, round: u64) {
    let participant = site.participant();
    let result = site.in_doubt().await;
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
    match at {
        Some(at) if commit => site.finish_at(name, at).await,
        _ => site.finish(name, commit).await,
    }
}

/// Converts a global transaction ID to the name of its prepared branch.
pub(super) fn prepared_name(gid: Gid) -> Result<PreparedName> {
    PreparedName::new(gid.to_string())
}
