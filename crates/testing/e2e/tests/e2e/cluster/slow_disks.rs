//! Tests that a cluster keeps committing while the flushes of one node hang or are slow.

use super::TestResult;
use super::workload::run_with_fault;
use atoll_e2e::bank::{self, Teller, wait_and_audit};
use atoll_e2e::cluster::Cluster;
use atoll_e2e::disk::SlowDisks;
use atoll_e2e::server::Server as _;
use atoll_e2e::sql_helpers::{connect, run};
use std::io;
use std::time::{Duration, Instant};

const HUNG: Duration = Duration::from_secs(600);
const SLOW: Duration = Duration::from_millis(300);
/// The promised five seconds, with an allowance for a loaded machine.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(50);

fn start(disks: &SlowDisks) -> io::Result<Cluster> {
    let cluster = Cluster::start_with(3, &|node| disks.settings(node.id));
    let mut client = connect(&cluster);
    for sql in bank::setup(false, 2) {
        // The audit scans the journal many times.
        let fragments = if sql.contains("accounts") { 3 } else { 1 };
        let options = sql.starts_with("CREATE TABLE").then(|| format!(" WITH (fragments = {fragments})"));
        run(&mut client, &(sql + &options.unwrap_or_default()));
    }
    run(&mut client, "CREATE TABLE probe (id int PRIMARY KEY, n bigint) WITH (fragments = 3)");
    run(&mut client, "INSERT INTO probe SELECT g, 0 FROM generate_series(1, 12) g");
    Ok(cluster)
}

/// Waits until `node` leads nothing, and another node can write to all groups.
fn await_handover(cluster: &Cluster, node: usize) -> io::Result<()> {
    let roles = format!(
        "SELECT 1 FROM atoll.groups g LEFT JOIN atoll.sites s ON s.name = g.leader WHERE s.node = {node} OR s.node IS NULL
         UNION ALL SELECT 1 FROM atoll.nodes WHERE node = {node} AND is_coordinator"
    );
    let attempt = || {
        let mut client = cluster.node(node % 3 + 1).connect()?;
        client.set_timeout(HANDOVER_TIMEOUT)?;
        client.query("UPDATE probe SET n = n + 1 WHERE id > 1")?;
        client.query(&roles).map(|reply| reply.rows.len())
    };
    let started = Instant::now();
    loop {
        match attempt() {
            Ok(0) => break,
            roles if started.elapsed() > HANDOVER_TIMEOUT => return Err(io::Error::other(format!("roles: {roles:?}"))),
            _ => std::thread::sleep(Duration::from_millis(100)),
        }
    }
    println!("node {node} handed over after {:?}", started.elapsed());
    Ok(())
}

/// Delays the flushes of a follower or the coordinator during money transfers. The two delays take different roles.
fn check_handovers(delay: Duration) -> TestResult {
    let disks = SlowDisks::new()?;
    let cluster = start(&disks)?;
    let mut tellers = [Teller::new(0, 1), Teller::new(1, 2)];
    for offset in atoll_e2e::share([1, 0], usize::from(delay == HUNG), 2) {
        let node = (cluster.coordinator()? - 1 + offset) % 3 + 1;
        let await_response =
            |path: &str, text: &str| cluster.eventually(text, |_| Ok(cluster.node(node).get(path)?.1.contains(text)));
        let observe = || {
            await_handover(&cluster, node)?;
            cluster.wait_for_log_line(node, &["WARN", "the disk of this node"])?;
            if delay == HUNG {
                await_response("/ready", "does not respond")?;
            }
            cluster.eventually("DDL works", |_| {
                cluster.node(node % 3 + 1).connect()?.query("COMMENT ON TABLE probe IS 'x'").map(|_| true)
            })?;
            await_response("/metrics", "\natoll_disk_degraded 1")
        };
        run_with_fault(&cluster, &mut tellers, || {
            disks.set_delay(node, delay)?;
            observe().and(disks.set_delay(node, Duration::ZERO))
        })?;
        cluster.wait_for_default_groups()?;
        await_response("/ready", "\"ok\"")?;
    }
    Ok(wait_and_audit(&cluster, &tellers)?)
}

#[test]
fn node_with_hung_disk_hands_over_and_returns() -> TestResult {
    check_handovers(HUNG)
}

#[test]
fn node_with_slow_disk_hands_over_and_returns() -> TestResult {
    check_handovers(SLOW)
}

#[test]
fn no_node_hands_over_if_all_disks_are_slow_or_hung() -> TestResult {
    let disks = SlowDisks::new()?;
    let cluster = start(&disks)?;
    (1..=3).try_for_each(|node| disks.set_delay(node, SLOW))?;
    std::thread::sleep(Duration::from_secs(3));
    (1..=3).try_for_each(|node| disks.set_delay(node, HUNG))?;
    (1..=3).try_for_each(|node| cluster.wait_for_log_line(node, &["WARN", "disk", "does not respond"]).map(drop))?;
    (1..=3).try_for_each(|node| disks.set_delay(node, Duration::ZERO))?;
    cluster.eventually("writes resume", |client| client.query("UPDATE probe SET n = 1").map(|_| true))?;
    assert!((1..=3).all(|node| !cluster.node(node).log_output().contains("the disk of this node")));
    Ok(())
}

#[test]
#[ignore = "long tier: an election on slow disks can take long on a loaded machine"]
fn nodes_with_slow_disks_replace_a_killed_leader() -> TestResult {
    let disks = SlowDisks::new()?;
    let mut cluster = start(&disks)?;
    (1..=3).try_for_each(|node| disks.set_delay(node, Duration::from_millis(50)))?;
    // The founder leads the cluster's log.
    cluster.kill(1);
    cluster
        .eventually("DDL works", |_| cluster.node(2).connect()?.query("COMMENT ON TABLE probe IS 'x'").map(|_| true))?;
    let candidacies = [2, 3].map(|id| cluster.node(id).log_output().matches("stopped; starting an election").count());
    assert!(candidacies.iter().all(|count| *count <= 1), "{candidacies:?}");
    Ok(())
}

#[test]
#[ignore = "long tier: needs an idle machine"]
fn coordinator_keeps_its_role_while_no_node_can_flush() -> TestResult {
    let disks = SlowDisks::new()?;
    let cluster = start(&disks)?;
    let lapses = || [1, 2, 3].map(|id| cluster.node(id).log_output().matches("this node has no coordinator").count());
    let before = lapses();
    (1..=3).try_for_each(|node| disks.set_delay(node, HUNG))?;
    std::thread::sleep(Duration::from_secs(5));
    let after = lapses();
    (1..=3).try_for_each(|node| disks.set_delay(node, Duration::ZERO))?;
    assert_eq!(after, before);
    Ok(())
}

#[test]
#[ignore = "long tier: needs an idle machine"]
fn coordinator_stays_in_the_term_after_a_short_stall() -> TestResult {
    let disks = SlowDisks::new()?;
    let cluster = start(&disks)?;
    let node = cluster.coordinator()?;
    let mut client = connect(cluster.node(node));
    run(&mut client, "BEGIN; UPDATE probe SET n = 1");
    disks.set_delay(node, HUNG)?;
    std::thread::sleep(Duration::from_millis(2200));
    disks.set_delay(node, Duration::ZERO)?;
    run(&mut client, "COMMIT");
    cluster.eventually("DDL works", |client| client.query("COMMENT ON TABLE probe IS 'x'").map(|_| true))?;
    assert!((1..=3).all(|id| !cluster.node(id).log_output().contains(&format!("left the term node={node}"))));
    Ok(())
}
