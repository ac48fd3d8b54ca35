//! Simulation tests for the resets of damaged nodes. Five nodes store groups of three members, so a majority of the
//! cluster says nothing about a group. Stores are damaged, nodes crash and lag, and reports and answers are delayed or
//! lost.
//!
//! Checked at every step:
//! - A quorum of each group's members has every committed write.
//! - A node with the only copy of something never resets.
//! - At most one node is being rebuilt.
//!
//! After the faults stop, every other node must heal.

use atoll_model::{NodeId, SiteId};
use atoll_protocol::group::{Driver, MemberLog, MemberResponse, MemberRole, QuorumConfig, Request};
use atoll_protocol::reset::{
    Copies, DRAIN_TIMEOUT, Evidence, LEAVE_TIMEOUT, Ledger, MAX_CLOSED_RESETS, Obstacle, Report, ResetState, Situation,
    Verdict,
};
use atoll_sim::Rng;

const NODES: usize = 5;
const GROUPS: [[usize; 3]; 3] = [[0, 1, 2], [1, 2, 3], [2, 3, 4]];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Bug {
    None,
    /// A majority of the cluster is taken as proof for the groups.
    TrustsMajority,
    /// A node resets as soon as it is told to stop.
    SkipsSecondCheck,
    /// A delayed report counts like a new one.
    IgnoresVersions,
}

#[derive(Clone, Default)]
struct Node {
    is_down: bool,
    is_damaged: bool,
    is_stopped: bool,
    is_rebuilding: bool,
    has_only_copy: bool,
    version: u64,
    /// The report whose answer the node awaits.
    awaited: Option<u64>,
    /// The last write of each group. `None` if the member has no data.
    logs: [Option<u64>; GROUPS.len()],
}

impl Node {
    fn is_running(&self) -> bool {
        !self.is_down && !self.is_stopped
    }
}

enum Message {
    Report(Report),
    /// A decision that is committed if the ledger is still the first one.
    Decision(Ledger, Ledger, Situation, Verdict),
    Answer(u64, Situation, Verdict),
}

struct World {
    rng: Rng,
    bug: Bug,
    now: i64,
    nodes: Vec<Node>,
    committed: [u64; GROUPS.len()],
    ledger: Ledger,
    /// The messages in flight, each with the node and the number of the report that it belongs to.
    network: Vec<(usize, u64, Message)>,
    reports: u64,
    resets: usize,
}

fn id(node: usize) -> NodeId {
    NodeId(node as u16)
}

impl World {
    fn new(seed: u64, bug: Bug) -> World {
        let mut nodes = vec![Node { logs: [Some(0); GROUPS.len()], ..Node::default() }; NODES];
        nodes[0].has_only_copy = seed.is_multiple_of(4);
        World {
            rng: Rng::new(seed),
            bug,
            now: 0,
            nodes,
            committed: [0; GROUPS.len()],
            ledger: Ledger::default(),
            network: vec![],
            reports: 0,
            resets: 0,
        }
    }

    fn voters(&self, group: usize) -> Vec<usize> {
        let votes = |node: &usize| self.nodes[*node].is_running() && self.nodes[*node].logs[group].is_some();
        GROUPS[group].into_iter().filter(votes).collect()
    }

    /// Commits a write on all running members except `lagging`, if they are a quorum, and returns them.
    fn commit(&mut self, group: usize, lagging: usize) -> Vec<usize> {
        let mut voters = self.voters(group);
        voters.retain(|voter| *voter != lagging);
        if voters.len() < 2 {
            return vec![];
        }
        self.committed[group] += 1;
        voters.iter().for_each(|voter| self.nodes[*voter].logs[group] = Some(self.committed[group]));
        voters
    }

    fn gather_evidence(&mut self, node: usize) -> Evidence {
        let mut data = vec![];
        for (group, members) in GROUPS.iter().enumerate() {
            if members.contains(&node) && self.bug != Bug::TrustsMajority {
                let holders = self.commit(group, node).into_iter().map(|holder| Some(id(holder)));
                data.push((group.to_string(), Copies::Complete(holders.collect())));
            }
        }
        data.extend(self.nodes[node].has_only_copy.then(|| ("table".to_owned(), Copies::Insufficient)));
        let running = (0..NODES).filter(|node| self.nodes[*node].is_running()).map(id).collect();
        Evidence { voters: (0..NODES).map(id).collect(), running, data }
    }

    /// Sends a new report. The node no longer awaits the answer to the previous one.
    fn report(&mut self, node: usize) {
        let state = &mut self.nodes[node];
        if !state.is_damaged || state.is_down {
            return;
        }
        let situation = match (state.is_stopped, self.rng.chance(200)) {
            (true, _) => Situation::Stopped,
            (false, true) => Situation::Found,
            (false, false) => Situation::Serving,
        };
        self.reports += 1;
        state.awaited = Some(self.reports);
        let report = Report { error: "damaged".to_owned(), situation, version: state.version };
        self.network.push((node, self.reports, Message::Report(report)));
    }

