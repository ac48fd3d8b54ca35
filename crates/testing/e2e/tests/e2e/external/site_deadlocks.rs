//! Tests for deadlocks that span several databases. As on a single server, one transaction is aborted with 40P01 within
//! a second or two, and the others continue.

use atoll_e2e::mariadb::MariaDb;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use atoll_e2e::wire::{Client, Error};
use std::time::{Duration, Instant};

/// The time limit for resolving a deadlock. Detection should take about a second, whereas `lock_timeout` ends other
/// waits only after 30 s.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(20);

/// Starts Atoll with one table (`t0`, `t1`, …) on each site, and opens one transaction per table that locks its row 1.
fn start_with_locked_rows(sites: &[&str]) -> (Atoll, Vec<Client>) {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    for (n, options) in sites.iter().enumerate() {
        run(&mut client, &format!("CREATE SITE s{n} {options}"));
        run(&mut client, &format!("CREATE TABLE t{n} (id int PRIMARY KEY, by int) WITH (sites = 's{n}')"));
        run(&mut client, &format!("INSERT INTO t{n} VALUES (1, 0), (2, 0)"));
    }
    let lock_holder = |n: usize| {
        let mut client = connect(&atoll);
        run(&mut client, "BEGIN");
        run(&mut client, &format!("UPDATE t{n} SET by = {} WHERE id = 1", n + 1));
        client
    };
    let lock_holder = (0..sites.len()).map(lock_holder).collect();
    (atoll, lock_holder)
}

fn postgresql_site(server: &PostgreSql) -> String {
    format!("ENGINE postgres OPTIONS (url '{}')", server.url())
}

fn mariadb_site(server: &mut MariaDb) -> String {
    format!("ENGINE mysql OPTIONS (url '{}')", server.fresh_database().expect("should create a database"))
}

/// Runs a statement and commits. Returns false if the transaction was aborted as the deadlock victim.
fn try_commit(client: &mut Client, sql: &str) -> bool {
    match client.query(sql) {
        Ok(_) => run(client, "COMMIT"),
        Err(Error::Sql { sqlstate, .. }) if sqlstate == "40P01" => {
            run(client, "ROLLBACK");
            return false;
        }
        Err(error) => panic!("{sql}: {error}"),
    }
    true
}

/// Has each transaction update the next one's row, forming a cycle, and checks that exactly one is aborted.
fn check_one_victim(sites: &[&str]) {
    let (atoll, mut clients) = start_with_locked_rows(sites);
    let count = clients.len();
    let started = Instant::now();
    let outcomes: Vec<bool> = std::thread::scope(|scope| {
        let threads: Vec<_> = clients
            .iter_mut()
            .enumerate()
            .map(|(n, client)| {
                let sql = format!("UPDATE t{} SET by = {} WHERE id = 1", (n + 1) % count, n + 1);
                scope.spawn(move || try_commit(client, &sql))
            })
            .collect();
        threads.into_iter().map(|one| one.join().expect("transaction should commit or fail with 40P01")).collect()
    });
    let elapsed = started.elapsed();
    assert!(elapsed < DETECTION_TIMEOUT, "{sites:?}: resolving the deadlock took {elapsed:?}");
    assert_eq!(outcomes.iter().filter(|committed| !**committed).count(), 1, "{sites:?}: {outcomes:?}");
    let mut client = connect(&atoll);
    for n in 0..count {
        // The row was last updated by the transaction that waited for it, unless that transaction was the victim.
        let waiter = (n + count - 1) % count;
        let last_writer = if outcomes[waiter] { waiter } else { n };
        assert_eq!(
            rows(&mut client, &format!("SELECT by FROM t{n} WHERE id = 1")),
            [(last_writer + 1).to_string()],
            "{sites:?}: {outcomes:?}"
        );
    }
}

#[test]
fn resolves_deadlock_across_two_postgresql_sites() {
    let one = PostgreSql::start();
    let other = PostgreSql::start();
    check_one_victim(&[&postgresql_site(&one), &postgresql_site(&other)]);
}

#[test]
fn resolves_deadlock_across_three_postgresql_sites() {
    let mut server = PostgreSql::start();
    let mut site = || {
        server.fresh_database();
        postgresql_site(&server)
    };
    check_one_victim(&[&site(), &site(), &site()]);
}

#[test]
fn resolves_deadlock_across_postgresql_and_embedded_site() {
    let server = PostgreSql::start();
    check_one_victim(&[&postgresql_site(&server), "ENGINE embedded"]);
}

#[test]
fn resolves_deadlock_across_mariadb_and_other_sites() {
    let mut mariadb = MariaDb::start(&[]).expect("MariaDB should start");
    let postgresql = PostgreSql::start();
    check_one_victim(&[&mariadb_site(&mut mariadb), &postgresql_site(&postgresql)]);
    check_one_victim(&[&mariadb_site(&mut mariadb), &mariadb_site(&mut mariadb)]);
    check_one_victim(&[&mariadb_site(&mut mariadb), "ENGINE embedded"]);
}

