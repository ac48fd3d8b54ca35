//! The transaction coordinator: runs transactions that span several participants by driving the state machines of
//! [`atoll_protocol`].
//!
//! | module | purpose |
//! |---|---|
//! | `votes` | commits in replica groups of embedded members, in one round of replication |
//! | `drive` | runs any other distributed commit in its own task, which outlives the client's session |
//! | `abandon` | the result of a commit that the end of the term interrupts |
//! | `running` | commits in progress, and the data for the transaction views |
//! | `history` | outcomes of recent transactions |
//! | `log` | the decision log, stored in the node's metadata at the embedded participant |
//! | `agents` | the decisions that replica groups store |
//! | `recover` | starts the coordinator, and resolves prepared branches left by earlier incarnations or lost requests |
//! | `reads`, `snapshot_driver` | open consistent snapshots for reads that include an external database |
//! | `ledger` | when commits last spanned each pair of participants, for reads that add a participant later |
//!
//! Invariants:
//!
//! - A transaction is active from before its first effect until its state machine finishes. A driver that panics leaves
//!   it active, so that recovery does not treat it as undecided. Checked in `drive::apply_effects`.
//! - An incarnation number is durable before its coordinator is created.
//! - No background task keeps the node alive, so dropping the node also drops its coordinator.

mod abandon;
mod agents;
mod drive;
mod history;
mod ledger;
mod log;
mod reads;
mod recover;
mod running;
mod snapshot_driver;
mod votes;

pub(crate) use drive::{CommitBranch, CommitPlan, OutcomeHook, commit};
pub(crate) use history::History;
pub(crate) use ledger::LedgerTime;
pub(crate) use log::read as decisions;
pub(crate) use reads::torn_read_error;
pub(crate) use votes::Committed;

use crate::cluster::term::Term;
use crate::sites::registry::Sites;
use agents::Agents;
use atoll_model::{ClusterId, ParticipantId, Result, Timestamp};
use atoll_ports::cluster::TransactionState;
use atoll_ports::site::{BranchOptions, ReadConsistency, Site};
use atoll_protocol::recovery::Recovery;
use atoll_protocol::{Backoff, Decision, Incarnation, ParticipantNames, Time, TransactionId};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

/// The number of failed recovery rounds in a row after which a participant counts as unreachable.
const MAX_RECOVERY_FAILURES: u32 = 6;

/// Time that a shutdown waits for replica groups to delete decisions.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(300);

/// A commit in progress.
struct RunningCommit {
    /// The transaction's process-local number.
    number: u64,
    participants: Vec<ParticipantId>,
    /// Start time of the commit, in microseconds since the Unix epoch.
    started_at: i64,
    state: TransactionState,
    /// Participants that have not applied the decision yet.
    pending: BTreeSet<ParticipantId>,
    /// The cluster-wide commit timestamp.
    timestamp: Option<Timestamp>,
}

/// Options for transactions that span several participants.
#[derive(Clone, Copy, Debug)]
pub struct TransactionOptions {
    /// Timeout for collecting votes, for each response from a site, and for responding to the client.
    pub timeout: Duration,
    /// Backoff between attempts to reach an unresponsive site.
    pub retry: Backoff,
    /// Interval between scans for prepared transactions on a healthy site.
    pub sweep: Duration,
}

impl Default for TransactionOptions {
    fn default() -> Self {
        TransactionOptions {
            timeout: Duration::from_secs(30),
            // Other requests use a recovered site again within seconds, so its pending commits should be applied within
            // seconds too.
            retry: Backoff { max_delay: Duration::from_secs(2), ..Backoff::default() },
            sweep: Duration::from_secs(60),
        }
    }
}

/// The state that a coordinator recovers from earlier incarnations at startup.
pub(crate) struct RecoveredState {
    pub(crate) cluster: ClusterId,
    /// The current incarnation. Its number is already durable.
    pub(crate) me: Incarnation,
    /// Decisions of earlier incarnations that are still in the log. Covers all nodes if this node is the cluster
    /// coordinator, and otherwise only this node.
    pub(crate) decisions: Vec<Decision>,
    /// Outcomes of the transactions of earlier incarnations.
    pub(crate) history: History,
    /// True if the coordinator has access to all commit decisions and can therefore resolve in-doubt transactions.
    pub(crate) resolves_in_doubt: bool,
}

/// The node's transaction coordinator.
pub(crate) struct Coordinator {
    options: TransactionOptions,
    participant_names: ParticipantNames,
    cluster: ClusterId,
    me: Incarnation,
    resolves_in_doubt: bool,
    started_at: Instant,
    sites: Arc<Sites>,
    home: Arc<dyn Site>,
    /// The current term, if other nodes also run transactions.
    term: Option<Arc<Term>>,
    /// Set in a cluster, except in minority mode.
    pub(crate) agents: Option<Arc<Agents>>,
    /// The lowest ID that the current catalog has not assigned.
    next_catalog_id: AtomicU32,
    sequence: AtomicU64,
    active: Mutex<BTreeMap<TransactionId, RunningCommit>>,
    /// The sequence numbers of the commits about which this node may still inquire of replica groups.
    voting: Mutex<BTreeSet<u64>>,
    reads: Mutex<snapshot_driver::SnapshotDriver>,
    recovery: Mutex<Recovery>,
    /// Notified when the recovery task's next wake-up time may have changed.
    wake: Arc<Notify>,
    /// True if the home site's participant is the only one, so that no coordination is needed.
    single_participant: AtomicBool,
    /// Time until which reads are likely to overlap commits, in microseconds since the coordinator started.
    contended_until: AtomicU64,
    /// True if the most recent request for a commit timestamp succeeded.
    has_timestamps: AtomicBool,
    /// True if a participant may have orphaned branches of PREPARE TRANSACTION, which a job of their own resolves.
    pub(crate) has_client_branches: AtomicBool,
    /// Set when this node has left its term.
    abandoned: watch::Sender<bool>,
    log_cleaner: log::LogCleaner,
}

