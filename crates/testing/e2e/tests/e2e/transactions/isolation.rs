//! Tests for the visibility of concurrent transactions at every isolation level.
//!
//! Each test also runs on PostgreSQL, to confirm that it requires no more than the level guarantees. The anomalies are
//! those in Adya, *Weak Consistency* (1999), and are named as in PostgreSQL's manual.

use atoll_e2e::bank::{ACCOUNTS, TOTAL_BALANCE, Teller, is_transient, setup};
use atoll_e2e::budget;
use atoll_e2e::rng::Rng;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{expect_sql_error, run};
use atoll_e2e::wire::{Client, Error};
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Duration, Instant};

/// How long a slow machine may take for the minimum number of transactions of a test.
const LOAD_TIMEOUT: Duration = Duration::from_secs(60);

/// A server and the clause that distributes a table over its sites.
struct Fixture<'a> {
    server: &'a dyn Server,
    spread: &'a str,
}

impl Fixture<'_> {
    fn connect(&self) -> Client {
        self.server.connect().unwrap_or_else(|e| panic!("could not connect: {e}"))
    }

    /// Creates a table of `rows` counters, each set to `value`, and returns a connection.
    fn create_counters(&self, name: &str, rows: i64, value: i64) -> Client {
        let mut client = self.connect();
        run(&mut client, &format!("CREATE TABLE {name} (id int PRIMARY KEY, v bigint NOT NULL) {}", self.spread));
        run(&mut client, &format!("INSERT INTO {name} SELECT g, {value} FROM generate_series(1, {rows}) g"));
        client
    }
}

fn query_number(client: &mut Client, sql: &str) -> i64 {
    let reply = client.query(sql).unwrap_or_else(|e| panic!("{sql}: {e}"));
    reply.scalar().and_then(|t| t.parse().ok()).unwrap_or_else(|| panic!("{sql}: {reply:?}"))
}

/// Runs a statement and returns true if it succeeded. After a retryable error, rolls back and returns false.
fn attempt(client: &mut Client, sql: &str) -> bool {
    match client.query(sql) {
        Ok(_) => true,
        Err(Error::Sql { sqlstate, .. }) if is_transient(&sqlstate) => {
            run(client, "ROLLBACK");
            false
        }
        Err(e) => panic!("{sql}: {e}"),
    }
}

fn every_snapshot_has_the_same_total(fixture: &Fixture) {
    let mut client = fixture.connect();
    let statements = setup(!fixture.spread.is_empty(), 4);
    // The sites already exist.
    for sql in statements.iter().filter(|s| !s.starts_with("CREATE SITE")) {
        run(&mut client, sql);
    }
    let duration = budget("ATOLL_ISOLATION_SECONDS", 2);
    let stop = AtomicBool::new(false);
    let mut tellers: Vec<Teller> = (0..4).map(|n| Teller::new(n, 42)).collect();
    let reads = AtomicI64::new(0);
    std::thread::scope(|scope| {
        let writers: Vec<_> = tellers
            .iter_mut()
            .map(|t| {
                let stop = &stop;
                scope.spawn(move || t.run_transfers(fixture.server, stop))
            })
            .collect();
        let readers: Vec<_> = (0..3)
            .map(|kind| {
                let stop = &stop;
                let reads = &reads;
                scope.spawn(move || {
                    let mut client = fixture.connect();
                    while !stop.load(Ordering::Relaxed) {
                        match kind {
                            0 => assert_eq!(
                                query_number(&mut client, "SELECT sum(balance) FROM accounts"),
                                TOTAL_BALANCE
                            ),
                            1 => check_total_by_key_lookups(&mut client),
                            _ => check_total_across_statements(&mut client),
                        }
                        reads.fetch_add(1, Ordering::Relaxed);
                    }
                })
            })
            .collect();
        let started = Instant::now();
        let mut has_enough_load =
            || reads.load(Ordering::Relaxed) > 20 && query_number(&mut client, "SELECT count(*) FROM journal") > 200;
        std::thread::sleep(duration);
        while started.elapsed() < LOAD_TIMEOUT && !has_enough_load() {
            std::thread::sleep(Duration::from_millis(200));
        }
        stop.store(true, Ordering::Relaxed);
        for reader in readers {
            reader.join().expect("every snapshot should have the same total");
        }
        for writer in writers {
            writer.join().expect("writer thread should not panic").expect("writers should get only transient errors");
        }
    });
    let committed: usize = tellers.iter().map(Teller::acknowledged).sum();
    let reads = reads.load(Ordering::Relaxed);
    println!("{committed} transfers, {reads} snapshots");
    assert!(committed > 50 && reads > 20, "too little load: {committed} transfers, {reads} snapshots");
}

