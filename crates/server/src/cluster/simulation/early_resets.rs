//! Damages or removes a node that has the only copy of some data, although it has no fragment of its own: changes in
//! its outbox, or the target of a repartition.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use atoll_model::probes::{self, Probe};
use atoll_sim::{Run, Trace};

use super::child;
use super::console::Console;
use super::fixture::fixed_latency;
use super::node::NODES;
use super::world::World;

/// Longer than a move and the reset or removal of a node.
const HOLD: Duration = Duration::from_secs(20);

static HOLDS_NEXT_TASK: AtomicBool = AtomicBool::new(false);

/// Holds one task at a delay point.
struct Hold(&'static str);

impl Probe for Hold {
    fn reach(&self, _: &'static str) {}

    fn delay(&self, point: &'static str) -> Option<Duration> {
        (point == self.0 && HOLDS_NEXT_TASK.swap(false, Relaxed)).then_some(HOLD)
    }

    fn threshold(&self, _: &'static str, _: u64, usual: u64) -> u64 {
        usual
    }
}

/// Leaves a change in the outbox of node 3, runs `lose_node`, and checks that the change log has no gap.
fn lose_after_a_move(seed: u64, lose_node: fn(&mut Console) -> Result<(), String>) -> Result<(), String> {
    probes::install(Box::new(Hold("capture: between stamp and drain")));
    let mut console = Console::start(World::new(seed, fixed_latency(Duration::from_millis(1))), NODES)?;
    let directory = std::path::absolute("repository").map_err(|error| error.to_string())?;
    console.query(1, "CREATE TABLE t (id int PRIMARY KEY) TABLESPACE node3")?;
    console.query(1, &format!("CREATE REPOSITORY r OPTIONS (url '{}', log 'on')", directory.display()))?;
    console.await_number(1, "SELECT count(*) FROM atoll.change_log WHERE archived_until > started_at", 1)?;

    HOLDS_NEXT_TASK.store(true, Relaxed);
    console.query(1, "INSERT INTO t VALUES (1)")?;
    console.cluster.run_until("the archiver is held", HOLD, || !HOLDS_NEXT_TASK.load(Relaxed))?;
    console.query(1, "INSERT INTO t VALUES (2)")?;
    console.query(1, "MOVE FRAGMENT t TO node2")?;
    lose_node(&mut console)?;

    console.query(1, "CREATE TABLE later AS SELECT now() AS time")?;
    console.await_number(1, "SELECT count(*) FROM atoll.change_log, later WHERE archived_until > time", 1)?;
    let gaps = console.query(1, "SELECT last_gap_at FROM atoll.change_log WHERE last_gap_at > started_at")?;
    assert!(gaps.is_empty(), "the change log has a gap: {gaps:?}");
    Ok(())
}

#[test]
fn damaged_node_keeps_its_store_until_its_changes_are_archived() -> Result<(), String> {
    child::run(Run { seed: 1, trace: Trace::Off }, |seed| {
        lose_after_a_move(seed, |console| {
            console.report_damage(3)?;
            console.await_number(1, "SELECT count(*) FROM atoll.damage WHERE state = 'repaired'", 1)
        })
    })
}

#[test]
fn removed_node_stays_until_its_changes_are_archived() -> Result<(), String> {
    child::run(Run { seed: 1, trace: Trace::Off }, |seed| {
        lose_after_a_move(seed, |console| console.query(1, "REMOVE NODE 3").map(drop))
    })
}

fn damage_before_a_switch(seed: u64) -> Result<(), String> {
    probes::install(Box::new(Hold("repartition: before the commit of the switch")));
    let mut console = Console::start(World::new(seed, fixed_latency(Duration::from_millis(1))), NODES)?;
    let layout = "PARTITION BY HASH (id) WITH (fragments = 1, sites = 'node2')";
    console.query(1, &format!("CREATE TABLE t (id int PRIMARY KEY) {layout}"))?;
    console.query(1, "INSERT INTO t SELECT generate_series(1, 100)")?;

    HOLDS_NEXT_TASK.store(true, Relaxed);
    console.submit(1, "ALTER TABLE t SET (fragments = 2, sites = 'node2, node3')".into());
    console.cluster.run_until("the switch is held", HOLD, || !HOLDS_NEXT_TASK.load(Relaxed))?;
    console.report_damage(3)?;
    console.cluster.run_for(2 * HOLD);

    // Either the reset or the switch may give way.
    let _ = console.finish();
    console.await_number(1, "SELECT count(*) FROM t", 100)
}

#[test]
fn damaged_node_keeps_the_rows_that_a_switch_leaves_on_it() -> Result<(), String> {
    child::run(Run { seed: 1, trace: Trace::Off }, damage_before_a_switch)
}
