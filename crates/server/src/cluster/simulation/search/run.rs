//! The phases of one run: the setup, the faults, the recovery and the checks.
//!
//! Invariant under test: within [`WRITE_TIMEOUT`] of the end of the faults, every node writes again, and every group
//! and table is available. Every statement returns. An operator acts only if failed reads look like damage.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_model::{DefaultReplication, Error, ErrorKind};
use atoll_sim::Rng;
use futures::future::join;

use super::clients::{Assignment, Clients, Job};
use super::draw::one_of;
use super::faults::FaultKind;
use super::load::{Load, Surge};
use super::machines::Machines;
use super::nemesis::{Activity, Nemesis};
use super::options::{draw_limits, draw_store_options};
use super::probe::SearchProbe;
use super::report::Report;
use super::roster::Roster;
use super::scenario::Scenario;
use super::topology::Surveys;
use super::workload::{self, Failure, Verdict, is_transient};
use super::workloads::Role;
use crate::cluster::simulation::node::{self, NodeOptions};
use crate::cluster::simulation::world::{self, World};
use crate::units::Span;

const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// The time for each other job after the faults, and for each job of the setup.
const JOB_TIMEOUT: Duration = Duration::from_secs(120);
/// The time for an operator's check, which may move all data. With lowered thresholds, each KiB takes a round trip.
const OPERATOR_TIMEOUT: Duration = Duration::from_secs(600);
/// The longest time for which the scenario does not notice that a process has ended or that the roster has changed.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The time during which steps begin after the recovery.
const LAST_STEPS_TIME: Duration = Duration::from_millis(100);
/// The time after which a step may be waiting for a prepared transaction that its client has left.
const CONCLUSION_DELAY: Duration = Duration::from_secs(15);
/// The number of nodes that check the data of each application.
const CHECKING_NODES: usize = 2;
/// The most time by which strikes that stall commits prolong the faults.
const MAX_QUIET_TIME: Duration = Duration::from_secs(45);
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(4);

/// Runs the scenario of a seed.
pub fn simulate(seed: u64) -> Result<Report, String> {
    let mut rng = Rng::new(seed);
    let scenario = Scenario::draw(seed, &mut rng)?;
    tracing::info!("{scenario:?}");
    let mut run = Run::new(seed, scenario, rng);
    let result =
        run.set_up().and_then(|()| run.inject_faults()).and_then(|()| run.recover()).and_then(|()| run.check());
    result.map_err(|error| format!("{error}\nat {:.3?} in {:?}", run.now(), run.scenario))?;
    Ok(run.into_report())
}

/// Returns true if an error says that the session has ended, although its node goes on.
fn is_false_shutdown(error: &Error, node: u16) -> bool {
    error.kind() == ErrorKind::AdminShutdown && !node::is_stopping(node)
}

struct Run {
    seed: u64,
    scenario: Scenario,
    rng: Rng,
    /// The seed of the nodes' options, which stay the same across restarts.
    options_seed: u64,
    probe: SearchProbe,
    surveys: Surveys,
    roster: Arc<Roster>,
    machines: Machines,
    clients: Clients,
    report: Report,
}

impl Run {
    fn new(seed: u64, scenario: Scenario, mut rng: Rng) -> Run {
        let roster = Arc::new(Roster::new(scenario.shape.nodes));
        Run {
            options_seed: rng.bits(),
            probe: SearchProbe::install(rng.bits(), scenario.probes),
            machines: Machines::new(World::new(seed, scenario.latency), scenario.flush_latency),
            clients: Clients::new(roster.clone(), &scenario.workloads, Rng::new(rng.bits())),
            report: Report::default(),
            surveys: Surveys::default(),
            seed,
            roster,
            scenario,
            rng,
        }
    }

    fn now(&self) -> Duration {
        self.machines.world.elapsed()
    }

    fn set_up(&mut self) -> Result<(), String> {
        let workloads = self.scenario.workloads.clone().into_iter().map(Job::SetUp);
        for job in [Job::SetUpCluster(self.scenario.shape)].into_iter().chain(workloads).chain([Job::PartitionTables]) {
            let verdict = self.attempt(1, &job, self.now() + JOB_TIMEOUT)?;
            verdict.map_err(|failure| format!("{job:?} has failed without a fault: {failure}"))?;
        }
        Ok(())
    }

