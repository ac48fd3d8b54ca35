//! A simulation of a replica group: its members, the drivers of several epochs, and the storage for the configuration.
//!
//! The simulation has no clock. One event happens per step, so anything may be delayed by any number of steps. All
//! choices come from one random generator, so a seed determines the whole run.
//!
//! Invariant: the assumptions of [`atoll_protocol::group`] hold unless an [`InjectedBug`] violates them. No more
//! members lose their data than the configuration tolerates.

mod checks;
mod member;
mod runtime;

use atoll_model::SiteId;
use atoll_protocol::group::{Epoch, MemberResponse, MemberRole, QuorumConfig, Request};
use atoll_sim::Rng;
use checks::Oracle;
use member::Member;
use runtime::{Hop, Runtime};

/// One more than the size of the largest group, so that every group can replace a member.
const SITES: usize = 8;

fn site(member: usize) -> SiteId {
    SiteId(member as u32)
}

/// The faults to inject. Probabilities are in thousandths, per message or per step.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Faults {
    pub(crate) loss: usize,
    pub(crate) cuts: usize,
    pub(crate) crashes: usize,
    pub(crate) wipes: usize,
    /// Probability that a member loses its latest acknowledged writes.
    pub(crate) lost_tails: usize,
    /// Probability of a power failure, which tears a write on any number of members.
    pub(crate) power_failures: usize,
    pub(crate) divergences: usize,
    pub(crate) expiries: usize,
    /// Probability of starting a new driver.
    pub(crate) new_drivers: usize,
    /// Probability that a new driver has a different target configuration.
    pub(crate) config_changes: usize,
    pub(crate) bug: InjectedBug,
}

/// A deliberately injected protocol violation, used to verify that the checks detect it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum InjectedBug {
    #[default]
    None,
    /// Batches on t + 1 voters count as committed even without a batch of the driver's epoch.
    OlderEpochsCounted,
    /// A driver starts with only n − t − 1 sealed members.
    SealTooSmall,
    /// A member acknowledges batches but flushes them only with the next request.
    AcknowledgedEarly,
    /// A member retains all batches up to the driver's last index, regardless of their epochs.
    AlignedByIndex,
    LearnerCounted,
    BlankCounted,
    /// The new configuration is stored as soon as the old one has committed a batch.
    NoJointPhase,
    OlderEpochAccepted,
    /// A member that may have lost its latest writes reports that it is a voter.
    UnsureCounted,
    /// A driver uses the seal of an unsure member although a later driver has started.
    LostPromiseIgnored,
}

/// Statistics of simulation runs.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counts {
    pub(crate) runs: u64,
    pub(crate) committed: u64,
    pub(crate) fenced: u64,
    pub(crate) trimmed: u64,
    pub(crate) wiped: u64,
    pub(crate) lost_tails: u64,
    /// Logs that were adopted without a quorum of voters.
    pub(crate) adopted_from_all: u64,
    /// Runs that ended with too few sure voters, and with data that may really be lost.
    pub(crate) needs_operator: u64,
    pub(crate) diverged: u64,
    /// Voters that were scheduled for a rebuild.
    pub(crate) voters_rebuilt: u64,
    pub(crate) admitted: u64,
    pub(crate) config_changes: u64,
}

impl Counts {
    fn record(&mut self, request: &Request, response: &MemberResponse) {
        match (request, response) {
            (_, MemberResponse::Fenced) => self.fenced += 1,
            (Request::Trim(_), MemberResponse::Done) => self.trimmed += 1,
            (Request::Admit, MemberResponse::Done) => self.admitted += 1,
            _ => {}
        }
    }
}

impl std::ops::AddAssign for Counts {
    fn add_assign(&mut self, other: Counts) {
        self.runs += other.runs;
        self.committed += other.committed;
        self.fenced += other.fenced;
        self.trimmed += other.trimmed;
        self.wiped += other.wiped;
        self.lost_tails += other.lost_tails;
        self.adopted_from_all += other.adopted_from_all;
        self.needs_operator += other.needs_operator;
        self.diverged += other.diverged;
        self.voters_rebuilt += other.voters_rebuilt;
        self.admitted += other.admitted;
        self.config_changes += other.config_changes;
    }
}

pub(crate) struct GroupSimulation {
    rng: Rng,
    faults: Faults,
    is_traced: bool,
    members: [Member; SITES],
    /// The drivers in epoch order.
    runtimes: Vec<Runtime>,
    /// The latest epoch.
    epoch: Epoch,
    stored_config: QuorumConfig,
    target_config: QuorumConfig,
    oracle: Oracle,
    counts: Counts,
}

