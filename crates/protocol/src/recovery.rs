//! Finds and resolves in-doubt transactions after a failure of the coordinator, a site or the network.
//!
//! Each participant is polled in *rounds* for this cluster's prepared branches. Each branch gets a verdict, which
//! depends on its coordinator:
//!
//! - If the coordinator is this incarnation and the transaction is still active, the branch is left to the coordinator.
//! - If the coordinator is this incarnation and the transaction has finished, the branch is aborted, because a commit
//!   finishes only after it is applied everywhere.
//! - If the coordinator is an earlier incarnation of this node or a dead incarnation of another node, the branch is
//!   committed if the decision is in the log. Otherwise, if the branch's name refers to a *ledger* (a participant's
//!   decision table), that ledger is queried. Without a decision, the branch is aborted (presumed abort).
//! - If the coordinator is any other incarnation of another node, or a later incarnation of this node, the branch is
//!   left alone.
//!
//! The last case covers live coordinators, which may still decide, and a data directory that was restored from an older
//! backup. A coordinator counts as dead only if its log can no longer grow. For earlier incarnations of this node, the
//! lock on the data directory guarantees that. For other nodes, the sender of [`Input::Died`] must have fenced them.
//!
//! Prepared branches are always read from the sites and a verdict never changes, so any node can repeat any step.
//! Recovery has no state that a crash could lose. An unavailable site is retried with backoff. Every site is also
//! polled every [`Options::sweep_interval`], because a dead coordinator's prepare may be executed late.
//!
//! A decision is deleted once each of its participants has been listed without the branch, in a round that *started*
//! after recovery obtained the decision. The result of an older round may predate the branch.
//!
//! Invariants:
//! - A branch is never aborted if its transaction has, or may still get, a commit decision. Checked in `on_listed`.
//!   Test: `one_crash_at_every_step`.
//! - Branches of other clusters are never touched. Checked in `on_listed`.

use crate::decision::Decision;
use crate::gid::{Gid, Incarnation, TransactionId};
use crate::time::{Backoff, Time};
use atoll_model::{ClusterId, NodeId, ParticipantId, invariant, probes};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

/// Maximum number of branches resolved per round at one participant.
const MAX_BRANCHES_PER_ROUND: usize = 64;

/// The number of participants that are swept in one [`Options::sweep_interval`]. Every node sweeps all of them, so
/// without a limit the requests would grow with the square of the nodes.
const SWEEPS_PER_INTERVAL: usize = 64;

/// The scope and timing of recovery.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The cluster whose transactions are recovered.
    pub cluster: ClusterId,
    /// The current incarnation of this node.
    pub me: Incarnation,
    /// All incarnations with a lower number, of any node, are dead, and the log contains their decisions. Set by the
    /// node that starts a term.
    pub first_live_incarnation: u32,
    /// Timeout for a response.
    pub timeout: Duration,
    /// Interval between rounds at a healthy participant. It is longer if there are many.
    pub sweep_interval: Duration,
    /// Backoff between rounds at a failing participant.
    pub retry: Backoff,
}

impl Options {
    /// Creates options with the default timeouts.
    pub fn new(cluster: ClusterId, me: Incarnation) -> Self {
        let timeout = Duration::from_secs(30);
        let sweep_interval = Duration::from_secs(60);
        Options { cluster, me, first_live_incarnation: 0, timeout, sweep_interval, retry: Backoff::default() }
    }
}

