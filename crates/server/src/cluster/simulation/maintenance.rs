//! Runs the statements and background tasks that move and check data, each under one fault.

use std::time::Duration;

use atoll_model::Value;
use atoll_sim::{Run, Trace};

use super::child;
use super::console::Console;
use super::fixture::fixed_latency;
use super::node::NODES;
use super::world::{DiskFaults, World};

const RUN: Run = Run { seed: 1, trace: Trace::Off };

fn start(seed: u64) -> Result<Console, String> {
    Console::start(World::new(seed, fixed_latency(Duration::from_millis(5))), NODES)
}

#[test]
fn verify_reports_a_stopped_member_as_unavailable() -> Result<(), String> {
    child::run(RUN, |seed| {
        let mut console = start(seed)?;
        console.query(1, "CREATE TABLE t (id int PRIMARY KEY)")?;
        let leader = console.leader_of(1, "t")?;
        console.cluster.kill(if leader == 3 { 2 } else { 3 });
        console.cluster.run_for(Duration::from_secs(5));
        let report = console.query(1, "VERIFY TABLE t")?;
        let kinds: Vec<Value> = report.iter().map(|row| row[3].clone()).collect();
        assert_eq!(kinds, ["unavailable", "summary"].map(|kind| Value::Text(kind.into())), "{report:?}");
        Ok(())
    })
}

#[test]
fn backfill_resumes_after_its_target_has_had_a_disk_error() -> Result<(), String> {
    child::run(RUN, |seed| {
        let mut console = start(seed)?;
        console.query(1, "CREATE TABLE t (id int PRIMARY KEY) TABLESPACE node2")?;
        console.query(1, "INSERT INTO t SELECT generate_series(1, 2000)")?;
        console.query(1, "MOVE FRAGMENT t TO node3 WITH (wait = false)")?;
        console.cluster.world.set_disk(3, DiskFaults { errors_per_mille: 1000, ..DiskFaults::default() });
        console.await_number(1, "SELECT count(*) FROM atoll.moves WHERE last_error LIKE 'writes are disabled%'", 1)?;
        console.cluster.kill(3);
        console.cluster.world.set_disk(3, DiskFaults::default());
        console.cluster.start_node(3);
        let serving =
            "SELECT count(*) FROM atoll.replicas WHERE table_name = 't' AND site = 'node3' AND state = 'serving'";
        console.await_number(1, serving, 1)?;
        console.await_number(1, "SELECT count(*) FROM t", 2000)
    })
}
