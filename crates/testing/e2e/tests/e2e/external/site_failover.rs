//! Tests in which an external database fails after the commit decision but before it applies the commit.
//!
//! The client gets the decision immediately, no transaction waits for the failed database, and the commit is applied on
//! the server that replaces it. Until then, no query sees a partial commit.

use atoll_e2e::forwarder::Forwarder;
use atoll_e2e::mariadb::{self, MariaDb};
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use atoll_e2e::standby::Standby;
use atoll_e2e::wire::{Client, Error};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// The time limit for operations that must not block.
const NONBLOCKING_TIMEOUT: Duration = Duration::from_secs(5);

/// The time limit for background work.
const BACKGROUND_TIMEOUT: Duration = Duration::from_secs(30);

/// A query that reads one row from each site.
const READ_BOTH_SQL: &str = "SELECT here.n, there.n FROM here JOIN there USING (id)";

/// Statements that update the row on each site.
const CHANGES: [&str; 2] = ["UPDATE here SET n = n + 1", "UPDATE there SET n = n + 1"];

/// Atoll with two external databases, the sites `near` and `far`. The site `far` is reached through a forwarder that
/// can be redirected.
struct Fixture {
    atoll: Atoll,
    _near: PostgreSql,
    /// The real address of the second database.
    far_address: SocketAddr,
    forwarder: Forwarder,
}

impl Fixture {
    /// Starts the fixture. `url` builds the second site's URL from the forwarder's address.
    fn start(far_address: SocketAddr, engine: &str, url: impl Fn(SocketAddr) -> String) -> (Fixture, Client) {
        let forwarder = Forwarder::to(far_address).expect("forwarder should bind a port");
        let atoll = Atoll::start();
        let near = PostgreSql::start();
        let mut client = connect(&atoll);
        run(&mut client, &format!("CREATE SITE near ENGINE postgres OPTIONS (url '{}')", near.url()));
        run(&mut client, &format!("CREATE SITE far ENGINE {engine} OPTIONS (url '{}')", url(forwarder.address())));
        for (table, site) in [("here", "near"), ("there", "far")] {
            run(&mut client, &format!("CREATE TABLE {table} (id int PRIMARY KEY, n int) WITH (sites = '{site}')"));
            run(&mut client, &format!("INSERT INTO {table} VALUES (1, 0)"));
        }
        (Fixture { atoll, _near: near, far_address, forwarder }, client)
    }

    fn over_postgresql(server: &dyn Server) -> (Fixture, Client) {
        Self::start(server.address(), "postgres", |address| format!("postgres://postgres@{address}/postgres"))
    }

    /// Commits `changes`, and breaks the connection to the second site just before `command` reaches it. Returns how
    /// long COMMIT took.
    fn commit_with_site_failure(&self, client: &mut Client, changes: &[&str], command: &'static str) -> Duration {
        run(client, "BEGIN");
        changes.iter().for_each(|sql| run(client, sql));
        self.forwarder.break_before(command);
        let started = Instant::now();
        run(client, "COMMIT");
        assert!(self.forwarder.is_broken(), "{command} was never sent to the site");
        started.elapsed()
    }
}