    fn inject_faults(&mut self) -> Result<(), String> {
        tracing::info!("the faults begin");
        self.machines.world.set_distance(self.scenario.distance);
        let Scenario { duration, load, faults, workloads, .. } = &self.scenario;
        if faults
            .kinds
            .iter()
            .any(|kind| matches!(kind, FaultKind::FailingDisk | FaultKind::UnreadableDisk | FaultKind::FullDisk))
        {
            workload::expect_disk_errors();
        }
        let mut end = self.now() + *duration;
        let latest_end = end + MAX_QUIET_TIME;
        let mut load = Load::new(*load, workloads.clone(), Rng::new(self.rng.bits()));
        let nemesis_rng = Rng::new(self.rng.bits());
        let mut nemesis =
            Nemesis::new(faults.clone(), self.probe.clone(), self.surveys.clone(), nemesis_rng, self.now());
        self.probe.start_delays();
        while self.now() < end || !nemesis.is_between_strikes() {
            let next_end = self.machines.next_end().unwrap_or(Duration::MAX);
            let before = self.now();
            let results = self.advance(load.due_at().min(nemesis.due_at()).min(next_end))?;
            let success = results.iter().find(|(ended, verdict)| ended.job.step_of().is_some() && verdict.is_ok());
            let activity = Activity { serving: success.map(|(ended, _)| ended.node), is_calm: self.is_calm() };
            let now = self.now();
            if nemesis.is_quiet() {
                end = latest_end.min(end + (now - before));
            }
            let healing = self.machines.end_until(now).then_some(Surge::Small);
            let strike = nemesis.advance(&mut self.machines, &self.roster.nodes(), activity);
            let race = self.probe.take_race().then_some(Surge::Full);
            if let Some(surge) = healing.max(strike).max(race) {
                load.surge(surge, now);
            }
            let mut nodes = self.responsive_nodes();
            nodes.retain(|node| nemesis.allows_steps_at(*node));
            load.advance(now, &nodes, &mut self.clients);
        }
        self.probe.stop_delays();
        self.probe.disarm();
        self.machines.end_until(Duration::MAX);
        self.report.faults = nemesis.counts;
        Ok(())
    }

    /// Waits until the database is available again, and the last steps have ended.
    fn recover(&mut self) -> Result<(), String> {
        tracing::info!("the faults have ended");
        let healed_at = self.now();
        self.complete_on_all_nodes(&Job::Write, WRITE_TIMEOUT)?;
        if self.scenario.distance.is_some() {
            self.complete_on_any_node(&Job::CheckGroups, healed_at + WRITE_TIMEOUT)?;
        }
        // The other checks lock too many rows and have too many statements for their timeouts at a distance.
        self.machines.world.set_distance(None);
        self.complete_on_any_node(&Job::CheckAvailable, healed_at + WRITE_TIMEOUT)?;
        self.report.longest_recovery = (self.now() - healed_at, self.seed);
        self.run_last_steps()?;
        self.wait_for_steps()
    }

    fn wait_for_steps(&mut self) -> Result<(), String> {
        let deadline = self.now() + JOB_TIMEOUT;
        let mut conclude_at = self.now() + CONCLUSION_DELAY;
        loop {
            let nodes = self.roster.staying();
            let Some(step) = self.clients.running().find(|step| nodes.contains(&step.node)) else { return Ok(()) };
            if self.now() >= deadline {
                return Err(format!("{step} has not returned"));
            }
            // Moves, splits and new slots wait for prepared transactions, which only a client can end.
            if self.now() >= conclude_at {
                self.conclude()?;
                conclude_at = self.now() + CONCLUSION_DELAY;
            }
            self.advance(deadline)?;
        }
    }

    fn conclude(&mut self) -> Result<(), String> {
        for named in self.scenario.workloads.clone() {
            self.complete_on_any_node(&Job::Conclude(named), self.now() + JOB_TIMEOUT)?;
        }
        Ok(())
    }

    /// Lets the applications build on what the last recovery has left.
    fn run_last_steps(&mut self) -> Result<(), String> {
        let mut applications = self.scenario.workloads.clone();
        applications.retain(|named| named.role == Role::Application);
        let mut load = Load::new(self.scenario.load, applications, Rng::new(self.rng.bits()));
        load.surge(Surge::Small, self.now());
        let end = self.now() + LAST_STEPS_TIME;
        while self.now() < end {
            self.advance(load.due_at().min(end))?;
            load.advance(self.now(), &self.responsive_nodes(), &mut self.clients);
        }
        Ok(())
    }

    fn is_calm(&self) -> bool {
        let started = self.clients.started_nodes();
        self.roster.staying().iter().all(|node| started.contains(node))
            && self.clients.running().all(|running| running.job.step_of().is_none())
    }

    fn responsive_nodes(&self) -> Vec<u16> {
        let mut nodes = self.clients.started_nodes();
        nodes.retain(|node| self.machines.world.is_running(*node) && !self.machines.is_paused(*node));
        nodes
    }

    fn check(&mut self) -> Result<(), String> {
        tracing::info!("the checks begin");
        self.conclude()?;
        let (operators, applications): (Vec<_>, Vec<_>) =
            self.scenario.workloads.iter().cloned().partition(|named| named.role == Role::Operator);
        for job in operators.into_iter().map(Job::Check) {
            self.complete_on_all_nodes(&job, OPERATOR_TIMEOUT)?;
        }
        self.complete_on_all_nodes(&Job::CheckSettled, JOB_TIMEOUT)?;
        // These checks are expensive, and the last one compares all replicas anyway.
        let mut nodes = self.roster.staying();
        while nodes.len() > CHECKING_NODES {
            nodes.swap_remove(self.rng.below(nodes.len()));
        }
        for job in applications.into_iter().map(Job::Check) {
            let deadline = self.now() + JOB_TIMEOUT;
            nodes.iter().try_for_each(|node| self.complete(*node, &job, deadline))?;
        }
        self.complete_on_any_node(&Job::CheckReplicas, self.now() + JOB_TIMEOUT)
    }