impl GroupSimulation {
    pub(crate) fn new(seed: u64, faults: Faults, is_traced: bool) -> GroupSimulation {
        let mut rng = Rng::new(seed);
        let size = 3 + rng.below(5);
        let config = QuorumConfig { members: (0..size).map(site).collect(), failures: 1 + rng.below(size / 2) };
        let mut simulation = GroupSimulation {
            rng,
            faults,
            is_traced,
            members: std::array::from_fn(|member| if member < size { Member::voter() } else { Member::default() }),
            runtimes: vec![],
            epoch: 0,
            stored_config: config.clone(),
            target_config: config,
            oracle: Oracle::default(),
            counts: Counts { runs: 1, ..Counts::default() },
        };
        simulation.start_driver();
        simulation
    }

    /// Runs the simulation with fault injection.
    pub(crate) fn run_with_faults(&mut self) -> Result<(), String> {
        for _ in 0..self.rng.between(500, 3000) {
            self.inject_faults()?;
            self.step_driver(true)?;
        }
        Ok(())
    }

    /// Runs the simulation without faults until the group has converged.
    pub(crate) fn converge(mut self) -> Result<Counts, String> {
        self.trace(|| "fault injection stopped".into());
        self.faults = Faults::default();
        for member in &mut self.members {
            member.is_down = false;
        }
        for runtime in &mut self.runtimes {
            runtime.is_paused = false;
            runtime.links.iter_mut().for_each(|link| link.is_cut = false);
        }
        let committed_before = self.oracle.committed.len();
        let mut problem = String::new();
        for _ in 0..300 {
            // The group must also converge without client traffic.
            let latest = self.runtimes.len() - 1;
            let driver = &self.runtimes[latest].driver;
            if driver.committed() == 0 || driver.last() <= committed_before as u64 {
                self.propose(latest)?;
            }
            (0..100).try_for_each(|_| self.step_driver(false))?;
            match self.convergence_failure(committed_before) {
                Some(description) => problem = description,
                None => return Ok(Counts { committed: self.oracle.committed.len() as u64, ..self.counts }),
            }
        }
        if self.needs_operator() {
            return Ok(Counts { needs_operator: 1, ..self.counts });
        }
        self.trace(|| format!("{:#?}\n{:?}", self.runtimes.last().map(|runtime| &runtime.driver), self.members));
        Err(problem)
    }

    fn trace(&self, text: impl FnOnce() -> String) {
        if self.is_traced {
            println!("{}", text());
        }
    }

    /// Executes one step of one driver.
    fn step_driver(&mut self, has_clients: bool) -> Result<(), String> {
        if self.runtimes.last().is_some_and(|runtime| runtime.driver.is_terminated()) {
            self.start_driver();
        }
        let latest = self.runtimes.len() - 1;
        let driver_index = if self.rng.chance(600) { latest } else { self.rng.below(latest + 1) };
        let driver_index =
            if self.runtimes[driver_index].is_paused || self.runtimes[driver_index].driver.is_terminated() {
                latest
            } else {
                driver_index
            };
        let member = loop {
            let member = self.rng.below(SITES);
            if self.runtimes[driver_index].progress_matches(member, |_| true) {
                break member;
            }
        };
        match self.rng.below(100) {
            0..4 if has_clients => self.propose(driver_index),
            4..8 => self.advance_config_change(driver_index),
            8..25 => self.apply(driver_index, member),
            _ => self.advance_exchange(driver_index, member),
        }
    }

    /// Starts a new driver. Earlier drivers may keep running.
    fn start_driver(&mut self) {
        if self.rng.chance(self.faults.config_changes) {
            self.target_config = self.random_config();
        }
        self.epoch += 1;
        self.trace(|| {
            format!("driver {} starts with {:?} and targets {:?}", self.epoch, self.stored_config, self.target_config)
        });
        let extra_failures = usize::from(self.faults.bug == InjectedBug::SealTooSmall);
        let with_bug =
            |config: &QuorumConfig| QuorumConfig { failures: config.failures + extra_failures, ..config.clone() };
        let mut runtime = Runtime::new(self.epoch, with_bug(&self.stored_config), with_bug(&self.target_config));
        runtime.links.iter_mut().for_each(|link| link.is_cut = self.rng.chance(20 * self.faults.cuts));
        if let Some(earlier) = self.runtimes.last_mut() {
            earlier.is_paused = self.faults.new_drivers > 0 && self.rng.chance(500);
        }
        self.runtimes.push(runtime);
        if self.runtimes.len() > 3 {
            let driver_index = self.rng.below(3);
            self.crash_driver(driver_index);
        }
    }

    /// Crashes a driver. Its requests in flight may still arrive.
    fn crash_driver(&mut self, driver_index: usize) {
        for (link, member) in self.runtimes.remove(driver_index).links.into_iter().zip(&mut self.members) {
            if let Hop::RequestInFlight(delayed_request) = link.hop {
                member.delayed.push(delayed_request);
            }
        }
    }

