//! Tests of writes to a co-located row that follows its parent while they wait.

use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{await_query_result, connect, rows, run, verify_findings};
use std::thread;

#[test]
fn write_finds_a_row_that_has_followed_its_parent_meanwhile() {
    let atoll = Atoll::start();
    let mover = &mut connect(&atoll);
    let writer = &mut connect(&atoll);
    let observer = &mut connect(&atoll);
    run(
        mover,
        "CREATE TABLE parent (id int PRIMARY KEY, region int) PARTITION BY LIST (region);
         CREATE TABLE east PARTITION OF parent FOR VALUES IN (0); CREATE TABLE west PARTITION OF parent FOR VALUES IN (1);
         CREATE TABLE child (id int PRIMARY KEY, parent int, n int) WITH (colocate_with = 'parent', colocate_on = 'parent')",
    );
    let cases: [(&str, &[&str]); 4] = [
        ("UPDATE child SET n = 1 WHERE id = 1", &["1,1,1"]),
        ("UPDATE child SET parent = 2 WHERE id = 1", &["1,2,0"]),
        ("INSERT INTO child VALUES (1, 1, 0) ON CONFLICT (id) DO UPDATE SET n = 2", &["1,1,2"]),
        ("DELETE FROM child WHERE id = 1", &[]),
    ];
    for (sql, expected) in cases {
        run(
            mover,
            "TRUNCATE parent, child; INSERT INTO parent VALUES (1, 0), (2, 0); INSERT INTO child VALUES (1, 1, 0)",
        );
        run(mover, "BEGIN; UPDATE parent SET region = 1 WHERE id = 1");
        thread::scope(|scope| {
            scope.spawn(|| run(writer, sql));
            await_query_result(
                observer,
                "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'",
                &["1"],
            );
            run(mover, "COMMIT");
        });
        assert_eq!(rows(observer, "TABLE child"), expected, "{sql}");
        assert_eq!(verify_findings(observer, "VERIFY"), [""; 0], "{sql}");
    }
}
