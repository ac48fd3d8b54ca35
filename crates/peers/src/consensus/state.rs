//! The replicated cluster state, as a function of the commands in the log.
//!
//! The state includes the *register*, which names the current coordinator and its epoch.
//!
//! Commits belong to a *term*, which has the epoch of the coordinator that began it. Only [`Command::BeginTerm`]
//! begins one. In a log of release 0.2.0, up to [`Command::Convert`], every change of the coordinator does.
//!
//! # Commits
//!
//! Responses can be lost, so a commit is resubmitted under the same [`CommitId`] until its outcome is known. The state
//! records the applied commits and never applies one twice. This record is bounded, because each commit carries the
//! number below which all commits of its incarnation have completed (as in Lee et al., *Implementing Linearizability at
//! Large Scale and Low Latency*, SOSP 2015).
//!
//! Invariant: a commit takes effect at most once, and never after its term has ended or its incarnation has been
//! fenced. Once a later term has begun, the outcome of every commit of an earlier one is therefore final.

use super::entry::{Command, Commit, CommitId, InitialState};
use super::message::LEASE_VERSION;
use super::record::Value;
use crate::wire;
use atoll_model::{ClusterId, NodeId, probes};
use atoll_protocol::election::holder::Register;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Number of epochs whose commit records are retained. A coordinator that was partitioned for more epochs cannot
/// determine the outcome of its last commits.
const RETAINED_EPOCHS: usize = 32;

/// The key that the state of release 0.2.0 lacks. Its value is that release's last epoch, in little-endian order.
pub(super) const CONVERSION_KEY: &[u8] = b"upgraded-after";

/// The key of [`State::required_version`], which is one byte.
pub(super) const VERSION_KEY: &[u8] = b"required-version";

/// The key of [`State::is_distant`], which is never removed.
pub(super) const DISTANT_KEY: &[u8] = b"distant";

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(super) struct State {
    pub(super) head: Head,
    pub(super) values: BTreeMap<Vec<u8>, Value>,
}

/// The part of the state other than the values.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Head {
    pub(super) cluster: Option<ClusterId>,
    pub(super) register: Option<Register>,
    /// The commit records of the recent terms. Each term has an entry from its start.
    epochs: BTreeMap<u64, Epoch>,
}

/// The applied commits of one epoch, by incarnation ID. There is one incarnation for each node start in the epoch.
type Epoch = BTreeMap<u64, AppliedCommits>;

/// The applied commits of one incarnation.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
struct AppliedCommits {
    /// True if no further commit of the incarnation may be applied.
    fenced: bool,
    /// Commits with a lower number are no longer recorded, and are rejected.
    completed_below: u64,
    numbers: BTreeSet<u64>,
}

/// The outcome of a commit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CommitOutcome {
    /// The commit was applied.
    Applied,
    /// The commit will never be applied, because a later epoch has started or its incarnation was fenced.
    Rejected,
    /// The commit's epoch is too old for its outcome to be known.
    Unknown,
}

impl State {
    /// Returns the [format version](wire) that every member supports.
    pub(super) fn required_version(&self) -> u8 {
        let recorded = self.values.get(VERSION_KEY).and_then(|value| value.to_vec().pop());
        recorded.unwrap_or(if self.is_converted() { LEASE_VERSION } else { wire::MIN_VERSION })
    }

    /// Returns true if the cluster has ever had several regions, and therefore uses long leases.
    pub(super) fn is_distant(&self) -> bool {
        self.values.contains_key(DISTANT_KEY)
    }

    /// Returns false for an empty state, and for that of release 0.2.0.
    pub(super) fn is_converted(&self) -> bool {
        self.values.contains_key(CONVERSION_KEY)
    }

    /// Returns true if the current term began after the conversion.
    pub(super) fn is_term_converted(&self) -> bool {
        let last_before = self.values.get(CONVERSION_KEY).and_then(|value| <[u8; 8]>::try_from(value.to_vec()).ok());
        last_before.is_some_and(|epoch| u64::from_le_bytes(epoch) < self.head.epoch())
    }

