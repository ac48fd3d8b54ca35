//! Decides when a node with a damaged store may *reset*: set the store aside, and rejoin its cluster empty.
//!
//! The cluster replicates one [`Ledger`] of resets. A damaged node sends [`Report`]s to any other node, which gathers
//! [`Evidence`], calls [`Ledger::handle`], and commits the new ledger if the old one is still current.
//!
//! 1. The node reports that it has [found](Situation::Found) damage. Statements then avoid its replicas.
//! 2. While it is still [serving](Situation::Serving), it asks whether it could reset. A node that could not keeps
//!    serving what it can read.
//! 3. Once it has [stopped](Situation::Stopped), it asks again. Only this answer permits the reset, because a running
//!    node can acknowledge a write at any time. The commit of the answer shows that the cluster's log needs no entry of
//!    the node either.
//! 4. The node rejoins, and [closes](Ledger::close) its record when its replicas are rebuilt.
//!
//! Invariants:
//! - A node resets only if other nodes have every committed write. Test: `resets_lose_no_write`.
//! - At most one node is between steps 3 and 4. Checked in `handle`. Test: `resets_lose_no_write`.

use atoll_model::{NodeId, invariant};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The number of closed records that the ledger retains.
pub const MAX_CLOSED_RESETS: usize = 32;

/// The length in bytes to which the text of an error is cut.
const MAX_ERROR_BYTES: usize = 1024;

/// The time in microseconds after which a node that has not stopped loses its turn.
pub const LEAVE_TIMEOUT: i64 = 120_000_000;

/// The time in microseconds for which a node waits for [draining](Copies::Draining) data.
pub const DRAIN_TIMEOUT: i64 = 300_000_000;

/// The stage of a reset.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ResetState {
    /// The node has a damaged store, and may not reset yet.
    Damaged,
    /// It is the node's turn, and it is stopping.
    Leaving,
    /// The node may discard its store.
    Rebuilding,
    /// The node's replicas are rebuilt.
    Healed,
    /// The node was removed from the cluster.
    Removed,
}

impl ResetState {
    /// Returns the name shown in system views.
    pub fn name(self) -> &'static str {
        match self {
            ResetState::Damaged => "damaged",
            ResetState::Leaving => "leaving",
            ResetState::Rebuilding => "rebuilding",
            ResetState::Healed => "healed",
            ResetState::Removed => "removed",
        }
    }

    fn is_open(self) -> bool {
        !matches!(self, ResetState::Healed | ResetState::Removed)
    }
}

/// The reason why a node may not reset. Data is identified by a description, such as `table "t"`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum Obstacle {
    /// No amount of waiting gives the other nodes this data.
    #[error("it may have the only copy of data in {0}")]
    OnlyCopy(String),
    /// It is the turn of another node.
    #[error("node {0} is being reset")]
    OtherReset(NodeId),
    /// The cluster depends on the node's vote.
    #[error("the other running nodes are not a majority")]
    NoMajority,
    /// The other replicas have not shown that they have all of this data.
    #[error("too few other replicas of {0} are running and up to date")]
    Unconfirmed(String),
    /// The node's replica of this data may be no worse than the others.
    #[error("all other replicas of {0} are damaged too")]
    AllDamaged(String),
}

/// The record of one node's damage and its repair.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Reset {
    /// The damaged node.
    pub node: NodeId,
    /// The time of the first report, in microseconds since the Unix epoch.
    pub detected_at: i64,
    /// The time at which the record last changed.
    pub changed_at: i64,
    /// The error that showed the damage.
    pub error: String,
    /// The stage.
    pub state: ResetState,
    /// The reason for the last refusal.
    pub obstacle: Option<Obstacle>,
    /// The ledger's version when the record last changed.
    version: u64,
}

/// What a damaged node is doing when it reports.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Situation {
    /// It uses its store, and asks for nothing.
    Found,
    /// It uses its store, and will stop if the report is accepted.
    Serving,
    /// It has not used its store since before the report, and will reset if the report is accepted.
    Stopped,
}

/// The message of a damaged node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Report {
    /// The error that showed the damage.
    pub error: String,
    /// What the node is doing.
    pub situation: Situation,
    /// The node's [version](Ledger::version_of) in the last answer. It keeps a delayed report from undoing a later one.
    pub version: u64,
}

/// The answer to a report.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Verdict {
    /// The node may take the next step.
    Accepted,
    /// The node may ask again later.
    Refused(Obstacle),
    /// The report had no effect. The node must repeat it with the current version.
    Outdated,
}

/// The other copies of some data that a node stores.
#[derive(Clone, Debug)]
pub enum Copies {
    /// There are too few by design, or it cannot be known what they lack.
    Insufficient,
    /// The replicas that have everything, by their nodes. `None` stands for an external database. The list is empty if
    /// they could not continue without the node.
    Complete(Vec<Option<NodeId>>),
    /// There are none, but the data is being copied from the node. The damage may prevent that, so the node waits only
    /// for [`DRAIN_TIMEOUT`]. Such data must not be rows, and its loss must be reported.
    Draining,
}

/// What the cluster was found to have without a node, after the node's report had arrived.
#[derive(Clone, Debug, Default)]
pub struct Evidence {
    /// The voters of the cluster.
    pub voters: BTreeSet<NodeId>,
    /// The nodes that are running.
    pub running: BTreeSet<NodeId>,
    /// Each replica group and table with data on the node.
    pub data: Vec<(String, Copies)>,
}

/// The resets of a cluster: at most one open record for each node, and the latest closed ones.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Ledger {
    /// Oldest first.
    resets: Vec<Reset>,
    version: u64,
}

