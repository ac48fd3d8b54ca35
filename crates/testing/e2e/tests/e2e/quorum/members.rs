//! Tests in which members are added, removed or wiped, or the quorum is lost. Acknowledged writes must survive, and a
//! returning member must converge with the others.

use super::{Case, GroupFixture, NO_ROWS, findings, poll_until_eq, run_share_of_cases};
use atoll_e2e::members::Host;
use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run, verify_findings};
use std::time::Duration;

const CASES: &[Case] = &[
    ("a member is replaced", member_replaced),
    ("a wiped member is rebuilt", member_wiped),
    ("a member beyond max_log is rebuilt", member_behind_truncated_log),
    ("a member is modified outside Atoll", member_modified_externally),
    ("the failures option changes", failures_option_changed),
    ("the quorum is lost and regained", quorum_lost),
    ("open transactions abort when the leader fails", open_transactions),
    ("a connection is killed while another waits for its row", lock_lost),
];

#[test]
fn member_changes_on_mariadb() {
    run_share_of_cases(&Host::mariadb(), CASES);
}

#[test]
fn member_changes_on_postgresql() {
    run_share_of_cases(&Host::postgresql(), CASES);
}

#[test]
fn verify_ignores_a_member_that_leaves() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    let sites = Vec::from_iter((1..=12).map(|number| format!("m{number}")));
    for site in &sites {
        run(&mut client, &format!("CREATE SITE {site} ENGINE embedded"));
    }
    let options = format!("members '{}', election 'bully', patience '30s'", sites.join(", "));
    run(&mut client, &format!("CREATE SITE g ENGINE quorum OPTIONS ({options})"));
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY, n int) TABLESPACE g; INSERT INTO t VALUES (1, 0)");
    std::thread::scope(|scope| {
        let removals = scope.spawn(|| {
            let mut client = connect(&atoll);
            for count in (3..sites.len()).rev() {
                run(&mut client, &format!("ALTER SITE g OPTIONS (SET members '{}')", sites[..count].join(", ")));
                poll_until_eq(count, || rows(&mut client, "SELECT member FROM atoll.group_members").len());
            }
        });
        while !removals.is_finished() {
            run(&mut client, "UPDATE t SET n = n + 1");
            assert_eq!(verify_findings(&mut client, "VERIFY TABLE t"), NO_ROWS);
        }
    });
}

/// Creates `t` on `g` with more rows than fit in one backfill batch.
fn create_filled_table(fixture: &mut GroupFixture) {
    fixture.run("CREATE TABLE t (id int PRIMARY KEY, n int) TABLESPACE g");
    fixture.run("INSERT INTO t SELECT g, 0 FROM generate_series(1, 1200) g");
    fixture.await_convergence();
}

fn member_replaced(fixture: &mut GroupFixture) {
    fixture.ensure_sites(5);
    fixture.create_group_of_three();
    create_filled_table(fixture);
    let members_sql = "SELECT member FROM atoll.group_members WHERE role IN ('leader', 'follower') ORDER BY 1";
    fixture.under_load("g", |fixture, workload| {
        // Replace a follower, then the leader.
        for new_members in [["m1", "m2", "m4"], ["m2", "m4", "m5"]] {
            fixture.run(&format!("ALTER SITE g OPTIONS (SET members '{}')", new_members.join(", ")));
            poll_until_eq(new_members, || fixture.rows(members_sql));
            workload.wait_for_progress();
        }
    });
    for n in [1, 3] {
        poll_until_eq(NO_ROWS, || fixture.fragments(n));
        poll_until_eq(true, || fixture.client.query(&format!("DROP SITE m{n}")).is_ok());
    }
    // After `m2` is taken down, only the two members that were added and backfilled remain available.
    fixture.take_down(2);
    assert_eq!(fixture.rows("UPDATE t SET n = 1 WHERE id = 1200 RETURNING id"), ["1200"]);
    assert_eq!(fixture.rows("SELECT count(*), sum(n) FROM t"), ["1200,1"]);
}

