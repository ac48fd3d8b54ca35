//! Members come, go, lose their data and are too few: what was acknowledged stays, and whoever is back ends up like the others.

use super::{Bed, Case, NOTHING, each, findings, until};
use atoll_e2e::asking::{connect, refused, run};
use atoll_e2e::members::Host;
use std::time::Duration;

const CASES: &[Case] = &[
    ("a member is replaced", replaced),
    ("a wiped member is built anew", wiped),
    ("a member beyond max_log is built anew", beyond_the_log),
    ("a member is changed behind Atoll's back", changed),
    ("failures change", failures),
    ("the quorum is lost and comes back", quorum_lost),
    ("open transactions end with their leader", open_transactions),
    ("a connection is killed while another waits for its row", lock_lost),
];

#[test]
fn at_mariadb() {
    each(&Host::mariadb(), CASES);
}

#[test]
fn at_postgresql() {
    each(&Host::postgresql(), CASES);
}

/// Makes `t` at `g`, with more rows than are copied at a time.
fn fill(bed: &mut Bed) {
    bed.run("CREATE TABLE t (id int PRIMARY KEY, n int) TABLESPACE g");
    bed.run("INSERT INTO t SELECT g, 0 FROM generate_series(1, 1200) g");
    bed.settle();
}

fn replaced(bed: &mut Bed) {
    bed.sites(5);
    bed.three();
    fill(bed);
    let members = "SELECT member FROM atoll.group_members WHERE role IN ('leader', 'follower') ORDER BY 1";
    bed.under_load("g", |bed, load| {
        // A follower, then the leader.
        for new in [["m1", "m2", "m4"], ["m2", "m4", "m5"]] {
            bed.run(&format!("ALTER SITE g OPTIONS (SET members '{}')", new.join(", ")));
            until(new, || bed.rows(members));
            load.goes_on();
        }
    });
    for n in [1, 3] {
        until(NOTHING, || bed.fragments(n));
        until(true, || bed.client.query(&format!("DROP SITE m{n}")).is_ok());
    }
    // Only those are left that were built.
    bed.down(2);
    assert_eq!(bed.rows("UPDATE t SET n = 1 WHERE id = 1200 RETURNING id"), ["1200"]);
    assert_eq!(bed.rows("SELECT count(*), sum(n) FROM t"), ["1200,1"]);
}

fn wiped(bed: &mut Bed) {
    bed.three();
    fill(bed);
    bed.run("CREATE UNIQUE INDEX ON t (n, id)");
    bed.under_load("g", |bed, load| {
        bed.down(3);
        bed.host.wipe(&bed.members[2]);
        load.goes_on();
        bed.up(3);
        until(["follower"], || bed.rows("SELECT role FROM atoll.group_members WHERE member = 'm3'"));
    });
    // The leader, too; what comes back in its place must not be believed.
    bed.down(1);
    bed.host.wipe(&bed.members[0]);
    bed.atoll.kill();
    bed.up(1);
    bed.atoll.restart().expect("Atoll starts");
    bed.client = connect(&bed.atoll);
    assert_eq!(bed.rows("SELECT count(*) FROM t"), ["1200"]);
    bed.settle();
    assert_eq!(bed.fragments(1).len(), 3);
}

fn beyond_the_log(bed: &mut Bed) {
    bed.group("g", "members 'm1, m2, m3', election 'bully', max_log '1MB'");
    fill(bed);
    bed.down(3);
    // The log would not bring these rows back.
    bed.behind(3, &format!("DELETE FROM {}", bed.fragments(3)[0]));
    bed.run("CREATE TABLE wide (id int PRIMARY KEY, filler text) TABLESPACE g");
    for id in 0..40 {
        bed.run(&format!("INSERT INTO wide VALUES ({id}, repeat(md5('{id}'), 3000))"));
    }
    // The log is cut now and then.
    std::thread::sleep(Duration::from_secs(2));
    bed.up(3);
    bed.settle();
    bed.down(1);
    bed.leads(3);
    assert_eq!(bed.rows("SELECT count(*) FROM t"), ["1200"]);
    assert_eq!(bed.rows("SELECT sum(length(filler)) FROM wide"), ["3840000"]);
}

