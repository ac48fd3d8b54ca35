//! Tests that long statements move to the threads for bulk work, and share them.

use super::TestResult;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::Server as _;
use atoll_e2e::sql_helpers::{await_query_result, expect_sql_error, rows, run};
use std::fs;
use std::path::Path;
use std::thread;

/// Returns the clock ticks for which the nodes' threads for bulk work have run.
fn bulk_ticks(cluster: &Cluster) -> u64 {
    let ticks = |thread: &Path| {
        let stat = fs::read_to_string(thread.join("stat")).ok()?;
        stat.split_once("(atoll-bulk)")?.1.split_whitespace().nth(11)?.parse::<u64>().ok()
    };
    let processes = (1..=cluster.size()).filter_map(|id| cluster.node(id).process_id());
    let threads = processes.filter_map(|process| fs::read_dir(format!("/proc/{process}/task")).ok()).flatten();
    threads.filter_map(|thread| ticks(&thread.ok()?.path())).sum()
}

#[test]
fn endless_statements_move_to_the_pool_and_starve_nothing() -> TestResult {
    let cluster = Cluster::start(3);
    let mut client = cluster.node(1).connect()?;
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY, n int)");
    run(&mut client, "INSERT INTO t SELECT i, 0 FROM generate_series(1, 5000) i");
    // The history of these plans says that they are short.
    let count_up_to = |last: u64| {
        let bounds = format!("a.id <= {last} AND b.id <= {last} AND c.id <= {last}");
        format!("SELECT count(*) FROM t a, t b, t c WHERE {bounds} AND a.n + b.n + c.n < 0")
    };
    let update_up_to = |last: u64| format!("UPDATE t SET n = n + 1 WHERE id <= {last}");
    for _ in 0..3 {
        run(&mut client, &count_up_to(1));
        run(&mut client, &update_up_to(1));
    }

    let cores = thread::available_parallelism()?.get();
    let mut endless = vec!["DO $$ BEGIN LOOP NULL; END LOOP; END $$".to_owned(); cores];
    endless.push(count_up_to(5000));
    let before = bulk_ticks(&cluster);
    let mut sessions = vec![];
    for sql in endless {
        let mut session = cluster.node(1).connect()?;
        run(&mut session, "SET application_name = 'endless'");
        sessions.push(thread::spawn(move || expect_sql_error(&mut session, &sql).0));
    }
    let running = "FROM pg_stat_activity WHERE application_name = 'endless' AND state = 'active'";
    await_query_result(&mut client, &format!("SELECT count(*) {running}"), &[&sessions.len().to_string()]);
    cluster.eventually("the pool runs the statements", |_| Ok(bulk_ticks(&cluster) >= before + 20))?;

    run(&mut client, &update_up_to(5000));
    assert_eq!(rows(&mut client, "SELECT sum(n) FROM t"), ["5003"]);

    run(&mut client, &format!("SELECT pg_cancel_backend(pid) {running}"));
    for session in sessions {
        assert_eq!(session.join().map_err(|_| "a session panicked")?, "57014");
    }
    Ok(())
}
