//! Tests for the modes of LOCK that exclude readers or writers.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};

const HAS_WAITER: &str = "SELECT count(*) > 0 FROM pg_locks WHERE NOT granted";

fn check_locks(locking: &dyn Server, reading: &dyn Server) {
    let admin = &mut connect(locking);
    let locker = &mut connect(locking);
    let reader = &mut connect(reading);
    run(admin, "CREATE TABLE t (id int PRIMARY KEY); CREATE TABLE u (id int); CREATE VIEW v AS TABLE t");

    run(reader, "BEGIN; TABLE t");
    assert_eq!(expect_sql_error(locker, "BEGIN; LOCK t NOWAIT").0, "55P03");
    run(locker, "ROLLBACK");
    // The reader can still write while the locker waits for it.
    std::thread::scope(|scope| {
        scope.spawn(|| run(locker, "BEGIN; LOCK t"));
        await_query_result(admin, HAS_WAITER, &["t"]);
        run(reader, "INSERT INTO t VALUES (1); COMMIT");
    });

    run(reader, "SET lock_timeout = '30ms'");
    for read in ["SELECT * FROM t WHERE id = 1", "TABLE v", "COPY t TO STDOUT", "DO 'BEGIN PERFORM * FROM t; END'"] {
        assert_eq!(expect_sql_error(reader, read).0, "55P03", "{read}");
    }
    run(reader, "RESET lock_timeout");
    std::thread::scope(|scope| {
        scope.spawn(|| assert_eq!(rows(reader, "TABLE t"), ["2"]));
        await_query_result(admin, HAS_WAITER, &["t"]);
        run(locker, "TRUNCATE t; INSERT INTO t VALUES (2); ALTER TABLE t RENAME id TO n; COMMIT");
    });

    run(reader, "BEGIN; TABLE u");
    run(locker, "BEGIN; LOCK t");
    let errors = std::thread::scope(|scope| {
        let read = scope.spawn(|| reader.query("TABLE t").err());
        [locker.query("LOCK u").err(), read.join().expect("the reader should not panic")]
    });
    assert_eq!(errors.iter().flatten().map(|error| error.sqlstate()).collect::<Vec<_>>(), [Some("40P01")]);
}

fn check_share_locks(one: &dyn Server, other: &dyn Server) {
    let first = &mut connect(one);
    let second = &mut connect(other);
    run(first, "CREATE TABLE s (id int)");
    let [row_share, share_update, share, exclusive] =
        ["ROW SHARE", "SHARE UPDATE EXCLUSIVE", "SHARE", "EXCLUSIVE"].map(|mode| format!("LOCK s IN {mode} MODE"));
    let insert = "INSERT INTO s VALUES (1)".to_owned();
    for (a, b, conflicts) in [
        (&share, &row_share, false),
        (&share, &insert, true),
        (&share, &share_update, true),
        (&share_update, &insert, false),
        (&share_update, &share_update, true),
        (&share, &exclusive, true),
    ] {
        for (held, requested) in [(a, b), (b, a)] {
            run(first, &format!("BEGIN; {held}"));
            let timeout = if conflicts { 50 } else { 20_000 };
            let error = second.query(&format!("BEGIN; SET LOCAL lock_timeout = {timeout}; {requested}")).err();
            assert_eq!(error.as_ref().and_then(|e| e.sqlstate()), conflicts.then_some("55P03"), "{held}, {requested}");
            run(second, "ROLLBACK");
            run(first, "ROLLBACK");
        }
    }

    // Both get the lock, so only one can write.
    run(first, &format!("BEGIN; {share}"));
    run(second, &format!("BEGIN; {share}"));
    let errors = std::thread::scope(|scope| {
        let write = scope.spawn(|| first.query(&insert).err());
        [second.query(&insert).err(), write.join().expect("the writer should not panic")]
    });
    assert_eq!(errors.iter().flatten().map(|error| error.sqlstate()).collect::<Vec<_>>(), [Some("40P01")]);
}

#[test]
fn table_locks_exclude_readers_and_writers() {
    let server = Atoll::start();
    check_locks(&server, &server);
    check_share_locks(&server, &server);
}

#[test]
fn table_locks_exclude_readers_and_writers_on_other_nodes() {
    let cluster = Cluster::start(3);
    check_locks(cluster.node(2), cluster.node(3));
    check_share_locks(cluster.node(2), cluster.node(3));
}

#[test]
fn request_for_free_table_lock_is_not_shown_as_waiting() {
    const TABLES: usize = 30;
    let cluster = Cluster::start(3);
    let observer = &mut connect(cluster.node(2));
    for number in 0..TABLES {
        run(observer, &format!("CREATE TABLE t{number} (id int PRIMARY KEY)"));
    }
    // A node requests the lock of a table when it first writes to it.
    let writer = &mut connect(cluster.node(3));
    let waits = "SELECT count(*) FROM pg_locks WHERE locktype = 'relation' AND NOT granted";
    std::thread::scope(|scope| {
        let writes = scope.spawn(|| {
            for number in 0..TABLES {
                run(writer, &format!("INSERT INTO t{number} VALUES (1)"));
            }
        });
        while !writes.is_finished() {
            assert_eq!(rows(observer, waits), ["0"]);
        }
    });
}