/// Reads each account by key in one transaction and checks the total.
fn check_total_by_key_lookups(client: &mut Client) {
    run(client, "BEGIN ISOLATION LEVEL REPEATABLE READ");
    let mut sum = 0;
    for id in 0..ACCOUNTS {
        let reply = client.execute("SELECT balance FROM accounts WHERE id = $1", &[Some(&id.to_string())]);
        let reply = reply.expect("query should succeed");
        sum += reply.scalar().and_then(|t| t.parse::<i64>().ok()).expect("result should be one balance");
    }
    assert_eq!(sum, TOTAL_BALANCE, "accounts read one by one in one transaction");
    run(client, "COMMIT");
}

fn check_total_across_statements(client: &mut Client) {
    run(client, "BEGIN ISOLATION LEVEL REPEATABLE READ");
    let low = query_number(client, "SELECT sum(balance) FROM accounts WHERE id < 20");
    let rows = query_number(client, "SELECT count(*) FROM journal");
    let high = query_number(client, "SELECT sum(balance) FROM accounts WHERE id >= 20");
    assert_eq!(low + high, TOTAL_BALANCE, "two halves read in one transaction");
    assert_eq!(query_number(client, "SELECT count(*) FROM journal"), rows, "a count repeated in one transaction");
    run(client, "COMMIT");
}

fn increments_are_not_lost(fixture: &Fixture) {
    let mut client = fixture.create_counters("incremented", 4, 0);
    let committed = AtomicI64::new(0);
    std::thread::scope(|scope| {
        for thread in 0..4u64 {
            let committed = &committed;
            scope.spawn(move || {
                let mut client = fixture.connect();
                let mut rng = Rng::new(thread);
                for _ in 0..60 {
                    let id = rng.between(1, 4);
                    if attempt(&mut client, &format!("UPDATE incremented SET v = v + 1 WHERE id = {id}")) {
                        committed.fetch_add(1, Ordering::Relaxed);
                    }
                }
            });
        }
    });
    let committed = committed.load(Ordering::Relaxed);
    assert_eq!(query_number(&mut client, "SELECT sum(v) FROM incremented"), committed);
    // In READ COMMITTED, an UPDATE waits for the concurrent transaction to commit and then uses the updated row.
    assert_eq!(committed, 240, "some updates failed instead of waiting");
}

fn repeatable_read_prevents_lost_update(fixture: &Fixture) {
    let mut a = fixture.create_counters("lost", 3, 10);
    let mut b = fixture.connect();
    for level in ["REPEATABLE READ", "SERIALIZABLE"] {
        run(&mut a, "UPDATE lost SET v = 10");
        for client in [&mut a, &mut b] {
            run(client, &format!("BEGIN ISOLATION LEVEL {level}"));
            assert_eq!(query_number(client, "SELECT v FROM lost WHERE id = 1"), 10);
        }
        run(&mut a, "UPDATE lost SET v = 11 WHERE id = 1");
        run(&mut a, "COMMIT");
        // Either the UPDATE or the COMMIT may fail.
        let committed = attempt(&mut b, "UPDATE lost SET v = 12 WHERE id = 1") && attempt(&mut b, "COMMIT");
        assert!(!committed, "{level}: the second writer overwrote a concurrent update");
        assert_eq!(query_number(&mut a, "SELECT v FROM lost WHERE id = 1"), 11, "{level}");
    }
}