impl Coordinator {
    /// Returns this node's current incarnation.
    pub(crate) fn me(&self) -> Incarnation {
        self.me
    }

    pub(crate) fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns true if there is only one participant, so that no transaction is distributed.
    pub(crate) fn has_single_participant(&self) -> bool {
        self.single_participant.load(Ordering::Relaxed)
    }

    /// Returns true if a transaction's reads must be mutually consistent and include all acknowledged commits.
    pub(crate) fn needs_consistent_reads(&self, options: &BranchOptions) -> bool {
        !self.has_single_participant() && options.read_consistency != ReadConsistency::Site
    }

    /// Returns true if `participant` is the home participant: that of the home site, which stores the decision log.
    pub(crate) fn is_home(&self, participant: ParticipantId) -> bool {
        self.home.participant() == participant
    }

    /// Removes the participants of dropped sites that are not open, which recovery never lists.
    fn without_dropped_participants(&self, mut log: Vec<Decision>) -> Vec<Decision> {
        // A higher ID may belong to a site of a catalog that this node has yet to receive.
        let next_id = self.next_catalog_id.load(Ordering::Acquire);
        let known = self.sites.participants();
        log.iter_mut().for_each(|decision| decision.prepared.retain(|p| p.0 >= next_id || known.contains(p)));
        log
    }

    /// Returns true if no reachable participant has unresolved branches of failed coordinators. A participant whose
    /// branches wait for an unavailable agent is treated like one that is down: it cannot be used until it is resolved.
    pub(crate) fn is_recovery_complete(&self) -> bool {
        let is_up = |p: &ParticipantId| self.site(*p).is_some_and(|site| !site.is_down());
        let reachable: Vec<ParticipantId> =
            self.sites.participants().into_iter().filter(|p| !self.is_home(*p)).filter(is_up).collect();
        let recovery = self.recovery.lock();
        reachable.into_iter().all(|p| recovery.is_resolved(p) || recovery.failures(p) >= MAX_RECOVERY_FAILURES)
    }

    /// Stops recovery and all commits in progress.
    pub(crate) fn abandon(&self) {
        self.abandoned.send_replace(true);
    }

    pub(crate) fn has_ended(&self) -> bool {
        *self.abandoned.borrow()
    }

    /// Resolves when the term has ended on all nodes and a new term has started.
    async fn wait_until_superseded(&self) {
        match &self.term {
            Some(term) => term.links().wait_until_superseded().await,
            None => std::future::pending().await,
        }
    }

    /// Resolves when this node has left its term.
    async fn wait_until_abandoned(&self) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.abandoned.subscribe().wait_for(|abandoned| *abandoned).await;
    }

    /// Queues a decision for deletion from its group or from the home site.
    fn delete_decision(&self, decision: Decision) {
        if !self.agents.as_ref().is_some_and(|agents| agents.queue_delete(&decision)) {
            self.log_cleaner.queue_delete(decision);
        }
    }

    /// Flushes pending changes to the decision log and the history.
    pub(crate) async fn close(&self) -> Result<()> {
        if let Some(agents) = &self.agents {
            // Recovery deletes the decisions that remain.
            let _ = tokio::time::timeout(FLUSH_TIMEOUT, agents.flush()).await;
        }
        self.log_cleaner.flush(&self.home).await
    }

    fn now(&self) -> Time {
        Time(self.started_at.elapsed().as_millis().try_into().unwrap_or(u64::MAX))
    }

    /// Sleeps until the given state machine time, or forever if it is `None`.
    async fn sleep_until(&self, time: Option<Time>) {
        match time {
            Some(time) => tokio::time::sleep_until(self.started_at + Duration::from_millis(time.0)).await,
            None => std::future::pending().await,
        }
    }

    /// Returns one of the participant's sites.
    pub(crate) fn site(&self, participant: ParticipantId) -> Option<Arc<dyn Site>> {
        if self.is_home(participant) { Some(self.home.clone()) } else { self.sites.of_participant(participant) }
    }
}

impl Drop for Coordinator {
    fn drop(&mut self) {
        // Wake the recovery task so that it exits.
        self.wake.notify_one();
    }
}

/// Returns the participant names used in messages to clients.
fn participant_names(sites: Arc<Sites>, home: ParticipantId) -> ParticipantNames {
    ParticipantNames::new(move |participant| match sites.describe(participant) {
        Some(_) if participant == home => "the embedded sites".to_owned(),
        None if participant == home => "the catalog".to_owned(),
        Some(name) => name,
        None => format!("site {participant}, which was dropped,"),
    })
}

/// Returns all participants except the home participant, which does not prepare.
fn non_home_participants(sites: &Sites, home: &dyn Site) -> BTreeSet<ParticipantId> {
    let all = sites.participants();
    all.into_iter().filter(|p| *p != home.participant()).collect()
}
