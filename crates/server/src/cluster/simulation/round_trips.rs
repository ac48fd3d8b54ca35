//! Pins the round trips between nodes that common operations cost. Messages are slow and everything else is fast, so
//! the virtual time of an operation counts them, including those of replication.
//!
//! For comparison, PostgreSQL with a synchronous standby needs no round trip for a read and one for a commit. A client
//! that is not beside the primary pays one more for each statement.

use std::time::Duration;

use atoll_sim::{Rng, Run, Trace};

use super::child;
use super::console::Console;
use super::fixture::fixed_latency;
use super::world::{Link, World};

/// Where the client and the tables are.
const SITUATIONS: [&str; 3] = ["at the leader", "at another node", "sharded"];

/// The statements of each operation, and its round trips in each of the [`SITUATIONS`]. `:old` is an existing key, and
/// `:new` an unused one.
const OPERATIONS: [(&[&str], [u32; 3]); 15] = [
    (&["SELECT * FROM a WHERE id = :old"], [0, 1, 1]),
    (&["SELECT * FROM a WHERE email = ':old'"], [0, 1, 2]),
    (&["SELECT count(*) FROM a JOIN b ON b.a = a.id WHERE a.org = :old % 50"], [0, 1, 3]),
    (&[UPDATE], [1, 2, 3]),
    // The sequence's value decides the fragment, so it has its own round trip. The floor has none.
    (&["INSERT INTO b (a) VALUES (:old) RETURNING id"], [1, 2, 4]),
    (&["INSERT INTO a VALUES (:new, ':new', 99, 0)"], [1, 2, 4]),
    (&[UPSERT], [1, 2, 5]),
    (&["BEGIN", UPDATE, UPDATE, "INSERT INTO b (a) VALUES (:old)", "COMMIT"], [1, 5, 7]),
    (&["BEGIN ISOLATION LEVEL REPEATABLE READ", READ, READ, READ, "COMMIT"], [1, 4, 4]),
    (&["SELECT ten_updates()"], [1, 2, 13]),
    (&["INSERT INTO with_trigger VALUES (:new)"], [1, 2, 5]),
    (&["SELECT pg_advisory_xact_lock(:old)"], [2, 2, 2]),
    (&["CREATE TABLE t:new (id int PRIMARY KEY)"], [4, 9, 9]),
    // The bound is below the number of existing partitions, which take no part.
    (&[NEW_PARTITION], [12, 24, 24]),
    // The groups are checked concurrently, so the bound holds for any number of nodes.
    (&["VERIFY TABLE b"], [5, 11, 30]),
];

const READ: &str = "SELECT v FROM a WHERE id = :old";
const UPDATE: &str = "UPDATE a SET v = v + 1 WHERE id = :old";
const NEW_PARTITION: &str = "CREATE TABLE p:new PARTITION OF parted FOR VALUES IN (:new)";
const UPSERT: &str =
    "INSERT INTO a SELECT i, i, i % 50, 0 FROM generate_series(1, 20) i ON CONFLICT (id) DO UPDATE SET v = a.v + 1";

const SCHEMA: &str = "
    CREATE TABLE a (id bigint PRIMARY KEY, email text UNIQUE, org int, v int) :layout;
    CREATE INDEX ON a (org);
    CREATE TABLE b (id bigserial PRIMARY KEY, a bigint REFERENCES a) :layout;
    CREATE INDEX ON b (a);
    CREATE TABLE with_trigger (id bigint PRIMARY KEY) :layout;
    CREATE TABLE parted (id bigint) PARTITION BY LIST (id);
    CREATE FUNCTION ten_updates() RETURNS void LANGUAGE plpgsql
      AS 'BEGIN FOR i IN 1..10 LOOP UPDATE a SET v = v + 1 WHERE id = i * 7; END LOOP; END';
    CREATE FUNCTION add_child() RETURNS trigger LANGUAGE plpgsql
      AS 'BEGIN INSERT INTO b (a) VALUES (1); RETURN NEW; END';
    CREATE TRIGGER add_child AFTER INSERT ON with_trigger FOR EACH ROW EXECUTE FUNCTION add_child()";

const ROWS: u64 = 1000;
const PARTITIONS: u64 = 36;

/// The time that a message takes during the measurements.
const LATENCY: Duration = Duration::from_millis(40);

/// The time that a message takes during the set-up.
const SET_UP_LATENCY: Duration = Duration::from_millis(4);

/// The updates before each situation, which give the timestamp lease the time to move.
const WARM_UP_RUNS: usize = 30;

