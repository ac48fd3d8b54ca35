//! Tests transactions that replica groups log in parts. `ATOLL_LARGE_MEGABYTES` sets the size of each load.

use super::TestResult;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::Server as _;
use atoll_e2e::sql_helpers::{rows, run, verify_findings};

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