    /// Applies a command, and calls `touched` for each key that it sets or removes.
    pub(super) fn apply(&mut self, command: &Command, mut touched: impl FnMut(&[u8])) {
        match command {
            Command::CreateCluster(initial_state) => {
                let InitialState { cluster, values } = &**initial_state;
                if self.head.cluster.is_some() {
                    return;
                }
                self.head.cluster = Some(*cluster);
                for (key, value) in values {
                    self.values.insert(key.clone(), value.clone());
                    touched(key);
                }
            }
            Command::Commit(commit) if self.head.admit_commit(commit) => {
                for (key, value) in &commit.changes {
                    match value {
                        Some(value) => self.values.insert(key.clone(), value.clone()),
                        None => self.values.remove(key),
                    };
                    touched(key);
                }
            }
            Command::Commit(_) => {}
            Command::SetZone { node, zone } => {
                let key = zone_key(*node);
                touched(&key);
                match zone {
                    Some(zone) => self.values.insert(key, zone.clone().into_bytes().into()),
                    None => self.values.remove(&key),
                };
            }
            Command::Fence { epoch, incarnation_id } => {
                if *epoch == self.head.epoch()
                    && let Some(incarnations) = self.head.epochs.get_mut(epoch)
                {
                    incarnations.entry(*incarnation_id).or_default().fenced = true;
                }
            }
            Command::Propose(proposal) => {
                if Register::compare_and_set(&mut self.head.register, proposal) && !self.is_converted() {
                    self.head.begin_term(proposal.value.epoch);
                }
            }
            Command::Convert if !self.is_converted() => {
                self.values.insert(CONVERSION_KEY.to_vec(), self.head.epoch().to_le_bytes().to_vec().into());
                touched(CONVERSION_KEY);
            }
            Command::BeginTerm(epoch) if *epoch == self.head.coordinator_epoch() => self.head.begin_term(*epoch),
            Command::RequireVersion(version) | Command::ForceVersion(version) if *version > self.required_version() => {
                self.values.insert(VERSION_KEY.to_vec(), vec![*version].into());
                touched(VERSION_KEY);
            }
            Command::Replace { key, expected, value } if self.values.get(key) == expected.as_ref() => {
                self.values.insert(key.clone(), value.clone());
                touched(key);
            }
            Command::Convert | Command::BeginTerm(_) | Command::Replace { .. } => {}
            Command::RequireVersion(_) | Command::ForceVersion(_) => {}
        }
    }
}

impl Head {
    /// Returns the epoch of the current term, or 0 if there has been none yet.
    pub(super) fn epoch(&self) -> u64 {
        self.epochs.last_key_value().map_or(0, |(epoch, _)| *epoch)
    }

    fn coordinator_epoch(&self) -> u64 {
        self.register.map_or(0, |register| register.epoch)
    }

    fn begin_term(&mut self, epoch: u64) {
        self.epochs.entry(epoch).or_default();
        while self.epochs.len() > RETAINED_EPOCHS {
            self.epochs.pop_first();
        }
    }

    /// Returns true if `epoch` is the current term, and `incarnation_id` is not that of a replaced coordinator.
    pub(super) fn is_current(&self, epoch: u64, incarnation_id: u64) -> bool {
        epoch == self.epoch() && incarnation_id >= self.coordinator_epoch()
    }

    /// Returns true if the incarnation's commits in the term `epoch` are rejected.
    pub(super) fn is_fenced(&self, epoch: u64, incarnation_id: u64) -> bool {
        let applied = self.epochs.get(&epoch).and_then(|incarnations| incarnations.get(&incarnation_id));
        !self.is_current(epoch, incarnation_id) || applied.is_some_and(|applied| applied.fenced)
    }

