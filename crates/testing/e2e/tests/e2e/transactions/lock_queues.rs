//! Tests who waits for whom when DDL meets a long transaction, and when a transaction locks very many rows.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

const WAITS: &str = "SELECT pid, wait_table, blocked_by FROM atoll.sessions WHERE wait_start IS NOT NULL";

const SETUP: &str = "CREATE TABLE parent (id int PRIMARY KEY, n int);
    CREATE TABLE child (id int PRIMARY KEY, parent int REFERENCES parent);
    CREATE TABLE other (id int PRIMARY KEY, n int);
    INSERT INTO parent VALUES (1, 0), (2, 0); INSERT INTO other VALUES (1, 0), (2, 0)";

/// Sessions on up to three nodes. An unexpected wait of the writer fails the test.
struct Sessions {
    holder: Client,
    waiter: Client,
    writer: Client,
    holder_id: String,
    waiter_id: String,
}

impl Sessions {
    fn connect(servers: [&dyn Server; 3]) -> Sessions {
        let [mut holder, mut waiter, mut writer] = servers.map(connect);
        run(&mut writer, "SET lock_timeout = '10s'");
        let holder_id = rows(&mut holder, "SELECT pg_backend_pid()").remove(0);
        let waiter_id = rows(&mut waiter, "SELECT pg_backend_pid()").remove(0);
        Sessions { holder, waiter, writer, holder_id, waiter_id }
    }

    /// Calls `meanwhile` with the writer while `waits` is blocked on `table` by an open transaction.
    fn while_blocked(&mut self, holds: &str, waits: &str, table: &str, meanwhile: impl FnOnce(&mut Client)) {
        let Sessions { holder, waiter, writer, holder_id, waiter_id } = self;
        run(holder, &format!("BEGIN; {holds}"));
        let expected = format!("{waiter_id},{table},{{{holder_id}}}");
        thread::scope(|scope| {
            scope.spawn(|| run(waiter, waits));
            await_query_result(writer, WAITS, &[&expected]);
            meanwhile(writer);
            await_query_result(writer, WAITS, &[&expected]);
            run(holder, "ROLLBACK");
        });
        assert!(rows(writer, WAITS).is_empty());
    }
}

fn check_writers_pass_ddl(servers: [&dyn Server; 3]) {
    let sessions = &mut Sessions::connect(servers);
    let holds = "UPDATE parent SET n = n + 1 WHERE id = 1";
    let write_all = |writer: &mut Client| {
        run(writer, "UPDATE parent SET n = n + 1 WHERE id = 2; UPDATE other SET n = n + 1 WHERE id = 2");
        let awaited = "SELECT relation::regclass, mode, waitstart IS NULL FROM pg_locks WHERE NOT granted";
        assert_eq!(rows(writer, awaited), ["parent,ExclusiveLock,f"]);
    };
    for ddl in [
        "ALTER TABLE parent ADD COLUMN added int",
        "BEGIN; CREATE INDEX ON parent (n); COMMIT",
        // Neither table is locked while the other has a long writer.
        "ALTER TABLE other ADD FOREIGN KEY (id) REFERENCES parent",
        "ALTER TABLE other ADD COLUMN owner int REFERENCES parent",
        "BEGIN; DROP TABLE other, parent CASCADE; ROLLBACK",
    ] {
        sessions.while_blocked(holds, ddl, "parent", write_all);
    }
    sessions.while_blocked("LOCK parent IN ROW SHARE MODE", "ALTER TABLE parent DROP added", "parent", write_all);
    sessions.while_blocked(holds, "BEGIN; LOCK parent IN EXCLUSIVE MODE; COMMIT", "parent", |writer| {
        let write = "BEGIN; SET LOCAL lock_timeout = 50; UPDATE parent SET n = 0 WHERE id = 2";
        assert_eq!(expect_sql_error(writer, write).0, "55P03");
        run(writer, "ROLLBACK");
    });

    // A request that has timed out or was cancelled leaves nothing in the queue.
    let Sessions { holder, waiter, writer, .. } = sessions;
    for (ends, resolves) in [("", "ROLLBACK"), ("; PREPARE TRANSACTION 'long'", "ROLLBACK PREPARED 'long'")] {
        run(holder, &format!("BEGIN; {holds}{ends}"));
        for (setting, sqlstate) in [("lock_timeout", "55P03"), ("statement_timeout", "57014")] {
            run(waiter, &format!("SET {setting} = 100"));
            assert_eq!(expect_sql_error(waiter, "ALTER TABLE parent ADD COLUMN late int").0, sqlstate);
            run(waiter, "RESET ALL");
            run(writer, "UPDATE parent SET n = n + 1 WHERE id = 2");
        }
        run(holder, resolves);
    }
    assert_eq!(rows(writer, "SELECT * FROM parent ORDER BY id"), ["1,0", "2,10"]);
}

