//! Simulates a group whose clients move between five nodes, of which the first three are its members. The counts are
//! noisy, reports are lost, handovers are postponed, and leading may saturate a node.
//!
//! See [`explore`] for how to replay a run.

use atoll_model::NodeId;
use atoll_protocol::affinity::{Affinity, COOLDOWN, MIN_REQUESTS, PERIOD, PERIODS, Report};
use atoll_sim::{Campaign, Rng, Run, explore};
use std::time::Duration;

const MEMBERS: usize = 3;

/// The node that leads unless the group follows its clients.
const PREFERRED: usize = 0;

/// The mean requests of each node in a period.
type Load = [u64; 5];

fn node(index: usize) -> NodeId {
    NodeId(index as u16)
}

struct Group {
    rng: Rng,
    /// The chance, in 1000, that a report is lost or a handover is postponed.
    faults: usize,
    /// The node that is saturated while it leads.
    weak_node: Option<usize>,
    now: Duration,
    saturated_at: Option<Duration>,
    leader: usize,
    affinity: Affinity,
    /// For each member, the number of periods in a row in which it has made most requests.
    majorities: [u32; MEMBERS],
    handovers: u64,
}

impl Group {
    fn new(seed: u64) -> Group {
        Group {
            rng: Rng::new(seed),
            faults: 0,
            weak_node: None,
            now: Duration::ZERO,
            saturated_at: None,
            leader: PREFERRED,
            affinity: Affinity::default(),
            majorities: [0; MEMBERS],
            handovers: 0,
        }
    }

    /// Runs a load for some periods, and returns the leader.
    fn run(&mut self, load: Load, periods: u32) -> usize {
        for _ in 0..periods {
            let requests = load.map(|mean| self.rng.between(mean - mean / 10, mean + mean / 10));
            self.end_period(requests);
            self.hand_over();
        }
        self.leader
    }

    fn end_period(&mut self, requests: Load) {
        self.now += PERIOD;
        if self.weak_node == Some(self.leader) {
            self.saturated_at = Some(self.now);
        }
        let total: u64 = requests.iter().sum();
        let mut reports = vec![];
        for (index, majority) in self.majorities.iter_mut().enumerate() {
            *majority = if 2 * requests[index] > total { *majority + 1 } else { 0 };
            let saturated_at = self.saturated_at.filter(|_| self.weak_node == Some(index));
            let saturated_ago = saturated_at.map(|time| self.now - time);
            if !self.rng.chance(self.faults) {
                reports.push(Report { node: node(index), requests: requests[index], saturated_ago });
            }
        }
        let before = self.affinity.followed();
        self.affinity.step(total, &reports);
        if let Some(NodeId(gainer)) = self.affinity.followed().filter(|node| Some(*node) != before) {
            assert!(self.majorities[usize::from(gainer)] >= PERIODS, "node {gainer} has gained the group too soon");
        }
    }

    /// The next host knows only whether the group follows its clients.
    fn hand_over(&mut self) {
        let followed = self.affinity.followed();
        let successor = followed.map_or(PREFERRED, |NodeId(index)| index.into());
        if successor != self.leader && !self.rng.chance(self.faults) {
            self.leader = successor;
            self.affinity = followed.map_or_else(Affinity::default, Affinity::following);
            self.handovers += 1;
        }
    }
}

#[test]
fn leadership_settles_where_the_clients_are() -> Result<(), String> {
    let test = "leadership_settles_where_the_clients_are";
    let campaign = Campaign { package: "atoll-protocol", target: "--test affinity", test, regressions: "", seconds: 0 };
    let run = |Run { seed, .. }: Run| {
        let mut group = Group::new(seed);
        for _ in 0..20 {
            let busiest = group.rng.below(5);
            let mut load: Load = std::array::from_fn(|_| group.rng.between(0, 100));
            load[busiest] = group.rng.between(0, 1000);
            let periods = group.rng.between(1, 8) as u32;
            group.faults = 200;
            group.run(load, periods);

            group.faults = 0;
            load[busiest] = 1500;
            let expected = if busiest < MEMBERS { busiest } else { PREFERRED };
            // A postponed handover may restart the count.
            assert_eq!(group.run(load, PERIODS + 1), expected, "{load:?}");
            let handovers = group.handovers;
            group.run(load, 20);
            assert_eq!(group.handovers, handovers, "{load:?}");
        }
        Ok(group.handovers)
    };
    explore(campaign, |handovers| *handovers >= 2000, run).map(drop)
}

#[test]
fn shares_near_a_threshold_cause_at_most_one_handover() {
    let mut group = Group::new(1);
    assert_eq!(group.run([400, 600, 0, 0, 0], 200), PREFERRED);
    assert_eq!(group.run([333, 667, 0, 0, 0], 200), 1);
    assert_eq!(group.run([400, 600, 0, 0, 0], 200), 1);
    assert_eq!(group.handovers, 1);
    assert_eq!(group.run([500, 500, 0, 0, 0], 200), PREFERRED);
    assert_eq!(group.handovers, 2);
}

#[test]
fn bursts_and_trickles_move_nothing() {
    let mut group = Group::new(1);
    assert_eq!(group.run([0, 100, 0, 0, 0], PERIODS), 1);
    for _ in 0..20 {
        group.run([0, 0, 100, 0, 0], PERIODS - 1);
        group.run([100, 0, 0, 0, 0], PERIODS - 1);
        group.run([MIN_REQUESTS - 1, 0, 0, 0, 0], 10);
    }
    assert_eq!(group.handovers, 1);
}

#[test]
fn saturated_node_returns_the_group_until_its_cooldown_ends() {
    let mut group = Group { weak_node: Some(1), ..Group::new(1) };
    let load = [0, 100, 0, 0, 0];
    let cooldown = (COOLDOWN.as_secs() / PERIOD.as_secs()) as u32;
    assert_eq!(group.run(load, PERIODS), 1);
    assert_eq!(group.run(load, cooldown), PREFERRED);
    assert_eq!(group.handovers, 2);
    assert_eq!(group.run(load, PERIODS), 1);
}