    /// Returns true if the commit may be applied now, and if so records it.
    fn admit_commit(&mut self, commit: &Commit) -> bool {
        let id = commit.id;
        if self.is_fenced(id.epoch, id.incarnation_id) {
            probes::rare("raft: the commit of a fenced incarnation was rejected");
            return false;
        }
        let Some(incarnations) = self.epochs.get_mut(&id.epoch) else { return false };
        let applied = incarnations.entry(id.incarnation_id).or_default();
        if id.number < applied.completed_below || !applied.numbers.insert(id.number) {
            probes::rare("raft: a repeated commit was ignored");
            return false;
        }
        if commit.completed_below > applied.completed_below {
            applied.completed_below = commit.completed_below;
            applied.numbers = applied.numbers.split_off(&commit.completed_below);
        }
        true
    }

    /// Returns the outcome of a commit that its submitter has not marked as completed, or `None` if it may still be
    /// applied.
    pub(super) fn outcome(&self, id: &CommitId) -> Option<CommitOutcome> {
        let has_ended = id.epoch < self.epoch();
        let Some(incarnations) = self.epochs.get(&id.epoch) else {
            let is_evicted = self.epochs.first_key_value().is_some_and(|(oldest, _)| id.epoch < *oldest);
            return has_ended.then_some(if is_evicted { CommitOutcome::Unknown } else { CommitOutcome::Rejected });
        };
        let applied = incarnations.get(&id.incarnation_id);
        if applied.is_some_and(|applied| applied.numbers.contains(&id.number)) {
            return Some(CommitOutcome::Applied);
        }
        self.is_fenced(id.epoch, id.incarnation_id).then_some(CommitOutcome::Rejected)
    }
}

