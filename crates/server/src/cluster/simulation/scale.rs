//! Measures clusters of different sizes, in which every node runs single-row statements on one sharded table.
//! `ATOLL_SCALE_NODES` replaces the sizes of the long tier with one size.
//!
//! Invariants under test: the requests of a statement have a bound that is the same for all sizes. So has the traffic
//! of an idle node that is not a voter. No such node receives more than three times the mean of the messages.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_sim::{Rng, Run, Trace};
use serde::{Deserialize, Serialize};

use super::client::number;
use super::console::Console;
use super::recorder::{CounterRecorder, REQUESTS};
use super::{child, traffic};

/// Each statement, and its highest number of requests. `:old` is an existing key, and `:new` an unused one.
/// Small clusters need fewer, because more rows are local and more commits share a batch.
const OPERATIONS: [(&str, f64); 4] = [
    ("SELECT v FROM a WHERE id = :old", 1.5),
    ("SELECT v FROM a WHERE code = :old", 3.0),
    ("UPDATE a SET v = v + 1 WHERE id = :old", 10.0),
    ("INSERT INTO a VALUES (:new, :new + 1, 0)", 26.0),
];

/// The most that an idle node which is not a voter may receive in a second.
const MAX_IDLE_MESSAGES: f64 = 150.0;
const MAX_IDLE_BYTES: f64 = 30_000.0;

const ROWS: u64 = 1000;

/// The least number of times that an operation runs in the cluster, and on each node.
const MIN_RUNS: u16 = 90;
const MIN_RUNS_PER_NODE: u16 = 10;

/// The latency of the network, and the step of virtual time.
const STEP: Duration = Duration::from_millis(5);

/// Time for the work that follows a statement, such as notifying the followers.
const TAIL: Duration = Duration::from_millis(300);

/// Time after the set-up in which background work ends. Nodes compare their marks for this long after a request.
const SETTLE_TIME: Duration = Duration::from_secs(6);

/// The period in which the idle cluster is measured. It is a multiple of the intervals of frequent background traffic.
const IDLE_PERIOD: Duration = Duration::from_secs(6);

/// The messages per second that nodes receive.
#[derive(Debug, Serialize, Deserialize)]
struct Load {
    mean: f64,
    busiest_voter: f64,
    /// The highest rate among the other nodes, or zero if all nodes vote.
    busiest_other: f64,
    /// The highest bytes per second among the same two sets.
    voter_bytes: f64,
    other_bytes: f64,
}

impl Load {
    /// Returns the load since the previous call, which was `period` ago.
    fn take(voters: &BTreeSet<i64>, period: Duration) -> Load {
        let counts = traffic::take();
        let rate = |count: u64| count as f64 / period.as_secs_f64();
        let highest = |of_voters: bool, value: fn(&traffic::Received) -> u64| {
            let nodes = counts.iter().filter(|(node, _)| voters.contains(&i64::from(**node)) == of_voters);
            rate(nodes.map(|(_, received)| value(received)).max().unwrap_or(0))
        };
        Load {
            mean: rate(counts.values().map(|received| received.messages).sum()) / counts.len() as f64,
            busiest_voter: highest(true, |received| received.messages),
            busiest_other: highest(false, |received| received.messages),
            voter_bytes: highest(true, |received| received.bytes),
            other_bytes: highest(false, |received| received.bytes),
        }
    }
}

/// Numbers of requests by service.
type Requests = BTreeMap<String, f64>;

#[derive(Debug, Serialize, Deserialize)]
struct Measurement {
    idle: Load,
    /// For each operation, its requests beyond those of an idle cluster, and the load while it runs.
    operations: Vec<(Requests, Load)>,
}

/// Returns the requests since the previous call, without those of Raft, the failure detector and the high-water marks.
fn take_requests(recorder: &CounterRecorder) -> Requests {
    let mut counts = recorder.take_by_label(REQUESTS);
    counts.retain(|service, _| !matches!(service.as_str(), "consensus" | "membership" | "marks"));
    counts.into_iter().map(|(service, count)| (service, count as f64)).collect()
}

