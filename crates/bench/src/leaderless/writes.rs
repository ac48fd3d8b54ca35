//! Measures the cost of a single client's writes: client latency, and CPU time on the client's node and on the two
//! other nodes.
//!
//! Invariant: the other nodes have caught up before their CPU time is read.

use std::ops::RangeFrom;
use std::time::{Duration, Instant};

use super::garage::{Garage, Program};
use super::setup::{NO_GARAGE, REPLICA_OPTIONS, ROWS};
use super::store::{Store, VALUE_BYTES, Write};
use crate::comparison::{Comparison, StoppingRule};
use crate::error::BenchError;
use crate::local_cluster::start_cluster;
use crate::ratio::Ratio;
use crate::report::{Table, geometric_mean, median};
use crate::servers::process_cpu_seconds;

/// The measurements of all rounds for one store.
struct Measurements {
    /// The unused keys for inserts.
    keys: RangeFrom<i32>,
    /// The median latency of the updates in each round, in milliseconds.
    updates: Vec<f64>,
    /// The total number of inserted rows. The next two fields are the CPU seconds spent on them by the client's node
    /// and by the other nodes.
    inserted: usize,
    own_cpu_seconds: f64,
    other_cpu_seconds: f64,
}

/// Writes with one client for `duration`. Returns the latency of each write in milliseconds.
async fn measure_latencies(
    store: Store<'_>,
    write: Write,
    keys: impl Iterator<Item = i32>,
    duration: Duration,
) -> Result<Vec<f64>, BenchError> {
    let mut writer = store.connect().await?;
    let mut latencies = vec![];
    let started = Instant::now();
    for key in keys.take_while(|_| started.elapsed() < duration) {
        latencies.push(writer.write(write, key).await?.as_secs_f64() * 1e3);
    }
    store.wait_for_catch_up().await?;
    Ok(latencies)
}

impl Measurements {
    fn new() -> Self {
        Measurements { keys: ROWS.., updates: vec![], inserted: 0, own_cpu_seconds: 0.0, other_cpu_seconds: 0.0 }
    }

    /// Runs a round, and returns the median latency of its inserts.
    async fn add_round(&mut self, store: Store<'_>, duration: Duration) -> Result<f64, BenchError> {
        let cpu_times = || {
            let per_node: Vec<f64> = store.processes().into_iter().map(process_cpu_seconds).collect();
            (per_node[0], per_node[1..].iter().sum::<f64>())
        };
        let before = cpu_times();
        let inserts = measure_latencies(store, Write::Insert, &mut self.keys, duration).await?;
        let after = cpu_times();
        self.inserted += inserts.len();
        self.own_cpu_seconds += after.0 - before.0;
        self.other_cpu_seconds += after.1 - before.1;
        let keys = std::iter::repeat_with(|| rand::random_range(0..ROWS));
        self.updates.push(median(&measure_latencies(store, Write::Update, keys, duration).await?));
        Ok(median(&inserts))
    }
}

/// Runs the leaderless write benchmark.
pub async fn run(
    program: Option<&Program>,
    rule: StoppingRule,
    duration: Duration,
    memory: u64,
) -> Result<Table, BenchError> {
    let nodes = start_cluster(memory).await?;
    let leaderless = |extra_options: &str| format!("replication = 'leaderless', {extra_options}");
    let mut stores = vec![];
    for (name, table, options) in [
        ("plain table", "plain", "sites = 'main'".to_owned()),
        ("leaderless, one replica", "single", leaderless("sites = 'main'")),
        ("leaderless, write_quorum = 1", "w1", leaderless(REPLICA_OPTIONS)),
        ("leaderless, write_quorum = 2", "w2", leaderless(&format!("{REPLICA_OPTIONS}, write_quorum = 2"))),
        ("replication = 'all'", "copied", format!("{REPLICA_OPTIONS}, replication = 'all'")),
    ] {
        stores.push((name, Store::table(&nodes, table, &options).await?, Measurements::new()));
    }
    let mut garages = vec![];
    if let Some(program) = program {
        garages.push(("Garage's K2V, write quorum 1", Garage::start(program, 1).await?));
        garages.push(("Garage's K2V, write quorum 2", Garage::start(program, 2).await?));
    }
    for (name, garage) in &garages {
        stores.push((name, Store::garage(garage).await?, Measurements::new()));
    }
    let mut inserts = Comparison::new("leaderless, writes", rule, stores.len(), &[0]);
    while let Some(order) = inserts.next_round() {
        for system in order {
            let (_, store, measurements) = &mut stores[system];
            inserts.record(system, measurements.add_round(*store, duration).await?);
        }
    }

    let mut table = Table::new(
        "Single-client writes",
        &[
            "store",
            "INSERT, ms",
            "vs. plain",
            "UPDATE, ms",
            "vs. plain",
            "client's node, µs per INSERT",
            "other nodes, µs per INSERT",
            "INSERT, 95 % interval",
            "UPDATE, 95 % interval",
        ],
    );
    let (_, _, plain) = &stores[0];
    for (system, (name, _, measurements)) in stores.iter().enumerate() {
        let updates = Ratio::of(&measurements.updates, &plain.updates);
        let micros_per_insert = |seconds: f64| format!("{:.0}", seconds * 1e6 / measurements.inserted as f64);
        table.row([
            (*name).to_owned(),
            format!("{:.3}", inserts.mean(system)),
            inserts.ratio(system, 0).cell(),
            format!("{:.3}", geometric_mean(&measurements.updates)),
            updates.cell(),
            micros_per_insert(measurements.own_cpu_seconds),
            micros_per_insert(measurements.other_cpu_seconds),
            inserts.interval_cell(system, 0),
            if system == 0 { "-".to_owned() } else { updates.interval_cell() },
        ]);
    }
    table.note(format!(
        "Geometric means of alternating rounds of {duration:.1?}. Each write stores {VALUE_BYTES} bytes under one key \
with a prepared statement. Tables have three replicas unless noted, and the plain table is on the \
client's node in the same cluster. The nodes' columns are CPU time, including idle work. All nodes \
share this machine's CPUs and disk."
    ));
    table.note(match program {
        Some(_) => {
            "Garage flushes each commit (LMDB, metadata_fsync) and verifies a signature on each request. \
The read that precedes its update is not counted."
        }
        None => NO_GARAGE,
    });
    Ok(table)
}