/// The runs of an operation, of which the median counts. One more precedes them.
const RUNS: usize = 5;

fn create_tables(console: &mut Console, schema: &str, layout: &str) -> Result<(), String> {
    console.query(1, &format!("CREATE SCHEMA {schema}; SET search_path = {schema}"))?;
    console.query(1, &SCHEMA.replace(":layout", layout))?;
    for value in 0..PARTITIONS {
        console.query(1, &NEW_PARTITION.replace(":new", &value.to_string()))?;
    }
    console.query(1, &format!("INSERT INTO a SELECT i, i, i % 50, 0 FROM generate_series(1, {ROWS}) i"))?;
    console.query(1, &format!("INSERT INTO b (a) SELECT generate_series(1, {ROWS})"))?;
    console.query(1, "ANALYZE a, b, with_trigger").map(drop)
}

/// Runs an operation once, and returns its round trips.
fn run(console: &mut Console, node: u16, statements: &[&str], rng: &mut Rng) -> Result<f64, String> {
    let started_at = console.cluster.elapsed();
    for sql in statements {
        let old = rng.between(1, ROWS).to_string();
        let new = rng.between(1 << 32, 1 << 60).to_string();
        console.submit(node, sql.replace(":old", &old).replace(":new", &new));
    }
    console.finish()?;
    Ok((console.cluster.elapsed() - started_at).div_duration_f64(2 * LATENCY))
}

/// Returns the round trips of each operation at a node.
fn measure(console: &mut Console, node: u16, schema: &str) -> Result<Vec<f64>, String> {
    let rng = &mut Rng::new(node.into());
    console.query(node, &format!("SET search_path = {schema}"))?;
    for _ in 0..WARM_UP_RUNS {
        run(console, node, &[UPDATE], rng)?;
    }
    let mut medians = vec![];
    for (statements, _) in OPERATIONS {
        run(console, node, statements, rng)?;
        let mut counts = (0..RUNS).map(|_| run(console, node, statements, rng)).collect::<Result<Vec<_>, _>>()?;
        counts.sort_by(f64::total_cmp);
        medians.push(counts[RUNS / 2]);
    }
    Ok(medians)
}

/// Returns the round trips of each operation, for each of the [`SITUATIONS`].
fn simulate(size: u64) -> Result<Vec<Vec<f64>>, String> {
    let size = u16::try_from(size).map_err(|error| error.to_string())?;
    let console = &mut Console::start(World::new(1, fixed_latency(SET_UP_LATENCY)), size)?;
    console.query(1, "ALTER CLUSTER SET leaders_follow_clients = off")?;
    create_tables(console, "together", "")?;
    let leader = console.leader_of(1, "together.a")?;
    let other = if leader == size { 1 } else { size };
    create_tables(console, "sharded", &format!("WITH (fragments = {})", 4 * size))?;
    for node in 1..=size {
        for peer in 1..node {
            console.cluster.set_links(node, peer, Link::Slow(LATENCY - SET_UP_LATENCY));
        }
    }
    let situations = [(leader, "together"), (other, "together"), (other, "sharded")];
    situations.into_iter().map(|(node, schema)| measure(console, node, schema)).collect()
}

fn check_size(size: u64) -> Result<(), String> {
    let measured = child::run(Run { seed: size, trace: Trace::Off }, simulate)?;
    let mut failures = vec![];
    for (operation, (statements, budgets)) in OPERATIONS.into_iter().enumerate() {
        let sql = statements.join("; ");
        for (situation, budget) in budgets.into_iter().enumerate() {
            let count = measured[situation][operation];
            let report = format!("{count:.1} of {budget} round trips, {}: {sql}", SITUATIONS[situation]);
            println!("{report}");
            // Timers add a little. A commit that waits for no other node would not be durable.
            let least = if sql.starts_with("UPDATE") || sql.starts_with("INSERT") { 0.9 } else { 0.0 };
            if !(least..=f64::from(budget) * 1.1 + 0.5).contains(&count) {
                failures.push(report);
            }
        }
    }
    assert!(failures.is_empty(), "{size} nodes: {failures:#?}");
    Ok(())
}

#[test]
fn operations_keep_their_round_trips_on_three_nodes() -> Result<(), String> {
    check_size(3)
}

#[test]
#[ignore = "long tier: simulating this many nodes is slow"]
fn operations_keep_their_round_trips_on_nine_nodes() -> Result<(), String> {
    check_size(9)
}
