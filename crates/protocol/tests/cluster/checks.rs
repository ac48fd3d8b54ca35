//! Invariants that are checked after every step and at the end of a run.

use super::{Cluster, id, is_bad, is_gone};
use atoll_model::NodeId;
use atoll_protocol::membership::State;
use atoll_protocol::{Incarnation, Time};
use std::collections::BTreeSet;

impl Cluster {
    pub(super) fn changed(&mut self, at: usize, run: Incarnation, state: State) {
        self.trace(format_args!("{} considers {}-{} {state}", id(at), run.node, run.run));
        let subject = usize::from(run.node.0) - 1;
        let node = &self.nodes[subject];
        let is_up = node.machine.is_some() && node.run == run.run;
        let before = self.nodes[at].claims.get(&run.node).copied();
        match state {
            State::Alive => {
                let was_bad = before.is_some_and(|claim| claim.run == run.run && is_bad(claim.state()));
                self.counts.refuted += u64::from(was_bad);
            }
            State::Suspect | State::Down if is_up => {
                self.counts.false_positives_without_pause += u64::from(!node.has_slept);
                match state {
                    State::Suspect => self.counts.wrongly_suspected += 1,
                    _ => self.counts.wrongly_down += 1,
                }
            }
            State::Suspect => {}
            State::Down => self.counts.rightly_down += 1,
            State::Left => {
                self.counts.left += 1;
                let has_left = self.leavers.contains(&run);
                assert!(has_left, "{} reports that {}-{} left, but it never did", id(at), run.node, run.run);
            }
        }
    }

    /// Checks that a node's claims only increase, and that an incarnation that has left never returns.
    pub(super) fn check(&mut self, at: usize) {
        let Some(machine) = &self.nodes[at].machine else { return };
        let claims: Vec<_> = (0..self.nodes.len()).filter_map(|n| Some((id(n), machine.claim(id(n))?))).collect();
        for (node, claim) in claims {
            let before = self.nodes[at].claims.insert(node, claim);
            let Some(before) = before else { continue };
            assert!(claim >= before, "{} regressed from \"{before}\" to \"{claim}\" for {node}", id(at));
            let is_back = before.left && claim.run == before.run && claim.state() != State::Left;
            assert!(!is_back, "{}: {node} left the cluster, but its claim is now {claim}", id(at));
        }
    }

    /// Checks that a node that terminates before using all its leave announcements has had its leave recorded by every
    /// recipient.
    pub(super) fn check_goodbye(&self, at: usize, local: Time) {
        let node = &self.nodes[at];
        // Three announcements, each with a fifth of the interval for the acks.
        let all = self.size.options.interval() / 5 * 3;
        let Some(leave) = node.leaving.as_ref().filter(|leave| local < leave.at + all) else { return };
        for (subject, run) in &leave.recipients {
            let Some(machine) = self.nodes[*subject].machine.as_ref().filter(|m| m.me().claim.run == *run) else {
                continue;
            };
            let claim = machine.claim(id(at)).map(|claim| (claim.run, claim.state()));
            assert_eq!(
                claim,
                Some((node.run, State::Left)),
                "{} missed the leave announcement of {}, which has terminated",
                id(*subject),
                id(at)
            );
        }
    }

    /// Checks that all live nodes have the correct state for every node.
    pub(super) fn check_agreement(&self) {
        for (subject, node) in self.nodes.iter().enumerate() {
            let observed = self.observed_states(id(subject));
            match &node.machine {
                Some(machine) => {
                    let truth = Some((machine.me().claim.run, State::Alive));
                    assert_eq!(observed, BTreeSet::from([truth]), "wrong state for {}, which is alive", id(subject));
                }
                None => {
                    assert_eq!(
                        observed.len(),
                        1,
                        "disagreement about {}, which is not running: {observed:?}",
                        id(subject)
                    );
                    let gone = |state: &Option<(u32, State)>| match state {
                        Some((_, state)) => is_gone(*state),
                        // The node started and stopped without being discovered.
                        None => true,
                    };
                    assert!(
                        observed.iter().all(gone),
                        "wrong state for {}, which is not running: {observed:?}",
                        id(subject)
                    );
                }
            }
        }
    }

    /// Returns the distinct states that the running nodes have for `node`.
    pub(crate) fn observed_states(&self, node: NodeId) -> BTreeSet<Option<(u32, State)>> {
        let living = self.nodes.iter().filter_map(|node| node.machine.as_ref());
        living.map(|machine| machine.claim(node).map(|claim| (claim.run, claim.state()))).collect()
    }
}
