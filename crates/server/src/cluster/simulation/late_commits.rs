//! Holds a commit on its group's leader while its node fails, and one of its tables is moved or indexed.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_model::probes::{self, Probe};
use atoll_sim::{Run, Trace};

use super::child;
use super::console::Console;
use super::fixture::fixed_latency;
use super::node::NODES;
use super::world::World;

const HOLD: Duration = Duration::from_secs(8);
const FAILOVER_TIME: Duration = Duration::from_secs(3);

static HOLDS_NEXT_VOTE: AtomicBool = AtomicBool::new(false);

struct LateCommit;

impl Probe for LateCommit {
    fn reach(&self, _: &'static str) {}

    fn delay(&self, point: &'static str) -> Option<Duration> {
        let is_vote = point == "groups: before a sole vote is staged";
        (is_vote && HOLDS_NEXT_VOTE.swap(false, Ordering::Relaxed)).then_some(HOLD)
    }

    fn threshold(&self, _: &'static str, _: u64, usual: u64) -> u64 {
        usual
    }
}

fn move_table(seed: u64) -> Result<(), String> {
    probes::install(Box::new(LateCommit));
    let mut console = Console::start(World::new(seed, fixed_latency(Duration::from_millis(1))), NODES)?;
    console.query(1, "CREATE SITE trio ENGINE quorum OPTIONS (members 'main, node2, node3')")?;
    console.await_number(1, "SELECT count(*) FROM atoll.group_members WHERE role IN ('leader', 'follower')", 12)?;
    console.query(1, "CREATE TABLE kept (id int PRIMARY KEY) TABLESPACE trio")?;
    console.query(1, "CREATE TABLE moved (id int PRIMARY KEY) TABLESPACE trio")?;
    let leader = console.leader_of(1, "moved")?;
    let client = if leader == 2 { 3 } else { 2 };
    console.query(leader, &format!("CREATE SITE spare ENGINE embedded OPTIONS (node '{leader}')"))?;

    HOLDS_NEXT_VOTE.store(true, Ordering::Relaxed);
    console.submit(client, "INSERT INTO kept VALUES (1); INSERT INTO moved VALUES (1)".into());
    console.cluster.run_until("the vote is held", HOLD, || !HOLDS_NEXT_VOTE.load(Ordering::Relaxed))?;
    console.cluster.kill(client);
    console.cluster.run_for(FAILOVER_TIME);
    console.submit(leader, "MOVE FRAGMENT moved TO spare".into());
    console.cluster.run_for(HOLD);

    // The restarted client repeats its transaction, which finds the first one committed.
    console.cluster.start_node(client);
    let result = console.finish();
    assert!(result.as_ref().is_err_and(|error| error.starts_with("INSERT")), "{result:?}");
    let moved = "SELECT count(*) FROM atoll.replicas WHERE table_name = 'moved' AND site = 'spare'";
    console.await_number(leader, moved, 1)?;
    assert_eq!(console.query(leader, "SELECT id FROM kept UNION ALL SELECT id FROM moved")?.len(), 2);
    Ok(())
}

#[test]
fn move_waits_for_the_commit_of_a_failed_node() -> Result<(), String> {
    child::run(Run { seed: 1, trace: Trace::Off }, move_table)
}

fn build_index(seed: u64, key: &str) -> Result<(), String> {
    probes::install(Box::new(LateCommit));
    let mut console = Console::start(World::new(seed, fixed_latency(Duration::from_millis(1))), NODES)?;
    console.query(1, "CREATE SITE trio ENGINE quorum OPTIONS (members 'main, node2, node3')")?;
    console.await_number(1, "SELECT count(*) FROM atoll.group_members WHERE role IN ('leader', 'follower')", 12)?;
    console.query(1, "CREATE TABLE t (id int PRIMARY KEY, k int) TABLESPACE trio")?;
    let leader = console.leader_of(1, "t")?;
    let client = if leader == 2 { 3 } else { 2 };
    // The simulator's lock timeout would expire at the same moment as the hold.
    console.query(leader, "SET lock_timeout = '30s'")?;

    HOLDS_NEXT_VOTE.store(true, Ordering::Relaxed);
    console.submit(client, "INSERT INTO t VALUES (1, 1); INSERT INTO t VALUES (2, 2)".into());
    console.cluster.run_until("the vote is held", HOLD, || !HOLDS_NEXT_VOTE.load(Ordering::Relaxed))?;
    console.cluster.kill(client);
    console.cluster.run_for(FAILOVER_TIME);
    console.submit(leader, format!("CREATE INDEX CONCURRENTLY i ON t ({key})"));
    console.cluster.run_for(HOLD);

    console.cluster.start_node(client);
    let result = console.finish();
    assert!(result.as_ref().is_err_and(|error| error.starts_with("INSERT")), "{result:?}");
    console.await_number(leader, "SELECT count(*) FROM pg_index WHERE indexrelid = 'i'::regclass AND indisvalid", 1)?;
    assert_eq!(console.query(leader, "SELECT id FROM t")?.len(), 2);
    // VERIFY also reports a member that has not returned yet.
    console.cluster.run_for(HOLD);
    let findings = console.query(leader, "VERIFY TABLE t")?;
    assert_eq!(findings.len(), 1, "{findings:?}");
    Ok(())
}

#[test]
fn index_build_waits_for_the_commit_of_a_failed_node() -> Result<(), String> {
    child::run(Run { seed: 1, trace: Trace::Off }, |seed| build_index(seed, "(k % 3)"))
}

#[test]
fn sort_of_index_entries_waits_for_the_commit_of_a_failed_node() -> Result<(), String> {
    child::run(Run { seed: 1, trace: Trace::Off }, |seed| build_index(seed, "k"))
}
