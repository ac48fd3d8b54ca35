//! A simulated timestamp service, with a client workload and a check of every response.

use crate::RunStats;
use atoll_model::{NodeId, Timestamp};
use atoll_protocol::Backoff;
use atoll_protocol::timestamp::{ServerCount, ServerId, WaiterId, client, server};
use atoll_sim::history::timestamps::TimestampHistory;
use atoll_sim::timestamp::{Report, RequestTimestamp, Settings};
use atoll_sim::{Faults, Observation, Process, Rng, Run, SimTime, Simulation, Trace};
use std::collections::BTreeMap;
use std::num::NonZeroU16;
use std::time::Duration;

/// The default number of servers.
const SERVERS: u8 = 3;
pub(crate) const NODES: u8 = 5;
/// The end of the fault injection phase.
const FAULTS_END: SimTime = SimTime(5_000_000);
/// XORed with the seed, so that a run's configuration does not use the same random numbers as its simulation.
pub(crate) const CONFIG_SEED_SALT: u64 = 0x5eed;
/// The time allowed for recovery, which exceeds every pause, delay and timeout.
const RECOVERY_TIME: Duration = Duration::from_secs(20);

/// A simulated cluster and the history of its timestamp requests.
pub(crate) struct Service<P: Process> {
    pub(crate) simulation: Simulation<P>,
    history: TimestampHistory,
    open: BTreeMap<u64, (NodeId, SimTime)>,
    request_count: u64,
    issued: BTreeMap<NodeId, usize>,
    latencies: Vec<Duration>,
    sessions: usize,
    failed: usize,
    leases: usize,
    quorum: usize,
    /// The upper bounds that sealed servers have reported.
    seals: BTreeMap<NodeId, Timestamp>,
    /// The time at which a majority had reported, and the highest of its bounds.
    sealed: Option<(SimTime, Timestamp)>,
    highest: Timestamp,
}

impl<P: Process<Settings = Settings, Command = RequestTimestamp, Report = Report>> Service<P> {
    /// Creates the cluster. The first nodes are the servers.
    pub(crate) fn new(seed: u64, faults: Faults, settings: Vec<Settings>, trace: Trace) -> Service<P> {
        let quorum = settings[0].servers.quorum();
        let settings = settings.into_iter().zip(0..).map(|(settings, node)| Settings {
            server: settings.servers.ids().find(|id| *id == ServerId(node)),
            ..settings
        });
        Service {
            simulation: Simulation::new(seed, faults, settings.collect(), trace),
            history: TimestampHistory::default(),
            open: BTreeMap::new(),
            request_count: 0,
            issued: BTreeMap::new(),
            latencies: vec![],
            sessions: 0,
            failed: 0,
            leases: 0,
            quorum,
            seals: BTreeMap::new(),
            sealed: None,
            highest: Timestamp(0),
        }
    }

    /// Issues requests at random nodes until `end`, singly or in bursts.
    pub(crate) fn request_until(&mut self, end: SimTime) -> Result<(), String> {
        while self.simulation.now() < end {
            let pause = Duration::from_micros(self.simulation.rng().between(0, 5000));
            self.run_until((self.simulation.now() + pause).min(end))?;
            let node = NodeId(self.simulation.rng().below(NODES.into()) as u16);
            let burst_size = if self.simulation.rng().chance(100) { self.simulation.rng().between(2, 11) } else { 1 };
            (0..burst_size).for_each(|_| self.request_timestamp(node));
        }
        Ok(())
    }

    pub(crate) fn request_timestamp(&mut self, node: NodeId) {
        self.request_count += 1;
        self.simulation.send_command(node, RequestTimestamp(WaiterId(self.request_count)));
    }

    /// Runs the simulation until `end` and checks every response.
    pub(crate) fn run_until(&mut self, end: SimTime) -> Result<(), String> {
        while self.simulation.step(end) {
            let before = self.history.issued();
            while let Some(observation) = self.simulation.next_observation() {
                self.observe(observation).map_err(|e| format!("at {}: {e}", self.simulation.now()))?;
            }
            // If any timestamp was issued in this step, at least one session completed.
            self.sessions += usize::from(self.history.issued() > before);
        }
        Ok(())
    }

    fn observe(&mut self, observation: Observation<Report>) -> Result<(), String> {
        match observation {
            Observation::Report(node, Report::Requested(WaiterId(request))) => {
                self.history.record_request(request);
                self.open.insert(request, (node, self.simulation.now()));
            }
            Observation::Report(node, Report::Completed(WaiterId(request), result)) => match result {
                Ok(timestamp) => self.issued(node, request, timestamp)?,
                Err(_) => {
                    self.open.remove(&request);
                    self.failed += 1;
                    self.history.record_failure(request).map_err(|e| e.to_string())?;
                }
            },
            Observation::Report(_, Report::Leased) => self.leases += 1,
            Observation::Report(node, Report::Sealed(bound)) => {
                self.seals.insert(node, bound);
                if self.sealed.is_none() && self.seals.len() == self.quorum {
                    self.sealed = self.seals.values().max().map(|bound| (self.simulation.now(), *bound));
                }
            }
            Observation::Crashed(node) => {
                let lost: Vec<u64> = self
                    .open
                    .iter()
                    .filter(|(_, (request_node, _))| *request_node == node)
                    .map(|(request, _)| *request)
                    .collect();
                for request in lost {
                    self.open.remove(&request);
                    self.history.record_failure(request).map_err(|e| e.to_string())?;
                }
            }
            Observation::Started(_) => {}
        }
        match self.sealed {
            Some((_, bound)) if self.highest > bound => Err(format!("{} exceeds the seal at {bound}", self.highest)),
            _ => Ok(()),
        }
    }

