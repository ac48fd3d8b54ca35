//! Moves that do not complete, because of a cancellation, a failed build of an index, or a dropped table.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_model::probes::{self, Probe};
use atoll_sim::{Run, Trace};
use parking_lot::Mutex;

use super::child;
use super::console::Console;
use super::fixture::fixed_latency;
use super::node::NODES;
use super::world::World;

const HOLD: Duration = Duration::from_secs(2);

static IS_CANCELLING: AtomicBool = AtomicBool::new(false);
static REACHED: Mutex<BTreeSet<&'static str>> = Mutex::new(BTreeSet::new());

/// Lets the promotion begin while the cancellation has its locks, but has not published its catalog.
struct Race;

impl Probe for Race {
    fn reach(&self, branch: &'static str) {
        REACHED.lock().insert(branch);
    }

    fn delay(&self, point: &'static str) -> Option<Duration> {
        match point {
            "backfill: before the promotion" => Some(HOLD),
            "commit: before publishing the catalog" if IS_CANCELLING.swap(false, Ordering::Relaxed) => Some(2 * HOLD),
            _ => None,
        }
    }

    fn threshold(&self, _: &'static str, _: u64, usual: u64) -> u64 {
        usual
    }
}

/// Keeps a layout change running.
struct SlowVerification;

impl Probe for SlowVerification {
    fn reach(&self, _: &'static str) {}

    fn delay(&self, point: &'static str) -> Option<Duration> {
        (point == "repartition: before the verification").then_some(HOLD)
    }

    fn threshold(&self, _: &'static str, _: u64, usual: u64) -> u64 {
        usual
    }
}

#[test]
fn promotion_that_a_cancellation_overtakes_is_no_failure() -> Result<(), String> {
    child::run(Run { seed: 1, trace: Trace::Off }, |seed| {
        probes::install(Box::new(Race));
        let mut console = Console::start(World::new(seed, fixed_latency(Duration::from_millis(1))), NODES)?;
        console.query(1, "CREATE TABLE t (id int PRIMARY KEY) TABLESPACE node2")?;
        console.query(1, "MOVE FRAGMENT t TO node3 WITH (wait = false)")?;
        console.await_number(1, "SELECT count(*) FROM atoll.moves WHERE state = 'switching'", 1)?;
        IS_CANCELLING.store(true, Ordering::Relaxed);
        console.query(1, "CANCEL MOVE OF FRAGMENT t")?;
        console.await_number(1, "SELECT count(*) FROM atoll.moves WHERE state = 'cancelled'", 1)?;
        let reached = REACHED.lock().clone();
        assert!(reached.contains("backfill: its attempt has ended during the promotion"), "{reached:?}");
        console.await_number(1, "SELECT count(*) FROM atoll.moves WHERE last_error IS NOT NULL", 0)
    })
}

#[test]
fn node_is_removed_once_an_invalid_unique_index_is_dropped() -> Result<(), String> {
    child::run(Run { seed: 1, trace: Trace::Off }, |seed| {
        let mut console = Console::start(World::new(seed, fixed_latency(Duration::from_millis(1))), NODES)?;
        console.query(1, "CREATE TABLE t (id int PRIMARY KEY, u int) TABLESPACE node3")?;
        console.query(1, "INSERT INTO t VALUES (1, 0), (2, 0)")?;
        let duplicate = console.query(1, "CREATE UNIQUE INDEX CONCURRENTLY t_u ON t (u)").expect_err("a duplicate");
        assert!(duplicate.ends_with("(23505)"), "{duplicate}");

        let refusal = console.query(1, "REMOVE NODE 3").expect_err("the index prevents moves");
        assert!(refusal.contains("table \"t\" while a unique index") && refusal.ends_with("(55000)"), "{refusal}");
        console.query(1, "DROP INDEX t_u")?;
        console.query(1, "REMOVE NODE 3")?;
        console.await_number(1, "SELECT count(*) FROM t", 2)
    })
}

#[test]
fn drain_continues_after_the_table_that_it_was_to_move_is_dropped() -> Result<(), String> {
    child::run(Run { seed: 1, trace: Trace::Off }, |seed| {
        let mut console = Console::start(World::new(seed, fixed_latency(Duration::from_millis(1))), NODES)?;
        console.query(1, "CREATE TABLE t (id int PRIMARY KEY) TABLESPACE node3")?;
        console.query(2, "BEGIN; DROP TABLE t")?;
        console.submit(1, "DRAIN NODE 3".into());
        console.cluster.run_for(Duration::from_secs(1));
        console.query(2, "COMMIT").map(drop)
    })
}

#[test]
fn drain_moves_the_replica_that_a_running_layout_change_gives_the_node() -> Result<(), String> {
    child::run(Run { seed: 1, trace: Trace::Off }, |seed| {
        probes::install(Box::new(SlowVerification));
        let mut console = Console::start(World::new(seed, fixed_latency(Duration::from_millis(1))), NODES)?;
        console.query(1, "CREATE TABLE t (id int PRIMARY KEY) TABLESPACE node2")?;
        console.query(1, "ALTER TABLE t SET (fragments = 2, sites = 'node2, node3', wait = false)")?;
        console.query(1, "DRAIN NODE 3")?;
        console.await_number(1, "SELECT count(*) FROM atoll.layout_changes WHERE state = 'done'", 1)?;
        console.await_number(1, "SELECT count(*) FROM atoll.replicas WHERE table_name = 't' AND site = 'node3'", 0)
    })
}
