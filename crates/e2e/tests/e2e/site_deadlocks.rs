//! Tests for deadlocks that span several databases. As on a single server, one transaction is aborted with 40P01 within
//! a second or two, and the others continue.

use atoll_e2e::asking::{connect, refused, rows, run};
use atoll_e2e::mariadb::MariaDb;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::wire::{Client, Error};
use std::time::{Duration, Instant};

/// The time limit for resolving a deadlock. Detection should take about a second, whereas `lock_timeout` ends other
/// waits only after 30 s.
const SOON: Duration = Duration::from_secs(5);

/// Starts Atoll with one table (`t0`, `t1`, …) on each site, and opens one transaction per table that locks its row 1.
fn crossed(sites: &[&str]) -> (Atoll, Vec<Client>) {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    for (n, options) in sites.iter().enumerate() {
        run(&mut client, &format!("CREATE SITE s{n} {options}"));
        run(&mut client, &format!("CREATE TABLE t{n} (id int PRIMARY KEY, by int) WITH (sites = 's{n}')"));
        run(&mut client, &format!("INSERT INTO t{n} VALUES (1, 0), (2, 0)"));
    }
    let holding = |n: usize| {
        let mut client = connect(&atoll);
        run(&mut client, "BEGIN");
        run(&mut client, &format!("UPDATE t{n} SET by = {} WHERE id = 1", n + 1));
        client
    };
    let holding = (0..sites.len()).map(holding).collect();
    (atoll, holding)
}

fn at_postgresql(server: &PostgreSql) -> String {
    format!("ENGINE postgres OPTIONS (url '{}')", server.url())
}

fn at_mariadb(server: &mut MariaDb) -> String {
    format!("ENGINE mysql OPTIONS (url '{}')", server.fresh_database().expect("should create a database"))
}

/// Runs a statement and commits. Returns false if the transaction was aborted as the deadlock victim.
fn goes_on(client: &mut Client, wanted: &str) -> bool {
    match client.query(wanted) {
        Ok(_) => run(client, "COMMIT"),
        Err(Error::Sql { sqlstate, .. }) if sqlstate == "40P01" => {
            run(client, "ROLLBACK");
            return false;
        }
        Err(error) => panic!("{wanted}: {error}"),
    }
    true
}

/// Has each transaction update the next one's row, forming a cycle, and checks that exactly one is aborted.
fn one_gives_up(sites: &[&str]) {
    let (atoll, mut clients) = crossed(sites);
    let count = clients.len();
    let began = Instant::now();
    let ended: Vec<bool> = std::thread::scope(|scope| {
        let all: Vec<_> = clients
            .iter_mut()
            .enumerate()
            .map(|(n, client)| {
                let wanted = format!("UPDATE t{} SET by = {} WHERE id = 1", (n + 1) % count, n + 1);
                scope.spawn(move || goes_on(client, &wanted))
            })
            .collect();
        all.into_iter().map(|one| one.join().expect("transaction should commit or fail with 40P01")).collect()
    });
    let took = began.elapsed();
    assert!(took < SOON, "{sites:?}: resolving the deadlock took {took:?}");
    assert_eq!(ended.iter().filter(|committed| !**committed).count(), 1, "{sites:?}: {ended:?}");
    let mut client = connect(&atoll);
    for n in 0..count {
        // The transaction that waited for the row updated it last, unless it was the victim.
        let wanted_by = (n + count - 1) % count;
        let by = if ended[wanted_by] { wanted_by } else { n };
        assert_eq!(
            rows(&mut client, &format!("SELECT by FROM t{n} WHERE id = 1")),
            [(by + 1).to_string()],
            "{sites:?}: {ended:?}"
        );
    }
}

#[test]
fn over_two_postgresql_sites() {
    let (one, other) = (PostgreSql::start(), PostgreSql::start());
    one_gives_up(&[&at_postgresql(&one), &at_postgresql(&other)]);
}

#[test]
fn over_three_postgresql_sites() {
    let mut server = PostgreSql::start();
    let mut site = || {
        server.fresh_database();
        at_postgresql(&server)
    };
    one_gives_up(&[&site(), &site(), &site()]);
}

#[test]
fn over_postgresql_and_an_embedded_site() {
    let server = PostgreSql::start();
    one_gives_up(&[&at_postgresql(&server), "ENGINE embedded"]);
}