/// An event for the recovery state machine.
#[derive(Clone, Debug)]
pub enum Input {
    /// Start monitoring a participant.
    Add(ParticipantId),
    /// A participant was removed permanently, together with its branches.
    Remove(ParticipantId),
    /// A coordinator may have left a prepared branch at this participant.
    Sweep(ParticipantId),
    /// The response to [`Effect::List`].
    Listed {
        /// The participant that was listed.
        participant: ParticipantId,
        /// The round of the request.
        round: u64,
        /// The participant's prepared branches that have Atoll names.
        in_doubt: Vec<Gid>,
        /// The decisions in the participant's ledger, if it has one.
        recorded: Vec<Decision>,
        /// The listed transactions that are active in this process. This set must be computed after the listing has
        /// arrived, so that a transaction that is not in it has finished.
        active: BTreeSet<TransactionId>,
    },
    /// The [`Effect::List`] request failed.
    ListFailed {
        /// The participant that could not be listed.
        participant: ParticipantId,
        /// The round of the request.
        round: u64,
    },
    /// The response to [`Effect::QueryLedger`].
    LedgerResult {
        /// The branch that the query was for.
        gid: Gid,
        /// The decision record. `None` is final: the record can no longer be written.
        decision: Option<Decision>,
    },
    /// The branch was durably committed or rolled back as requested, or did not exist.
    Finished(Gid),
    /// The ledger query, commit or rollback for this branch failed or got no response.
    Failed(Gid),
    /// The given incarnation is unreachable but may still record decisions. No participant counts as resolved until
    /// [`Input::Died`].
    Lost(Incarnation),
    /// A node is dead and its incarnations can record no more decisions.
    Died {
        /// The node.
        node: NodeId,
        /// The node's last dead incarnation.
        through: u32,
        /// All decisions in the node's log.
        log: Vec<Decision>,
    },
    /// This node takes over recovery from another. All incarnations up to a number are dead, except the live ones.
    Inherit {
        /// The highest number of an incarnation that has started.
        up_to: u32,
        /// The incarnations that may still record decisions.
        live: BTreeSet<Incarnation>,
        /// The logged decisions of all nodes.
        log: Vec<Decision>,
    },
    /// Time has passed.
    Tick,
}

/// An action that the driver must execute.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// List a participant's prepared branches and ledger records.
    List {
        /// The participant to list.
        participant: ParticipantId,
        /// The round number, which the response must include.
        round: u64,
    },
    /// Query the ledger named by the branch for the decision. The result must be final, as for
    /// [`crate::commit::Effect::QueryLog`].
    QueryLedger(Gid),
    /// Commit the prepared branch.
    Commit(Gid),
    /// Roll the prepared branch back.
    Abort(Gid),
    /// Report that the decisions of all dead coordinators are applied at the participant, so it may be read.
    Resolved(ParticipantId),
    /// Delete the decision record.
    DeleteDecision(Decision),
}

/// The action to take for a prepared branch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The transaction has a commit decision.
    Commit,
    /// The transaction has no commit decision and can no longer get one.
    Abort,
    /// The decision must be read from a ledger.
    QueryLedger,
    /// The coordinator is alive and responsible for the branch.
    Leave,
}

/// One node's recovery state for all participants.
#[derive(Debug)]
pub struct Recovery {
    options: Options,
    sites: BTreeMap<ParticipantId, Site>,
    pending_decisions: BTreeMap<TransactionId, PendingDecision>,
    last_dead_incarnations: BTreeMap<NodeId, u32>,
    unreachable_incarnations: BTreeSet<Incarnation>,
    /// The `up_to` and `live` of the last [`Input::Inherit`].
    inherited: (u32, BTreeSet<Incarnation>),
}

#[derive(Debug)]
struct PendingDecision {
    decision: Decision,
    /// The participants that may still have the branch, each with the first round that started after recovery obtained
    /// the decision. Only a listing from that round or a later one proves that the branch is gone.
    remaining: BTreeMap<ParticipantId, u64>,
}

#[derive(Debug)]
struct Site {
    /// The most recently started round.
    round: u64,
    state: State,
    failures: u32,
    resolved: bool,
    /// True if a coordinator died after this round started, so the round may miss its branches.
    outdated: bool,
    /// True if another round must start immediately after this one.
    rerun: bool,
    /// The branches found by the last round.
    branches: Vec<(Gid, Verdict)>,
}

#[derive(Debug)]
enum State {
    Idle { until: Time },
    Listing { deadline: Time },
    Finishing { deadline: Time, remaining: BTreeSet<Gid>, outcome: RoundOutcome },
}

/// The outcome of a round.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RoundOutcome {
    /// All branches were handled.
    Complete,
    /// More branches remain than one round handles.
    Partial,
    Failed,
}

impl Recovery {
    /// Starts recovery. `log` must contain all decisions in this node's log from its earlier incarnations.
    pub fn begin(
        now: Time,
        options: Options,
        participants: impl IntoIterator<Item = ParticipantId>,
        log: Vec<Decision>,
    ) -> (Recovery, Vec<Effect>) {
        let mut recovery = Recovery {
            options,
            sites: BTreeMap::new(),
            pending_decisions: BTreeMap::new(),
            last_dead_incarnations: BTreeMap::new(),
            unreachable_incarnations: BTreeSet::new(),
            inherited: Default::default(),
        };
        let mut out = vec![];
        recovery.sites.extend(participants.into_iter().map(|p| (p, Site::new(now))));
        for decision in log {
            recovery.adopt_decision(now, decision, &mut out);
        }
        recovery.tick(now, &mut out);
        (recovery, out)
    }

