//! Holds an online change of a column while its node leaves the term and joins it again. The side transactions then
//! build the new index, but the statement's own transaction keeps a catalog in which that build has not begun.
//!
//! Invariant under test: the switch does not bind to that catalog. It would cause an internal error, which fails the
//! simulation even if the client never sees it.

use std::collections::BTreeSet;
use std::time::Duration;

use atoll_model::probes::{self, Probe};
use atoll_sim::{Run, Trace};
use parking_lot::Mutex;

use super::child;
use super::console::Console;
use super::fixture::fixed_latency;
use super::node::NODES;
use super::world::{Link, World};

/// The node of the statement. It is not the coordinator, and does not store the table.
const VICTIM: u16 = 3;

/// It is long enough for the node to leave the term and to join it again.
const HOLD: Duration = Duration::from_secs(15);

const BEFORE_INDEX_BUILD: &str = "shadow columns: after the first pass";
const TERM_LEFT: &str = "terms: a member has lost its lease or its coordinator";
const BEFORE_SWITCH: &str = "schema change: before the switch";

/// The rare branches and the delay points that the nodes have reached.
static REACHED: Mutex<BTreeSet<&'static str>> = Mutex::new(BTreeSet::new());

fn has_reached(mark: &str) -> bool {
    REACHED.lock().contains(mark)
}

struct LateSwitch;

impl Probe for LateSwitch {
    fn reach(&self, branch: &'static str) {
        REACHED.lock().insert(branch);
    }

    fn delay(&self, point: &'static str) -> Option<Duration> {
        REACHED.lock().insert(point);
        match point {
            BEFORE_INDEX_BUILD => Some(HOLD),
            // Without its parts, the statement would fail before the switch.
            "schema change: before abandoned parts are discarded" => Some(4 * HOLD),
            _ => None,
        }
    }

    fn threshold(&self, _: &'static str, _: u64, usual: u64) -> u64 {
        usual
    }
}

fn set_victim_links(console: &mut Console, link: Link) {
    for peer in (1..=NODES).filter(|peer| *peer != VICTIM) {
        console.cluster.set_links(VICTIM, peer, link);
    }
}

fn simulate(seed: u64) -> Result<(), String> {
    probes::install(Box::new(LateSwitch));
    let mut console = Console::start(World::new(seed, fixed_latency(Duration::from_millis(1))), NODES)?;
    console.query(VICTIM, "CREATE TABLE t (id int PRIMARY KEY, v int) TABLESPACE node2")?;
    console.query(VICTIM, "CREATE INDEX ON t (v)")?;
    console.query(VICTIM, "INSERT INTO t SELECT generate_series(1, 20), 1")?;
    console.query(VICTIM, "SET atoll.online_ddl_threshold = 0")?;
    // A transaction's first DDL takes the catalog lock, which would reveal the end of the term. The switch now needs
    // only locks that the node has cached.
    console.query(VICTIM, "BEGIN; CREATE VIEW earlier AS SELECT 1 AS n")?;

    REACHED.lock().clear();
    console.submit(VICTIM, "ALTER TABLE t ALTER COLUMN v TYPE bigint USING v + 1".into());
    console.cluster.run_until("the statement is held", HOLD, || has_reached(BEFORE_INDEX_BUILD))?;
    set_victim_links(&mut console, Link::Held);
    console.cluster.run_until("the node has left the term", HOLD / 2, || has_reached(TERM_LEFT))?;
    set_victim_links(&mut console, Link::Open);

    let result = console.finish();
    assert!(has_reached(BEFORE_SWITCH), "the statement has ended before the switch: {result:?}");
    assert!(result.as_ref().is_err_and(|error| error.ends_with("(57R01)")), "{result:?}");
    console.await_number(VICTIM, "SELECT count(*) FROM t WHERE v = 1", 20)
}

#[test]
fn online_change_does_not_switch_after_its_node_has_left_the_term() -> Result<(), String> {
    child::run(Run { seed: 1, trace: Trace::Off }, simulate)
}