fn changed(bed: &mut Bed) {
    for n in 1..=3 {
        bed.behind(
            n,
            "CREATE TABLE users (id int PRIMARY KEY, n int); INSERT INTO users VALUES (1, 1), (2, 2), (3, 3)",
        );
    }
    bed.three();
    bed.run("CREATE TABLE users (id int PRIMARY KEY, n int) TABLESPACE g OPTIONS (table 'users')");
    bed.run("INSERT INTO users VALUES (4, 4)");
    bed.settle();
    bed.behind(2, "UPDATE users SET n = 0 WHERE id = 1; DELETE FROM users WHERE id = 2");
    let found = findings(&mut bed.client);
    assert!(
        found.len() == 1 && found[0].starts_with("users,users,g,") && found[0].contains(",member m2,"),
        "{found:#?}"
    );

    // A change that does not fit has the member built anew, which mends the other row as well.
    bed.run("UPDATE users SET n = 20 WHERE id = 2");
    until(["1,1", "2,20", "3,3", "4,4"], || bed.behind(2, "SELECT * FROM users ORDER BY id"));
    bed.settle();

    bed.down(3);
    let found = findings(&mut bed.client);
    assert!(found.iter().any(|row| row.starts_with("users,users,g,") && row.contains(",member m3,")), "{found:#?}");
    assert!(found.iter().all(|row| row.contains("m3")), "{found:#?}");
    bed.up(3);
    bed.run("DROP TABLE users");
    bed.settle();
    (1..=3).for_each(|n| assert_eq!(bed.behind(n, "SELECT count(*) FROM users"), ["4"], "an adopted table stays"));
}

fn failures(bed: &mut Bed) {
    let quorums = "SELECT commit_quorum, seal_quorum, problem FROM atoll.groups";
    bed.sites(5);
    bed.group("g", "members 'm1, m2, m3, m4, m5', quorum 'cabinet', failures '1'");
    until(["2,4,-"], || bed.rows(quorums));
    bed.under_load("g", |bed, load| {
        for (failures, expected) in [(2, "3,3,-"), (1, "2,4,-")] {
            bed.run(&format!("ALTER SITE g OPTIONS (SET failures '{failures}')"));
            until([expected], || bed.rows(quorums));
            load.goes_on();
        }
        // Two members commit.
        (3..=5).for_each(|n| bed.down(n));
        load.goes_on();
        (3..=5).for_each(|n| bed.up(n));
    });
    bed.run("ALTER SITE g OPTIONS (SET failures '2')");
    until(["3,3,-"], || bed.rows(quorums));
    bed.settle();
    // Now two may be lost at once, the leader among them, and no third.
    let before = bed.rows("SELECT count(*) + 1 FROM entries");
    (0..2).for_each(|at| bed.members[at].way.break_now());
    (1..=2).for_each(|n| bed.down(n));
    bed.run("INSERT INTO entries VALUES (-1, NULL)");
    assert_eq!(bed.rows("SELECT count(*) FROM entries"), before);
    bed.down(3);
    assert_eq!(bed.refused("INSERT INTO entries VALUES (-2, NULL)"), "08006");
}