    /// Processes one input and returns the resulting effects.
    pub fn step(&mut self, now: Time, input: Input) -> Vec<Effect> {
        let mut out = vec![];
        match input {
            Input::Add(p) => {
                self.sites.entry(p).or_insert_with(|| Site::new(now));
            }
            Input::Remove(p) => {
                self.sites.remove(&p);
                self.mark_branches_resolved(&|gid| gid.participant == p, &mut out);
            }
            Input::Sweep(p) => {
                if let Some(site) = self.sites.get_mut(&p) {
                    site.expedite(now + self.options.retry.initial_delay);
                }
            }
            Input::Listed { participant, round, in_doubt, recorded, active } => {
                if self.is_listing(participant, round) {
                    self.on_listed(now, participant, &in_doubt, recorded, &active, &mut out);
                }
            }
            Input::ListFailed { participant, round } => {
                if self.is_listing(participant, round) {
                    self.end_round(now, participant, RoundOutcome::Failed, &mut out);
                }
            }
            Input::LedgerResult { gid, decision } => self.on_ledger_result(now, gid, decision, &mut out),
            Input::Finished(gid) => {
                self.mark_branches_resolved(&|branch| *branch == gid, &mut out);
                self.on_branch_response(now, gid, true, &mut out);
            }
            Input::Failed(gid) => self.on_branch_response(now, gid, false, &mut out),
            Input::Lost(incarnation) => {
                self.unreachable_incarnations.insert(incarnation);
                self.sites.values_mut().for_each(|site| site.resolved = false);
            }
            Input::Died { node, through, log } => {
                self.unreachable_incarnations
                    .retain(|incarnation| incarnation.node != node || incarnation.number > through);
                let dead = self.last_dead_incarnations.entry(node).or_insert(through);
                *dead = through.max(*dead);
                self.rescan(now, log, &mut out);
            }
            Input::Inherit { up_to, live, mut log } => {
                let is_dead = |incarnation: &Incarnation| incarnation.number <= up_to && !live.contains(incarnation);
                self.unreachable_incarnations.retain(|incarnation| !is_dead(incarnation));
                log.retain(|decision| is_dead(&decision.transaction.coordinator));
                self.inherited = (up_to, live);
                self.rescan(now, log, &mut out);
            }
            Input::Tick => {}
        }
        self.tick(now, &mut out);
        out
    }

    /// Returns the latest time at which the driver must send [`Input::Tick`].
    pub fn wake_at(&self) -> Option<Time> {
        self.sites.values().map(Site::wake_at).min()
    }

    /// Returns the branches that the last round found at each participant, for the view of in-doubt transactions.
    pub fn in_doubt(&self) -> impl Iterator<Item = (Gid, Verdict)> {
        self.sites.values().flat_map(|site| site.branches.iter().copied())
    }

    /// Returns the decisions that are not yet known to be applied everywhere.
    pub fn decisions(&self) -> impl Iterator<Item = &Decision> {
        self.pending_decisions.values().map(|pending| &pending.decision)
    }

    /// Returns true if the decisions of all dead coordinators are applied at the participant. Also returns true for a
    /// participant that was never added, which has no branches of dead coordinators.
    pub fn is_resolved(&self, participant: ParticipantId) -> bool {
        self.sites.get(&participant).is_none_or(|site| site.resolved)
    }

    /// Returns the number of consecutive rounds that have failed at the participant.
    pub fn failures(&self, participant: ParticipantId) -> u32 {
        self.sites.get(&participant).map_or(0, |site| site.failures)
    }

    /// Returns the verdict for a branch of this cluster. `active` returns true for transactions that are active in this
    /// process.
    pub fn verdict(&self, gid: &Gid, active: impl Fn(TransactionId) -> bool) -> Verdict {
        let transaction = gid.transaction;
        if !self.is_decision_final(transaction, active) {
            Verdict::Leave
        } else if self.pending_decisions.contains_key(&transaction) {
            Verdict::Commit
        } else if gid.ledger.is_some() {
            Verdict::QueryLedger
        } else {
            Verdict::Abort
        }
    }

