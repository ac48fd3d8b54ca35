//! Holds or interrupts a large transaction in two replica groups, between its last statement and its commit.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use atoll_model::probes::{self, Probe};
use atoll_sim::{Run, Trace};

use super::child;
use super::client::number;
use super::console::Console;
use super::fixture::fixed_latency;
use super::node::NODES;
use super::world::World;

const RUN: Run = Run { seed: 1, trace: Trace::Off };

const WRITER: u16 = 1;
const READER: u16 = 2;
/// The leader of the group in which the transaction is large. It is not the coordinator.
const LEADER: u16 = 3;

/// It is longer than the timeouts of a commit, of a read and of the change log.
const HOLD: Duration = Duration::from_secs(45);

const LARGE_TRANSACTION: &str = "UPDATE small SET n = 1 WHERE id = 1; UPDATE large SET n = 1";
const TOTAL: &str = "SELECT (SELECT sum(n) FROM small WHERE id = 1) + (SELECT sum(n) FROM large)";
const ROWS: i64 = 500;

static IS_ARMED: AtomicBool = AtomicBool::new(false);
static IS_HELD: AtomicBool = AtomicBool::new(false);
static IMPORTED_PARTS: AtomicU32 = AtomicU32::new(0);
static USED_BUILDS: AtomicU32 = AtomicU32::new(0);

/// Makes a few hundred rows a huge transaction, and holds the tasks that reach a point.
struct HoldAt(&'static str);

impl Probe for HoldAt {
    fn reach(&self, branch: &'static str) {
        match branch {
            "groups: an inherited prepare has parts" => _ = IMPORTED_PARTS.fetch_add(1, Relaxed),
            "member: the applier uses a build" => _ = USED_BUILDS.fetch_add(1, Relaxed),
            _ => {}
        }
    }

    fn delay(&self, point: &'static str) -> Option<Duration> {
        let is_held = point == self.0 && IS_ARMED.load(Relaxed);
        IS_HELD.fetch_or(is_held, Relaxed);
        is_held.then_some(HOLD)
    }

    fn threshold(&self, name: &'static str, least: u64, usual: u64) -> u64 {
        match name {
            "groups: locks of a large branch" => 100,
            "member: bytes of a first piece" | "member: bytes of a piece" => 4096,
            "groups: parts of a huge transaction" => least,
            _ => usual,
        }
    }
}

fn start(seed: u64, point: &'static str) -> Result<Console, String> {
    probes::install(Box::new(HoldAt(point)));
    let mut console = Console::start(World::new(seed, fixed_latency(Duration::from_millis(1))), NODES)?;
    console.query(1, "CREATE SITE first ENGINE quorum OPTIONS (members 'node3, node2, main')")?;
    console.query(1, "CREATE SITE second ENGINE quorum OPTIONS (members 'node2, node3, main')")?;
    console.await_number(1, "SELECT count(*) FROM atoll.group_members WHERE role IN ('leader', 'follower')", 15)?;
    console.query(1, "CREATE TABLE large (id int PRIMARY KEY, n int) TABLESPACE first")?;
    console.query(1, "CREATE TABLE small (id int PRIMARY KEY, n int) TABLESPACE second")?;
    console.query(1, &format!("INSERT INTO large SELECT generate_series(1, {ROWS}), 0"))?;
    console.query(1, "INSERT INTO small VALUES (1, 0), (2, 0)")?;
    assert_eq!(console.leader_of(1, "large")?, LEADER);
    Ok(console)
}

fn hold_large_transaction(console: &mut Console) -> Result<(), String> {
    console.cluster.run_for(Duration::from_secs(1));
    USED_BUILDS.store(0, Relaxed);
    IS_ARMED.store(true, Relaxed);
    console.submit(WRITER, LARGE_TRANSACTION.into());
    console.cluster.run_until("the transaction is held", HOLD, || IS_HELD.load(Relaxed))?;
    IS_ARMED.store(false, Relaxed);
    Ok(())
}

#[test]
fn slow_build_delays_neither_readers_nor_slots_and_has_no_timeout() -> Result<(), String> {
    child::run(RUN, |seed| {
        let mut console = start(seed, "groups: after an early export")?;
        console.query(1, "SELECT 1 FROM pg_create_logical_replication_slot('s', 'test_decoding')")?;
        hold_large_transaction(&mut console)?;

        let changes = "SELECT count(*) FROM pg_logical_slot_get_changes('s', NULL, NULL) WHERE data LIKE 'table %'";
        let started_at = console.cluster.elapsed();
        for sql in [TOTAL, "UPDATE small SET n = 7 WHERE id = 2", changes] {
            console.submit(READER, sql.into());
        }
        console.await_statements(READER)?;
        let waited = console.cluster.elapsed() - started_at;
        assert!(waited < Duration::from_secs(2), "{waited:?}");
        let results: Vec<Option<i64>> = console.finish()?.concat().iter().map(number).collect();
        assert_eq!(results, [Some(0), Some(1)]);

        assert_eq!(number(&console.query(READER, changes)?[0]), Some(ROWS + 1));
        console.await_number(READER, TOTAL, ROWS + 1)?;
        assert_eq!(USED_BUILDS.load(Relaxed), 2);
        Ok(())
    })
}

#[test]
fn failover_does_not_import_a_large_prepare_again() -> Result<(), String> {
    child::run(RUN, |seed| {
        let mut console = start(seed, "parallel commit: before one verdict")?;
        hold_large_transaction(&mut console)?;
        console.cluster.kill(LEADER);

        console.await_number(READER, TOTAL, ROWS + 1)?;
        console.query(READER, "UPDATE large SET n = 2")?;
        assert_eq!(IMPORTED_PARTS.load(Relaxed), 0);
        console.cluster.start_node(LEADER);
        console.await_number(1, "SELECT count(*) FROM atoll.group_members WHERE role IN ('leader', 'follower')", 15)?;
        let findings = console.query(READER, "VERIFY TABLE large")?;
        assert_eq!(findings.len(), 1, "only the summary is expected: {findings:?}");
        Ok(())
    })
}