impl Ledger {
    /// Returns the records, oldest first.
    pub fn resets(&self) -> &[Reset] {
        &self.resets
    }

    /// Returns a node's record if it is not closed.
    pub fn open_reset(&self, node: NodeId) -> Option<&Reset> {
        self.resets.iter().find(|reset| reset.node == node && reset.state.is_open())
    }

    /// Returns true if a node has reported damage and still has that store.
    pub fn is_damaged(&self, node: NodeId) -> bool {
        self.open_reset(node).is_some_and(|reset| reset.state != ResetState::Rebuilding)
    }

    /// Returns the version that a node's next report must have.
    pub fn version_of(&self, node: NodeId) -> u64 {
        self.resets.iter().rfind(|reset| reset.node == node).map_or(0, |reset| reset.version)
    }

    /// Answers a report at the time `now`. The verdict counts only once the changed ledger is committed.
    pub fn handle(&mut self, node: NodeId, report: &Report, evidence: &Evidence, now: i64) -> Verdict {
        if report.version != self.version_of(node) {
            return Verdict::Outdated;
        }
        let obstacle = match report.situation {
            Situation::Found => None,
            Situation::Serving => {
                self.find_obstacle(node, evidence, now).or_else(|| self.find_draining(node, evidence, now))
            }
            // Nothing can be copied from a node that has stopped.
            Situation::Stopped => self.find_obstacle(node, evidence, now),
        };
        let state = match (report.situation, &obstacle) {
            (Situation::Serving, None) => ResetState::Leaving,
            (Situation::Stopped, None) => ResetState::Rebuilding,
            _ => ResetState::Damaged,
        };
        let mut reset = Reset {
            node,
            detected_at: now,
            changed_at: now,
            error: report.error.char_indices().take_while(|(at, _)| *at < MAX_ERROR_BYTES).map(|(_, c)| c).collect(),
            state,
            obstacle: obstacle.clone(),
            version: self.version + 1,
        };
        // A repeated refusal writes nothing. A permission always does, because its commit is part of the proof.
        let is_repeated =
            |old: &Reset| old.state == ResetState::Damaged && old.state == state && old.obstacle == obstacle;
        if !self.open_reset(node).is_some_and(is_repeated) {
            self.version = reset.version;
            match self.open_reset_mut(node) {
                Some(old) => {
                    reset.detected_at = old.detected_at;
                    *old = reset;
                }
                None => self.resets.push(reset),
            }
        }
        let rebuilding = self.resets.iter().filter(|reset| reset.state == ResetState::Rebuilding);
        invariant!(rebuilding.count() <= 1, "one node is reset at a time");
        obstacle.map_or(Verdict::Accepted, Verdict::Refused)
    }

    /// Closes a node's open record, if it has one. `state` is `Healed` or `Removed`.
    pub fn close(&mut self, node: NodeId, state: ResetState, now: i64) {
        let version = self.version + 1;
        let Some(reset) = self.open_reset_mut(node) else { return };
        reset.state = state;
        reset.obstacle = None;
        reset.changed_at = now;
        reset.version = version;
        self.version = version;
        let is_closed = |reset: &Reset| !reset.state.is_open();
        if self.resets.iter().filter(|reset| is_closed(reset)).count() > MAX_CLOSED_RESETS
            && let Some(oldest) = self.resets.iter().position(is_closed)
        {
            self.resets.remove(oldest);
        }
    }

    fn open_reset_mut(&mut self, node: NodeId) -> Option<&mut Reset> {
        self.resets.iter_mut().find(|reset| reset.node == node && reset.state.is_open())
    }

    fn find_obstacle(&self, node: NodeId, evidence: &Evidence, now: i64) -> Option<Obstacle> {
        if let Some((name, _)) = evidence.data.iter().find(|(_, copies)| matches!(copies, Copies::Insufficient)) {
            return Some(Obstacle::OnlyCopy(name.clone()));
        }
        let has_turn = |reset: &&Reset| match reset.state {
            ResetState::Leaving => now - reset.changed_at < LEAVE_TIMEOUT,
            state => state == ResetState::Rebuilding,
        };
        if let Some(other) = self.resets.iter().filter(has_turn).find(|reset| reset.node != node) {
            return Some(Obstacle::OtherReset(other.node));
        }
        let others = evidence.voters.intersection(&evidence.running).filter(|voter| **voter != node);
        if others.count() <= evidence.voters.len() / 2 {
            return Some(Obstacle::NoMajority);
        }
        let is_damaged = |holder: &Option<NodeId>| holder.is_some_and(|holder| self.is_damaged(holder));
        evidence.data.iter().find_map(|(name, copies)| match copies {
            Copies::Complete(holders) if holders.is_empty() => Some(Obstacle::Unconfirmed(name.clone())),
            Copies::Complete(holders) if holders.iter().all(is_damaged) => Some(Obstacle::AllDamaged(name.clone())),
            Copies::Complete(_) | Copies::Insufficient | Copies::Draining => None,
        })
    }

    fn find_draining(&self, node: NodeId, evidence: &Evidence, now: i64) -> Option<Obstacle> {
        let (name, _) = evidence.data.iter().find(|(_, copies)| matches!(copies, Copies::Draining))?;
        let obstacle = Some(Obstacle::Unconfirmed(name.clone()));
        // A repeated refusal does not change the record.
        let has_waited = |reset: &Reset| reset.obstacle == obstacle && now - reset.changed_at >= DRAIN_TIMEOUT;
        if self.open_reset(node).is_some_and(has_waited) { None } else { obstacle }
    }
}