/// Checks that DDL on two tables gets its turn among writers that always overlap, and that none of them fails.
fn check_ddl_is_not_starved(servers: [&dyn Server; 3]) {
    let is_done = AtomicBool::new(false);
    let admin = &mut connect(servers[0]);
    run(admin, "CREATE TABLE first (id int PRIMARY KEY); CREATE TABLE second (id int PRIMARY KEY)");
    let errors = thread::scope(|scope| {
        for (number, mut writer) in servers.map(connect).into_iter().enumerate() {
            let is_done = &is_done;
            scope.spawn(move || {
                for id in (number..).step_by(3).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                    run(&mut writer, "BEGIN");
                    run(&mut writer, &format!("INSERT INTO first VALUES ({id})"));
                    run(&mut writer, "SELECT pg_sleep(0.03)");
                    run(&mut writer, &format!("INSERT INTO second VALUES ({id})"));
                    run(&mut writer, "COMMIT");
                }
            });
        }
        await_query_result(admin, "SELECT count(DISTINCT id % 3) FROM second", &["3"]);
        let errors = ["ALTER TABLE second ADD FOREIGN KEY (id) REFERENCES first", "ALTER TABLE first ADD n int"]
            .map(|ddl| admin.query(ddl).err());
        is_done.store(true, Ordering::Relaxed);
        errors
    });
    assert!(errors.iter().all(Option::is_none), "{errors:?}");
}

fn check_tables_of_row_waits(servers: [&dyn Server; 3]) {
    let sessions = &mut Sessions::connect(servers);
    let holds = "UPDATE other SET n = 1 WHERE id = 1; SELECT FROM parent WHERE id = 1 FOR UPDATE";
    for (waits, table) in [
        ("BEGIN; UPDATE other SET n = 2 WHERE id = 2; UPDATE parent SET n = 2 WHERE id = 1; COMMIT", "parent"),
        ("UPDATE other SET n = 2 WHERE id = 1", "other"),
        ("INSERT INTO child VALUES (1, 1)", "parent"),
    ] {
        sessions.while_blocked(holds, waits, table, |writer| {
            let is_recent = "SELECT wait_start BETWEEN state_change - interval '1 s' AND now() FROM atoll.sessions \
                WHERE wait_start IS NOT NULL";
            assert_eq!(rows(writer, is_recent), ["t"]);
        });
    }
    sessions.while_blocked("ALTER TABLE other ADD a int", "ALTER TABLE other ADD b int", "other", |_| {});
}

/// Checks that more locks than are kept explicitly block exactly their rows.
fn check_many_row_locks(servers: [&dyn Server; 3]) {
    let sessions = &mut Sessions::connect(servers);
    run(&mut sessions.writer, "CREATE TABLE many (id int PRIMARY KEY, n int)");
    run(&mut sessions.writer, "INSERT INTO many SELECT g, 0 FROM generate_series(1, 12000) g");
    let holds = "SELECT count(*) FROM (SELECT FROM many WHERE id % 2 = 0 FOR SHARE) locked;
        SAVEPOINT before; UPDATE many SET n = 1 WHERE id > 11000; ROLLBACK TO before";
    sessions.while_blocked(holds, "UPDATE many SET n = 2 WHERE id = 11998", "many", |writer| {
        let free = |mode: &str| {
            format!(
                "SELECT count(*) FROM (SELECT FROM many WHERE id BETWEEN 10001 AND 11990 FOR {mode} SKIP LOCKED) free"
            )
        };
        await_query_result(writer, &free("UPDATE"), &["995"]);
        assert_eq!(rows(writer, &free("SHARE")), ["1990"]);
        assert_eq!(expect_sql_error(writer, "SELECT FROM many WHERE id = 10002 FOR UPDATE NOWAIT").0, "55P03");
    });
}

fn check_all(servers: [&dyn Server; 3]) {
    run(&mut connect(servers[0]), SETUP);
    check_tables_of_row_waits(servers);
    run(&mut connect(servers[0]), "UPDATE parent SET n = 0");
    check_writers_pass_ddl(servers);
    check_ddl_is_not_starved(servers);
    check_many_row_locks(servers);
}

#[test]
fn only_conflicting_statements_wait() {
    let server = Atoll::start();
    check_all([&server as &dyn Server; 3]);
}

#[test]
fn only_conflicting_statements_wait_on_other_nodes() {
    let cluster = Cluster::start(3);
    check_all([cluster.node(1), cluster.node(2), cluster.node(3)]);
}