    fn random_config(&mut self) -> QuorumConfig {
        let mut members = self.stored_config.members.clone();
        for _ in 0..self.rng.below(5) {
            let member = site(self.rng.below(SITES));
            if members.contains(&member) && members.len() > 3 {
                members.remove(&member);
            } else if members.len() < SITES - 1 {
                members.insert(member);
            }
        }
        QuorumConfig { failures: 1 + self.rng.below(members.len() / 2), members }
    }

    fn inject_faults(&mut self) -> Result<(), String> {
        let driver_index = self.rng.below(self.runtimes.len());
        let member = self.rng.below(SITES);
        let Faults { cuts, crashes, wipes, divergences, expiries, new_drivers, .. } = self.faults;
        let runtime = &mut self.runtimes[driver_index];
        runtime.is_paused &= !self.rng.chance(10);
        let link = &mut runtime.links[member];
        link.is_cut ^= self.rng.chance(if link.is_cut { 40 } else { cuts });
        if self.rng.chance(expiries) {
            runtime.driver.expire(self.rng.between(0, runtime.driver.last()));
        }
        self.members[member].is_down &= !self.rng.chance(30);
        if self.rng.chance(crashes) {
            self.trace(|| format!("member {member} crashes"));
            self.members[member].crash();
        }
        if self.rng.chance(wipes) && self.can_lose(member) {
            self.wipe(member);
        }
        self.damage_tails(member);
        if self.rng.chance(divergences) && self.can_lose(member) && !self.members.iter().any(|member| member.diverged) {
            self.trace(|| format!("member {member} diverges"));
            self.members[member].diverged = true;
        }
        if self.rng.chance(new_drivers) {
            self.start_driver();
        }
        let target = &mut self.members[member];
        if !target.delayed.is_empty() && !target.is_down && self.rng.chance(300) {
            let delayed_request = target.delayed.swap_remove(self.rng.below(target.delayed.len()));
            self.trace(|| format!("member {member} executes delayed {delayed_request:?}"));
            self.execute_request(member, &delayed_request)?;
        }
        Ok(())
    }

    fn damage_tails(&mut self, member: usize) {
        let Faults { lost_tails, power_failures, .. } = self.faults;
        if lost_tails > 0 && self.rng.chance(lost_tails) && self.can_damage(member) {
            let count = 1 + self.rng.below(6);
            self.trace(|| format!("member {member} loses up to {count} writes"));
            self.counts.lost_tails += 1;
            self.members[member].lose_writes(count);
        }
        if power_failures > 0 && self.rng.chance(power_failures) && !self.has_wiped_member() {
            for member in 0..SITES {
                if self.rng.chance(700) {
                    self.trace(|| format!("member {member} tears a write"));
                    self.members[member].tear_write();
                }
            }
        }
    }

    /// Returns true if at most t members are damaged after this one is. Any number of them may be unsure, or being
    /// rebuilt.
    fn can_damage(&self, member: usize) -> bool {
        let is_intact = |other: usize| {
            let Member { is_damaged, discarded_through, .. } = &self.members[other];
            other != member && !is_damaged && (self.stays_voter(other) || discarded_through.is_some())
        };
        self.members[member].role != MemberRole::Blank
            && GroupSimulation::can_seal(&self.stored_config, is_intact)
            && GroupSimulation::can_seal(&self.target_config, is_intact)
    }

    fn stored_members(&self) -> impl Iterator<Item = &Member> {
        self.stored_config.members.iter().map(|member| &self.members[member.0 as usize])
    }

    /// Returns true if a member has lost its data, and no driver has begun to rebuild it.
    fn has_wiped_member(&self) -> bool {
        self.stored_members().any(|member| member.role != MemberRole::Voter && member.discarded_through.is_none())
    }

    /// Returns true if too few members are sure, and the voters may really lack a committed batch or intact rows.
    fn needs_operator(&self) -> bool {
        let is_sure = |member: usize| self.members[member].role == MemberRole::Voter && !self.members[member].is_unsure;
        let voters = self.stored_members().filter(|member| member.role == MemberRole::Voter);
        let latest = voters.map(Member::position).max();
        let has_loss = self.stored_members().any(|member| member.diverged || member.discarded_through > latest);
        !GroupSimulation::can_seal(&self.stored_config, is_sure) && (has_loss || self.has_wiped_member())
    }

    /// Returns true if both configurations tolerate the loss of this member.
    fn can_lose(&self, member: usize) -> bool {
        let remains = |other: usize| other != member && self.is_stable_voter(other) && !self.members[other].diverged;
        GroupSimulation::can_seal(&self.stored_config, remains)
            && GroupSimulation::can_seal(&self.target_config, remains)
    }

    fn wipe(&mut self, member: usize) {
        self.trace(|| format!("member {member} loses its data"));
        self.counts.wiped += 1;
        let promised = std::mem::take(&mut self.oracle.promises[member]);
        while self.runtimes[0].driver.epoch() < promised {
            self.crash_driver(0);
        }
        self.members[member] = Member::default();
    }
}