    /// Returns true if the transaction's coordinator has finished or died, so that the decision either exists or never
    /// will.
    fn is_decision_final(&self, transaction: TransactionId, active: impl Fn(TransactionId) -> bool) -> bool {
        let Incarnation { node, number: incarnation } = transaction.coordinator;
        let me = self.options.me;
        if transaction.coordinator == me {
            !active(transaction)
        } else {
            node == me.node && incarnation < me.number
                || incarnation < self.options.first_live_incarnation
                || (1..=self.inherited.0).contains(&incarnation) && !self.inherited.1.contains(&transaction.coordinator)
                || self.last_dead_incarnations.get(&node).is_some_and(|through| incarnation <= *through)
        }
    }

    /// Takes over the decisions of coordinators that have died, and searches every participant for their branches.
    fn rescan(&mut self, now: Time, log: Vec<Decision>, out: &mut Vec<Effect>) {
        for decision in log {
            self.adopt_decision(now, decision, out);
        }
        for site in self.sites.values_mut() {
            site.resolved = false;
            site.outdated = true;
            site.expedite(now);
        }
    }

    /// Takes over a decision, in order to apply it and then delete it.
    fn adopt_decision(&mut self, now: Time, decision: Decision, out: &mut Vec<Effect>) {
        if self.pending_decisions.contains_key(&decision.transaction) {
            return;
        }
        let mut remaining = BTreeMap::new();
        for p in &decision.prepared {
            let site = self.sites.get_mut(p);
            remaining.insert(*p, site.as_ref().map_or(1, |site| site.round + 1));
            if let Some(site) = site {
                site.expedite(now);
            }
        }
        if remaining.is_empty() {
            out.push(Effect::DeleteDecision(decision));
        } else {
            self.pending_decisions.insert(decision.transaction, PendingDecision { decision, remaining });
        }
    }

    /// Records that the branches matching `is_resolved` are no longer prepared, and deletes the decisions that have no
    /// branches left.
    fn mark_branches_resolved(&mut self, is_resolved: &dyn Fn(&Gid) -> bool, out: &mut Vec<Effect>) {
        self.pending_decisions.retain(|id, pending| {
            pending.remaining.retain(|p, _| !is_resolved(&id.branch(*p, pending.decision.ledger)));
            if pending.remaining.is_empty() {
                out.push(Effect::DeleteDecision(pending.decision.clone()));
            }
            !pending.remaining.is_empty()
        });
    }

    fn is_listing(&self, p: ParticipantId, round: u64) -> bool {
        self.sites.get(&p).is_some_and(|site| site.round == round && matches!(site.state, State::Listing { .. }))
    }

    fn on_listed(
        &mut self,
        now: Time,
        p: ParticipantId,
        in_doubt: &[Gid],
        recorded: Vec<Decision>,
        active: &BTreeSet<TransactionId>,
        out: &mut Vec<Effect>,
    ) {
        let is_own_cluster = |transaction: TransactionId| transaction.cluster == self.options.cluster;
        let is_active = |transaction: TransactionId| active.contains(&transaction);
        let in_doubt: BTreeSet<Gid> =
            in_doubt.iter().copied().filter(|gid| gid.participant == p && is_own_cluster(gid.transaction)).collect();
        let recorded: Vec<Decision> = recorded
            .into_iter()
            .filter(|d| {
                d.ledger == Some(p) && is_own_cluster(d.transaction) && self.is_decision_final(d.transaction, is_active)
            })
            .collect();
        for decision in recorded {
            self.adopt_decision(now, decision, out);
        }
        let round = self.sites.get(&p).map_or(0, |site| site.round);
        let resolved: BTreeSet<TransactionId> = self
            .pending_decisions
            .iter()
            .filter(|(_, pending)| pending.remaining.get(&p).is_some_and(|first| *first <= round))
            .filter(|(id, pending)| !in_doubt.contains(&id.branch(p, pending.decision.ledger)))
            .map(|(id, _)| *id)
            .collect();
        self.mark_branches_resolved(&|gid| gid.participant == p && resolved.contains(&gid.transaction), out);

        let branches: Vec<(Gid, Verdict)> = in_doubt.iter().map(|gid| (*gid, self.verdict(gid, is_active))).collect();
        let mut actionable = branches.iter().filter(|(_, verdict)| *verdict != Verdict::Leave);
        let mut remaining = BTreeSet::new();
        let max_branches = probes::threshold("recovery: branches in a round", 1, MAX_BRANCHES_PER_ROUND);
        for (gid, verdict) in actionable.by_ref().take(max_branches) {
            remaining.insert(*gid);
            invariant!(gid.transaction.cluster == self.options.cluster, "branch {gid} belongs to this cluster");
            let is_committed = self.pending_decisions.contains_key(&gid.transaction);
            invariant!(is_committed == (*verdict == Verdict::Commit), "branch {gid} follows its decision");
            let is_running = gid.transaction.coordinator == self.options.me && is_active(gid.transaction);
            invariant!(!is_running, "branch {gid} is left to its running coordinator");
            out.extend(Effect::of(*verdict, *gid));
        }
        let outcome = if actionable.next().is_some() { RoundOutcome::Partial } else { RoundOutcome::Complete };
        let Some(site) = self.sites.get_mut(&p) else { return };
        site.branches = branches;
        let done = remaining.is_empty();
        site.state = State::Finishing { deadline: now + self.options.timeout, remaining, outcome };
        if done {
            self.end_round(now, p, outcome, out);
        }
    }

