//! Tests transactions that replica groups log in parts. `ATOLL_LARGE_MEGABYTES` sets the size of each load.

use super::TestResult;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::disk::SmallDisk;
use atoll_e2e::prerequisite::MOUNTS;
use atoll_e2e::require;
use atoll_e2e::server::Server as _;
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run, verify_findings};
use std::thread;

#[test]
fn member_that_was_down_applies_large_transaction() -> TestResult {
    let count = 100 * std::env::var("ATOLL_LARGE_MEGABYTES").map_or(Ok(3), |size| size.parse::<usize>())?;
    let mut cluster = Cluster::start_unreplicated(3);
    let mut client = cluster.node(1).connect()?;
    run(&mut client, "CREATE SITE g ENGINE quorum OPTIONS (members 'main, node2, node3')");
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY, body text) TABLESPACE g");
    run(&mut client, "CREATE TABLE other (id int PRIMARY KEY) TABLESPACE g");
    cluster.stop(3)?;
    cluster.eventually("the group commits", |client| {
        client.query("INSERT INTO other VALUES (0) ON CONFLICT DO NOTHING").map(|_| true)
    })?;

    let mut client = cluster.node(2).connect()?;
    let load =
        |letter: char| format!("INSERT INTO t SELECT g, repeat('{letter}', 10000) FROM generate_series(1, {count}) g");
    run(&mut client, "BEGIN; INSERT INTO t VALUES (0, 'first'); SAVEPOINT s");
    run(&mut client, &load('a'));
    run(&mut client, "ROLLBACK TO s");
    run(&mut client, &load('b'));
    run(&mut client, "UPDATE t SET body = 'changed' WHERE id = 1; DELETE FROM t WHERE id = 2");
    run(&mut client, "COMMIT");

    // The node is ready only once it has the parts.
    let mut observer = cluster.node(1).connect()?;
    let last_batch = rows(&mut observer, "SELECT max(applied) FROM atoll.group_members").concat();
    cluster.restart(3)?;
    cluster.eventually("node 3 is ready", |_| Ok(cluster.node(3).get("/ready")?.0 == 200))?;
    let has_parts = format!("SELECT applied >= {last_batch} FROM atoll.group_members WHERE member = 'node3'");
    assert_eq!(rows(&mut observer, &has_parts), ["t"]);
    let mut verify = || assert_eq!(verify_findings(&mut observer, "VERIFY ALL"), [""; 0]);
    verify();

    // A member that has lost only its log is rebuilt.
    cluster.stop(3)?;
    std::fs::remove_dir_all(cluster.node(3).data().join("wal"))?;
    cluster.restart(3)?;
    cluster.wait_for_log_line(1, &["stale data", "node3"])?;
    let caught_up = "SELECT count(*) FROM atoll.group_members WHERE role IN ('leader', 'follower') AND lag = 0";
    cluster.eventually("the member is rebuilt", |client| Ok(client.query(caught_up)?.scalar() == Some("3")))?;
    verify();

    cluster.kill(1);
    let summary = "SELECT left(body, 1), count(*) FROM t GROUP BY 1 ORDER BY 1";
    cluster.eventually("another member leads", |client| client.query(summary).map(|_| true))?;
    let expected = [format!("b,{}", count - 2), "c,1".to_owned(), "f,1".to_owned()];
    assert_eq!(rows(&mut cluster.node(3).connect()?, summary), expected);
    Ok(())
}

#[test]
fn large_commits_beside_small_ones_reach_all_members() -> TestResult {
    let mut cluster = Cluster::start(3);
    let mut small = cluster.node(1).connect()?;
    let mut large = cluster.node(2).connect()?;
    run(&mut small, "CREATE TABLE counter (id int PRIMARY KEY, n int); CREATE TABLE t (id int PRIMARY KEY, body text)");
    run(&mut small, "INSERT INTO counter VALUES (1, 0)");
    for statement in [
        "INSERT INTO t SELECT g, md5(g::text) FROM generate_series(1, 30000) g",
        "UPDATE t SET body = body || 'x'",
        "CREATE INDEX ON t (body)",
        "DELETE FROM t WHERE id > 5000",
    ] {
        // The followers build a commit only while another transaction uses the group.
        run(&mut small, "BEGIN; UPDATE counter SET n = n + 1");
        run(&mut large, statement);
        run(&mut small, "COMMIT");
    }
    assert_eq!(verify_findings(&mut small, "VERIFY ALL"), [""; 0]);

    cluster.kill(1);
    let summary = "SELECT count(*), sum(length(body)), (SELECT n FROM counter) FROM t";
    cluster.eventually("the groups have leaders", |client| client.query(summary).map(|_| true))?;
    assert_eq!(rows(&mut cluster.node(3).connect()?, summary), ["5000,165000,4"]);
    Ok(())
}

