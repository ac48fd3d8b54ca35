//! Tests in which members or the data directory are restored from backups, members have different limits, or nodes are
//! removed.
//!
//! Invariant: until an operator accepts a data loss, a statement either returns every acknowledged row or fails.

use super::{Case, GroupFixture, NO_ROWS, UNHEALTHY_MEMBERS_SQL, findings, poll_until_eq, run_share_of_cases};
use atoll_e2e::cluster::Cluster;
use atoll_e2e::mariadb::MariaDb;
use atoll_e2e::members::Host;
use atoll_e2e::server::{Atoll, Server as _};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

const CASES: &[Case] = &[
    ("a restored member does not make the group available", restored_member),
    ("a loss is accepted", accepted_loss),
    ("a member with commits that the group lacks stops the group", divergent_member),
    ("only the data directory is restored", restored_directory),
    ("a member that differs is rebuilt on request", rebuilt_on_request),
];

#[test]
fn restores_on_postgresql() {
    run_share_of_cases(&Host::postgresql(), CASES);
}

const SELECT_IDS_SQL: &str = "SELECT id FROM t ORDER BY id";

impl GroupFixture<'_> {
    /// Creates a group of three and a table `t` on it that contains the row 1.
    fn create_table_with_one_row(&mut self) {
        self.create_group_of_three();
        self.run("CREATE TABLE t (id int PRIMARY KEY) TABLESPACE g");
        self.run("INSERT INTO t VALUES (1)");
        self.await_convergence();
    }

    fn stop(&mut self) {
        self.atoll.terminate().expect("Atoll should stop");
    }

    fn start(&mut self) {
        self.atoll.restart().expect("Atoll should restart");
        self.client = connect(&self.atoll);
    }

    /// Backs up member `n`'s database. Atoll must not be connected to it.
    fn back_up_member(&self, n: usize) {
        let database = &self.members[n - 1].database;
        self.host.query_server(&format!("CREATE DATABASE {database}_backup TEMPLATE {database}"));
    }

    fn restore_member(&self, n: usize) {
        let database = &self.members[n - 1].database;
        self.host.query_server(&format!("DROP DATABASE {database} WITH (FORCE)"));
        self.host.query_server(&format!("CREATE DATABASE {database} TEMPLATE {database}_backup"));
    }

    fn back_up_directory(&self) -> TempDir {
        let backup = tempfile::tempdir().expect("should create a temporary directory");
        copy_directory(&self.atoll.data(), backup.path());
        backup
    }

    fn restore_directory(&self, backup: &TempDir) {
        std::fs::remove_dir_all(self.atoll.data()).expect("should remove the data directory");
        copy_directory(backup.path(), &self.atoll.data());
    }

    /// Waits until the group reports a problem that contains `words`.
    #[track_caller]
    fn await_problem(&mut self, words: &str) {
        poll_until_eq(["g"], || self.rows(&format!("SELECT name FROM atoll.groups WHERE problem LIKE '%{words}%'")));
    }

    #[track_caller]
    fn await_available(&mut self) {
        poll_until_eq(["-"], || self.rows("SELECT problem FROM atoll.groups"));
    }
}

fn copy_directory(from: &Path, to: &Path) {
    let status = Command::new("cp").arg("-a").arg(from.join(".")).arg(to).status();
    assert!(status.is_ok_and(|status| status.success()));
}

/// Commits row 2 and the table `later` on `m1` and `m2`. Then `m1` goes down, and `m2` is restored from a backup that
/// lacks both.
fn lose_a_commit(fixture: &mut GroupFixture) {
    fixture.create_table_with_one_row();
    fixture.stop();
    fixture.back_up_member(2);
    fixture.start();
    fixture.await_convergence();
    fixture.take_down(3);
    fixture.run("INSERT INTO t VALUES (2)");
    fixture.run("CREATE TABLE later (id int PRIMARY KEY) TABLESPACE g");
    fixture.stop();
    fixture.members[0].forwarder.break_now();
    fixture.restore_member(2);
    fixture.bring_up(3);
    fixture.start();
    fixture.await_problem("\"m2\" has lost data");
}

fn restored_member(fixture: &mut GroupFixture) {
    lose_a_commit(fixture);
    fixture.bring_up(1);
    fixture.await_available();
    assert_eq!(fixture.rows(SELECT_IDS_SQL), ["1", "2"]);
    fixture.await_convergence();
}

fn accepted_loss(fixture: &mut GroupFixture) {
    lose_a_commit(fixture);
    fixture.run("ACCEPT DATA LOSS FOR FRAGMENT t");
    fixture.await_available();
    fixture.run("INSERT INTO t VALUES (3)");
    fixture.run("INSERT INTO later VALUES (1)");
    // The member that has the discarded commit is rebuilt.
    fixture.bring_up(1);
    fixture.await_convergence();
    assert_eq!(fixture.rows(SELECT_IDS_SQL), ["1", "3"]);
}