    fn on_ledger_result(&mut self, now: Time, gid: Gid, decision: Option<Decision>, out: &mut Vec<Effect>) {
        if !self.is_finishing(gid) {
            return;
        }
        match decision {
            Some(decision) => {
                self.adopt_decision(now, decision, out);
                out.push(Effect::Commit(gid));
            }
            None => out.push(Effect::Abort(gid)),
        }
    }

    fn is_finishing(&self, gid: Gid) -> bool {
        let site = self.sites.get(&gid.participant);
        site.is_some_and(|site| matches!(&site.state, State::Finishing { remaining, .. } if remaining.contains(&gid)))
    }

    fn on_branch_response(&mut self, now: Time, gid: Gid, ok: bool, out: &mut Vec<Effect>) {
        let Some(site) = self.sites.get_mut(&gid.participant) else { return };
        let State::Finishing { remaining, outcome, .. } = &mut site.state else { return };
        if !remaining.remove(&gid) {
            return;
        }
        if !ok {
            *outcome = RoundOutcome::Failed;
        }
        let done = remaining.is_empty();
        let outcome = *outcome;
        if ok {
            site.branches.retain(|(branch, _)| *branch != gid);
        }
        if done {
            self.end_round(now, gid.participant, outcome, out);
        }
    }

    /// Ends a round and schedules the next one.
    fn end_round(&mut self, now: Time, p: ParticipantId, outcome: RoundOutcome, out: &mut Vec<Effect>) {
        let Options { sweep_interval, retry, .. } = self.options;
        let sweep_interval = sweep_interval * self.sites.len().div_ceil(SWEEPS_PER_INTERVAL) as u32;
        let Some(site) = self.sites.get_mut(&p) else { return };
        site.failures = if outcome == RoundOutcome::Failed { site.failures.saturating_add(1) } else { 0 };
        let until = match outcome {
            RoundOutcome::Failed => now + retry.after(site.failures),
            RoundOutcome::Complete if !site.rerun => now + sweep_interval,
            RoundOutcome::Complete | RoundOutcome::Partial => now,
        };
        site.state = State::Idle { until };
        if outcome == RoundOutcome::Complete
            && !site.outdated
            && self.unreachable_incarnations.is_empty()
            && !std::mem::replace(&mut site.resolved, true)
        {
            out.push(Effect::Resolved(p));
        }
    }

    fn tick(&mut self, now: Time, out: &mut Vec<Effect>) {
        let timed_out: Vec<ParticipantId> =
            self.sites.iter().filter(|(_, site)| site.has_timed_out(now)).map(|(p, _)| *p).collect();
        for p in timed_out {
            self.end_round(now, p, RoundOutcome::Failed, out);
        }
        for (p, site) in &mut self.sites {
            if let State::Idle { until } = site.state
                && until <= now
            {
                site.round += 1;
                site.rerun = false;
                site.outdated = false;
                site.state = State::Listing { deadline: now + self.options.timeout };
                out.push(Effect::List { participant: *p, round: site.round });
            }
        }
    }
}

impl Site {
    fn new(now: Time) -> Self {
        let state = State::Idle { until: now };
        Site { round: 0, state, failures: 0, resolved: false, outdated: false, rerun: false, branches: vec![] }
    }