/// Polls until the condition holds, and panics on timeout.
fn eventually(description: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < BACKGROUND_TIMEOUT, "timed out waiting until {description}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Returns true if a query sees the commit, and false if it fails because the site is down. Panics if it sees a partial
/// commit.
fn is_commit_visible(client: &mut Client) -> bool {
    match client.query(READ_BOTH_SQL) {
        Ok(reply) => {
            assert_eq!(reply.rows, [vec![Some("1".to_owned()); 2]], "query saw a partial commit");
            true
        }
        Err(Error::Sql { sqlstate, .. }) if sqlstate == "08006" => false,
        Err(error) => panic!("{READ_BOTH_SQL}: {error}"),
    }
}

/// Checks that a decided commit reaches the standby that replaces a failed primary. The site is redirected to the
/// standby before the standby is promoted. Until the promotion, the standby has the prepared transaction but does not
/// list it.
fn check_commit_reaches_standby(restarts_atoll: bool) {
    let primary = PostgreSql::start();
    let standby = Standby::start(&primary);
    let (mut fixture, mut client) = Fixture::over_postgresql(&primary);
    fixture.commit_with_site_failure(&mut client, &CHANGES, "COMMIT PREPARED");
    standby.catch_up(&primary);
    drop(primary);
    if restarts_atoll {
        fixture.atoll.kill();
    }
    fixture.forwarder.redirect_to(standby.address());
    if restarts_atoll {
        fixture.atoll.restart().unwrap_or_else(|e| panic!("{e}"));
    }
    let mut client = connect(&fixture.atoll);
    assert!(!is_commit_visible(&mut client), "the commit cannot be visible before promotion");
    standby.promote();
    eventually("the commit reaches the site", || is_commit_visible(&mut client));
    assert_eq!(rows(&mut connect(&standby), "SELECT count(*) FROM pg_prepared_xacts"), ["0"]);
}

#[test]
fn commit_reaches_standby_after_restart() {
    check_commit_reaches_standby(true);
}

#[test]
fn commit_reaches_standby_without_restart() {
    check_commit_reaches_standby(false);
}

/// A standby serves reads, but rejects writes and cannot list prepared transactions.
#[test]
fn standby_is_read_only_site() {
    let primary = PostgreSql::start();
    let standby = Standby::start(&primary);
    let (fixture, mut client) = Fixture::over_postgresql(&primary);
    standby.catch_up(&primary);
    let alter = format!("ALTER SITE far OPTIONS (SET url 'postgres://postgres@{}/postgres')", standby.address());
    assert_eq!(expect_sql_error(&mut client, &alter).0, "08006");
    assert_eq!(rows(&mut client, READ_BOTH_SQL), ["0,0"]);

    fixture.forwarder.redirect_to(standby.address());
    eventually("the standby serves reads", || client.query("SELECT sum(n) FROM there").is_ok());
    assert_eq!(expect_sql_error(&mut client, "UPDATE there SET n = 2").0, "25006");
    let problems_sql = "SELECT site, problem IS NOT NULL FROM atoll.in_doubt";
    assert_eq!(rows(&mut client, problems_sql), ["far,t"], "a standby cannot list prepared transactions");
    drop(primary);
    standby.promote();
    eventually("the site is back", || client.query("UPDATE there SET n = 2").is_ok());
}

/// Checks that the committing client does not wait for the failed site, and that other transactions do not wait for its
/// locks.
fn check_failed_site_does_not_block(fixture: &Fixture, mut client: Client, command: &'static str) {
    run(
        &mut client,
        "CREATE TABLE copied (id int PRIMARY KEY, n int) \
         WITH (sites = 'near, far', replication = 'all', on_replica_down = 'catch_up')",
    );
    run(&mut client, "INSERT INTO copied VALUES (1, 0)");
    for changes in [&CHANGES[..], &["UPDATE copied SET n = n + 1"]] {
        let elapsed = fixture.commit_with_site_failure(&mut client, changes, command);
        assert!(elapsed < NONBLOCKING_TIMEOUT, "{changes:?}: COMMIT took {elapsed:?}");
        let started = Instant::now();
        run(&mut client, "UPDATE here SET n = n + 1");
        run(&mut client, "UPDATE copied SET n = n + 1");
        assert!(
            started.elapsed() < NONBLOCKING_TIMEOUT,
            "{changes:?}: later transactions waited {:?}",
            started.elapsed()
        );

        fixture.forwarder.redirect_to(fixture.far_address);
        let not_serving_sql = "SELECT count(*) FROM atoll.replicas WHERE state <> 'serving'";
        eventually("the site is back", || {
            client.query(READ_BOTH_SQL).is_ok() && rows(&mut client, not_serving_sql) == ["0"]
        });
    }
    assert_eq!(rows(&mut client, READ_BOTH_SQL), ["3,1"]);
    assert_eq!(rows(&mut client, "SELECT n FROM copied"), ["3"]);
}

#[test]
fn commit_does_not_wait_for_failed_postgresql() {
    let far = PostgreSql::start();
    let (fixture, client) = Fixture::over_postgresql(&far);
    check_failed_site_does_not_block(&fixture, client, "COMMIT PREPARED");
}

#[test]
fn commit_does_not_wait_for_failed_mariadb() {
    let mut far = MariaDb::start(&[]).expect("MariaDB should start");
    far.fresh_database().expect("should create a database");
    let url = |address: SocketAddr| format!("mysql://{}:{}@{address}/test0", mariadb::USER, mariadb::PASSWORD);
    let (fixture, client) = Fixture::start(far.address(), "mysql", url);
    check_failed_site_does_not_block(&fixture, client, "XA COMMIT");
}

/// A read-only server may be a lagging replica, so it may not list every prepared transaction.
#[test]
fn read_only_mariadb_cannot_report_prepared_transactions() {
    let mut server = MariaDb::start(&[]).expect("MariaDB should start");
    let url = server.fresh_database().expect("should create a database");
    server.add_setting("read-only=1".to_owned());
    server.crash();
    server.start_again().expect("MariaDB should restart");
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, &format!("CREATE SITE s ENGINE mysql OPTIONS (url '{url}')"));
    assert_eq!(rows(&mut client, "SELECT site, problem LIKE '%read-only%' FROM atoll.in_doubt"), ["s,t"]);
}