fn divergent_member(fixture: &mut GroupFixture) {
    fixture.create_table_with_one_row();
    fixture.stop();
    let backup = fixture.back_up_directory();
    (2..=3).for_each(|n| fixture.back_up_member(n));
    fixture.start();
    fixture.run("INSERT INTO t VALUES (2), (4)");
    fixture.await_convergence();
    fixture.stop();

    // Take `m1` down and restore everything else, so that no reachable member or file has a record of the second
    // commit.
    fixture.members[0].forwarder.break_now();
    fixture.restore_directory(&backup);
    (2..=3).for_each(|n| fixture.restore_member(n));
    // The first start reuses an incarnation number that `m1` has already seen. The second start makes the new log the
    // most recent one.
    fixture.start();
    fixture.stop();
    fixture.start();
    fixture.run("INSERT INTO t VALUES (3)");
    fixture.bring_up(1);
    fixture.await_problem("\"m1\" has committed transactions");
    assert_eq!(fixture.error_sqlstate(SELECT_IDS_SQL), "08006");
    assert_eq!(fixture.query_member(1, &format!("SELECT count(*) FROM {}", fixture.fragments(1)[0])), ["3"]);

    fixture.stop();
    fixture.start();
    fixture.await_problem("\"m1\" has committed transactions");
    fixture.run("ACCEPT DATA LOSS FOR FRAGMENT t");
    fixture.await_available();
    fixture.await_convergence();
    assert_eq!(fixture.rows(SELECT_IDS_SQL), ["1", "3"]);
}

fn restored_directory(fixture: &mut GroupFixture) {
    fixture.create_table_with_one_row();
    fixture.stop();
    let backup = fixture.back_up_directory();
    for id in 2..=3 {
        fixture.start();
        fixture.run(&format!("INSERT INTO t VALUES ({id})"));
        fixture.stop();
    }
    fixture.restore_directory(&backup);
    fixture.start();
    fixture.await_available();
    assert_eq!(fixture.rows(SELECT_IDS_SQL), ["1", "2", "3"]);

    fixture.run("ALTER TABLE t ADD n int");
    fixture.await_convergence();
    fixture.stop();
    fixture.restore_directory(&backup);
    fixture.start();
    fixture.await_problem("newer definition of table \"t\"");
    assert_eq!(fixture.error_sqlstate("INSERT INTO t VALUES (4)"), "08006");
    fixture.run("ACCEPT DATA LOSS FOR FRAGMENT t");
    fixture.await_available();
    fixture.run("INSERT INTO t VALUES (4)");
    fixture.await_convergence();
    assert_eq!(fixture.rows(SELECT_IDS_SQL), ["1", "2", "3", "4"]);
}

fn rebuilt_on_request(fixture: &mut GroupFixture) {
    fixture.create_table_with_one_row();
    let summary = "t,-,-,summary,-,3,1 fragment, 3 copies looked at, 3 rows compared, 0 findings";
    assert_eq!(fixture.rows("VERIFY TABLE t"), [summary]);
    fixture.query_member(2, &format!("DELETE FROM {}", fixture.fragments(2)[0]));
    assert_eq!(findings(&mut fixture.client).len(), 1);
    fixture.run("REBUILD FRAGMENT t AT m2");
    assert_eq!(fixture.rows("VERIFY TABLE t"), [summary]);
}

#[test]
fn row_must_fit_packet_limit_of_every_member() {
    let start = |_| MariaDb::start(&["innodb-flush-log-at-trx-commit=1"]).expect("MariaDB should start");
    let mut servers = [(); 2].map(start);
    let set_limit = |server: &MariaDb, megabytes: usize| {
        server
            .query("app", &format!("SET GLOBAL max_allowed_packet = {}", megabytes << 20))
            .expect("should set the limit");
    };
    set_limit(&servers[1], 1);
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    for (name, server) in [("m1", 0), ("m2", 1), ("m3", 1)] {
        let url = servers[server].fresh_database().expect("should create a database");
        run(&mut client, &format!("CREATE SITE {name} ENGINE mysql OPTIONS (url '{url}')"));
    }
    run(&mut client, "CREATE SITE g ENGINE quorum OPTIONS (members 'm1, m2, m3', patience '5s')");
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY, body text) TABLESPACE g");
    poll_until_eq(NO_ROWS, || rows(&mut client, UNHEALTHY_MEMBERS_SQL));

    let insert = "INSERT INTO t VALUES (1, repeat('x', 2000000))";
    let (sqlstate, message) = expect_sql_error(&mut client, insert);
    assert!(sqlstate == "54000" && message.contains("member \"m2\""), "{sqlstate}: {message}");
    // Raise the limit on the server. The open connections to the followers keep the low limit, so Atoll must replace
    // them.
    set_limit(&servers[1], 16);
    run(&mut client, insert);
    poll_until_eq(NO_ROWS, || rows(&mut client, UNHEALTHY_MEMBERS_SQL));
    assert_eq!(findings(&mut client), NO_ROWS);
}

#[test]
fn replaces_members_on_removed_and_drained_nodes() -> Result<(), Box<dyn std::error::Error>> {
    let member_nodes_sql =
        "SELECT s.node FROM atoll.group_members m JOIN atoll.sites s ON s.name = m.member ORDER BY 1";
    let mut cluster = Cluster::start_unreplicated(3);
    let mut client = cluster.node(1).connect()?;
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY) WITH (replication = 'quorum')");
    run(&mut client, "INSERT INTO t SELECT generate_series(1, 100)");
    let (sqlstate, message) = expect_sql_error(&mut client, "DRAIN NODE 3");
    assert!(sqlstate == "55000" && message.contains("replica group"), "{sqlstate}: {message}");

    cluster.add()?;
    run(&mut client, "DRAIN NODE 2");
    assert_eq!(rows(&mut client, member_nodes_sql), ["1", "3", "4"]);

    cluster.kill(3);
    cluster.eventually("the node is reported as down", |client| {
        Ok(client.query("SELECT state FROM atoll.nodes WHERE node = 3")?.scalar() == Some("down"))
    })?;
    let mut client = cluster.node(1).connect()?;
    run(&mut client, "REMOVE NODE 3");
    assert_eq!(rows(&mut client, member_nodes_sql), ["1", "2", "4"]);
    assert_eq!(rows(&mut client, "SELECT count(*) FROM t"), ["100"]);
    Ok(())
}
