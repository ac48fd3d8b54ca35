//! Kills a leader that has applied a parallel commit, but has not logged its outcome. It returns as a follower that is
//! ahead of the log until the next leader has recovered the commit.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use atoll_model::probes::{self, Probe};
use atoll_sim::{Run, Trace};

use super::child;
use super::console::Console;
use super::fixture::fixed_latency;
use super::node::NODES;
use super::world::World;

/// It must not be the coordinator, whose failure would end all transactions.
const LEADER: u16 = 3;
const WRITER: u16 = 1;
const VERIFIER: u16 = 2;

/// Enough for a leader to apply an outcome, which it logs only after 10 ms.
const APPLY_TIME: Duration = Duration::from_millis(6);
/// The time for which `VERIFY` and the recovery are held. The leader fails and returns in it.
const HOLD: Duration = Duration::from_secs(6);

static IS_VERIFYING: AtomicBool = AtomicBool::new(false);
static IS_RECOVERING: AtomicBool = AtomicBool::new(false);

struct SlowRecovery;

impl Probe for SlowRecovery {
    fn reach(&self, _: &'static str) {}

    fn delay(&self, point: &'static str) -> Option<Duration> {
        let is_reached = match point {
            "verify: before a fragment is checked" => &IS_VERIFYING,
            "groups: before a recovered verdict is logged" => &IS_RECOVERING,
            _ => return None,
        };
        is_reached.store(true, Relaxed);
        Some(HOLD)
    }

    fn threshold(&self, _: &'static str, _: u64, usual: u64) -> u64 {
        usual
    }
}

fn verify_during_recovery(seed: u64) -> Result<(), String> {
    probes::install(Box::new(SlowRecovery));
    let mut console = Console::start(World::new(seed, fixed_latency(Duration::from_millis(1))), NODES)?;
    console.query(1, "CREATE SITE first ENGINE quorum OPTIONS (members 'node3, node2, main')")?;
    console.query(1, "CREATE SITE second ENGINE quorum OPTIONS (members 'node3, node2, main')")?;
    console.await_number(1, "SELECT count(*) FROM atoll.group_members WHERE role IN ('leader', 'follower')", 15)?;
    console.query(1, "CREATE TABLE a (id int PRIMARY KEY) TABLESPACE first")?;
    console.query(1, "CREATE TABLE b (id int PRIMARY KEY) TABLESPACE second")?;
    assert_eq!(console.leader_of(1, "a")?, LEADER);

    // With a snapshot from after the commit, `VERIFY` would wait for the recovery like any reader.
    console.submit(VERIFIER, "VERIFY TABLE a".into());
    console.cluster.run_until("VERIFY has its snapshot", HOLD, || IS_VERIFYING.load(Relaxed))?;
    console.submit(WRITER, "INSERT INTO a VALUES (1); INSERT INTO b VALUES (1)".into());
    console.await_statements(WRITER)?;
    console.cluster.run_for(APPLY_TIME);
    console.cluster.kill(LEADER);
    console.cluster.run_until("the recovery has begun", HOLD, || IS_RECOVERING.load(Relaxed))?;
    console.cluster.start_node(LEADER);

    let findings = console.finish()?.concat();
    assert_eq!(findings.len(), 1, "only the summary is expected: {findings:?}");
    assert_eq!(console.query(VERIFIER, "SELECT id FROM a UNION ALL SELECT id FROM b")?.len(), 2);
    Ok(())
}

#[test]
fn members_are_compared_only_after_an_inherited_commit_is_logged() -> Result<(), String> {
    child::run(Run { seed: 1, trace: Trace::Off }, verify_during_recovery)
}