fn member_wiped(fixture: &mut GroupFixture) {
    fixture.create_group_of_three();
    create_filled_table(fixture);
    fixture.run("CREATE UNIQUE INDEX ON t (n, id)");
    fixture.under_load("g", |fixture, workload| {
        fixture.take_down(3);
        fixture.host.wipe(&fixture.members[2]);
        workload.wait_for_progress();
        fixture.bring_up(3);
        poll_until_eq(["follower"], || fixture.rows("SELECT role FROM atoll.group_members WHERE member = 'm3'"));
    });
    // Wipe the leader too. Its empty database must not be treated as authoritative.
    fixture.take_down(1);
    fixture.host.wipe(&fixture.members[0]);
    fixture.atoll.kill();
    fixture.bring_up(1);
    fixture.atoll.restart().expect("Atoll should restart");
    fixture.client = connect(&fixture.atoll);
    assert_eq!(fixture.rows("SELECT count(*) FROM t"), ["1200"]);
    fixture.await_convergence();
    assert_eq!(fixture.fragments(1).len(), 3);
}

fn member_behind_truncated_log(fixture: &mut GroupFixture) {
    fixture.create_group("g", "members 'm1, m2, m3', election 'bully', max_log '1MB'");
    create_filled_table(fixture);
    fixture.take_down(3);
    // Replaying the log would not restore these rows, so only a rebuild can.
    fixture.query_member(3, &format!("DELETE FROM {}", fixture.fragments(3)[0]));
    fixture.run("CREATE TABLE wide (id int PRIMARY KEY, filler text) TABLESPACE g");
    for id in 0..40 {
        fixture.run(&format!("INSERT INTO wide VALUES ({id}, repeat(md5('{id}'), 3000))"));
    }
    // The log is truncated periodically.
    std::thread::sleep(Duration::from_secs(2));
    fixture.bring_up(3);
    fixture.await_convergence();
    fixture.take_down(1);
    fixture.await_leader(3);
    assert_eq!(fixture.rows("SELECT count(*) FROM t"), ["1200"]);
    assert_eq!(fixture.rows("SELECT sum(length(reverse(filler))) FROM wide"), ["3840000"]);
}

fn member_modified_externally(fixture: &mut GroupFixture) {
    for n in 1..=3 {
        fixture.query_member(
            n,
            "CREATE TABLE users (id int PRIMARY KEY, n int); INSERT INTO users VALUES (1, 1), (2, 2), (3, 3)",
        );
    }
    fixture.create_group_of_three();
    fixture.run("CREATE TABLE users (id int PRIMARY KEY, n int) TABLESPACE g OPTIONS (table 'users')");
    fixture.run("INSERT INTO users VALUES (4, 4)");
    fixture.await_convergence();
    fixture.query_member(2, "UPDATE users SET n = 0 WHERE id = 1; DELETE FROM users WHERE id = 2");
    let problems = findings(&mut fixture.client);
    assert!(
        problems.len() == 1 && problems[0].starts_with("users,users,g,") && problems[0].contains(",member m2,"),
        "{problems:#?}"
    );

    // A change that cannot be applied triggers a rebuild of the member, which also repairs the other row.
    fixture.run("UPDATE users SET n = 20 WHERE id = 2");
    poll_until_eq(["1,1", "2,20", "3,3", "4,4"], || fixture.query_member(2, "SELECT * FROM users ORDER BY id"));
    fixture.await_convergence();

    fixture.take_down(3);
    let problems = findings(&mut fixture.client);
    assert!(
        problems.iter().any(|row| row.starts_with("users,users,g,") && row.contains(",member m3,")),
        "{problems:#?}"
    );
    assert!(problems.iter().all(|row| row.contains("m3")), "{problems:#?}");
    fixture.bring_up(3);
    fixture.run("DROP TABLE users");
    fixture.await_convergence();
    (1..=3).for_each(|n| {
        assert_eq!(
            fixture.query_member(n, "SELECT count(*) FROM users"),
            ["4"],
            "an adopted table should not be dropped"
        )
    });
}

