//! Tests in which members or the data directory are restored from backups, members have different limits, or nodes are
//! removed.
//!
//! Invariant: until an operator accepts a data loss, a statement either returns every acknowledged row or fails.

use super::{Bed, Case, NOTHING, UNWELL, each, findings, until};
use atoll_e2e::asking::{connect, refused, rows, run};
use atoll_e2e::cluster::Cluster;
use atoll_e2e::mariadb::MariaDb;
use atoll_e2e::members::Host;
use atoll_e2e::server::{Atoll, Server as _};
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

const CASES: &[Case] = &[
    ("a restored member does not make the group available", restored_member),
    ("a loss is accepted", accepted_loss),
    ("a member with lost commits stops the group", conflict),
    ("only the data directory is restored", restored_directory),
    ("a member that differs is rebuilt on request", rebuilt_on_request),
];

#[test]
fn at_postgresql() {
    each(&Host::postgresql(), CASES);
}

const IDS: &str = "SELECT id FROM t ORDER BY id";

impl Bed<'_> {
    /// Creates a group of three and a table `t` on it that contains the row 1.
    fn one_row(&mut self) {
        self.three();
        self.run("CREATE TABLE t (id int PRIMARY KEY) TABLESPACE g");
        self.run("INSERT INTO t VALUES (1)");
        self.settle();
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
        self.host.ask_server(&format!("CREATE DATABASE {database}_backup TEMPLATE {database}"));
    }

    fn restore_member(&self, n: usize) {
        let database = &self.members[n - 1].database;
        self.host.ask_server(&format!("DROP DATABASE {database} WITH (FORCE)"));
        self.host.ask_server(&format!("CREATE DATABASE {database} TEMPLATE {database}_backup"));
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
    fn reports(&mut self, words: &str) {
        until(["g"], || self.rows(&format!("SELECT name FROM atoll.groups WHERE problem LIKE '%{words}%'")));
    }

    #[track_caller]
    fn opens(&mut self) {
        until(["-"], || self.rows("SELECT problem FROM atoll.groups"));
    }
}

fn copy_directory(from: &Path, to: &Path) {
    let status = Command::new("cp").arg("-a").arg(from.join(".")).arg(to).status();
    assert!(status.is_ok_and(|status| status.success()));
}

/// Commits the row 2 and the table `later` on `m1` and `m2`. Then `m1` goes down, and `m2` is restored without them.
fn lose_a_commit(bed: &mut Bed) {
    bed.one_row();
    bed.stop();
    bed.back_up_member(2);
    bed.start();
    bed.settle();
    bed.down(3);
    bed.run("INSERT INTO t VALUES (2)");
    bed.run("CREATE TABLE later (id int PRIMARY KEY) TABLESPACE g");
    bed.stop();
    bed.members[0].way.break_now();
    bed.restore_member(2);
    bed.up(3);
    bed.start();
    bed.reports("\"m2\" has lost data");
}

fn restored_member(bed: &mut Bed) {
    lose_a_commit(bed);
    bed.up(1);
    bed.opens();
    assert_eq!(bed.rows(IDS), ["1", "2"]);
    bed.settle();
}

fn accepted_loss(bed: &mut Bed) {
    lose_a_commit(bed);
    bed.run("ACCEPT DATA LOSS FOR FRAGMENT t");
    bed.opens();
    bed.run("INSERT INTO t VALUES (3)");
    bed.run("INSERT INTO later VALUES (1)");
    // The member that has the discarded commit is rebuilt.
    bed.up(1);
    bed.settle();
    assert_eq!(bed.rows(IDS), ["1", "3"]);
}