fn quorum_lost(bed: &mut Bed) {
    bed.three();
    bed.run("CREATE TABLE t (id int PRIMARY KEY) TABLESPACE g");
    bed.run("INSERT INTO t VALUES (1)");
    bed.settle();
    let mut open = connect(&bed.atoll);
    run(&mut open, "BEGIN; INSERT INTO t VALUES (2)");
    // Nobody knows yet that they are gone, so this commit gets under way.
    bed.members[1..].iter().for_each(|member| member.way.silence(true));
    assert_eq!(bed.refused("INSERT INTO t VALUES (3)"), "40003");
    for n in [2, 3] {
        bed.down(n);
        bed.members[n - 1].way.silence(false);
    }
    assert_eq!(bed.rows("SELECT name FROM atoll.groups WHERE problem IS NOT NULL"), ["g"]);
    assert_eq!(refused(&mut open, "COMMIT").0, "08006");
    assert_eq!(bed.refused("INSERT INTO t VALUES (4)"), "08006");
    assert_eq!(bed.rows("SELECT id FROM t"), ["1"], "the leader answers, with nothing that is not committed");
    bed.up(2);
    until(["1", "3"], || bed.rows("SELECT id FROM t ORDER BY id"));
    until(["-"], || bed.rows("SELECT problem FROM atoll.groups"));
    bed.run("INSERT INTO t VALUES (5)");

    // The one member that is there after a restart has missed all this, and nothing is answered from it.
    bed.atoll.kill();
    (0..2).for_each(|at| bed.members[at].way.break_now());
    bed.up(3);
    bed.atoll.restart().expect("Atoll starts");
    bed.client = connect(&bed.atoll);
    assert_eq!(bed.refused("SELECT id FROM t"), "08006");
    bed.up(2);
    until(["-"], || bed.rows("SELECT problem FROM atoll.groups"));
    assert_eq!(bed.rows("SELECT id FROM t ORDER BY id"), ["1", "3", "5"]);
    bed.up(1);
    bed.settle();
}

fn open_transactions(bed: &mut Bed) {
    bed.three();
    fill(bed);
    let [mut spared, mut writer, mut reader] = [(); 3].map(|()| connect(&bed.atoll));
    run(&mut spared, "BEGIN; UPDATE t SET n = 1 WHERE id = 1");
    bed.down(2);
    run(&mut spared, "COMMIT");
    bed.up(2);
    bed.settle();

    run(&mut writer, "BEGIN; UPDATE t SET n = 2 WHERE id = 2");
    run(&mut reader, "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT n FROM t WHERE id = 2");
    // The old leader keeps its connections and their locks, and is heard again later.
    bed.members[0].way.silence(true);
    assert_eq!(bed.rows("UPDATE t SET n = n + 10 WHERE id = 2 RETURNING n"), ["10"], "it waits for the next leader");
    bed.members[0].way.silence(false);
    assert_eq!(refused(&mut writer, "COMMIT").0, "40001");
    assert_eq!(refused(&mut reader, "SELECT n FROM t WHERE id = 3").0, "40001");
    bed.settle();
    assert_eq!(bed.rows("SELECT n FROM t WHERE id <= 2 ORDER BY id"), ["1", "10"]);
}

fn lock_lost(bed: &mut Bed) {
    bed.three();
    fill(bed);
    let [mut first, mut second] = [(); 2].map(|()| connect(&bed.atoll));
    run(&mut first, "BEGIN; UPDATE t SET n = n + 1 WHERE id = 1");
    let holders = bed.host.either(
        "SELECT id FROM information_schema.processlist JOIN information_schema.innodb_trx ON trx_mysql_thread_id = id \
         WHERE db = database() AND command = 'Sleep' AND trx_rows_locked > 0",
        "SELECT pid FROM pg_stat_activity \
         WHERE datname = current_database() AND state = 'idle in transaction' AND backend_xid IS NOT NULL",
    );
    // The group's own writes pass.
    let mut found = vec![];
    until(1, || {
        // InnoDB renews its table of transactions only after a tenth of a second without a reader.
        std::thread::sleep(Duration::from_millis(150));
        found = bed.behind(1, holders);
        found.len()
    });
    std::thread::scope(|scope| {
        scope.spawn(|| run(&mut second, "UPDATE t SET n = n + 10 WHERE id = 1"));
        std::thread::sleep(Duration::from_millis(300));
        bed.behind(
            1,
            &bed.host.either(format!("KILL {}", found[0]), format!("SELECT pg_terminate_backend({})", found[0])),
        );
    });
    // Its image of the row is from before the other's commit.
    let (sqlstate, message) = refused(&mut first, "COMMIT");
    assert!(["40001", "08006"].contains(&sqlstate.as_str()), "{sqlstate}: {message}");
    assert_eq!(bed.rows("SELECT n FROM t WHERE id = 1"), ["10"]);
    bed.settle();
}
