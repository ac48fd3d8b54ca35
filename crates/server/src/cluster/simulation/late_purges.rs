//! Holds the purge of a moved fragment until another coordinator has repeated it, and the fragment has moved back.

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

const HOLD: Duration = Duration::from_secs(20);

static HOLDS_NEXT_PURGE: AtomicBool = AtomicBool::new(false);
static REACHED: Mutex<BTreeSet<&'static str>> = Mutex::new(BTreeSet::new());

struct LatePurge;

impl Probe for LatePurge {
    fn reach(&self, branch: &'static str) {
        REACHED.lock().insert(branch);
    }

    fn delay(&self, point: &'static str) -> Option<Duration> {
        (point == "remote site: before a purge" && HOLDS_NEXT_PURGE.swap(false, Ordering::Relaxed)).then_some(HOLD)
    }

    fn threshold(&self, _: &'static str, _: u64, usual: u64) -> u64 {
        usual
    }
}

/// Node 2 serves `site`. `rejection` is the branch that the late purge must take there.
fn move_away_and_back(seed: u64, site: &str, rejection: &str) -> Result<(), String> {
    let members = "SELECT count(*) FROM atoll.group_members WHERE role IN ('leader', 'follower')";
    probes::install(Box::new(LatePurge));
    let mut console = Console::start(World::new(seed, fixed_latency(Duration::from_millis(1))), NODES)?;
    console.await_number(2, "SELECT node FROM atoll.nodes WHERE is_coordinator", 1)?;
    console.query(2, "ALTER CLUSTER SET snapshot_retention = '1s'")?;
    console.query(2, "CREATE SITE spare ENGINE embedded OPTIONS (node '2')")?;
    // A default group would not do, because a fragment gets a new ID when it moves there.
    console.query(2, "CREATE SITE trio ENGINE quorum OPTIONS (members 'node2, node3, main')")?;
    console.await_number(2, members, 12)?;
    console.query(2, &format!("CREATE TABLE t (id int PRIMARY KEY) TABLESPACE {site}"))?;
    console.query(2, "INSERT INTO t SELECT generate_series(1, 20)")?;

    HOLDS_NEXT_PURGE.store(true, Ordering::Relaxed);
    console.query(2, "MOVE FRAGMENT t TO spare")?;
    console.cluster.run_until("the purge has arrived", HOLD, || !HOLDS_NEXT_PURGE.load(Ordering::Relaxed))?;
    console.cluster.kill(1);
    console.cluster.start_node(1);
    console.await_number(1, members, 12)?;
    console.query(2, &format!("MOVE FRAGMENT t TO {site}"))?;

    console.cluster.run_until("the late purge is rejected", HOLD, || REACHED.lock().contains(rejection))?;
    console.await_number(2, "SELECT count(*) FROM t", 20)
}

#[test]
fn late_purge_spares_a_fragment_that_has_moved_back() -> Result<(), String> {
    child::run(Run { seed: 1, trace: Trace::Off }, |seed| {
        move_away_and_back(seed, "node2", "purge: a site rejects a late request")
    })
}

#[test]
fn late_purge_spares_a_fragment_that_has_moved_back_to_a_group() -> Result<(), String> {
    child::run(Run { seed: 1, trace: Trace::Off }, |seed| {
        move_away_and_back(seed, "trio", "purge: a group rejects a late request")
    })
}