#[test]
fn over_mariadb_and_others() {
    let (mut maria, postgresql) = (MariaDb::start(&[]).expect("MariaDB should start"), PostgreSql::start());
    one_gives_up(&[&at_mariadb(&mut maria), &at_postgresql(&postgresql)]);
    one_gives_up(&[&at_mariadb(&mut maria), &at_mariadb(&mut maria)]);
    one_gives_up(&[&at_mariadb(&mut maria), "ENGINE embedded"]);
}

/// The cycle includes a direct client of the site, which holds a row that one transaction needs and waits for a row
/// that another holds.
#[test]
fn a_cycle_may_lead_through_a_client_of_a_site() {
    let (one, other) = (PostgreSql::start(), PostgreSql::start());
    let (_atoll, mut clients) = crossed(&[&at_postgresql(&one), &at_postgresql(&other)]);
    let mut stranger = connect(&one);
    let table =
        rows(&mut stranger, "SELECT format('atoll.%I', tablename) FROM pg_tables WHERE tablename ~ '^f[0-9]+$'");
    run(&mut stranger, "BEGIN");
    run(&mut stranger, &format!("UPDATE {} SET by = 0 WHERE id = 2", table[0]));
    let began = Instant::now();
    let ended: Vec<bool> = std::thread::scope(|scope| {
        let wanted =
            [format!("UPDATE {} SET by = 0 WHERE id = 1", table[0]), "UPDATE t1 SET by = 1 WHERE id = 1".into()];
        let wanted = wanted.into_iter().chain(["UPDATE t0 SET by = 2 WHERE id = 2".into()]);
        let all = std::iter::once(&mut stranger).chain(&mut clients).zip(wanted);
        let all: Vec<_> = all.map(|(client, wanted)| scope.spawn(move || goes_on(client, &wanted))).collect();
        all.into_iter().map(|one| one.join().expect("transaction should commit or fail with 40P01")).collect()
    });
    assert!(began.elapsed() < SOON, "resolving the deadlock took {:?}", began.elapsed());
    assert!(ended == [true, true, false] || ended == [true, false, true], "{ended:?}");
}

/// A transaction that is not part of a cycle is not aborted, however long it waits.
#[test]
fn nobody_gives_up_who_merely_waits() {
    let (one, other) = (PostgreSql::start(), PostgreSql::start());
    let (_atoll, mut clients) = crossed(&[&at_postgresql(&one), &at_postgresql(&other)]);
    let (first, second) = clients.split_at_mut(1);
    std::thread::scope(|scope| {
        let waits = scope.spawn(|| goes_on(&mut second[0], "UPDATE t0 SET by = 2 WHERE id = 1"));
        std::thread::sleep(SOON);
        run(&mut first[0], "COMMIT");
        assert!(waits.join().expect("thread should not panic"), "the waiting transaction was aborted");
    });
}

/// Checks that a failed transaction releases its locks before its client sends ROLLBACK, because a deadlock victim may
/// be slow to react.
fn a_failed_transaction_holds_nobody_up(server: &dyn Server, place: &str) {
    let (mut failed, mut other) = (connect(server), connect(server));
    run(&mut failed, &format!("CREATE TABLE t (id int PRIMARY KEY, n int) {place}"));
    run(&mut failed, "INSERT INTO t VALUES (1, 0)");
    run(&mut failed, "BEGIN");
    run(&mut failed, "UPDATE t SET n = 1 WHERE id = 1");
    assert_eq!(refused(&mut failed, "SELECT n / 0 FROM t").0, "22012");
    run(&mut other, "SET lock_timeout = '2s'");
    run(&mut other, "UPDATE t SET n = n + 10 WHERE id = 1");
    run(&mut failed, "ROLLBACK");
    assert_eq!(rows(&mut failed, "SELECT n FROM t"), ["10"]);
}

#[test]
fn a_failed_transaction_holds_nobody_up_in_postgresql() {
    a_failed_transaction_holds_nobody_up(&PostgreSql::start(), "");
}

#[test]
fn a_failed_transaction_holds_nobody_up_in_atoll() {
    a_failed_transaction_holds_nobody_up(&Atoll::start(), "");
}

#[test]
fn a_failed_transaction_holds_nobody_up_at_a_site() {
    let (atoll, server) = (Atoll::start(), PostgreSql::start());
    run(&mut connect(&atoll), &format!("CREATE SITE s {}", at_postgresql(&server)));
    a_failed_transaction_holds_nobody_up(&atoll, "WITH (sites = 's')");
}
