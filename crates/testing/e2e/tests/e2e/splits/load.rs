//! Tests for fragment load statistics and for splitting hot and large fragments.

use super::with_sites;
use atoll_e2e::server::Server as _;
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

#[test]
fn fragment_with_most_of_pgbench_load_is_split_automatically() -> std::io::Result<()> {
    let (atoll, mut client) = with_sites(&[]);
    for sql in [
        "CREATE TABLE t (id int PRIMARY KEY, n int) PARTITION BY RANGE (id) WITH (auto_split = true)",
        "CREATE TABLE hot PARTITION OF t FOR VALUES FROM (0) TO (5000)",
        "CREATE TABLE cold PARTITION OF t FOR VALUES FROM (5000) TO (10000)",
        "INSERT INTO t SELECT g, 0 FROM generate_series(0, 9999) g",
        "RESET FRAGMENT STATISTICS",
    ] {
        run(&mut client, sql);
    }
    let script = tempfile::NamedTempFile::new()?;
    let transaction = "\\set id CASE WHEN random(1, 10) <= 9 THEN random(0, 999) ELSE random(5000, 9999) END\n\
        BEGIN;\nUPDATE t SET n = n + 1 WHERE id = :id;\nSELECT n FROM t WHERE id = :id;\nEND;\n";
    std::fs::write(&script, transaction)?;
    let mut pgbench = Command::new("pgbench");
    pgbench.args(["-n", "-c", "4", "-T", "10", "-M", "prepared", "--max-tries=10", "-f"]).arg(script.path());
    let began = Instant::now();
    let mut pgbench = pgbench.arg(atoll.url()).stdout(Stdio::piped()).spawn()?;
    await_query_result(&mut client, "SELECT count(*) FROM atoll.fragments", &["3"]);
    let elapsed = began.elapsed();
    let was_running = pgbench.try_wait()?.is_none();
    let output = pgbench.wait_with_output()?;
    let report = String::from_utf8_lossy(&output.stdout);
    println!("split after {elapsed:?}, while pgbench ran: {was_running}\n{report}");
    assert!(output.status.success() && report.contains("number of failed transactions: 0 ("), "{report}");
    assert!(elapsed < Duration::from_secs(30), "{elapsed:?}");
    let sum = rows(&mut client, "SELECT sum(n) FROM t").concat();
    assert!(report.contains(&format!("actually processed: {sum}\n")), "{sum}: {report}");
    let is_balanced = rows(&mut client, "SELECT count(*) BETWEEN 250 AND 750 FROM hot");
    assert_eq!(is_balanced, ["t"], "the split point should halve the load, not the rows");
    Ok(())
}

#[test]
fn large_fragment_is_split_at_its_median_unless_one_key_dominates() {
    let (_atoll, mut client) = with_sites(&[]);
    for sql in [
        "CREATE TABLE one_key (k int, n int, pad text, PRIMARY KEY (k, n)) PARTITION BY HASH (k) \
         WITH (fragments = 1, auto_split = true)",
        "INSERT INTO one_key SELECT 1, g, repeat('x', 1000) FROM generate_series(1, 45) g",
        "CREATE TABLE t (id int PRIMARY KEY, pad text) PARTITION BY RANGE (id) WITH (auto_split = true)",
        "CREATE TABLE low PARTITION OF t FOR VALUES FROM (0) TO (5000)",
        "INSERT INTO t SELECT g, repeat('x', 1000) FROM generate_series(1, 30) g",
        "ALTER CLUSTER SET split_threshold = '20kB'",
    ] {
        run(&mut client, sql);
    }
    // The larger fragment is examined first.
    let counts = "SELECT table_name, count(*) FROM atoll.fragments GROUP BY 1 ORDER BY 1";
    await_query_result(&mut client, counts, &["one_key,1", "t,2"]);
    assert_eq!(rows(&mut client, "SELECT count(*), max(id) FROM low"), ["15,15"]);
    assert_eq!(rows(&mut client, "SELECT count(*) FROM t"), ["30"]);
}

#[test]
fn large_fragment_waits_for_a_long_writer_without_stopping_others() {
    let (atoll, mut client) = with_sites(&[]);
    let mut long_writer = connect(&atoll);
    run(
        &mut client,
        "CREATE TABLE t (id int PRIMARY KEY, pad text) PARTITION BY HASH (id) WITH (fragments = 1, auto_split = true)",
    );
    run(&mut client, "INSERT INTO t SELECT g, repeat('x', 1000) FROM generate_series(1, 22) g");
    run(&mut long_writer, "BEGIN; DELETE FROM t WHERE id = 1");
    run(&mut client, "ALTER CLUSTER SET split_threshold = '20kB'");
    run(&mut client, "SET lock_timeout = '200ms'");
    // The job makes an attempt each second. An update that queued behind its lock request would fail.
    for _ in 0..25 {
        run(&mut client, "UPDATE t SET pad = pad WHERE id = 2");
        std::thread::sleep(Duration::from_millis(100));
    }
    let reason = "SELECT last_error LIKE '%a long transaction%' FROM atoll.jobs WHERE kind = 'splits by size'";
    await_query_result(&mut client, reason, &["t"]);
    run(&mut long_writer, "ROLLBACK");
    await_query_result(&mut client, "SELECT count(*) FROM atoll.fragments WHERE table_name = 't'", &["2"]);
}

#[test]
fn hot_keys_require_select_privilege_and_are_not_split() -> Result<(), atoll_e2e::wire::Error> {
    let (atoll, mut client) = with_sites(&[]);
    run(&mut client, "CREATE TABLE t (k text, n int, PRIMARY KEY (k, n)) PARTITION BY HASH (k) WITH (fragments = 4)");
    run(&mut client, "INSERT INTO t SELECT 'ann', g FROM generate_series(1, 200) g");
    for sql in ["SELECT * FROM t WHERE k = 'ann' AND n = 1", "SELECT * FROM t WHERE k = 'ann'"] {
        run(&mut client, sql);
    }
    let usage_sql = "SELECT operations, operations_per_second > 0, hot_keys FROM atoll.fragments WHERE operations > 0";
    assert_eq!(rows(&mut client, usage_sql), [r#"202,t,[{"key": "ann", "operations": 202}]"#]);
    let split_report = rows(&mut client, "SPLIT HOT FRAGMENTS OF t").concat();
    assert!(split_report.contains(",skipped,100 % of the load; most of it is on key (k)=(ann)"), "{split_report}");

    run(&mut client, "CREATE USER guest");
    let mut guest = Client::connect(atoll.address(), "guest", atoll.database())?;
    assert_eq!(rows(&mut guest, usage_sql), ["202,t,-"]);
    for sql in
        ["SPLIT HOT FRAGMENTS", "SPLIT FRAGMENT t_0", "ALTER TABLE t UNSALT KEY ('a')", "RESET FRAGMENT STATISTICS"]
    {
        assert_eq!(expect_sql_error(&mut guest, sql).0, "42501", "{sql}");
    }

    run(&mut client, "RESET FRAGMENT STATISTICS");
    assert_eq!(rows(&mut connect(&atoll), "SPLIT HOT FRAGMENTS"), [""; 0]);
    let keys = "SELECT g::text, 1 FROM generate_series(1, 400) g WHERE atoll.locate('t', g::text) = 't_1'";
    run(&mut client, &format!("INSERT INTO t {keys}"));
    assert_eq!(rows(&mut client, "SPLIT HOT FRAGMENTS"), ["t,t_1,split,100 % of the load; split into t_1 and t_5"]);
    Ok(())
}
