//! The lease on the timestamps: its safety under faults, and the delays that clients see.

use crate::run::{self, NODES, Service};
use crate::{RunStats, campaign};
use atoll_model::NodeId;
use atoll_protocol::Time;
use atoll_protocol::timestamp::ServerCount;
use atoll_sim::timestamp::{Message, Node, Report, RequestTimestamp, Settings};
use atoll_sim::{
    Boot, Campaign, EffectOf, EventOf, FaultSchedule, Faults, NetworkConditions, Process, Rng, Run, SimTime, Trace,
    explore,
};
use std::time::Duration;

/// The clock drift that leases tolerate.
const MAX_DRIFT_PPM: u64 = 10_000;

const FAULTS_END: SimTime = SimTime(6_000_000);

/// Returns faults that are rare enough for leases to be granted, and long enough for them to expire.
fn random_faults(rng: &mut Rng) -> Faults {
    let faults = Faults::random(rng);
    let mut stretch = |schedule: FaultSchedule| FaultSchedule {
        mean_interval: schedule.mean_interval * (1 << rng.below(5)),
        max_duration: schedule.max_duration * (1 << rng.below(3)),
        ..schedule
    };
    Faults {
        crashes: faults.crashes.map(&mut stretch),
        pauses: faults.pauses.map(&mut stretch),
        cuts: faults.cuts.map(&mut stretch),
        max_drift_ppm: MAX_DRIFT_PPM,
        ..faults
    }
}

/// Returns settings with three or five eager servers. In some runs, one node has a release without leases.
fn random_settings(rng: &mut Rng) -> Vec<Settings> {
    let mut settings = run::random_settings(rng);
    let servers = ServerCount::new(if rng.chance(300) { 5 } else { 3 }).expect("the server count is odd");
    let reserve = 1 << rng.between(4, 18);
    let offer_delay = Duration::from_millis(rng.between(0, 100));
    let earlier_node = rng.below(3 * usize::from(NODES));
    for (node, settings) in settings.iter_mut().enumerate() {
        settings.servers = servers;
        settings.server_options.reserve = reserve;
        settings.server_options.offer_delay = offer_delay;
        settings.knows_leases = node != earlier_node;
    }
    settings
}

/// Sends most requests to one node, which changes from time to time.
fn run_workload<P>(service: &mut Service<P>) -> Result<(), String>
where
    P: Process<Settings = Settings, Command = RequestTimestamp, Report = Report>,
{
    while service.simulation.now() < FAULTS_END {
        let rng = service.simulation.rng();
        let favorite = NodeId(rng.below(NODES.into()) as u16);
        let other_rate = rng.below(100);
        for _ in 0..rng.between(50, 600) {
            let rng = service.simulation.rng();
            let node = if rng.chance(other_rate) { NodeId(rng.below(NODES.into()) as u16) } else { favorite };
            let pause = Duration::from_micros(rng.between(0, 8000));
            service.request_timestamp(node);
            service.run_until(service.simulation.now() + pause)?;
        }
    }
    Ok(())
}

/// Runs a test until it has seen enough leases to mean something.
fn explore_leases(
    test: &'static str,
    leases: usize,
    run: impl Fn(Run) -> Result<RunStats, String>,
) -> Result<(), String> {
    explore(Campaign { seconds: 3, ..campaign(test) }, |total: &RunStats| total.leases >= leases, run).map(drop)
}

#[test]
fn leases_keep_timestamps_unique_and_ordered_through_all_faults() -> Result<(), String> {
    explore_leases("leases_keep_timestamps_unique_and_ordered_through_all_faults", 300, |Run { seed, trace }| {
        let mut rng = Rng::new(seed ^ run::CONFIG_SEED_SALT);
        let mut service = Service::<Node>::new(seed, random_faults(&mut rng), random_settings(&mut rng), trace);
        run_workload(&mut service)?;
        service.check_recovery()?;
        Ok(service.total())
    })
}

/// The next servers start above the bounds of a sealed majority, and may issue timestamps at once.
#[test]
fn no_lease_outlasts_its_servers() -> Result<(), String> {
    explore_leases("no_lease_outlasts_its_servers", 100, |Run { seed, trace }| {
        let mut rng = Rng::new(seed ^ run::CONFIG_SEED_SALT);
        let mut settings = random_settings(&mut rng);
        let first = rng.between(300, 4000);
        for settings in &mut settings {
            settings.seal_after = Some(Duration::from_millis(first + rng.between(0, 100)));
        }
        let mut service = Service::<Node>::new(seed, random_faults(&mut rng), settings, trace);
        run_workload(&mut service)?;
        service.simulation.heal();
        service.run_until(service.simulation.now() + Duration::from_secs(10))?;
        if service.is_sealed() { Ok(service.total()) } else { Err("the servers were not sealed".into()) }
    })
}

/// Returns true if some seed violates uniqueness or real-time order.
fn finds_violation<P>(faults: Faults) -> bool
where
    P: Process<Settings = Settings, Command = RequestTimestamp, Report = Report>,
{
    let error = (0..300).find_map(|seed| {
        let settings = random_settings(&mut Rng::new(seed ^ run::CONFIG_SEED_SALT));
        run_workload(&mut Service::<P>::new(seed, faults, settings, Trace::Off)).err()
    });
    println!("{error:?}");
    error.is_some_and(|error| error.contains("was issued before"))
}