/// Kills a node once the groups have logged some parts of an update. Returns true if its commit was acknowledged.
fn kill_during_commit(cluster: &mut Cluster, victim: usize) -> Result<bool, Box<dyn std::error::Error>> {
    let mut writer = cluster.node(2).connect()?;
    let mut observer = cluster.node(3).connect()?;
    run(&mut writer, "BEGIN; UPDATE t SET n = n + 1, code = -code");
    let applied = "SELECT sum(applied) FROM atoll.group_members WHERE role = 'leader'";
    let before = rows(&mut observer, applied).concat();
    let has_parts = format!("SELECT ({applied}) > {before} + 2");
    let commit = thread::spawn(move || writer.query("COMMIT").is_ok());
    while !commit.is_finished() && rows(&mut observer, &has_parts) != ["t"] {}
    cluster.kill(victim);
    Ok(commit.join().expect("the writer should not panic"))
}

#[test]
fn large_update_of_spread_table_is_atomic_and_reaches_a_slot_despite_crashes() -> TestResult {
    const ROWS: usize = 6000;
    let mut cluster = Cluster::start_spread(3);
    let mut client = cluster.node(3).connect()?;
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY, code int UNIQUE, n int, pad text)");
    run(&mut client, &format!("INSERT INTO t SELECT g, g, 0, repeat('x', 1500) FROM generate_series(1, {ROWS}) g"));
    run(&mut client, "SELECT pg_create_logical_replication_slot('s', 'test_decoding')");
    run(&mut client, "UPDATE t SET n = n + 1, code = -code");

    let mut commits = 1;
    // The first victim leads a group. The second one also runs the transaction.
    for victim in [1, 2] {
        let is_acknowledged = kill_during_commit(&mut cluster, victim)?;
        // The lock waits for the outcome, which the two other nodes must find.
        cluster.eventually("the rows can be locked", |client| {
            client.query("SELECT id FROM t WHERE id <= 30 FOR UPDATE").map(|_| true)
        })?;
        let found = rows(&mut connect(cluster.node(3)), "SELECT n, count(*) FROM t GROUP BY n");
        commits += usize::from(is_acknowledged || found != [format!("{commits},{ROWS}")]);
        assert_eq!(found, [format!("{commits},{ROWS}")]);
        cluster.restart(victim)?;
        cluster.wait_for_default_groups()?;
    }

    let mut client = cluster.node(1).connect()?;
    let changes = "SELECT count(*) FROM pg_logical_slot_get_changes('s', NULL, NULL) \
                   WHERE data LIKE 'table public.t: UPDATE%' GROUP BY xid::text";
    assert_eq!(rows(&mut client, changes), vec![ROWS.to_string(); commits]);
    assert_eq!(verify_findings(&mut client, "VERIFY ALL"), [""; 0]);
    Ok(())
}

#[test]
fn transaction_that_a_follower_cannot_hold_fails_and_leaves_the_group_intact() -> TestResult {
    let disk = require!(SmallDisk::mount(450), MOUNTS);
    let data = ("ATOLL_DATA", disk.path().join("data").display().to_string());
    let cluster = Cluster::start_unreplicated_with(3, &|node| if node.id == 3 { vec![data.clone()] } else { vec![] });
    let client = &mut connect(cluster.node(1));
    run(client, "CREATE SITE g ENGINE quorum OPTIONS (members 'main, node2, node3')");
    run(client, "CREATE TABLE t (id int PRIMARY KEY, body text) TABLESPACE g");
    let load = "INSERT INTO t SELECT g, repeat('x', 10000) FROM generate_series(1, 8000) g";
    let (sqlstate, message) = expect_sql_error(client, load);
    assert!(sqlstate == "53100" && message.contains("node3"), "{sqlstate}: {message}");

    run(client, "INSERT INTO t VALUES (1, 'small')");
    let caught_up = "SELECT count(*) FROM atoll.group_members WHERE role IN ('leader', 'follower') AND lag = 0";
    await_query_result(client, caught_up, &["3"]);
    assert_eq!(rows(client, "SELECT body FROM t"), ["small"]);
    Ok(())
}

#[test]
fn many_exception_blocks_roll_back_only_their_own_rows() {
    let cluster = Cluster::start_spread(3);
    let client = &mut connect(cluster.node(2));
    run(client, "CREATE TABLE t (id int PRIMARY KEY)");
    let insert = |first: u32| {
        let body = "INSERT INTO t VALUES (id); PERFORM 1 / (id % 3); EXCEPTION WHEN division_by_zero THEN NULL;";
        format!("DO $$ BEGIN FOR id IN {first}..{first} + 299 LOOP BEGIN {body} END; END LOOP; END $$")
    };
    run(client, &format!("BEGIN; {}; SAVEPOINT s; {}; ROLLBACK TO s; COMMIT", insert(0), insert(300)));
    assert_eq!(rows(client, "SELECT count(*), max(id), min(id % 3) FROM t"), ["200,299,1"]);
}