    /// Moves the next round forward to `start_at`, or to the end of the current round. A failing site retains its
    /// backoff.
    fn expedite(&mut self, start_at: Time) {
        match &mut self.state {
            State::Idle { until } if self.failures == 0 => *until = start_at.min(*until),
            State::Idle { .. } => {}
            State::Listing { .. } | State::Finishing { .. } => self.rerun = true,
        }
    }

    fn has_timed_out(&self, now: Time) -> bool {
        match self.state {
            State::Idle { .. } => false,
            State::Listing { deadline } | State::Finishing { deadline, .. } => deadline <= now,
        }
    }

    fn wake_at(&self) -> Time {
        match self.state {
            State::Idle { until } => until,
            State::Listing { deadline } | State::Finishing { deadline, .. } => deadline,
        }
    }
}

impl Effect {
    fn of(verdict: Verdict, gid: Gid) -> Option<Effect> {
        match verdict {
            Verdict::Commit => Some(Effect::Commit(gid)),
            Verdict::Abort => Some(Effect::Abort(gid)),
            Verdict::QueryLedger => Some(Effect::QueryLedger(gid)),
            Verdict::Leave => None,
        }
    }
}

impl fmt::Display for Effect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Effect::List { participant, round } => write!(f, "list {participant} round {round}"),
            Effect::QueryLedger(gid) => write!(f, "query ledger for {gid}"),
            Effect::Commit(gid) => write!(f, "commit {gid}"),
            Effect::Abort(gid) => write!(f, "abort {gid}"),
            Effect::Resolved(p) => write!(f, "resolved {p}"),
            Effect::DeleteDecision(decision) => write!(f, "delete decision {}", decision.transaction),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inherits_only_the_branches_of_dead_incarnations() {
        let now = Time(0);
        let cluster = ClusterId(1);
        let p = ParticipantId(4);
        let run = |number: u16| Incarnation { node: NodeId(number), number: number.into() };
        let id = |number| TransactionId { cluster, coordinator: run(number), sequence: 1 };
        let decision = |number| Decision { transaction: id(number), prepared: vec![p], ledger: None, timestamp: None };
        let (mut recovery, _) = Recovery::begin(now, Options::new(cluster, run(1)), [p], vec![]);
        let live = [run(1), run(3)].into();
        let log = vec![decision(2), decision(3), decision(5)];
        recovery.step(now, Input::Inherit { up_to: 4, live, log });

        let verdicts = [2, 3, 4, 5].map(|number| recovery.verdict(&id(number).branch(p, None), |_| false));
        assert_eq!(verdicts, [Verdict::Commit, Verdict::Leave, Verdict::Abort, Verdict::Leave]);
        assert_eq!(recovery.decisions().cloned().collect::<Vec<_>>(), [decision(2)]);
        let (in_doubt, recorded, active) = Default::default();
        let effects = recovery.step(now, Input::Listed { participant: p, round: 1, in_doubt, recorded, active });
        assert_eq!(effects, [Effect::List { participant: p, round: 2 }], "the first round began too early");
    }

    #[test]
    fn resolves_many_branches_in_batches() {
        let now = Time(0);
        let cluster = ClusterId(1);
        let p = ParticipantId(4);
        let number = |number| Incarnation { node: NodeId(1), number };
        let (mut recovery, effects) = Recovery::begin(now, Options::new(cluster, number(2)), [p], vec![]);
        assert_eq!(effects, [Effect::List { participant: p, round: 1 }]);

        let branch = |sequence| TransactionId { cluster, coordinator: number(1), sequence }.branch(p, None);
        let mut prepared: BTreeSet<Gid> = (0..100).map(branch).collect();
        for (round, batch_size) in [(1, 64), (2, 36)] {
            let in_doubt = prepared.iter().copied().collect();
            let recorded = vec![];
            let active = BTreeSet::new();
            let listed = Input::Listed { participant: p, round, in_doubt, recorded, active };
            let actions = recovery.step(now, listed);
            assert_eq!(actions.len(), batch_size);
            assert!(!recovery.is_resolved(p));
            for action in actions {
                let Effect::Abort(gid) = action else { panic!("{action}") };
                assert!(prepared.remove(&gid), "{gid} was aborted twice");
                recovery.step(now, Input::Finished(gid));
            }
        }
        assert!(recovery.is_resolved(p) && prepared.is_empty());
    }
}
