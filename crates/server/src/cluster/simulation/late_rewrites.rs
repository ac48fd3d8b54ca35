//! Restarts a cluster between the decision of a table's rewrite and its commit at the table's site. The catalog then
//! has the new fragment, whose rows are still prepared, and the rewrite's table lock is gone.
//!
//! Invariant under test: writers wait for those rows.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_model::probes::{self, Probe};
use atoll_sim::{Run, Trace};

use super::child;
use super::client::number;
use super::console::Console;
use super::fixture::fixed_latency;
use super::node::NODES;
use super::world::World;

const HOLD: Duration = Duration::from_secs(12);
const RESTART_TIME: Duration = Duration::from_secs(6);

static HOLDS_NEXT_COMMIT: AtomicBool = AtomicBool::new(false);
static HOLDS_RECOVERY: AtomicBool = AtomicBool::new(false);

struct LateRewrite;

impl Probe for LateRewrite {
    fn reach(&self, _: &'static str) {}

    fn delay(&self, point: &'static str) -> Option<Duration> {
        let is_held = match point {
            "two-phase commit: between the decision and a participant's commit" => {
                HOLDS_NEXT_COMMIT.swap(false, Ordering::Relaxed)
            }
            "recovery: before resolving a branch" => HOLDS_RECOVERY.load(Ordering::Relaxed),
            _ => false,
        };
        is_held.then_some(HOLD)
    }

    fn threshold(&self, _: &'static str, _: u64, usual: u64) -> u64 {
        usual
    }
}

fn simulate(seed: u64, placement: &str) -> Result<(), String> {
    probes::install(Box::new(LateRewrite));
    let mut console = Console::start(World::new(seed, fixed_latency(Duration::from_millis(1))), NODES)?;
    console.query(3, &format!("CREATE TABLE t (id int PRIMARY KEY, v int) {placement}"))?;
    console.query(3, "INSERT INTO t VALUES (1, 0), (2, 0)")?;

    HOLDS_NEXT_COMMIT.store(true, Ordering::Relaxed);
    console.submit(3, "ALTER TABLE t ALTER id TYPE int USING id + 0".into());
    console.cluster.run_until("the commit is held", HOLD, || !HOLDS_NEXT_COMMIT.load(Ordering::Relaxed))?;
    console.cluster.run_for(Duration::from_secs(1));
    HOLDS_RECOVERY.store(true, Ordering::Relaxed);
    (1..=NODES).for_each(|node| console.cluster.kill(node));
    console.cluster.start_node(1);
    console.cluster.start_node(2);
    console.cluster.run_for(RESTART_TIME);

    for node in [1, 2] {
        console.submit(node, "SET lock_timeout = '30s'".into());
    }
    console.submit(1, "BEGIN ISOLATION LEVEL REPEATABLE READ; UPDATE t SET v = 1 WHERE id = 1; COMMIT".into());
    console.submit(2, "INSERT INTO t VALUES (2, 0) ON CONFLICT (id) DO UPDATE SET v = t.v + 10".into());
    console.await_statements(1)?;
    console.await_statements(2)?;

    // The restarted client repeats the rewrite, which changes no value.
    HOLDS_RECOVERY.store(false, Ordering::Relaxed);
    console.cluster.start_node(3);
    console.finish()?;
    let rows = console.query(1, "SELECT v::bigint FROM t ORDER BY id")?;
    assert_eq!(rows.iter().map(number).collect::<Vec<_>>(), [Some(1), Some(10)]);
    Ok(())
}

#[test]
fn writers_in_a_group_wait_for_a_rewrite_that_is_decided_before_a_restart() -> Result<(), String> {
    child::run(Run { seed: 1, trace: Trace::Off }, |seed| simulate(seed, ""))
}

#[test]
fn writers_at_a_plain_site_wait_for_a_rewrite_that_is_decided_before_a_restart() -> Result<(), String> {
    child::run(Run { seed: 1, trace: Trace::Off }, |seed| simulate(seed, "TABLESPACE node2"))
}
