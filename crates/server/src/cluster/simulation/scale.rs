//! Measures clusters of different sizes, in which every node runs single-row statements on one sharded table.
//! `ATOLL_SCALE_NODES` replaces the sizes of the long tier with one size.
//!
//! Invariants under test: the requests of a statement have a bound that follows from the protocols, and is the same for
//! all sizes. The traffic of an idle node that is not a voter has one too. No such node receives more than three times
//! the mean of the messages.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_sim::{Rng, Run, Trace};
use serde::{Deserialize, Serialize};

use super::child;
use super::client::number;
use super::console::Console;
use super::fixture::fixed_latency;
use super::recorder::{CounterRecorder, REQUESTS};
use super::world::{Received, World};

/// The requests of a statement whose participants are all on different nodes, and whose commit shares no batch. A small
/// cluster needs fewer, because a node leads some of the rows itself, and because it has fewer timestamp servers.
struct Operation {
    /// `:old` is an existing key, and `:new` an unused one.
    sql: &'static str,
    to_leaders: f64,
    /// The groups in which it commits, and the entries that each of them logs.
    groups: f64,
    entries: f64,
}

const OPERATIONS: [Operation; 4] = [
    Operation { sql: "SELECT v FROM a WHERE id = :old", to_leaders: 1.0, groups: 0.0, entries: 0.0 },
    Operation { sql: "SELECT v FROM a WHERE code = :old", to_leaders: 2.0, groups: 0.0, entries: 0.0 },
    Operation { sql: "UPDATE a SET v = v + 1 WHERE id = :old", to_leaders: 1.0, groups: 1.0, entries: 1.0 },
    // The groups of the row and of its index entry each get the write, the request for a vote, and the verdict.
    Operation { sql: "INSERT INTO a VALUES (:new, :new + 1, 0)", to_leaders: 6.0, groups: 2.0, entries: 2.0 },
];

const FOLLOWERS: f64 = 2.0;

/// A timestamp asks three of five servers, and then raises those that are behind.
const TIMESTAMP_REQUESTS: f64 = 5.0;

/// The requests to each service that background work may add to a statement.
const NOISE: f64 = 0.5;

/// The factor by which the requests of a statement may differ between two large clusters.
const MAX_GROWTH: f64 = 1.15;

impl Operation {
    /// Returns the highest number of requests to a service.
    fn bound(&self, service: &str) -> f64 {
        match service {
            // To settle the outcome, each leader later asks the other participants for their prepares. One request
            // covers the commits of a second that two groups share, so only a large cluster pays it for each commit.
            "groups" => self.to_leaders + self.groups * (self.groups - 1.0),
            // A follower also learns that the last entry is committed.
            "sites" => self.groups * FOLLOWERS * (self.entries + 1.0),
            "timestamps" if self.groups > 0.0 => TIMESTAMP_REQUESTS,
            _ => 0.0,
        }
    }
}

/// The most that an idle node which is not a voter may receive in a second.
const MAX_IDLE_MESSAGES: f64 = 150.0;
const MAX_IDLE_BYTES: f64 = 30_000.0;

const ROWS: u64 = 1000;

/// The rounds of each operation. The median counts, because periodic jobs send many requests at once.
const ROUNDS: usize = 3;

/// The least number of times that an operation runs in a round: in the cluster, and on each node.
const MIN_RUNS: u16 = 30;
const MIN_RUNS_PER_NODE: u16 = 4;

const LATENCY: Duration = Duration::from_millis(5);

/// Time for the work that follows a statement, such as notifying the followers.
const TAIL: Duration = Duration::from_millis(300);

/// Time after the set-up in which background work ends. Nodes compare their marks for this long after a request.
const SETTLE_TIME: Duration = Duration::from_secs(6);