fn read_repeatability_matches_isolation_level(fixture: &Fixture) {
    let mut a = fixture.create_counters("repeated", 6, 1);
    let mut b = fixture.connect();
    for (level, is_repeatable) in [("READ COMMITTED", false), ("REPEATABLE READ", true), ("SERIALIZABLE", true)] {
        run(&mut a, "DELETE FROM repeated WHERE id > 6");
        run(&mut a, "UPDATE repeated SET v = 1");
        run(&mut b, &format!("BEGIN ISOLATION LEVEL {level}"));
        assert_eq!(query_number(&mut b, "SELECT sum(v) FROM repeated"), 6);
        run(&mut a, "BEGIN");
        run(&mut a, "UPDATE repeated SET v = 100 WHERE id = 2");
        run(&mut a, "INSERT INTO repeated VALUES (7, 1000)");
        assert_eq!(query_number(&mut b, "SELECT sum(v) FROM repeated"), 6, "{level}: a dirty read");
        run(&mut a, "COMMIT");
        let expected = if is_repeatable { 6 } else { 1105 };
        assert_eq!(query_number(&mut b, "SELECT sum(v) FROM repeated"), expected, "{level}");
        assert_eq!(
            query_number(&mut b, "SELECT v FROM repeated WHERE id = 2"),
            if is_repeatable { 1 } else { 100 },
            "{level}"
        );
        assert_eq!(
            query_number(&mut b, "SELECT count(*) FROM repeated WHERE id = 7"),
            i64::from(!is_repeatable),
            "{level}: a phantom"
        );
        run(&mut b, "COMMIT");
    }
}

/// The classic write skew: two doctors each see that the other is on call, and both go off call.
fn serializable_prevents_write_skew(fixture: &Fixture) {
    let mut a = fixture.create_counters("on_call", 2, 1);
    let mut b = fixture.connect();
    for client in [&mut a, &mut b] {
        run(client, "BEGIN ISOLATION LEVEL SERIALIZABLE");
        assert_eq!(query_number(client, "SELECT sum(v) FROM on_call"), 2);
    }
    let first = attempt(&mut a, "UPDATE on_call SET v = 0 WHERE id = 1");
    let second = attempt(&mut b, "UPDATE on_call SET v = 0 WHERE id = 2");
    let committed = [first && attempt(&mut a, "COMMIT"), second && attempt(&mut b, "COMMIT")];
    assert!(committed != [true, true], "both transactions committed");
    assert!(query_number(&mut a, "SELECT sum(v) FROM on_call") >= 1);

    // REPEATABLE READ is snapshot isolation, which allows write skew, so both transactions must commit.
    run(&mut a, "UPDATE on_call SET v = 1");
    for client in [&mut a, &mut b] {
        run(client, "BEGIN ISOLATION LEVEL REPEATABLE READ");
        assert_eq!(query_number(client, "SELECT sum(v) FROM on_call"), 2);
    }
    run(&mut a, "UPDATE on_call SET v = 0 WHERE id = 1");
    run(&mut b, "UPDATE on_call SET v = 0 WHERE id = 2");
    run(&mut a, "COMMIT");
    run(&mut b, "COMMIT");
}

