//! Kills a leader that has applied a parallel commit, but has not logged its outcome. It returns as a follower that is
//! ahead of the log until the next leader has recovered the commit.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_model::probes::{self, Probe};
use atoll_sim::{Run, Trace};

use super::child;
use super::console::Console;
use super::fixture::{RECOVERY_TIMEOUT, fixed_latency};
use super::node::NODES;
use super::world::World;

/// Enough for a leader to apply an outcome, which it logs only after 10 ms.
const APPLY_TIME: Duration = Duration::from_millis(6);
const HOLD: Duration = Duration::from_secs(6);
const REJOIN_TIME: Duration = Duration::from_secs(3);

static IS_RECOVERING: AtomicBool = AtomicBool::new(false);

struct SlowRecovery;

impl Probe for SlowRecovery {
    fn reach(&self, _: &'static str) {}

    fn delay(&self, point: &'static str) -> Option<Duration> {
        let is_recovery = point == "groups: before a recovered verdict is logged";
        IS_RECOVERING.fetch_or(is_recovery, Ordering::Relaxed);
        is_recovery.then_some(HOLD)
    }

    fn threshold(&self, _: &'static str, _: u64, usual: u64) -> u64 {
        usual
    }
}

fn verify_during_recovery(seed: u64) -> Result<(), String> {
    probes::install(Box::new(SlowRecovery));
    let mut console = Console::start(World::new(seed, fixed_latency(Duration::from_millis(1))), NODES)?;
    console.query(1, "CREATE SITE first ENGINE quorum OPTIONS (members 'main, node2, node3')")?;
    console.query(1, "CREATE SITE second ENGINE quorum OPTIONS (members 'main, node2, node3')")?;
    console.await_number(1, "SELECT count(*) FROM atoll.group_members WHERE role IN ('leader', 'follower')", 15)?;
    console.query(1, "CREATE TABLE a (id int PRIMARY KEY) TABLESPACE first")?;
    console.query(1, "CREATE TABLE b (id int PRIMARY KEY) TABLESPACE second")?;
    let leader = console.leader_of(1, "a")?;
    let client = if leader == 2 { 3 } else { 2 };

    console.query(client, "INSERT INTO a VALUES (1); INSERT INTO b VALUES (1)")?;
    console.cluster.run_for(APPLY_TIME);
    console.cluster.kill(leader);
    console.cluster.run_until("the commit is recovered", RECOVERY_TIMEOUT, || IS_RECOVERING.load(Ordering::Relaxed))?;
    console.cluster.start_node(leader);
    console.cluster.run_for(REJOIN_TIME);

    let findings = console.query(client, "VERIFY TABLE a")?;
    assert_eq!(findings.len(), 1, "only the summary is expected: {findings:?}");
    assert_eq!(console.query(client, "SELECT id FROM a UNION ALL SELECT id FROM b")?.len(), 2);
    Ok(())
}

#[test]
fn members_are_compared_only_after_an_inherited_commit_is_logged() -> Result<(), String> {
    child::run(Run { seed: 1, trace: Trace::Off }, verify_during_recovery)
}