/// Replaces [`SETTLE_TIME`] in the long tier, where a further [`IDLE_PERIOD`] follows. The streams that statements have
/// shared stay open until its end, and their pings grow with the cluster.
const LARGE_SETTLE_TIME: Duration = Duration::from_secs(8);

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
    fn take(world: &mut World, voters: &BTreeSet<i64>, period: Duration) -> Load {
        let counts = world.take_traffic();
        let rate = |count: u64| count as f64 / period.as_secs_f64();
        let highest = |of_voters: bool, value: fn(&Received) -> u64| {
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

/// One round of an operation.
#[derive(Debug, Serialize, Deserialize)]
struct Round {
    /// The requests of one statement, beyond those of an idle cluster.
    requests: Requests,
    load: Load,
}

impl Round {
    fn total(&self) -> f64 {
        self.requests.values().sum()
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct Measurement {
    idle: Load,
    /// The rounds of each operation, in the order of their requests.
    operations: Vec<Vec<Round>>,
}

/// Returns the requests since the previous call, without those of Raft, the failure detector and the high-water marks.
fn take_requests(recorder: &CounterRecorder) -> Requests {
    let mut counts = recorder.take_by_label(REQUESTS);
    counts.retain(|service, _| !matches!(service.as_str(), "consensus" | "membership" | "marks"));
    counts.into_iter().map(|(service, count)| (service, count as f64)).collect()
}

/// Runs a statement `runs` times on each node, with random keys. Returns the time that this takes.
fn run_everywhere(console: &mut Console, size: u16, sql: &str, runs: u16, rng: &mut Rng) -> Result<Duration, String> {
    let started_at = console.cluster.elapsed();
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
    console.cluster.run_for(TAIL);
    Ok(console.cluster.elapsed() - started_at)
}

fn simulate(size: u64) -> Result<Measurement, String> {
    let size = u16::try_from(size).map_err(|error| error.to_string())?;
    let recorder = CounterRecorder::install()?;
    let console = &mut Console::start(World::new(1, fixed_latency(LATENCY)), size)?;
    let columns = "id bigint PRIMARY KEY, code bigint UNIQUE, v int";
    console.query(1, &format!("CREATE TABLE a ({columns}) WITH (fragments = {})", 4 * size))?;
    console.query(1, &format!("INSERT INTO a SELECT i, i, 0 FROM generate_series(1, {ROWS}) i"))?;
    let voters = console.query(1, "SELECT node FROM atoll.nodes WHERE is_voter")?;
    let voters: BTreeSet<i64> = voters.iter().filter_map(number).collect();
    let rng = &mut Rng::new(1);
    // The first statements of a node collect statistics.
    for operation in &OPERATIONS {
        run_everywhere(console, size, operation.sql, 2, rng)?;
    }
    let is_large = size > 9;
    console.cluster.run_for(if is_large { LARGE_SETTLE_TIME } else { SETTLE_TIME });

    take_requests(&recorder);
    let earlier_requests = if is_large {
        console.cluster.run_for(IDLE_PERIOD);
        Some(take_requests(&recorder))
    } else {
        None
    };
    console.cluster.world.take_traffic();
    console.cluster.run_for(IDLE_PERIOD);
    let mut idle_requests = take_requests(&recorder);
    // The requests of a job that runs in only one of the periods must not be deducted from those of the statements.
    if let Some(earlier) = &earlier_requests {
        for (service, count) in &mut idle_requests {
            *count = f64::min(*count, earlier.get(service).copied().unwrap_or(0.0));
        }
    }
    let idle = Load::take(&mut console.cluster.world, &voters, IDLE_PERIOD);

    let runs = (MIN_RUNS / size).max(MIN_RUNS_PER_NODE);
    let mut operations = vec![];
    for operation in &OPERATIONS {
        let mut rounds = vec![];
        for _ in 0..ROUNDS {
            let period = run_everywhere(console, size, operation.sql, runs, rng)?;
            let mut requests = take_requests(&recorder);
            for (service, count) in &mut requests {
                let idle_count = idle_requests.get(service).copied().unwrap_or(0.0);
                *count = (*count - idle_count * period.div_duration_f64(IDLE_PERIOD)) / f64::from(runs * size);
            }
            rounds.push(Round { requests, load: Load::take(&mut console.cluster.world, &voters, period) });
        }
        rounds.sort_by(|a, b| a.total().total_cmp(&b.total()));
        operations.push(rounds);
    }
    Ok(Measurement { idle, operations })
}

/// Returns the median of the requests to a service. Its periodic jobs can run in the round that has the median total.
fn median_requests(rounds: &[Round], service: &str) -> f64 {
    let mut counts: Vec<f64> = rounds.iter().map(|round| round.requests.get(service).copied().unwrap_or(0.0)).collect();
    counts.sort_by(f64::total_cmp);
    counts[ROUNDS / 2]
}

/// Checks the bounds, and returns the requests of each operation.
fn check_size(size: u64) -> Result<Vec<f64>, String> {
    let Measurement { idle, operations } = child::run(Run { seed: size, trace: Trace::Off }, simulate)?;
    println!("{size} nodes, idle: {idle:.0?}");
    for (operation, rounds) in OPERATIONS.iter().zip(&operations) {
        for round in rounds {
            let Round { requests, load } = round;
            println!("{size} nodes, {}: {:.1} requests {requests:.1?}, {load:.0?}", operation.sql, round.total());
        }
    }
    assert!(idle.busiest_other <= MAX_IDLE_MESSAGES && idle.other_bytes <= MAX_IDLE_BYTES, "{size} nodes: {idle:?}");
    assert!(idle.busiest_other <= 3.0 * idle.mean, "{size} nodes: {idle:?}");
    let mut totals = vec![];
    for (operation, rounds) in OPERATIONS.iter().zip(&operations) {
        let median = &rounds[ROUNDS / 2];
        let context = format!("{size} nodes, {}: {median:?}", operation.sql);
        for service in rounds.iter().flat_map(|round| round.requests.keys()) {
            let count = median_requests(rounds, service);
            assert!(count <= operation.bound(service) + NOISE, "{count} requests to {service}; {context}");
        }
        // Most rows are on other nodes. This also shows that the counters work.
        assert!(median.total() >= 0.3, "{context}");
        assert!(median.load.busiest_other <= 3.0 * median.load.mean, "{context}");
        totals.push(median.total());
    }
    Ok(totals)
}

#[test]
fn requests_do_not_grow_in_small_clusters() -> Result<(), String> {
    [3, 9].into_iter().try_for_each(|size| check_size(size).map(drop))
}

#[test]
#[ignore = "long tier: simulating this many nodes is slow"]
fn requests_do_not_grow_in_large_clusters() -> Result<(), String> {
    if let Some(size) = std::env::var("ATOLL_SCALE_NODES").ok().and_then(|size| size.parse().ok()) {
        return check_size(size).map(drop);
    }
    let smaller = check_size(27)?;
    let larger = check_size(81)?;
    let is_level = smaller.iter().zip(&larger).all(|(smaller, larger)| *larger <= MAX_GROWTH * smaller);
    assert!(is_level, "{smaller:?} on 27 nodes, {larger:?} on 81");
    Ok(())
}