    fn complete_on_any_node(&mut self, job: &Job, deadline: Duration) -> Result<(), String> {
        let node = one_of(&mut self.rng, &self.roster.staying());
        self.complete(node, job, deadline)
    }

    /// Completes a job on each node in turn, also on those that join meanwhile.
    fn complete_on_all_nodes(&mut self, job: &Job, timeout: Duration) -> Result<(), String> {
        let deadline = self.now() + timeout;
        let mut done = BTreeSet::new();
        while let Some(node) = self.roster.staying().into_iter().find(|node| !done.contains(node)) {
            self.complete(node, job, deadline)?;
            done.insert(node);
        }
        Ok(())
    }

    /// Repeats a job until it succeeds or its node is dismissed.
    fn complete(&mut self, node: u16, job: &Job, deadline: Duration) -> Result<(), String> {
        let mut delay = FIRST_RETRY_DELAY;
        while let Err(failure) = self.attempt(node, job, deadline)? {
            if !self.roster.staying().contains(&node) {
                break;
            }
            let retry_at = self.now() + delay;
            if retry_at >= deadline {
                return Err(format!("{job:?} at node {node} has not succeeded in time: {failure}"));
            }
            while self.now() < retry_at {
                self.advance(retry_at)?;
            }
            delay = MAX_RETRY_DELAY.min(delay * 3 / 2);
        }
        Ok(())
    }

    /// Runs a job once, as soon as its node has started.
    fn attempt(&mut self, node: u16, job: &Job, deadline: Duration) -> Result<Verdict, String> {
        while !self.clients.started_nodes().contains(&node) {
            if self.now() >= deadline || !self.roster.staying().contains(&node) {
                return Ok(Err(Failure::Pending("the node has not started".into())));
            }
            self.advance(deadline)?;
        }
        let id = self.clients.send(node, job.clone());
        while self.now() < deadline && self.roster.staying().contains(&node) {
            if let Some((_, verdict)) = self.advance(deadline)?.into_iter().find(|(ended, _)| ended.id == id) {
                return Ok(verdict);
            }
        }
        Ok(Err(Failure::Pending("it has not returned".into())))
    }

    /// Lets the world run until `limit` at most, and returns the jobs that have ended. Fails if one has found a defect.
    fn advance(&mut self, limit: Duration) -> Result<Vec<(Assignment, Verdict)>, String> {
        let time = limit.saturating_sub(self.now()).min(POLL_INTERVAL);
        self.machines.world.run_for(time);
        let due = self.machines.due_to_start(&self.roster.nodes());
        let results = self.clients.take_results(&self.machines.world);
        for (assignment, verdict) in &results {
            self.report.count(&assignment.job, verdict);
            match verdict {
                Ok(()) => {}
                Err(failure @ Failure::Statement(error)) if is_false_shutdown(error, assignment.node) => {
                    return Err(format!("{assignment}: the node is not shutting down: {failure}"));
                }
                Err(failure @ Failure::Statement(error)) if is_transient(error) => {
                    tracing::debug!("{assignment}: {failure}")
                }
                Err(failure @ Failure::Pending(_)) => tracing::debug!("{assignment}: {failure}"),
                Err(failure) => return Err(format!("{assignment}: {failure}")),
            }
        }
        for node in due {
            self.start_node(node);
        }
        Ok(results)
    }

    fn start_node(&mut self, node: u16) {
        let mut options = if self.scenario.shape.is_standalone { NodeOptions::standalone() } else { self.member(node) };
        let mut rng = Rng::new(self.options_seed ^ u64::from(node));
        options.store = draw_store_options(&mut rng);
        draw_limits(&mut rng, &mut options.config);
        options.has_event_loop = rng.chance(500);
        options.config.lock_timeout = Span(self.scenario.lock_timeout);
        tracing::info!(node, "starting a process");
        let clients = self.clients.connect(node);
        let surveys = self.surveys.clone();
        node::start(&mut self.machines.world, node, options, move |handle| async move {
            join(surveys.serve(node, handle.process.clone()), clients.run(handle)).await;
        });
    }

    fn member(&self, node: u16) -> NodeOptions {
        let mut options = NodeOptions::member(node);
        options.config.default_replication = DefaultReplication::Quorum;
        options.config.cluster.election = self.scenario.election;
        options.config.region = self.scenario.distance.map(|distance| world::region_name(node, distance.regions));
        // The first node founds the cluster.
        if node > 1 {
            let others = self.roster.nodes().into_iter().filter(|other| *other != node);
            options.config.join = others.map(|other| world::address(other).to_string()).collect();
        }
        options
    }

    fn into_report(self) -> Report {
        let passes = self.probe.passes().into_iter().map(|(point, count)| (point.to_owned(), count));
        Report { runs: 1, simulated_time: self.now(), passes: passes.collect(), ..self.report }
    }
}