/// Runs a statement `runs` times on each node, with random keys. Returns the time that this takes.
fn run_everywhere(
    console: &mut Console<'_>,
    size: u16,
    sql: &str,
    runs: u16,
    rng: &mut Rng,
) -> Result<Duration, String> {
    let started_at = console.sim.elapsed();
    for node in 1..=size {
        for _ in 0..runs {
            let old = rng.between(1, ROWS).to_string();
            let new = rng.between(1 << 32, 1 << 60).to_string();
            console.submit(node, sql.replace(":old", &old).replace(":new", &new));
        }
    }
    let results = console.finish()?;
    let expected_rows = usize::from(sql.starts_with("SELECT"));
    assert!(results.iter().all(|rows| rows.len() == expected_rows), "{sql}: {results:?}");
    console.wait(TAIL)?;
    Ok(console.sim.elapsed() - started_at)
}

fn simulate(size: u64) -> Result<Measurement, String> {
    let size = u16::try_from(size).map_err(|error| error.to_string())?;
    let recorder = CounterRecorder::default();
    metrics::set_global_recorder(recorder.clone()).map_err(|error| error.to_string())?;
    let sim = turmoil::Builder::new()
        .rng_seed(1)
        .simulation_duration(Duration::from_secs(3600))
        .tick_duration(STEP)
        .min_message_latency(STEP)
        .max_message_latency(STEP)
        .tcp_capacity(1024)
        .build();
    let console = &mut Console::start(sim, size)?;
    let columns = "id bigint PRIMARY KEY, code bigint UNIQUE, v int";
    console.query(1, &format!("CREATE TABLE a ({columns}) WITH (fragments = {})", 4 * size))?;
    console.query(1, &format!("INSERT INTO a SELECT i, i, 0 FROM generate_series(1, {ROWS}) i"))?;
    let voters = console.query(1, "SELECT node FROM atoll.nodes WHERE is_voter")?;
    let voters: BTreeSet<i64> = voters.iter().filter_map(number).collect();
    let rng = &mut Rng::new(1);
    // The first statements of a node collect statistics.
    for (sql, _) in OPERATIONS {
        run_everywhere(console, size, sql, 2, rng)?;
    }
    console.wait(SETTLE_TIME)?;

    take_requests(&recorder);
    traffic::take();
    console.wait(IDLE_PERIOD)?;
    let idle_requests = take_requests(&recorder);
    let idle = Load::take(&voters, IDLE_PERIOD);

    let runs = (MIN_RUNS / size).max(MIN_RUNS_PER_NODE);
    let mut operations = vec![];
    for (sql, _) in OPERATIONS {
        let period = run_everywhere(console, size, sql, runs, rng)?;
        let mut requests = take_requests(&recorder);
        for (service, count) in &mut requests {
            let background = idle_requests.get(service).copied().unwrap_or(0.0) * period.div_duration_f64(IDLE_PERIOD);
            *count = (*count - background) / f64::from(runs * size);
        }
        operations.push((requests, Load::take(&voters, period)));
    }
    Ok(Measurement { idle, operations })
}

fn check_size(size: u64) -> Result<(), String> {
    let Measurement { idle, operations } = child::run(Run { seed: size, trace: Trace::Off }, simulate)?;
    println!("{size} nodes, idle: {idle:.0?}");
    for ((sql, _), (requests, load)) in OPERATIONS.iter().zip(&operations) {
        let total: f64 = requests.values().sum();
        println!("{size} nodes, {sql}: {total:.1} requests {requests:.1?}, {load:.0?}");
    }
    assert!(idle.busiest_other <= MAX_IDLE_MESSAGES && idle.other_bytes <= MAX_IDLE_BYTES, "{size} nodes: {idle:?}");
    assert!(idle.busiest_other <= 3.0 * idle.mean, "{size} nodes: {idle:?}");
    for ((sql, budget), (requests, load)) in OPERATIONS.into_iter().zip(operations) {
        let total: f64 = requests.values().sum();
        // Most rows are on other nodes. This also shows that the counters work.
        assert!((0.3..=budget).contains(&total), "{size} nodes, {sql}: {requests:?}");
        assert!(load.busiest_other <= 3.0 * load.mean, "{size} nodes, {sql}: {load:?}");
    }
    Ok(())
}

#[test]
fn requests_do_not_grow_in_small_clusters() -> Result<(), String> {
    [3, 9].into_iter().try_for_each(check_size)
}

#[test]
#[ignore = "long tier: simulating this many nodes is slow"]
fn requests_do_not_grow_in_large_clusters() -> Result<(), String> {
    let size = std::env::var("ATOLL_SCALE_NODES").ok().and_then(|size| size.parse().ok());
    size.map_or(vec![27, 81], |size| vec![size]).into_iter().try_for_each(check_size)
}
