//! Delays the second phase of a commit at one of a table's two replicas, and changes the same row meanwhile.
//!
//! Invariant under test: all replicas apply the changes of a row in the same order.

use std::time::Duration;

use atoll_model::Value;
use atoll_model::probes::{self, Probe};
use atoll_sim::{Run, Trace};
use parking_lot::Mutex;

use super::child;
use super::console::Console;
use super::fixture::fixed_latency;
use super::node::NODES;
use super::world::World;

const HOLD: Duration = Duration::from_millis(400);

/// The number of participants that commit before one is held.
static UNTIL_HOLD: Mutex<Option<usize>> = Mutex::new(None);

struct LateCommit;

impl Probe for LateCommit {
    fn reach(&self, _: &'static str) {}

    fn delay(&self, point: &'static str) -> Option<Duration> {
        if point != "two-phase commit: between the decision and a participant's commit" {
            return None;
        }
        let mut until_hold = UNTIL_HOLD.lock();
        *until_hold = (*until_hold)?.checked_sub(1);
        until_hold.is_none().then_some(HOLD)
    }

    fn threshold(&self, _: &'static str, _: u64, usual: u64) -> u64 {
        usual
    }
}

/// Runs `second` while the commit of `first` is held, once for each replica. The only row must then have `v = 2`.
fn overlap(console: &mut Console, table: &str, reset: &str, first: &str, second: &str) -> Result<(), String> {
    for replica in 0..2 {
        console.query(1, reset)?;
        console.cluster.run_for(HOLD);
        *UNTIL_HOLD.lock() = Some(replica);
        console.submit(1, first.to_owned());
        console.cluster.run_until("a commit is held", HOLD, || UNTIL_HOLD.lock().is_none())?;
        console.cluster.run_for(HOLD / 4);
        console.query(2, second)?;
        console.cluster.run_for(HOLD);
        let report = console.query(1, &format!("VERIFY TABLE {table}"))?;
        let kinds: Vec<Value> = report.iter().map(|row| row[3].clone()).collect();
        assert_eq!(kinds, [Value::Text("summary".into())], "{first}; {second}: {report:?}");
        assert_eq!(console.query(1, &format!("SELECT v FROM {table}"))?, [[Value::Int4(2)]], "{first}; {second}");
    }
    Ok(())
}

#[test]
fn replicas_apply_the_changes_of_a_row_in_one_order() -> Result<(), String> {
    child::run(Run { seed: 1, trace: Trace::Off }, |seed| {
        probes::install(Box::new(LateCommit));
        let console = &mut Console::start(World::new(seed, fixed_latency(Duration::from_millis(1))), NODES)?;
        let layout = "WITH (sites = 'node2, node3', replication = 'all')";
        console.query(1, &format!("CREATE TABLE t (id int PRIMARY KEY, v int) {layout}"))?;
        console.query(1, "INSERT INTO t VALUES (1, 0)")?;
        let upsert = "INSERT INTO t VALUES (1, 0) ON CONFLICT (id) DO UPDATE SET v = t.v + 1";
        let update = "UPDATE t SET v = v + 1 WHERE id = 1";
        overlap(console, "t", "UPDATE t SET v = 0", upsert, update)?;
        overlap(console, "t", "UPDATE t SET v = 0", update, upsert)?;
        console.query(1, &format!("CREATE TABLE keyless (v int) {layout}"))?;
        let insert = "INSERT INTO keyless VALUES (1)";
        overlap(console, "keyless", "DELETE FROM keyless", insert, "UPDATE keyless SET v = v + 1")
    })
}
