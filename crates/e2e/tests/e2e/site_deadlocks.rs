//! Transactions that wait for each other over several databases: one of them gives up within a second or two (40P01), as within one server, and the others go on.

use atoll_e2e::asking::{connect, refused, rows, run};
use atoll_e2e::mariadb::MariaDb;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::wire::{Client, Error};
use std::time::{Duration, Instant};

/// A deadlock is to be found in about a second. What waits without one is ended by `lock_timeout`, after 30.
const SOON: Duration = Duration::from_secs(5);

/// Atoll with a table `t0`, `t1`, … at each of some sites, and a transaction for each that has changed the row there.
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
    format!("ENGINE mysql OPTIONS (url '{}')", server.fresh_database().expect("a database"))
}

/// Whether a transaction gets what it wants, and commits; otherwise it was the one to give up.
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

/// Each transaction wants the next one's row, and the last one the first one's.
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
        all.into_iter().map(|one| one.join().expect("it ends well, or by 40P01")).collect()
    });
    let took = began.elapsed();
    assert!(took < SOON, "{sites:?}: it took {took:?}");
    assert_eq!(ended.iter().filter(|committed| !**committed).count(), 1, "{sites:?}: {ended:?}");
    let mut client = connect(&atoll);
    for n in 0..count {
        // Whoever wanted the row was the last to change it, unless it gave up.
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
    let (mut maria, postgresql) = (MariaDb::start(&[]).expect("a private MariaDB"), PostgreSql::start());
    one_gives_up(&[&at_mariadb(&mut maria), &at_postgresql(&postgresql)]);
    one_gives_up(&[&at_mariadb(&mut maria), &at_mariadb(&mut maria)]);
    one_gives_up(&[&at_mariadb(&mut maria), "ENGINE embedded"]);
}

/// A client of the site itself has a row that one transaction wants, and wants one that another has.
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
        all.into_iter().map(|one| one.join().expect("it ends well, or by 40P01")).collect()
    });
    assert!(began.elapsed() < SOON, "it took {:?}", began.elapsed());
    assert!(ended == [true, true, false] || ended == [true, false, true], "{ended:?}");
}

/// However long it takes, whoever is in no cycle goes on.
#[test]
fn nobody_gives_up_who_merely_waits() {
    let (one, other) = (PostgreSql::start(), PostgreSql::start());
    let (_atoll, mut clients) = crossed(&[&at_postgresql(&one), &at_postgresql(&other)]);
    let (first, second) = clients.split_at_mut(1);
    std::thread::scope(|scope| {
        let waits = scope.spawn(|| goes_on(&mut second[0], "UPDATE t0 SET by = 2 WHERE id = 1"));
        std::thread::sleep(SOON);
        run(&mut first[0], "COMMIT");
        assert!(waits.join().expect("no panic"), "it gave up");
    });
}

/// What has failed is undone, and its locks are free, before its client says anything: whoever gives up may be slow to notice.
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