fn schedule(mean_interval: u64, max_duration: u64) -> FaultSchedule {
    let mean_interval = Duration::from_millis(mean_interval);
    FaultSchedule { mean_interval, min_duration: Duration::ZERO, max_duration: Duration::from_millis(max_duration) }
}

#[test]
fn detects_clocks_that_drift_too_much() {
    assert!(finds_violation::<Node>(Faults {
        cuts: Some(schedule(200, 1500)),
        max_drift_ppm: 800_000,
        ..Faults::none()
    }));
}

/// A server that serves at once after a restart, although it may have granted a lease.
struct ForgetsGrant(Node);

impl Process for ForgetsGrant {
    type Settings = Settings;
    type Message = Message;
    type Command = RequestTimestamp;
    type Report = Report;

    fn start(boot: Boot<'_, Settings>) -> (Self, Vec<EffectOf<Self>>) {
        let (node, effects) = Node::start(Boot { now: boot.now.before(Duration::from_secs(1)), ..boot });
        (ForgetsGrant(node), effects)
    }

    fn step(&mut self, now: Time, event: EventOf<Self>) -> Vec<EffectOf<Self>> {
        self.0.step(now, event)
    }

    fn wake_at(&self) -> Option<Time> {
        self.0.wake_at()
    }
}

#[test]
fn detects_server_that_forgets_its_grant() {
    assert!(finds_violation::<ForgetsGrant>(Faults { crashes: Some(schedule(40, 5)), ..Faults::none() }));
}

/// A healthy cluster with the default options, and a client that waits for each timestamp.
struct Scenario {
    service: Service<Node>,
    round_trip: Duration,
}

impl Scenario {
    fn new(round_trip: Duration) -> Scenario {
        let network =
            NetworkConditions { min_delay: round_trip / 2, max_delay: round_trip / 2, ..NetworkConditions::healthy() };
        let settings = vec![Settings { knows_leases: true, ..run::default_settings() }; usize::from(NODES)];
        Scenario { service: Service::new(1, Faults { network, ..Faults::none() }, settings, Trace::Off), round_trip }
    }

    fn pause(&mut self, duration: Duration) -> Result<(), String> {
        self.service.run_until(self.service.simulation.now() + duration)
    }

    /// Returns the latency of one request.
    fn request(&mut self, node: u16) -> Result<Duration, String> {
        self.pause(Duration::from_millis(50))?;
        let index = self.service.latencies().len();
        self.service.request_timestamp(NodeId(node));
        for _ in 0..1000 {
            self.pause(Duration::from_millis(1))?;
            if let Some(latency) = self.service.latencies().get(index) {
                return Ok(*latency);
            }
        }
        Err(format!("no timestamp at node {node} within a second"))
    }

    /// Returns the round trips of requests at these nodes.
    fn round_trips(&mut self, nodes: impl IntoIterator<Item = u16>) -> Result<Vec<u128>, String> {
        let round_trip = self.round_trip.as_micros();
        nodes.into_iter().map(|node| Ok(self.request(node)?.as_micros().div_ceil(round_trip))).collect()
    }

    fn leases(&self) -> usize {
        self.service.total().leases
    }
}

#[test]
fn holder_needs_no_round_trip_and_other_nodes_need_one() -> Result<(), String> {
    for round_trip in [1, 150].map(Duration::from_millis) {
        let mut scenario = Scenario::new(round_trip);
        scenario.round_trips([0; 100])?;
        // A node that is not a server learns of the holder with its first request.
        assert_eq!(scenario.round_trips([0, 1, 0, 2, 0, 4, 4, 0])?, [0, 1, 0, 1, 0, 2, 1, 0], "{round_trip:?}");
        assert_eq!(scenario.leases(), 1);
        scenario.pause(Duration::from_secs(6))?;
        assert_eq!(scenario.round_trips([0])?, [1], "an idle node gives the lease back");
    }
    Ok(())
}

#[test]
fn client_that_changes_its_node_sees_no_pause() -> Result<(), String> {
    for round_trip in [1, 150].map(Duration::from_millis) {
        for (requests_per_node, leases) in [(1, 0), (3, 0), (60, 6)] {
            let mut scenario = Scenario::new(round_trip);
            // The first request waits for the servers' disks.
            scenario.request(0)?;
            let nodes = (0..360).map(|request| [0, 1, 4][request / requests_per_node % 3]);
            let longest = scenario.round_trips(nodes)?.into_iter().max();
            assert!(longest <= Some(3), "{longest:?} round trips of {round_trip:?}, {requests_per_node} per node");
            assert_eq!(scenario.leases(), leases, "{round_trip:?}, {requests_per_node} per node");
        }
    }
    Ok(())
}

/// Without a lease, a node waits 200 ms for a silent server.
#[test]
fn failure_of_the_holder_delays_no_longer_than_a_silent_server() -> Result<(), String> {
    for other in [1, 4] {
        let mut scenario = Scenario::new(Duration::from_millis(1));
        scenario.round_trips([0; 100])?;
        assert_eq!(scenario.leases(), 1);
        scenario.service.simulation.crash(NodeId(0));
        let latency = scenario.request(other)?;
        assert!(latency < Duration::from_millis(210), "{latency:?} at node {other}");
    }
    Ok(())
}
