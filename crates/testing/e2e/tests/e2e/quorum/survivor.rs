//! Tests in which only one member of a group survives.

use super::{Case, GroupFixture, poll_until_eq, run_cases};
use crate::recovery::salvage;
use atoll_e2e::members::Host;
use atoll_e2e::server::{Atoll, Server as _};
use atoll_e2e::sql_helpers::{connect, rows, run};
use atoll_e2e::wire::Client;

const REOPEN: Case = ("the group is reopened from a lagging member", reopened);
const SELECT_SQL: &str = "SELECT * FROM t ORDER BY id";

#[test]
fn survivor_on_postgresql() {
    run_cases(&Host::postgresql(), &[REOPEN, ("the unapplied log of a member is salvaged", salvaged)]);
}

#[test]
fn survivor_on_mariadb() {
    run_cases(&Host::mariadb(), &[REOPEN]);
}

fn create_table(fixture: &mut GroupFixture) {
    fixture.create_group_of_three();
    fixture.run("CREATE TABLE t (id int PRIMARY KEY) TABLESPACE g");
    fixture.run("INSERT INTO t VALUES (1), (2)");
    fixture.await_convergence();
}

fn reopened(fixture: &mut GroupFixture) {
    create_table(fixture);
    assert_eq!(fixture.error_sqlstate("REOPEN SITE g FROM m3 ACCEPT DATA LOSS"), "55000");
    fixture.take_down(3);
    fixture.run("INSERT INTO t VALUES (3)");
    fixture.run("ALTER TABLE t ADD n int");
    // A new process does not have the missing commits in memory.
    fixture.atoll.terminate().expect("Atoll should stop");
    fixture.members[..2].iter().for_each(|member| member.forwarder.break_now());
    fixture.bring_up(3);
    fixture.atoll.restart().expect("Atoll should restart");
    fixture.client = connect(&fixture.atoll);

    for rejected in ["g FROM m3", "g FROM m1 ACCEPT DATA LOSS", "g FROM main ACCEPT DATA LOSS"] {
        assert_eq!(fixture.error_sqlstate(&format!("REOPEN SITE {rejected}")), "55000");
    }
    let state = "SELECT commit_quorum, problem IS NULL FROM atoll.groups";
    assert_eq!(fixture.rows(state), ["2,f"]);
    fixture.run("REOPEN SITE g FROM m3 ACCEPT DATA LOSS");
    fixture.run("INSERT INTO t VALUES (4, 4)");
    fixture.atoll.kill();
    fixture.atoll.restart().expect("Atoll should restart");
    fixture.client = connect(&fixture.atoll);
    poll_until_eq(["1,t"], || fixture.rows(state));

    // One lost member returns with the discarded commit, and the other is replaced.
    fixture.bring_up(1);
    fixture.ensure_sites(4);
    fixture.run("ALTER SITE g OPTIONS (SET members 'm1, m3, m4')");
    poll_until_eq(["2,t"], || fixture.rows(state));
    fixture.run("DROP SITE m2");
    fixture.await_convergence();
    fixture.take_down(3);
    assert_eq!(fixture.rows(SELECT_SQL), ["1,-", "2,-", "4,4"]);
}

fn salvaged(fixture: &mut GroupFixture) {
    create_table(fixture);
    fixture.take_down(2);
    let stored = fixture.fragments(3).remove(0);
    let database = &fixture.members[2].database;
    // The lock lets the member store the log, but not apply it.
    let mut blocker = Client::connect(fixture.host.address(), "postgres", database).expect("should connect");
    run(&mut blocker, "BEGIN");
    run(&mut blocker, &format!("LOCK TABLE {stored} IN SHARE MODE"));
    fixture.run("UPDATE t SET id = 3 WHERE id = 2");
    fixture.run("ALTER TABLE t ADD n int DEFAULT 7");
    fixture.run("INSERT INTO t VALUES (4, 4)");
    fixture.run("CREATE TABLE later TABLESPACE g AS SELECT 5 AS id");
    fixture.atoll.kill();
    fixture.members[0].forwarder.break_now();

    let (repository, code, output) = salvage::salvage(&fixture.atoll.data());
    assert!(code == Some(0) && output.contains("2 of its 3 members are lost"), "{output}");
    assert_eq!(fixture.query_member(3, &format!("SELECT count(*) FROM {stored}")), ["2"]);
    let target = Atoll::start();
    let mut client = target.connect().expect("should connect");
    let location = repository.path().display();
    run(&mut client, &format!("RESTORE FROM '{location}' WITH (salvaged = true, sites = '* = main')"));
    assert_eq!(rows(&mut client, SELECT_SQL), ["1,7", "3,7", "4,4"]);
    assert_eq!(rows(&mut client, "TABLE later"), ["5"]);
}