/// Each transaction inserts a row that matches the other's predicate.
fn predicates_are_protected_when_serializable(fixture: &Fixture) {
    let mut a = fixture.connect();
    run(&mut a, &format!("CREATE TABLE classes (id int PRIMARY KEY, class int, v int) {}", fixture.spread));
    run(&mut a, "INSERT INTO classes VALUES (1, 1, 10), (2, 1, 20), (3, 2, 100), (4, 2, 200)");
    let mut b = fixture.connect();
    for client in [&mut a, &mut b] {
        run(client, "BEGIN ISOLATION LEVEL SERIALIZABLE");
    }
    assert_eq!(query_number(&mut a, "SELECT sum(v) FROM classes WHERE class = 1"), 30);
    assert_eq!(query_number(&mut b, "SELECT sum(v) FROM classes WHERE class = 2"), 300);
    let first = attempt(&mut a, "INSERT INTO classes VALUES (5, 2, 30)");
    let second = attempt(&mut b, "INSERT INTO classes VALUES (6, 1, 300)");
    let committed = [first && attempt(&mut a, "COMMIT"), second && attempt(&mut b, "COMMIT")];
    assert!(committed != [true, true], "both transactions committed, which is not serializable");
}

/// The statement itself must fail: after a rollback to a savepoint, the transaction could commit as a reader.
fn serializable_cannot_reference_a_newer_row(fixture: &Fixture) {
    let mut a = fixture.create_counters("parents", 1, 0);
    run(&mut a, "CREATE TABLE children (id int PRIMARY KEY, parent int REFERENCES parents)");
    run(&mut a, "BEGIN ISOLATION LEVEL SERIALIZABLE");
    assert_eq!(query_number(&mut a, "SELECT count(*) FROM parents"), 1);
    run(&mut fixture.connect(), "INSERT INTO parents VALUES (2, 0)");

    run(&mut a, "INSERT INTO children VALUES (1, 1)");
    let (sqlstate, message) = expect_sql_error(&mut a, "INSERT INTO children VALUES (2, 2)");
    assert!(sqlstate == "40001" || sqlstate == "23503", "{sqlstate}: {message}");
}

/// Runs concurrent withdrawals from pairs of accounts whose combined balance must not become negative.
fn no_pair_is_overdrawn_when_serializable(fixture: &Fixture) {
    let mut client = fixture.create_counters("pairs", 10, 100);
    let committed = AtomicI64::new(0);
    let aborted = AtomicI64::new(0);
    let duration = budget("ATOLL_ISOLATION_SECONDS", 2) / 2;
    std::thread::scope(|scope| {
        for thread in 0..4u64 {
            let committed = &committed;
            let aborted = &aborted;
            scope.spawn(move || {
                let mut client = fixture.connect();
                let mut rng = Rng::new(thread);
                let started = Instant::now();
                let needs_more_load = || committed.load(Ordering::Relaxed) < 100 && started.elapsed() < LOAD_TIMEOUT;
                while started.elapsed() < duration || needs_more_load() {
                    let pair = rng.between(0, 4) * 2 + 1;
                    let pair_ids = format!("{pair}, {}", pair + 1);
                    let from = pair + rng.between(0, 1);
                    let amount = rng.between(1, 60);
                    let step = |client: &mut Client| -> Result<bool, Error> {
                        client.query("BEGIN ISOLATION LEVEL SERIALIZABLE")?;
                        let reply = client.query(&format!("SELECT sum(v) FROM pairs WHERE id IN ({pair_ids})"))?;
                        let sum: i64 = reply.scalar().and_then(|t| t.parse().ok()).expect("result should be a sum");
                        assert!(sum >= 0, "pair {pair} is overdrawn");
                        // Deposit when funds are low, so that withdrawals can continue.
                        let change = if sum < amount { 150 } else { -amount };
                        client.query(&format!("UPDATE pairs SET v = v + {change} WHERE id = {from}"))?;
                        client.query("COMMIT")?;
                        Ok(true)
                    };
                    match step(&mut client) {
                        Ok(_) => committed.fetch_add(1, Ordering::Relaxed),
                        Err(Error::Sql { sqlstate, .. }) if is_transient(&sqlstate) => {
                            run(&mut client, "ROLLBACK");
                            aborted.fetch_add(1, Ordering::Relaxed)
                        }
                        Err(e) => panic!("{e}"),
                    };
                }
            });
        }
    });
    let committed = committed.load(Ordering::Relaxed);
    let aborted = aborted.load(Ordering::Relaxed);
    println!("{committed} withdrawals, {aborted} aborted");
    let reply = client
        .query("SELECT (id - 1) / 2, sum(v) FROM pairs GROUP BY 1 HAVING sum(v) < 0")
        .expect("query should succeed");
    assert!(reply.rows.is_empty(), "overdrawn: {:?}", reply.rows);
    assert!(committed > 20, "too few transactions committed");
}