/// The cycle includes a direct client of the site, which holds a row that one transaction needs and waits for a row
/// that another holds.
#[test]
fn detects_cycle_through_direct_client_of_site() {
    let one = PostgreSql::start();
    let other = PostgreSql::start();
    let (_atoll, mut clients) = start_with_locked_rows(&[&postgresql_site(&one), &postgresql_site(&other)]);
    let mut direct_client = connect(&one);
    let table =
        rows(&mut direct_client, "SELECT format('atoll.%I', tablename) FROM pg_tables WHERE tablename ~ '^f[0-9]+$'");
    run(&mut direct_client, "BEGIN");
    run(&mut direct_client, &format!("UPDATE {} SET by = 0 WHERE id = 2", table[0]));
    let started = Instant::now();
    let outcomes: Vec<bool> = std::thread::scope(|scope| {
        let sql = [format!("UPDATE {} SET by = 0 WHERE id = 1", table[0]), "UPDATE t1 SET by = 1 WHERE id = 1".into()];
        let sql = sql.into_iter().chain(["UPDATE t0 SET by = 2 WHERE id = 2".into()]);
        let threads = std::iter::once(&mut direct_client).chain(&mut clients).zip(sql);
        let threads: Vec<_> = threads.map(|(client, sql)| scope.spawn(move || try_commit(client, &sql))).collect();
        threads.into_iter().map(|one| one.join().expect("transaction should commit or fail with 40P01")).collect()
    });
    assert!(started.elapsed() < DETECTION_TIMEOUT, "resolving the deadlock took {:?}", started.elapsed());
    assert!(outcomes == [true, true, false] || outcomes == [true, false, true], "{outcomes:?}");
}

/// A transaction that is not part of a cycle is not aborted, however long it waits.
#[test]
fn waiting_without_cycle_is_not_a_deadlock() {
    let one = PostgreSql::start();
    let other = PostgreSql::start();
    let (_atoll, mut clients) = start_with_locked_rows(&[&postgresql_site(&one), &postgresql_site(&other)]);
    let (first, second) = clients.split_at_mut(1);
    std::thread::scope(|scope| {
        let waiter = scope.spawn(|| try_commit(&mut second[0], "UPDATE t0 SET by = 2 WHERE id = 1"));
        // The detector runs several times meanwhile.
        std::thread::sleep(Duration::from_secs(5));
        run(&mut first[0], "COMMIT");
        assert!(waiter.join().expect("thread should not panic"), "the waiting transaction was aborted");
    });
}

/// Checks that a failed transaction releases its locks before its client sends ROLLBACK, because a deadlock victim may
/// be slow to react.
fn check_failed_transaction_releases_locks(server: &dyn Server, placement: &str) {
    let mut failed = connect(server);
    let mut other = connect(server);
    run(&mut failed, &format!("CREATE TABLE t (id int PRIMARY KEY, n int) {placement}"));
    run(&mut failed, "INSERT INTO t VALUES (1, 0)");
    run(&mut failed, "BEGIN");
    run(&mut failed, "UPDATE t SET n = 1 WHERE id = 1");
    assert_eq!(expect_sql_error(&mut failed, "SELECT n / 0 FROM t").0, "22012");
    run(&mut other, "SET lock_timeout = '20s'");
    run(&mut other, "UPDATE t SET n = n + 10 WHERE id = 1");
    run(&mut failed, "ROLLBACK");
    assert_eq!(rows(&mut failed, "SELECT n FROM t"), ["10"]);
}

#[test]
fn failed_transaction_releases_locks_in_postgresql() {
    check_failed_transaction_releases_locks(&PostgreSql::start(), "");
}

#[test]
fn failed_transaction_releases_locks_in_atoll() {
    check_failed_transaction_releases_locks(&Atoll::start(), "");
}

#[test]
fn failed_transaction_releases_locks_on_external_site() {
    let atoll = Atoll::start();
    let server = PostgreSql::start();
    run(&mut connect(&atoll), &format!("CREATE SITE s {}", postgresql_site(&server)));
    check_failed_transaction_releases_locks(&atoll, "WITH (sites = 's')");
}

#[test]
fn waiting_update_follows_row_to_another_fragment() {
    let postgres = PostgreSql::start();
    let atoll = Atoll::start();
    let mut mariadb = MariaDb::start(&[]).expect("MariaDB should start");
    let mut mover = connect(&atoll);
    let mut counter = connect(&atoll);
    run(&mut mover, &format!("CREATE SITE p {}", postgresql_site(&postgres)));
    run(&mut mover, &format!("CREATE SITE m {}", mariadb_site(&mut mariadb)));
    for (first, second) in [("main", "main"), ("p", "p"), ("p", "m")] {
        for sql in [
            "CREATE TABLE t (id int PRIMARY KEY, region int, hits int) PARTITION BY LIST (region)",
            &format!("CREATE TABLE t1 PARTITION OF t FOR VALUES IN (1) TABLESPACE {first}"),
            &format!("CREATE TABLE t2 PARTITION OF t FOR VALUES IN (2) TABLESPACE {second}"),
            "INSERT INTO t VALUES (1, 2, 0)",
            "BEGIN; SELECT * FROM t FOR UPDATE",
        ] {
            run(&mut mover, sql);
        }
        std::thread::scope(|scope| {
            scope.spawn(|| run(&mut counter, "UPDATE t SET hits = hits + 1 WHERE id = 1"));
            std::thread::sleep(Duration::from_millis(400));
            run(&mut mover, "UPDATE t SET region = 1; COMMIT");
        });
        assert_eq!(rows(&mut mover, "SELECT hits FROM t"), ["1"], "sites {first} and {second}");

        // The update must search both fragments after a commit to both.
        run(&mut mover, "BEGIN; DELETE FROM t; INSERT INTO t VALUES (2, 2, 0)");
        std::thread::scope(|scope| {
            scope.spawn(|| run(&mut counter, "UPDATE t SET hits = hits + 1 WHERE id = 1"));
            std::thread::sleep(Duration::from_millis(400));
            run(&mut mover, "COMMIT");
        });
        assert_eq!(rows(&mut mover, "SELECT hits FROM t"), ["0"], "sites {first} and {second}");
        run(&mut mover, "DROP TABLE t");
    }
}