fn conflict(bed: &mut Bed) {
    bed.one_row();
    bed.stop();
    let backup = bed.back_up_directory();
    (2..=3).for_each(|n| bed.back_up_member(n));
    bed.start();
    bed.run("INSERT INTO t VALUES (2), (4)");
    bed.settle();
    bed.stop();

    // No reachable member or file has a record of the second commit.
    bed.members[0].way.break_now();
    bed.restore_directory(&backup);
    (2..=3).for_each(|n| bed.restore_member(n));
    // The first start reuses an incarnation number that `m1` has already seen. The second start makes the new log the
    // most recent one.
    bed.start();
    bed.stop();
    bed.start();
    bed.run("INSERT INTO t VALUES (3)");
    bed.up(1);
    bed.reports("\"m1\" has committed transactions");
    assert_eq!(bed.refused(IDS), "08006");
    assert_eq!(bed.behind(1, &format!("SELECT count(*) FROM {}", bed.fragments(1)[0])), ["3"]);

    bed.stop();
    bed.start();
    bed.reports("\"m1\" has committed transactions");
    bed.run("ACCEPT DATA LOSS FOR FRAGMENT t");
    bed.opens();
    bed.settle();
    assert_eq!(bed.rows(IDS), ["1", "3"]);
}

fn restored_directory(bed: &mut Bed) {
    bed.one_row();
    bed.stop();
    let backup = bed.back_up_directory();
    for id in 2..=3 {
        bed.start();
        bed.run(&format!("INSERT INTO t VALUES ({id})"));
        bed.stop();
    }
    bed.restore_directory(&backup);
    bed.start();
    bed.opens();
    assert_eq!(bed.rows(IDS), ["1", "2", "3"]);

    bed.run("ALTER TABLE t ADD n int");
    bed.settle();
    bed.stop();
    bed.restore_directory(&backup);
    bed.start();
    bed.reports("newer definition of table \"t\"");
    assert_eq!(bed.refused("INSERT INTO t VALUES (4)"), "08006");
    bed.run("ACCEPT DATA LOSS FOR FRAGMENT t");
    bed.opens();
    bed.run("INSERT INTO t VALUES (4)");
    bed.settle();
    assert_eq!(bed.rows(IDS), ["1", "2", "3", "4"]);
}

fn rebuilt_on_request(bed: &mut Bed) {
    bed.one_row();
    let summary = "t,-,-,summary,-,3,1 fragment, 3 copies looked at, 3 rows compared, 0 findings";
    assert_eq!(bed.rows("VERIFY TABLE t"), [summary]);
    bed.behind(2, &format!("DELETE FROM {}", bed.fragments(2)[0]));
    assert_eq!(findings(&mut bed.client).len(), 1);
    bed.run("REBUILD FRAGMENT t AT m2");
    assert_eq!(bed.rows("VERIFY TABLE t"), [summary]);
}

#[test]
fn a_row_must_fit_every_member() {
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
    until(NOTHING, || rows(&mut client, UNWELL));

    let insert = "INSERT INTO t VALUES (1, repeat('x', 2000000))";
    let (sqlstate, message) = refused(&mut client, insert);
    assert!(sqlstate == "54000" && message.contains("member \"m2\""), "{sqlstate}: {message}");
    // The followers' open connections keep the low limit, and must be replaced.
    set_limit(&servers[1], 16);
    run(&mut client, insert);
    until(NOTHING, || rows(&mut client, UNWELL));
    assert_eq!(findings(&mut client), NOTHING);
}

#[test]
fn the_members_of_removed_and_drained_nodes_are_replaced() -> Result<(), Box<dyn std::error::Error>> {
    let nodes = "SELECT s.node FROM atoll.group_members m JOIN atoll.sites s ON s.name = m.member ORDER BY 1";
    let mut cluster = Cluster::start(3);
    let mut client = cluster.node(1).connect()?;
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY) WITH (replication = 'quorum')");
    run(&mut client, "INSERT INTO t SELECT generate_series(1, 100)");
    let (sqlstate, message) = refused(&mut client, "DRAIN NODE 3");
    assert!(sqlstate == "55000" && message.contains("replica group"), "{sqlstate}: {message}");

    cluster.add()?;
    run(&mut client, "DRAIN NODE 2");
    assert_eq!(rows(&mut client, nodes), ["1", "3", "4"]);

    cluster.kill(3);
    cluster.eventually("the node is reported as down", |client| {
        Ok(client.query("SELECT state FROM atoll.nodes WHERE node = 3")?.scalar() == Some("down"))
    })?;
    let mut client = cluster.node(1).connect()?;
    run(&mut client, "REMOVE NODE 3");
    assert_eq!(rows(&mut client, nodes), ["1", "2", "4"]);
    assert_eq!(rows(&mut client, "SELECT count(*) FROM t"), ["100"]);
    Ok(())
}