fn failures_option_changed(fixture: &mut GroupFixture) {
    let quorums_sql = "SELECT commit_quorum, seal_quorum, problem FROM atoll.groups";
    fixture.ensure_sites(5);
    fixture.create_group("g", "members 'm1, m2, m3, m4, m5', quorum 'cabinet', failures '1'");
    poll_until_eq(["2,4,-"], || fixture.rows(quorums_sql));
    fixture.under_load("g", |fixture, workload| {
        for (failures, expected) in [(2, "3,3,-"), (1, "2,4,-")] {
            fixture.run(&format!("ALTER SITE g OPTIONS (SET failures '{failures}')"));
            poll_until_eq([expected], || fixture.rows(quorums_sql));
            workload.wait_for_progress();
        }
        // With `failures '1'`, two members are enough to commit.
        (3..=5).for_each(|n| fixture.take_down(n));
        workload.wait_for_progress();
        (3..=5).for_each(|n| fixture.bring_up(n));
    });
    fixture.run("ALTER SITE g OPTIONS (SET failures '2')");
    poll_until_eq(["3,3,-"], || fixture.rows(quorums_sql));
    fixture.await_convergence();
    // With `failures '2'`, two members, including the leader, may fail at once, but three may not.
    let before = fixture.rows("SELECT count(*) + 1 FROM entries");
    (0..2).for_each(|member_index| fixture.members[member_index].forwarder.break_now());
    (1..=2).for_each(|n| fixture.take_down(n));
    fixture.run("INSERT INTO entries VALUES (-1, NULL)");
    assert_eq!(fixture.rows("SELECT count(*) FROM entries"), before);
    fixture.take_down(3);
    assert_eq!(fixture.error_sqlstate("INSERT INTO entries VALUES (-2, NULL)"), "08006");
}

fn quorum_lost(fixture: &mut GroupFixture) {
    fixture.create_group_of_three();
    fixture.run("CREATE TABLE t (id int PRIMARY KEY) TABLESPACE g");
    fixture.run("INSERT INTO t VALUES (1)");
    fixture.await_convergence();
    let mut open_transaction = connect(&fixture.atoll);
    run(&mut open_transaction, "BEGIN; INSERT INTO t VALUES (2)");
    // Partition both followers. The failures have not been detected yet, so the next commit starts, and its outcome is
    // unknown.
    fixture.members[1..].iter().for_each(|member| member.forwarder.set_partitioned(true));
    assert_eq!(fixture.error_sqlstate("INSERT INTO t VALUES (3)"), "40003");
    for n in [2, 3] {
        fixture.take_down(n);
        fixture.members[n - 1].forwarder.set_partitioned(false);
    }
    assert_eq!(fixture.rows("SELECT name FROM atoll.groups WHERE problem IS NOT NULL"), ["g"]);
    assert_eq!(expect_sql_error(&mut open_transaction, "COMMIT").0, "08006");
    assert_eq!(fixture.error_sqlstate("INSERT INTO t VALUES (4)"), "08006");
    assert_eq!(fixture.rows("SELECT id FROM t"), ["1"], "the leader should serve reads without uncommitted rows");
    fixture.bring_up(2);
    poll_until_eq(["1", "3"], || fixture.rows("SELECT id FROM t ORDER BY id"));
    poll_until_eq(["-"], || fixture.rows("SELECT problem FROM atoll.groups"));
    fixture.run("INSERT INTO t VALUES (5)");

    // After the restart, the only available member has missed these writes, so it must not serve reads.
    fixture.atoll.kill();
    (0..2).for_each(|member_index| fixture.members[member_index].forwarder.break_now());
    fixture.bring_up(3);
    fixture.atoll.restart().expect("Atoll should restart");
    fixture.client = connect(&fixture.atoll);
    assert_eq!(fixture.error_sqlstate("SELECT id FROM t"), "08006");
    fixture.bring_up(2);
    poll_until_eq(["-"], || fixture.rows("SELECT problem FROM atoll.groups"));
    assert_eq!(fixture.rows("SELECT id FROM t ORDER BY id"), ["1", "3", "5"]);
    fixture.bring_up(1);
    fixture.await_convergence();
}