fn deadlock_aborts_one_transaction(fixture: &Fixture) {
    let mut a = fixture.create_counters("crossed", 2, 0);
    let mut b = fixture.connect();
    run(&mut a, "BEGIN");
    run(&mut b, "BEGIN");
    run(&mut a, "UPDATE crossed SET v = 1 WHERE id = 1");
    run(&mut b, "UPDATE crossed SET v = 2 WHERE id = 2");
    let outcomes = std::thread::scope(|scope| {
        let other =
            scope.spawn(|| attempt(&mut a, "UPDATE crossed SET v = 1 WHERE id = 2") && attempt(&mut a, "COMMIT"));
        std::thread::sleep(Duration::from_millis(200));
        let b_committed = attempt(&mut b, "UPDATE crossed SET v = 2 WHERE id = 1") && attempt(&mut b, "COMMIT");
        [b_committed, other.join().expect("thread should not panic")]
    });
    assert!(
        outcomes == [true, false] || outcomes == [false, true],
        "exactly one transaction should commit: {outcomes:?}"
    );
}

fn locks_wait_and_time_out(fixture: &Fixture) {
    let mut a = fixture.create_counters("locked", 2, 0);
    let mut b = fixture.connect();
    run(&mut a, "BEGIN");
    run(&mut a, "UPDATE locked SET v = v + 1 WHERE id = 1");
    run(&mut b, "SET lock_timeout = '300ms'");
    let started = Instant::now();
    let error = b.query("UPDATE locked SET v = v + 1 WHERE id = 1").expect_err("row should be locked");
    assert_eq!(error.sqlstate(), Some("55P03"), "{error}");
    assert!(started.elapsed() >= Duration::from_millis(250), "the statement did not wait for the lock");
    // Other rows are not locked, and readers never wait.
    run(&mut b, "UPDATE locked SET v = v + 1 WHERE id = 2");
    assert_eq!(query_number(&mut b, "SELECT v FROM locked WHERE id = 1"), 0);
    run(&mut b, "SET lock_timeout = '30s'");
    std::thread::scope(|scope| {
        let waiter = scope.spawn(|| run(&mut b, "UPDATE locked SET v = v * 10 WHERE id = 1"));
        std::thread::sleep(Duration::from_millis(200));
        run(&mut a, "COMMIT");
        waiter.join().expect("UPDATE should proceed once the lock is released");
    });
    assert_eq!(query_number(&mut a, "SELECT v FROM locked WHERE id = 1"), 10, "UPDATE should use the committed value");
    // When two transactions insert the same key, the second waits for the first to finish.
    run(&mut a, "BEGIN");
    run(&mut a, "INSERT INTO locked VALUES (3, 1)");
    std::thread::scope(|scope| {
        let waiter = scope.spawn(|| b.query("INSERT INTO locked VALUES (3, 2)"));
        std::thread::sleep(Duration::from_millis(200));
        run(&mut a, "COMMIT");
        let error = waiter.join().expect("thread should not panic").expect_err("duplicate key should be rejected");
        assert_eq!(error.sqlstate(), Some("23505"), "{error}");
    });
    // SELECT FOR UPDATE also locks the row.
    run(&mut a, "BEGIN");
    run(&mut a, "SELECT v FROM locked WHERE id = 1 FOR UPDATE");
    run(&mut b, "SET lock_timeout = '200ms'");
    let error = b.query("UPDATE locked SET v = 0 WHERE id = 1").expect_err("row should be locked");
    assert_eq!(error.sqlstate(), Some("55P03"), "{error}");
    run(&mut a, "ROLLBACK");
}