    fn deliver(&mut self, position: usize) {
        let (node, number, message) = self.network.swap_remove(position);
        let next = match message {
            Message::Report(mut report) => {
                let mut next = self.ledger.clone();
                if self.bug == Bug::IgnoresVersions {
                    report.version = next.version_of(id(node));
                }
                let verdict = next.handle(id(node), &report, &self.gather_evidence(node), self.now);
                Message::Decision(self.ledger.clone(), next, report.situation, verdict)
            }
            Message::Decision(old, next, situation, verdict) if old == self.ledger => {
                self.ledger = next;
                Message::Answer(self.ledger.version_of(id(node)), situation, verdict)
            }
            Message::Decision(..) => return,
            Message::Answer(version, situation, verdict) => {
                if self.nodes[node].awaited == Some(number) {
                    self.nodes[node].version = version;
                    self.act(node, situation, &verdict);
                }
                return;
            }
        };
        self.network.push((node, number, next));
    }

    fn act(&mut self, node: usize, situation: Situation, verdict: &Verdict) {
        let state = &mut self.nodes[node];
        match (situation, verdict) {
            (Situation::Serving, Verdict::Accepted) if self.bug != Bug::SkipsSecondCheck => state.is_stopped = true,
            (Situation::Serving | Situation::Stopped, Verdict::Accepted) => {
                *state = Node { is_rebuilding: true, has_only_copy: state.has_only_copy, ..Node::default() };
                self.resets += 1;
            }
            (Situation::Stopped, Verdict::Refused(_)) => state.is_stopped = false,
            _ => {}
        }
    }

    fn rebuild(&mut self, node: usize) {
        if !self.nodes[node].is_rebuilding || self.nodes[node].is_down {
            return;
        }
        let groups = || (0..GROUPS.len()).filter(|group| GROUPS[*group].contains(&node));
        for group in groups() {
            if !self.commit(group, node).is_empty() {
                self.nodes[node].logs[group] = Some(self.committed[group]);
            }
        }
        if groups().all(|group| self.nodes[node].logs[group].is_some()) {
            self.nodes[node].is_rebuilding = false;
            self.ledger.close(id(node), ResetState::Healed, self.now);
        }
    }

    /// Damages a store, unless that leaves a group without an intact member.
    fn damage(&mut self, node: usize) {
        let is_intact = |other: &usize| *other != node && !self.nodes[*other].is_damaged;
        if !self.nodes[node].is_rebuilding && GROUPS.iter().all(|members| members.iter().any(is_intact)) {
            self.nodes[node].is_damaged = true;
        }
    }

    fn step(&mut self) {
        let node = self.rng.below(NODES);
        match self.rng.below(100) {
            0..3 => self.damage(node),
            3..6 => {
                self.nodes[node].is_down = true;
                self.nodes[node].awaited = None;
                self.nodes[node].version = 0;
            }
            6..16 => self.nodes[node].is_down = false,
            16 => self.now += LEAVE_TIMEOUT,
            17..32 => {
                let group = self.rng.below(GROUPS.len());
                self.commit(group, node);
            }
            32..52 => self.report(node),
            52..58 => self.rebuild(node),
            choice if !self.network.is_empty() => {
                let position = self.rng.below(self.network.len());
                if choice < 60 {
                    self.network.swap_remove(position);
                } else {
                    self.deliver(position);
                }
            }
            _ => {}
        }
    }

    fn check(&self) -> Result<(), String> {
        for (group, members) in GROUPS.iter().enumerate() {
            let is_complete = |member: &&usize| self.nodes[**member].logs[group] == Some(self.committed[group]);
            if members.iter().filter(is_complete).count() < 2 {
                return Err(format!("group {group} has lost data"));
            }
        }
        let mut rebuilding = (0..NODES).filter(|node| self.nodes[*node].is_rebuilding);
        let Some(node) = rebuilding.next() else { return Ok(()) };
        let has_turn = self.ledger.open_reset(id(node)).is_some_and(|reset| reset.state == ResetState::Rebuilding);
        if self.nodes[node].has_only_copy || !has_turn || rebuilding.next().is_some() {
            return Err(format!("node {node} has reset without permission"));
        }
        Ok(())
    }

    fn run(mut self) -> Result<usize, String> {
        for _ in 0..3000 {
            self.step();
            self.check()?;
        }
        self.nodes.iter_mut().for_each(|node| node.is_down = false);
        for node in (0..NODES).cycle().take(50 * NODES) {
            self.report(node);
            while !self.network.is_empty() {
                self.deliver(0);
                self.check()?;
            }
            self.rebuild(node);
        }
        match self.nodes.iter().position(|node| node.is_rebuilding || (node.is_damaged && !node.has_only_copy)) {
            Some(node) => Err(format!("node {node} has not healed: {:?}", self.ledger)),
            None => Ok(self.resets),
        }
    }
}

const SEEDS: u64 = 200;

