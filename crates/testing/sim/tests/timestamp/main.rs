//! Simulation tests for [`atoll_protocol::timestamp`], with three nodes that are both servers and clients, and two
//! further clients.
//!
//! `ATOLL_SIM_SEED=N` replays and traces one run. `ATOLL_SIM_SECONDS` sets the minimum duration of each test (default
//! 10).

mod broken;
mod commit_order;
mod leases;
mod run;
mod transactions;

use atoll_model::NodeId;
use atoll_protocol::timestamp::{ServerCount, server};
use atoll_sim::timestamp::Node;
use atoll_sim::{Campaign, Faults, NetworkConditions, Rng, Run, SimTime, SimulationStats, Trace, explore};
use run::{Service, random_settings};
use std::time::Duration;

/// Statistics of one or more runs.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RunStats {
    /// A lower bound on the number of completed sessions.
    sessions: usize,
    timestamps: usize,
    failed: usize,
    leases: usize,
    counts: SimulationStats,
    /// See [`Simulation::fingerprint`](atoll_sim::Simulation::fingerprint).
    fingerprint: Option<u64>,
}

impl std::ops::AddAssign for RunStats {
    fn add_assign(&mut self, other: RunStats) {
        self.sessions += other.sessions;
        self.timestamps += other.timestamps;
        self.failed += other.failed;
        self.leases += other.leases;
        self.counts += other.counts;
        // A fingerprint is meaningful only for a single run.
        self.fingerprint = None;
    }
}

fn campaign(test: &'static str) -> Campaign<'static> {
    let regressions = include_str!("../regressions.txt");
    Campaign { package: "atoll-sim", target: "--test timestamp", test, regressions, seconds: 10 }
}

/// Requests timestamps under all kinds of faults. After healing, all open requests must complete and new ones must
/// succeed.
#[test]
fn timestamps_are_unique_and_in_real_time_order_through_all_faults() -> Result<(), String> {
    let name = "timestamps_are_unique_and_in_real_time_order_through_all_faults";
    let exploration = explore(campaign(name), |total: &RunStats| total.sessions >= 100_000, run::run_random::<Node>)?;
    let total = exploration.total;
    let SimulationStats { lost, crashes, pauses, cuts, failed_syncs, .. } = total.counts;
    let fault_counts = [lost, crashes, pauses, cuts, failed_syncs];
    // The test is meaningless if too few faults were injected.
    assert!(exploration.is_replay || fault_counts.iter().all(|count| *count >= 100), "{total:?}");
    Ok(())
}

/// Covers a single server, which needs no other node, and five servers, of which two may be down.
#[test]
fn works_with_one_and_five_servers() -> Result<(), String> {
    for (number, seed) in [1, 5].into_iter().flat_map(|number| (0..20).map(move |seed| (number, seed))) {
        let mut rng = Rng::new(seed ^ run::CONFIG_SEED_SALT);
        let faults = Faults::random(&mut rng);
        let mut settings = random_settings(&mut rng);
        let servers = ServerCount::new(number).map_err(|e| e.to_string())?;
        settings.iter_mut().for_each(|settings| settings.servers = servers);
        run::run_with_faults::<Node>(Run { seed, trace: Trace::Off }, faults, settings)
            .map_err(|e| format!("{number} servers, seed {seed}: {e}"))?;
    }
    Ok(())
}

/// Takes each server down in turn for a few seconds. Every client must keep getting timestamps in every second.
#[test]
fn one_server_of_three_may_be_down() -> Result<(), String> {
    let run = |Run { seed, trace }: Run| {
        let mut rng = Rng::new(seed ^ run::CONFIG_SEED_SALT);
        let mut settings = random_settings(&mut rng);
        // Use the default queue size. A server with room for only one reply drops concurrent requests, and a client
        // with a 50 ms timeout does not retry in time.
        settings
            .iter_mut()
            .for_each(|settings| settings.server_options.max_waiting = server::Options::default().max_waiting);
        let mut service = Service::<Node>::new(seed, Faults::none(), settings, trace);
        let clients = [NodeId(3), NodeId(4)];
        let mut down = NodeId(rng.below(3) as u16);
        for second in 0..20 {
            if second % 4 == 1 {
                service.simulation.crash(down);
            }
            if second % 4 == 0 {
                service.simulation.start(down);
                down = NodeId((down.0 + 1) % 3);
            }
            let before = clients.map(|client| service.issued_at(client));
            service.request_until(SimTime(1_000_000 * (second + 1)))?;
            let after = clients.map(|client| service.issued_at(client));
            for ((client, before), after) in clients.iter().zip(before).zip(after) {
                if after < before + 10 {
                    return Err(format!("{} timestamps at {client} in second {second}", after - before));
                }
            }
        }
        Ok(service.total())
    };
    let exploration = explore(campaign("one_server_of_three_may_be_down"), |_| true, run)?;
    let total = exploration.total;
    // A request with a 50 ms timeout may fail if a server crashes while it waits.
    assert!(exploration.is_replay || total.failed * 1000 < total.timestamps, "{total:?}");
    assert!(total.counts.crashes > 0, "{total:?}");
    Ok(())
}

/// Lost messages delay requests but never fail them, even if one server is down so that both others must respond.
#[test]
fn recovers_from_lost_messages() -> Result<(), String> {
    let network = NetworkConditions { loss_rate: 200, duplicate_rate: 100, ..NetworkConditions::healthy() };
    for seed in 0..10 {
        let settings = vec![run::default_settings(); usize::from(run::NODES)];
        let mut service = Service::<Node>::new(seed, Faults { network, ..Faults::none() }, settings, Trace::Off);
        service.simulation.crash(NodeId(0));
        service.request_until(SimTime(5_000_000))?;
        service.run_until(SimTime(10_000_000))?;
        let total = service.total();
        assert!(total.failed == 0 && total.timestamps > 500 && service.open() == 0, "seed {seed}: {total:?}");
    }
    Ok(())
}

/// Without faults, the median latency is at most 1.2 round trips.
#[test]
fn a_timestamp_takes_one_round_trip() -> Result<(), String> {
    let network = NetworkConditions::healthy();
    let round_trip = network.min_delay + network.max_delay;
    let mut service =
        Service::<Node>::new(1, Faults::none(), vec![run::default_settings(); usize::from(run::NODES)], Trace::Off);
    service.request_until(SimTime(10_000_000))?;
    let mut latencies = service.latencies().to_vec();
    latencies.sort_unstable();
    let p50 = latencies[latencies.len() / 2];
    let p99 = latencies[latencies.len() * 99 / 100];
    println!("{} timestamps, round trip {round_trip:?}: p50 {p50:?}, p99 {p99:?}", latencies.len());
    assert!(latencies.len() > 1000);
    assert!(p50 <= round_trip.mul_f64(1.2), "p50 is {p50:?}");
    assert!(p50 > Duration::from_micros(450), "p50 of {p50:?} is less than the minimum network delay");
    Ok(())
}

/// Two runs with the same seed produce identical traces.
#[test]
fn runs_are_deterministic() -> Result<(), String> {
    for seed in 0..5 {
        let first = run::run_random::<Node>(Run { seed, trace: Trace::Hashed })?;
        let second = run::run_random::<Node>(Run { seed, trace: Trace::Hashed })?;
        assert!(first.fingerprint.is_some());
        assert_eq!(format!("{first:?}"), format!("{second:?}"), "seed {seed}");
        let other = run::run_random::<Node>(Run { seed: seed + 1, trace: Trace::Hashed })?;
        assert_ne!(first.fingerprint, other.fingerprint, "seed {seed} and the next");
    }
    Ok(())
}
