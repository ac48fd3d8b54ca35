//! Tests in which members are added, removed or wiped, or the quorum is lost. Acknowledged writes must survive, and a
//! returning member must converge with the others.

use super::{Bed, Case, NOTHING, each, findings, until};
use atoll_e2e::asking::{connect, refused, run};
use atoll_e2e::members::Host;
use std::time::Duration;

const CASES: &[Case] = &[
    ("a member is replaced", replaced),
    ("a wiped member is rebuilt", wiped),
    ("a member beyond max_log is rebuilt", beyond_the_log),
    ("a member is modified outside Atoll", changed),
    ("the failures option changes", failures),
    ("the quorum is lost and regained", quorum_lost),
    ("open transactions abort when the leader fails", open_transactions),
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

/// Creates `t` on `g` with more rows than fit in one backfill batch.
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
        // Replace a follower, then the leader.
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
    // Only the backfilled members remain available.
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
    // Wipe the leader too. Its empty database must not be treated as authoritative.
    bed.down(1);
    bed.host.wipe(&bed.members[0]);
    bed.atoll.kill();
    bed.up(1);
    bed.atoll.restart().expect("Atoll should restart");
    bed.client = connect(&bed.atoll);
    assert_eq!(bed.rows("SELECT count(*) FROM t"), ["1200"]);
    bed.settle();
    assert_eq!(bed.fragments(1).len(), 3);
}

fn beyond_the_log(bed: &mut Bed) {
    bed.group("g", "members 'm1, m2, m3', election 'bully', max_log '1MB'");
    fill(bed);
    bed.down(3);
    // Replaying the log would not restore these rows, so only a rebuild can.
    bed.behind(3, &format!("DELETE FROM {}", bed.fragments(3)[0]));
    bed.run("CREATE TABLE wide (id int PRIMARY KEY, filler text) TABLESPACE g");
    for id in 0..40 {
        bed.run(&format!("INSERT INTO wide VALUES ({id}, repeat(md5('{id}'), 3000))"));
    }
    // The log is truncated periodically.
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

    // A change that cannot be applied triggers a rebuild of the member, which also repairs the other row.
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
    (1..=3).for_each(|n| {
        assert_eq!(bed.behind(n, "SELECT count(*) FROM users"), ["4"], "an adopted table should not be dropped")
    });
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
        // Two members are enough to commit.
        (3..=5).for_each(|n| bed.down(n));
        load.goes_on();
        (3..=5).for_each(|n| bed.up(n));
    });
    bed.run("ALTER SITE g OPTIONS (SET failures '2')");
    until(["3,3,-"], || bed.rows(quorums));
    bed.settle();
    // Now two members, including the leader, may fail at once, but not three.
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
    // The failures have not been detected yet, so this commit starts.
    bed.members[1..].iter().for_each(|member| member.way.silence(true));
    assert_eq!(bed.refused("INSERT INTO t VALUES (3)"), "40003");
    for n in [2, 3] {
        bed.down(n);
        bed.members[n - 1].way.silence(false);
    }
    assert_eq!(bed.rows("SELECT name FROM atoll.groups WHERE problem IS NOT NULL"), ["g"]);
    assert_eq!(refused(&mut open, "COMMIT").0, "08006");
    assert_eq!(bed.refused("INSERT INTO t VALUES (4)"), "08006");
    assert_eq!(bed.rows("SELECT id FROM t"), ["1"], "the leader should serve reads without uncommitted rows");
    bed.up(2);
    until(["1", "3"], || bed.rows("SELECT id FROM t ORDER BY id"));
    until(["-"], || bed.rows("SELECT problem FROM atoll.groups"));
    bed.run("INSERT INTO t VALUES (5)");

    // After the restart, the only available member has missed these writes, so it must not serve reads.
    bed.atoll.kill();
    (0..2).for_each(|at| bed.members[at].way.break_now());
    bed.up(3);
    bed.atoll.restart().expect("Atoll should restart");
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
    // The old leader keeps its connections and their locks, and becomes reachable again later.
    bed.members[0].way.silence(true);
    assert_eq!(
        bed.rows("UPDATE t SET n = n + 10 WHERE id = 2 RETURNING n"),
        ["10"],
        "the statement should wait for the next leader"
    );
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
    // Wait for the group's own short-lived transactions to finish.
    let mut found = vec![];
    until(1, || {
        // InnoDB refreshes `innodb_trx` only after it has not been read for 0.1 s.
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
    // The first transaction's row image predates the second transaction's commit.
    let (sqlstate, message) = refused(&mut first, "COMMIT");
    assert!(["40001", "08006"].contains(&sqlstate.as_str()), "{sqlstate}: {message}");
    assert_eq!(bed.rows("SELECT n FROM t WHERE id = 1"), ["10"]);
    bed.settle();
}
