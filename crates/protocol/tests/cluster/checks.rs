//! Invariants that are checked after every step and at the end of a run.

use super::{Cluster, id, is_down_or_left, is_suspect_or_down};
use atoll_model::NodeId;
use atoll_protocol::membership::State;
use atoll_protocol::{Incarnation, Time};
use std::collections::BTreeSet;

impl Cluster {
    pub(super) fn on_state_changed(&mut self, node_index: usize, incarnation: Incarnation, state: State) {
        self.trace(format_args!("{} considers {}-{} {state}", id(node_index), incarnation.node, incarnation.number));
        let subject = usize::from(incarnation.node.0) - 1;
        let node = &self.nodes[subject];
        let is_up = node.machine.is_some() && node.incarnation == incarnation.number;
        let previous = self.nodes[node_index].claims.get(&incarnation.node).copied();
        match state {
            State::Alive => {
                let was_suspected = previous
                    .is_some_and(|claim| claim.incarnation == incarnation.number && is_suspect_or_down(claim.state()));
                self.counts.refuted += u64::from(was_suspected);
            }
            State::Suspect | State::Down if is_up => {
                self.counts.false_positives_without_pause += u64::from(!node.has_paused);
                match state {
                    State::Suspect => self.counts.wrongly_suspected += 1,
                    _ => self.counts.wrongly_down += 1,
                }
            }
            State::Suspect => {}
            State::Down => self.counts.correctly_down += 1,
            State::Left => {
                self.counts.left += 1;
                let has_left = self.leaving_incarnations.contains(&incarnation);
                assert!(
                    has_left,
                    "{} reports that {}-{} left, but it never did",
                    id(node_index),
                    incarnation.node,
                    incarnation.number
                );
            }
        }
    }

    /// Checks that a node's claims (its versioned statements of each node's state) only increase, and that an
    /// incarnation that has left never returns.
    pub(super) fn check_claims(&mut self, node_index: usize) {
        let Some(machine) = &self.nodes[node_index].machine else { return };
        let claims: Vec<_> = (0..self.nodes.len()).filter_map(|n| Some((id(n), machine.claim(id(n))?))).collect();
        for (node, claim) in claims {
            let previous = self.nodes[node_index].claims.insert(node, claim);
            let Some(previous) = previous else { continue };
            assert!(claim >= previous, "{} regressed from \"{previous}\" to \"{claim}\" for {node}", id(node_index));
            let has_returned =
                previous.left && claim.incarnation == previous.incarnation && claim.state() != State::Left;
            assert!(!has_returned, "{}: {node} left the cluster, but its claim is now {claim}", id(node_index));
        }
    }

    /// Checks that a node that terminates before using all its leave announcements has had its leave recorded by every
    /// recipient.
    pub(super) fn check_leave_was_recorded(&self, node_index: usize, local: Time) {
        let node = &self.nodes[node_index];
        // Three announcements, each with a fifth of the interval for the acks.
        let announcement_period = self.size.options.interval() / 5 * 3;
        let Some(leave) = node.leaving.as_ref().filter(|leave| local < leave.started_at + announcement_period) else {
            return;
        };
        for (subject, incarnation) in &leave.recipients {
            let Some(machine) =
                self.nodes[*subject].machine.as_ref().filter(|m| m.me().claim.incarnation == *incarnation)
            else {
                continue;
            };
            let claim = machine.claim(id(node_index)).map(|claim| (claim.incarnation, claim.state()));
            assert_eq!(
                claim,
                Some((node.incarnation, State::Left)),
                "{} missed the leave announcement of {}, which has terminated",
                id(*subject),
                id(node_index)
            );
        }
    }

    /// Checks that all live nodes have the correct state for every node.
    pub(super) fn check_agreement(&self) {
        for (subject, node) in self.nodes.iter().enumerate() {
            let observed = self.observed_states(id(subject));
            match &node.machine {
                Some(machine) => {
                    let expected = Some((machine.me().claim.incarnation, State::Alive));
                    assert_eq!(observed, BTreeSet::from([expected]), "wrong state for {}, which is alive", id(subject));
                }
                None => {
                    assert_eq!(
                        observed.len(),
                        1,
                        "disagreement about {}, which is not running: {observed:?}",
                        id(subject)
                    );
                    let is_stopped = |state: &Option<(u32, State)>| match state {
                        Some((_, state)) => is_down_or_left(*state),
                        // The node started and stopped without being discovered.
                        None => true,
                    };
                    assert!(
                        observed.iter().all(is_stopped),
                        "wrong state for {}, which is not running: {observed:?}",
                        id(subject)
                    );
                }
            }
        }
    }

    /// Returns the distinct states that the running nodes have for `node`.
    pub(crate) fn observed_states(&self, node: NodeId) -> BTreeSet<Option<(u32, State)>> {
        let running = self.nodes.iter().filter_map(|node| node.machine.as_ref());
        running.map(|machine| machine.claim(node).map(|claim| (claim.incarnation, claim.state()))).collect()
    }
}