    fn issued(&mut self, node: NodeId, request: u64, timestamp: Timestamp) -> Result<(), String> {
        self.history.record_response(request, timestamp).map_err(|e| e.to_string())?;
        *self.issued.entry(node).or_default() += 1;
        self.highest = self.highest.max(timestamp);
        if let Some((_, requested_at)) = self.open.remove(&request) {
            if self.sealed.is_some_and(|(sealed_at, _)| sealed_at < requested_at) {
                return Err(format!("request {request} began after the seal, and got timestamp {timestamp}"));
            }
            self.latencies.push(self.simulation.now() - requested_at);
        }
        Ok(())
    }

    /// Stops the faults, and checks that all open requests complete and new ones succeed.
    pub(crate) fn check_recovery(&mut self) -> Result<(), String> {
        self.simulation.heal();
        let recovery_end = self.simulation.now() + RECOVERY_TIME;
        self.run_until(recovery_end)?;
        let open: Vec<u64> = self.history.open_requests().collect();
        if !open.is_empty() {
            return Err(format!("requests {open:?} have no response {RECOVERY_TIME:?} after healing"));
        }
        // Request one timestamp at a time, because the random settings may reserve only one value per disk write,
        // queue only one reply per server, and time out after a few syncs.
        for node in (0..u16::from(NODES)).map(NodeId) {
            let issued_before = self.issued_at(node);
            self.request_timestamp(node);
            self.run_until(self.simulation.now() + Duration::from_secs(1))?;
            if self.issued_at(node) != issued_before + 1 {
                return Err(format!("could not get a timestamp at {node} after healing"));
            }
        }
        Ok(())
    }

    /// Returns true once a majority of the servers has reported its seal.
    pub(crate) fn is_sealed(&self) -> bool {
        self.sealed.is_some()
    }

    /// Returns the number of requests without a response.
    pub(crate) fn open(&self) -> usize {
        self.history.open_requests().count()
    }

    /// Returns the number of timestamps issued at a node so far.
    pub(crate) fn issued_at(&self, node: NodeId) -> usize {
        self.issued.get(&node).copied().unwrap_or_default()
    }

    /// Returns the latencies of the successful requests.
    pub(crate) fn latencies(&self) -> &[Duration] {
        &self.latencies
    }

    pub(crate) fn total(&self) -> RunStats {
        RunStats {
            sessions: self.sessions,
            timestamps: self.history.issued(),
            failed: self.failed,
            leases: self.leases,
            counts: self.simulation.stats(),
            fingerprint: self.simulation.fingerprint(),
        }
    }
}

/// Runs one simulation with faults and settings generated from its seed.
pub(crate) fn run_random<P>(run: Run) -> Result<RunStats, String>
where
    P: Process<Settings = Settings, Command = RequestTimestamp, Report = Report>,
{
    let mut rng = Rng::new(run.seed ^ CONFIG_SEED_SALT);
    let faults = Faults::random(&mut rng);
    run_with_faults::<P>(run, faults, random_settings(&mut rng))
}

/// Runs one simulation with faults, then heals the cluster and checks that it recovers.
pub(crate) fn run_with_faults<P>(
    Run { seed, trace }: Run,
    faults: Faults,
    settings: Vec<Settings>,
) -> Result<RunStats, String>
where
    P: Process<Settings = Settings, Command = RequestTimestamp, Report = Report>,
{
    let mut service = Service::<P>::new(seed, faults, settings, trace);
    service.request_until(FAULTS_END)?;
    service.check_recovery()?;
    Ok(service.total())
}

/// Returns the default settings, without leases.
pub(crate) fn default_settings() -> Settings {
    Settings {
        servers: ServerCount::new(SERVERS).expect("the server count is odd"),
        server: None,
        client: client::Options::default(),
        server_options: server::Options::default(),
        knows_leases: false,
        seal_after: None,
    }
}

/// Returns random settings that provoke rare cases, such as a server that exhausts its reserved range of timestamps,
/// and many waiters in one session.
pub(crate) fn random_settings(rng: &mut Rng) -> Vec<Settings> {
    let retry = Backoff { initial_delay: Duration::from_millis(20), max_delay: Duration::from_millis(500) };
    let settings = Settings {
        client: client::Options {
            timeout: Duration::from_millis(rng.between(50, 5000)),
            max_sessions: 1 + rng.below(4),
            max_waiters_per_session: NonZeroU16::MIN.saturating_add(rng.below(19) as u16),
            retry,
            ..client::Options::default()
        },
        server_options: server::Options {
            reserve: 1 << rng.below(9),
            max_waiting: 1 + rng.below(49),
            retry,
            ..server::Options::default()
        },
        ..default_settings()
    };
    vec![settings; usize::from(NODES)]
}