fn concurrent_inserts_respect_unique_constraint(fixture: &Fixture) {
    let mut client = fixture.connect();
    run(&mut client, &format!("CREATE TABLE names (id int PRIMARY KEY, name text UNIQUE) {}", fixture.spread));
    let inserted = AtomicI64::new(0);
    std::thread::scope(|scope| {
        for thread in 0..4 {
            let inserted = &inserted;
            scope.spawn(move || {
                let mut client = fixture.connect();
                for n in 0..40 {
                    let sql = format!("INSERT INTO names VALUES ({}, 'name {n}')", thread * 1000 + n);
                    match client.query(&sql) {
                        Ok(_) => _ = inserted.fetch_add(1, Ordering::Relaxed),
                        Err(e) => assert!(
                            e.sqlstate().is_some_and(|s| s == "23505" || is_transient(s)),
                            "expected a duplicate key or serialization error: {e}"
                        ),
                    }
                }
            });
        }
    });
    assert_eq!(query_number(&mut client, "SELECT count(*) FROM names"), inserted.load(Ordering::Relaxed));
    assert_eq!(query_number(&mut client, "SELECT count(DISTINCT name) FROM names"), inserted.load(Ordering::Relaxed));
}

const DISTRIBUTION_CLAUSE: &str = "PARTITION BY HASH (id) WITH (fragments = 6, sites = 's1, s2, s3')";

fn run_with_three_sites(server: &Atoll, test: impl Fn(&Fixture)) {
    let fixture = Fixture { server, spread: DISTRIBUTION_CLAUSE };
    for n in 1..=3 {
        run(&mut fixture.connect(), &format!("CREATE SITE s{n} ENGINE embedded"));
    }
    test(&fixture);
}

/// Runs the tests on tables without placement options. Those that take seconds run only in a thorough run.
pub(crate) fn check_default_tables(server: &dyn Server) {
    let fixture = &Fixture { server, spread: "" };
    let check = |test: fn(&Fixture)| {
        test(fixture);
        run(&mut fixture.connect(), "DROP SCHEMA public CASCADE; CREATE SCHEMA public");
    };
    check(repeatable_read_prevents_lost_update);
    check(read_repeatability_matches_isolation_level);
    check(serializable_prevents_write_skew);
    check(predicates_are_protected_when_serializable);
    check(deadlock_aborts_one_transaction);
    if atoll_e2e::is_thorough() {
        check(locks_wait_and_time_out);
        check(concurrent_inserts_respect_unique_constraint);
        check(increments_are_not_lost);
        check(no_pair_is_overdrawn_when_serializable);
        check(every_snapshot_has_the_same_total);
    }
}

macro_rules! on_both {
    ($($name:ident),* $(,)?) => {
        mod postgres {
            $(#[test]
            fn $name() {
                let server = super::PostgreSql::start();
                super::$name(&super::Fixture { server: &server, spread: "" });
            })*
        }

        mod atoll {
            $(#[test]
            fn $name() {
                super::run_with_three_sites(&super::Atoll::start(), super::$name);
            })*
        }

        mod atoll_with_result_cache {
            $(#[test]
            fn $name() {
                super::run_with_three_sites(&super::Atoll::start().with_setting("SET atoll.cache_ttl = '10min'"), super::$name);
            })*
        }
    };
}

on_both!(
    every_snapshot_has_the_same_total,
    increments_are_not_lost,
    repeatable_read_prevents_lost_update,
    read_repeatability_matches_isolation_level,
    serializable_prevents_write_skew,
    predicates_are_protected_when_serializable,
    serializable_cannot_reference_a_newer_row,
    no_pair_is_overdrawn_when_serializable,
    deadlock_aborts_one_transaction,
    locks_wait_and_time_out,
    concurrent_inserts_respect_unique_constraint,
);