fn open_transactions(fixture: &mut GroupFixture) {
    fixture.create_group_of_three();
    create_filled_table(fixture);
    let [mut unaffected, mut writer, mut reader] = [(); 3].map(|()| connect(&fixture.atoll));
    run(&mut unaffected, "BEGIN; UPDATE t SET n = 1 WHERE id = 1");
    fixture.take_down(2);
    run(&mut unaffected, "COMMIT");
    fixture.bring_up(2);
    fixture.await_convergence();

    run(&mut writer, "BEGIN; UPDATE t SET n = 2 WHERE id = 2");
    run(&mut reader, "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT n FROM t WHERE id = 2");
    // Partition the leader. It keeps its connections and their locks, and becomes reachable again later.
    fixture.members[0].forwarder.set_partitioned(true);
    assert_eq!(
        fixture.rows("UPDATE t SET n = n + 10 WHERE id = 2 RETURNING n"),
        ["10"],
        "the statement should wait for the next leader"
    );
    fixture.members[0].forwarder.set_partitioned(false);
    assert_eq!(expect_sql_error(&mut writer, "COMMIT").0, "40001");
    assert_eq!(expect_sql_error(&mut reader, "SELECT n FROM t WHERE id = 3").0, "40001");
    fixture.await_convergence();
    assert_eq!(fixture.rows("SELECT n FROM t WHERE id <= 2 ORDER BY id"), ["1", "10"]);
}

fn lock_lost(fixture: &mut GroupFixture) {
    fixture.create_group_of_three();
    create_filled_table(fixture);
    let [mut first, mut second] = [(); 2].map(|()| connect(&fixture.atoll));
    run(&mut first, "BEGIN; UPDATE t SET n = n + 1 WHERE id = 1");
    let lock_holders_sql = fixture.host.by_engine(
        "SELECT id FROM information_schema.processlist JOIN information_schema.innodb_trx ON trx_mysql_thread_id = id \
         WHERE db = database() AND command = 'Sleep' AND trx_rows_locked > 0",
        "SELECT pid FROM pg_stat_activity \
         WHERE datname = current_database() AND state = 'idle in transaction' AND backend_xid IS NOT NULL",
    );
    // Wait for the group's own short-lived transactions to finish.
    let mut holder_ids = vec![];
    poll_until_eq(1, || {
        // InnoDB refreshes `innodb_trx` only after it has not been read for 0.1 s.
        std::thread::sleep(Duration::from_millis(150));
        holder_ids = fixture.query_member(1, lock_holders_sql);
        holder_ids.len()
    });
    std::thread::scope(|scope| {
        scope.spawn(|| run(&mut second, "UPDATE t SET n = n + 10 WHERE id = 1"));
        std::thread::sleep(Duration::from_millis(300));
        fixture.query_member(
            1,
            &fixture.host.by_engine(
                format!("KILL {}", holder_ids[0]),
                format!("SELECT pg_terminate_backend({})", holder_ids[0]),
            ),
        );
    });
    // The first transaction lost its lock, so its row image predates the second transaction's commit and must not be
    // committed.
    let (sqlstate, message) = expect_sql_error(&mut first, "COMMIT");
    assert!(["40001", "08006"].contains(&sqlstate.as_str()), "{sqlstate}: {message}");
    assert_eq!(fixture.rows("SELECT n FROM t WHERE id = 1"), ["10"]);
    fixture.await_convergence();
}