/// Returns the key of a node's zone among the replicated values.
pub(super) fn zone_key(node: NodeId) -> Vec<u8> {
    format!("zone/{}", node.0).into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::NodeId;
    use atoll_protocol::Incarnation;
    use atoll_protocol::election::holder::Proposal;
    use std::sync::Arc;

    fn commit(epoch: u64, incarnation_id: u64, number: u64, completed_below: u64) -> Command {
        let changes = vec![(b"last".to_vec(), Some(number.to_le_bytes().to_vec().into()))];
        Command::Commit(Arc::new(Commit { id: CommitId { epoch, incarnation_id, number }, completed_below, changes }))
    }

    fn begin(state: &mut State, epoch: u64) {
        let holder = Incarnation { node: NodeId(1), number: 1 };
        let value = Register { epoch, holder, renewal: 0, proposed_by: holder };
        state.apply(&Command::Propose(Proposal { expected: state.head.register, value }), |_| {});
        assert_eq!(state.head.coordinator_epoch(), epoch);
    }

    /// Applies a command and returns true if it changed a value.
    fn apply(state: &mut State, command: &Command) -> bool {
        let mut touched = 0;
        state.apply(command, |_| touched += 1);
        touched > 0
    }

    fn outcome(state: &State, epoch: u64, incarnation_id: u64, number: u64) -> Option<CommitOutcome> {
        state.head.outcome(&CommitId { epoch, incarnation_id, number })
    }

    #[test]
    fn a_commit_takes_effect_once_and_only_in_its_epoch() {
        let mut state = State::default();
        assert!(!apply(&mut state, &commit(1, 7, 1, 1)), "there is no coordinator yet");
        assert_eq!(outcome(&state, 1, 7, 1), None);
        begin(&mut state, 1);
        assert!(apply(&mut state, &commit(1, 7, 2, 1)));
        assert!(apply(&mut state, &commit(1, 7, 1, 1)), "commits may be applied out of order");
        assert!(!apply(&mut state, &commit(1, 7, 2, 1)), "a commit must not be applied twice");
        assert!(apply(&mut state, &commit(1, 8, 3, 1)), "each incarnation has its own sequence numbers");
        state.apply(&Command::Fence { epoch: 1, incarnation_id: 8 }, |_| {});
        assert!(!apply(&mut state, &commit(1, 8, 4, 1)), "fenced");
        assert_eq!(
            (outcome(&state, 1, 8, 3), outcome(&state, 1, 8, 4)),
            (Some(CommitOutcome::Applied), Some(CommitOutcome::Rejected))
        );
        assert_eq!((outcome(&state, 1, 7, 2), outcome(&state, 1, 7, 3)), (Some(CommitOutcome::Applied), None));
        begin(&mut state, 2);
        assert!(!apply(&mut state, &commit(1, 7, 3, 1)), "a commit of an ended epoch must not be applied");
        assert_eq!(
            (outcome(&state, 1, 7, 2), outcome(&state, 1, 7, 3)),
            (Some(CommitOutcome::Applied), Some(CommitOutcome::Rejected))
        );
    }

    #[test]
    fn completed_commits_are_discarded_but_not_reapplied() {
        let mut state = State::default();
        begin(&mut state, 1);
        (1..=100).for_each(|number| assert!(apply(&mut state, &commit(1, 7, number, number.max(3) - 2))));
        assert_eq!(state.head.epochs[&1][&7].numbers.len(), 3);
        assert!(!apply(&mut state, &commit(1, 7, 50, 48)));
        (2..100).for_each(|epoch| begin(&mut state, epoch));
        assert_eq!(state.head.epochs.len(), RETAINED_EPOCHS);
        assert_eq!(outcome(&state, 1, 7, 100), Some(CommitOutcome::Unknown));
        assert_eq!(outcome(&state, 98, 7, 1), Some(CommitOutcome::Rejected));
    }

    #[test]
    fn converted_term_outlives_its_coordinator() {
        let mut state = State::default();
        begin(&mut state, 1);
        assert!(apply(&mut state, &Command::Convert));
        begin(&mut state, 2);
        assert!(state.is_converted() && !state.is_term_converted());
        apply(&mut state, &Command::BeginTerm(2));
        assert!(!apply(&mut state, &Command::Convert) && state.is_term_converted());
        assert!(!apply(&mut state, &commit(1, 70, 1, 1)));
        assert!(apply(&mut state, &commit(2, 2, 1, 1)));

        (3..=4).for_each(|epoch| begin(&mut state, epoch));
        apply(&mut state, &Command::BeginTerm(3));
        assert_eq!(state.head.epoch(), 2, "a replaced coordinator cannot begin a term");
        assert!(apply(&mut state, &commit(2, 70, 2, 1)) && apply(&mut state, &commit(2, 4, 1, 1)));
        assert!(!apply(&mut state, &commit(2, 2, 2, 1)), "a replaced coordinator cannot commit");
        assert_eq!(outcome(&state, 2, 2, 1), Some(CommitOutcome::Applied));
        assert_eq!(outcome(&state, 2, 2, 2), Some(CommitOutcome::Rejected));
    }

    #[test]
    fn required_version_never_decreases() {
        let mut state = State::default();
        let commands = [Command::Convert, Command::RequireVersion(5), Command::RequireVersion(4), Command::Convert];
        let versions = commands.map(|command| (apply(&mut state, &command), state.required_version()));
        assert_eq!(versions, [(true, 3), (true, 5), (false, 5), (false, 5)]);
    }

    #[test]
    fn cluster_is_created_only_once() {
        let mut state = State::default();
        let create_cluster = |cluster, value: &[u8]| {
            let values = vec![(b"catalog".to_vec(), value.to_vec().into())];
            Command::CreateCluster(Arc::new(InitialState { cluster: ClusterId(cluster), values }))
        };
        assert!(apply(&mut state, &create_cluster(1, b"a")));
        assert!(!apply(&mut state, &create_cluster(2, b"b")));
        assert_eq!((state.head.cluster, state.values[&b"catalog"[..]].to_vec()), (Some(ClusterId(1)), b"a".to_vec()));
    }
}
