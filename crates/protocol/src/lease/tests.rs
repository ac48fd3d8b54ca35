//! A seeded simulation of renewals and revocations, with delayed and lost messages, lagging replicas, restarts and
//! changes of voters. Each rule of the protocol is removed in turn to show that the simulation depends on it.

use super::*;
use atoll_sim::Rng;

const NODES: usize = 6;
const HOLDER: NodeId = NodeId(9);
const SEEDS: u64 = 2000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Rule {
    RejectRevoked,
    WaitForGrants,
    RejectOldVoters,
    WaitForOldVoters,
    CatchUpAfterRestart,
    CountStartAsGrant,
}

/// A change of voters in the log.
#[derive(Clone)]
struct Voters {
    index: u64,
    committed_at: Time,
    sets: Vec<BTreeSet<usize>>,
}

/// A renewal or a revocation in progress.
struct Round {
    index: u64,
    voters: Voters,
    sent_at: Time,
    responded: BTreeSet<usize>,
    silence: Duration,
}

struct World {
    rng: Rng,
    removed: Option<Rule>,
    now: Time,
    commit_index: u64,
    history: Vec<Voters>,
    /// Each node's record, and the last change of voters in its log.
    nodes: Vec<(Grantor, u64)>,
    applied: u64,
    expiry: Time,
    /// The index of each revocation, and the time at which it is complete.
    revocations: Vec<(u64, Time)>,
}

impl World {
    fn new(seed: u64, removed: Option<Rule>) -> World {
        let mut nodes: Vec<_> = (0..NODES).map(|_| (Grantor::new(Time(0)), 0)).collect();
        nodes.iter_mut().for_each(|(grantor, _)| grantor.mark_caught_up(0));
        World {
            rng: Rng::new(seed),
            removed,
            now: Time(1000),
            commit_index: 0,
            history: vec![Voters { index: 0, committed_at: Time(0), sets: vec![(0..3).collect()] }],
            nodes,
            applied: 0,
            expiry: Time(0),
            revocations: vec![],
        }
    }

    /// Returns `value`, or `broken` if the rule is removed.
    fn rule<T>(&self, rule: Rule, value: T, broken: T) -> T {
        if self.removed == Some(rule) { broken } else { value }
    }

    fn round(&self, index: u64) -> Round {
        let voters = self.history[self.history.partition_point(|voters| voters.index <= index) - 1].clone();
        Round { index, voters, sent_at: self.now, responded: BTreeSet::new(), silence: Duration::MAX }
    }

    /// Commits the next step of a joint-consensus change at a random quorum.
    fn change_voters(&mut self) {
        let mut sets = self.round(self.commit_index).voters.sets;
        if sets.len() == 1 {
            sets.push((0..3).map(|_| self.rng.below(NODES)).collect());
        } else {
            sets.remove(0);
        }
        self.commit_index += 1;
        let mut logged = BTreeSet::new();
        while !is_quorum(&sets, &logged) {
            logged.insert(self.rng.below(NODES));
        }
        logged.into_iter().for_each(|node| self.nodes[node].1 = self.commit_index);
        self.history.push(Voters { index: self.commit_index, committed_at: self.now, sets });
    }

    fn deliver_renewal(&mut self, round: &mut Round, node: usize) {
        let voters_index = self.rule(Rule::RejectOldVoters, self.nodes[node].1, 0);
        if self.nodes[node].0.grant(self.now, HOLDER, round.index, voters_index) {
            round.responded.insert(node);
        }
        if is_quorum(&round.voters.sets, &round.responded) {
            self.expiry = self.expiry.max(round.sent_at + DURATION);
        }
    }

    fn deliver_revocation(&mut self, round: &mut Round, node: usize) {
        if is_quorum(&round.voters.sets, &round.responded) {
            return;
        }
        let target = self.rng.chance(500).then_some(HOLDER);
        let index = self.rule(Rule::RejectRevoked, round.index, 0);
        let silence = self.nodes[node].0.revoke(self.now, target, index);
        if round.voters.sets.iter().any(|voters| voters.contains(&node)) {
            round.silence = round.silence.min(self.rule(Rule::WaitForGrants, silence, Duration::MAX));
            round.responded.insert(node);
        }
        if is_quorum(&round.voters.sets, &round.responded) {
            let age = self.rule(Rule::WaitForOldVoters, self.now.since(round.voters.committed_at), Duration::MAX);
            self.revocations.push((round.index, self.now + revocation_delay(DURATION, round.silence, age)));
        }
    }

    /// Returns true if the invariant holds after every step.
    fn run(mut self) -> bool {
        let mut renewal = self.round(0);
        let mut revocation = self.round(0);
        for _ in 0..1000 {
            self.now = self.now + Duration::from_millis(self.rng.between(0, 12));
            let node = self.rng.below(NODES);
            let is_asked = renewal.voters.sets.iter().any(|voters| voters.contains(&node));
            match self.rng.below(200) {
                0 => self.applied = self.rng.between(self.applied, self.commit_index),
                1..=2 => self.change_voters(),
                3..=6 => self.nodes[node].0 = Grantor::new(self.rule(Rule::CountStartAsGrant, self.now, Time(0))),
                7..=26 if !self.nodes[node].0.is_caught_up => {
                    let index = self.rule(Rule::CatchUpAfterRestart, self.commit_index, 0);
                    self.nodes[node].0.mark_caught_up(index);
                }
                27..=30 => {
                    self.commit_index += 1;
                    revocation = self.round(self.commit_index);
                }
                31..=40 => renewal = self.round(self.applied),
                41..=120 if is_asked => self.deliver_renewal(&mut renewal, node),
                121.. => self.deliver_revocation(&mut revocation, node),
                _ => {}
            }
            let is_revoked = self.revocations.iter().any(|(index, at)| *at <= self.now && self.applied < *index);
            if is_revoked && self.now < self.expiry {
                return false;
            }
        }
        true
    }
}

fn first_unsafe_seed(removed: Option<Rule>) -> Option<u64> {
    (0..SEEDS).find(|seed| !World::new(*seed, removed).run())
}

#[test]
fn no_lease_outlasts_its_revocation() {
    assert_eq!(first_unsafe_seed(None), None);
}

#[test]
fn every_rule_is_needed() {
    let mut undetected = vec![
        Rule::RejectRevoked,
        Rule::WaitForGrants,
        Rule::RejectOldVoters,
        Rule::WaitForOldVoters,
        Rule::CatchUpAfterRestart,
        Rule::CountStartAsGrant,
    ];
    undetected.retain(|rule| first_unsafe_seed(Some(*rule)).is_none());
    assert!(undetected.is_empty(), "{undetected:?}");
}

#[test]
fn revoking_a_silent_node_is_immediate_and_spares_other_nodes() {
    let mut grantor = Grantor::new(Time(0));
    let other = NodeId(1);
    grantor.mark_caught_up(3);
    assert!(grantor.grant(Time(100), HOLDER, 3, 0));
    assert!(grantor.grant(Time(600), other, 3, 0));
    assert_eq!(revocation_delay(DURATION, grantor.revoke(Time(700), Some(HOLDER), 4), Duration::MAX), Duration::ZERO);
    assert!(grantor.grant(Time(700), other, 3, 0));
    assert!(!grantor.grant(Time(700), HOLDER, 3, 0));
    assert!(grantor.grant(Time(700), HOLDER, 4, 0));
}