#[test]
fn resets_lose_no_write() -> Result<(), String> {
    let run = |seed| World::new(seed, Bug::None).run().map_err(|error| format!("seed {seed}: {error}"));
    let resets = (0..SEEDS).map(run).sum::<Result<usize, String>>()?;
    assert!(resets > 5 * SEEDS as usize, "only {resets} resets");
    Ok(())
}

#[test]
fn simulation_detects_broken_rules() {
    for bug in [Bug::TrustsMajority, Bug::SkipsSecondCheck, Bug::IgnoresVersions] {
        assert!((0..SEEDS).any(|seed| World::new(seed, bug).run().is_err()));
    }
}

fn send(ledger: &mut Ledger, node: usize, situation: Situation, holders: &[usize]) -> Verdict {
    let report = Report { error: "é".repeat(5000), situation, version: ledger.version_of(id(node)) };
    let holders = Copies::Complete(holders.iter().map(|holder| Some(id(*holder))).collect());
    let voters = || (0..3).map(id).collect();
    ledger.handle(
        id(node),
        &report,
        &Evidence { voters: voters(), running: voters(), data: vec![("t".into(), holders)] },
        0,
    )
}

#[test]
fn node_keeps_its_store_if_all_other_replicas_are_damaged() {
    let mut ledger = Ledger::default();
    assert_eq!(send(&mut ledger, 1, Situation::Found, &[]), Verdict::Accepted);
    assert_eq!(send(&mut ledger, 0, Situation::Stopped, &[1]), Verdict::Refused(Obstacle::AllDamaged("t".into())));
    let refused = ledger.clone();
    send(&mut ledger, 0, Situation::Stopped, &[1]);
    assert_eq!(ledger, refused, "a repeated refusal writes nothing");
    assert_eq!(send(&mut ledger, 0, Situation::Stopped, &[1, 2]), Verdict::Accepted);
}

#[test]
fn wait_for_draining_data_is_limited_and_begins_after_other_obstacles() {
    let mut ledger = Ledger::default();
    let mut ask = |situation: Situation, holders: &[usize], now: i64| {
        let report = Report { error: String::new(), situation, version: ledger.version_of(id(0)) };
        let holders = Copies::Complete(holders.iter().map(|holder| Some(id(*holder))).collect());
        let data = vec![("log".into(), Copies::Draining), ("t".into(), holders)];
        let voters = || (0..3).map(id).collect();
        ledger.handle(id(0), &report, &Evidence { voters: voters(), running: voters(), data }, now)
    };
    let refusal = |name: &str| Verdict::Refused(Obstacle::Unconfirmed(name.into()));
    assert_eq!(ask(Situation::Serving, &[], 0), refusal("t"));
    assert_eq!(ask(Situation::Serving, &[1], DRAIN_TIMEOUT), refusal("log"));
    assert_eq!(ask(Situation::Serving, &[1], 2 * DRAIN_TIMEOUT - 1), refusal("log"));
    assert_eq!(ask(Situation::Serving, &[1], 2 * DRAIN_TIMEOUT), Verdict::Accepted);
    assert_eq!(ask(Situation::Stopped, &[1], 2 * DRAIN_TIMEOUT), Verdict::Accepted);
}

#[test]
fn ledger_is_bounded_and_keeps_open_records() {
    let mut ledger = Ledger::default();
    send(&mut ledger, 1, Situation::Found, &[]);
    for _ in 0..2 * MAX_CLOSED_RESETS {
        assert_eq!(send(&mut ledger, 0, Situation::Stopped, &[2]), Verdict::Accepted);
        ledger.close(id(0), ResetState::Healed, 0);
    }
    assert_eq!(ledger.resets().len(), MAX_CLOSED_RESETS + 1);
    assert!(ledger.is_damaged(id(1)) && ledger.resets()[0].error.len() < 2000);
}

#[test]
fn group_survives_a_loss_only_if_the_others_can_commit_and_seal() {
    // Five members that tolerate one failure commit with two, but need four to seal.
    let members = [1, 2, 3, 4, 5].map(SiteId);
    let config = QuorumConfig { members: members.into(), failures: 1 };
    let mut driver = Driver::new(1, config.clone(), config);
    for member in members {
        let empty = MemberLog { role: MemberRole::Voter, ..MemberLog::default() };
        driver.handle_response(member, &Request::Seal, MemberResponse::Sealed(empty));
    }
    for member in members {
        let align = driver.next_request(member).expect("a sealed member should be aligned");
        driver.handle_response(member, &align, MemberResponse::Done);
    }
    assert_eq!(driver.survivors(&members[..1], 0), None, "the adopted log is not committed yet");
    assert_eq!(driver.propose(), Some(1));
    for member in members {
        assert_eq!(driver.survivors(&members[..1], 1), None);
        driver.handle_response(member, &Request::Append { first: 1, last: 1 }, MemberResponse::Appended(1));
    }
    assert_eq!(driver.survivors(&members[..1], 1).as_deref(), Some(&members[1..]));
    assert_eq!(driver.survivors(&members[..2], 1), None);
}
