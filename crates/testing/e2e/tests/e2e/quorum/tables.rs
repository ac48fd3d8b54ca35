//! Tests that a group behaves like any other site for DDL, constraints, savepoints and moves, and that all members
//! converge.

use super::{Case, GroupFixture, NO_ROWS, poll_until_eq, run_share_of_cases};
use atoll_e2e::members::Host;
use atoll_e2e::sql_helpers::{connect, rows, run};

const CASES: &[Case] = &[
    ("DDL reaches a member that was down", schema_changes),
    ("constraints across groups and ordinary sites", constraints),
    ("savepoints", savepoints),
    ("TRUNCATE and DROP clean up all members", truncate_and_drop),
    ("moves to, between and from groups", moves),
    ("replication = 'quorum' reuses or creates groups", implicit_groups),
];

#[test]
fn table_operations_on_mariadb() {
    run_share_of_cases(&Host::mariadb(), CASES);
}

#[test]
fn table_operations_on_postgresql() {
    run_share_of_cases(&Host::postgresql(), CASES);
}

fn schema_changes(fixture: &mut GroupFixture) {
    fixture.create_group_of_three();
    fixture.run("CREATE TABLE t (id int PRIMARY KEY, old text, n int) TABLESPACE g");
    fixture.run("CREATE TABLE emptied (id int PRIMARY KEY) TABLESPACE g");
    fixture.run("INSERT INTO t SELECT g, 'old', g FROM generate_series(1, 100) g");
    fixture.run("INSERT INTO emptied VALUES (1), (2)");
    fixture.await_convergence();
    fixture.take_down(3);
    // Interleave DDL with writes, so that the log contains rows of every schema version.
    for sql in [
        "UPDATE t SET old = 'older' WHERE id <= 10",
        "ALTER TABLE t ADD COLUMN added int DEFAULT 7",
        "INSERT INTO t VALUES (101, 'new', 101, 8)",
        "CREATE UNIQUE INDEX t_n ON t (n)",
        "UPDATE t SET n = -n, id = id + 1000 WHERE id = 5",
        "ALTER TABLE t DROP COLUMN old",
        "ALTER TABLE t RENAME COLUMN added TO more",
        "INSERT INTO t VALUES (102, 102, 9)",
        "DELETE FROM t WHERE id BETWEEN 11 AND 100",
        "CREATE TABLE gone (id int PRIMARY KEY) TABLESPACE g",
        "INSERT INTO gone VALUES (1)",
        "DROP TABLE gone",
        "BEGIN; CREATE TABLE never (id int PRIMARY KEY) TABLESPACE g; INSERT INTO never VALUES (1); ROLLBACK",
        "BEGIN; CREATE TABLE later (id int PRIMARY KEY) TABLESPACE g; INSERT INTO later VALUES (1); COMMIT",
        "TRUNCATE emptied",
        "INSERT INTO emptied VALUES (2), (3)",
    ] {
        fixture.run(sql);
    }
    fixture.bring_up(3);
    fixture.await_convergence();
    fixture.take_down(1);
    fixture.await_leader(3);
    assert_eq!(
        fixture.rows("SELECT * FROM t WHERE id > 9 ORDER BY id"),
        ["10,10,7", "101,101,8", "102,102,9", "1005,-5,7"]
    );
    assert_eq!(fixture.rows("SELECT id FROM t WHERE n = -5"), ["1005"]);
    assert_eq!(fixture.error_sqlstate("INSERT INTO t VALUES (200, 102, 0)"), "23505");
    assert_eq!(fixture.rows("SELECT id FROM later UNION ALL SELECT id FROM emptied ORDER BY 1"), ["1", "2", "3"]);
    fixture.run("DROP INDEX t_n");
    fixture.run("INSERT INTO t VALUES (200, 102, 0)");
    fixture.bring_up(1);
    fixture.await_convergence();
    poll_until_eq([3; 2], || [2, 3].map(|n| fixture.fragments(n).len()));
    // MariaDB does not roll back CREATE TABLE, so the former leader may still have an empty table for `never`.
    let max_fragments = if matches!(fixture.host, Host::MariaDb(_)) { 4 } else { 3 };
    poll_until_eq(true, || (3..=max_fragments).contains(&fixture.fragments(1).len()));
}

fn constraints(fixture: &mut GroupFixture) {
    fixture.create_group_of_three();
    fixture.create_group("h", "members 'm2, m3, m1'");
    fixture.run("CREATE TABLE users (id int PRIMARY KEY, email varchar(40) UNIQUE) PARTITION BY LIST (id)");
    for (site, ids) in [("g", "1, 4, 7"), ("h", "2, 5, 8"), ("main", "3, 6, 9")] {
        fixture.run(&format!("CREATE TABLE users_{site} PARTITION OF users FOR VALUES IN ({ids}) TABLESPACE {site}"));
    }
    fixture.run("CREATE TABLE orders (id int PRIMARY KEY, buyer int REFERENCES users ON DELETE CASCADE) TABLESPACE h");
    fixture.run("CREATE TABLE notes (id int PRIMARY KEY, about int REFERENCES orders) TABLESPACE main");
    fixture.run("INSERT INTO users VALUES (1, 'a'), (2, 'b'), (3, 'c')");
    for (id, email) in [4, 5, 6].into_iter().flat_map(|id| ["a", "b", "c"].map(|email| (id, email))) {
        assert_eq!(
            fixture.error_sqlstate(&format!("INSERT INTO users VALUES ({id}, '{email}')")),
            "23505",
            "{id}, {email}"
        );
    }
    assert_eq!(fixture.error_sqlstate("INSERT INTO orders VALUES (1, 4)"), "23503");
    fixture.run("INSERT INTO orders VALUES (1, 1), (2, 2), (3, 3); INSERT INTO notes VALUES (1, 3)");
    assert_eq!(fixture.error_sqlstate("DELETE FROM users WHERE id = 3"), "23503");

    // The constraint checks of an open transaction stay valid until it ends.
    let mut other = connect(&fixture.atoll);
    run(&mut other, "BEGIN; INSERT INTO users VALUES (4, 'd'); INSERT INTO orders VALUES (4, 1)");
    fixture.run("SET lock_timeout = '1s'");
    assert_eq!(fixture.error_sqlstate("INSERT INTO users VALUES (5, 'd')"), "55P03");
    assert_eq!(fixture.error_sqlstate("DELETE FROM users WHERE id = 1"), "55P03");
    fixture.run("RESET lock_timeout");
    run(&mut other, "COMMIT");
    assert_eq!(fixture.error_sqlstate("INSERT INTO users VALUES (5, 'd')"), "23505");

    fixture.run("DELETE FROM users WHERE id = 1");
    fixture.run("UPDATE users SET id = 8 WHERE id = 4");
    fixture.run("INSERT INTO users VALUES (7, 'b') ON CONFLICT (email) DO UPDATE SET email = 'e'");
    assert_eq!(fixture.rows("SELECT * FROM users ORDER BY id"), ["2,e", "3,c", "8,d"]);
    assert_eq!(fixture.rows("SELECT id FROM orders ORDER BY id"), ["2", "3"]);
    fixture.await_convergence();
}

fn savepoints(fixture: &mut GroupFixture) {
    fixture.create_group_of_three();
    fixture.run("CREATE TABLE t (id int PRIMARY KEY, n int) TABLESPACE g");
    fixture.run("INSERT INTO t VALUES (1, 0), (2, 0)");
    fixture.run("BEGIN; UPDATE t SET n = 1 WHERE id = 1; SAVEPOINT a");
    fixture.run("UPDATE t SET n = 2; DELETE FROM t WHERE id = 2; SAVEPOINT b; INSERT INTO t VALUES (3, 2); RELEASE b");
    fixture.run("ROLLBACK TO a; INSERT INTO t VALUES (3, 3); SAVEPOINT c");
    // This statement fails after writing some of its rows.
    assert_eq!(fixture.error_sqlstate("INSERT INTO t VALUES (4, 4), (5, 4), (1, 4)"), "23505");
    fixture.run("ROLLBACK TO c; INSERT INTO t VALUES (5, 5); COMMIT");
    fixture.run("BEGIN; SAVEPOINT a; DELETE FROM t; ROLLBACK TO a; COMMIT");
    let expected = ["1,1", "2,0", "3,3", "5,5"];
    assert_eq!(fixture.rows("SELECT * FROM t ORDER BY id"), expected);
    fixture.await_convergence();
    // Check a follower, whose data comes only from the log.
    fixture.take_down(1);
    fixture.await_leader(3);
    assert_eq!(fixture.rows("SELECT * FROM t ORDER BY id"), expected);
}

fn truncate_and_drop(fixture: &mut GroupFixture) {
    let counts = |fixture: &GroupFixture, n| -> Vec<String> {
        fixture
            .fragments(n)
            .iter()
            .flat_map(|table| fixture.query_member(n, &format!("SELECT count(*) FROM {table}")))
            .collect()
    };
    fixture.create_group_of_three();
    fixture.run("CREATE TABLE t (id int PRIMARY KEY, n int UNIQUE) TABLESPACE g");
    fixture.run("INSERT INTO t SELECT g, g FROM generate_series(1, 50) g");
    fixture.await_convergence();
    (1..=3).for_each(|n| assert_eq!(counts(fixture, n), ["50"]));
    fixture.run("TRUNCATE t");
    fixture.await_convergence();
    for n in 1..=3 {
        poll_until_eq(1, || fixture.fragments(n).len());
        assert_eq!(counts(fixture, n), ["0"]);
    }
    assert_eq!(fixture.error_sqlstate("DROP SITE g"), "2BP01");
    assert_eq!(fixture.error_sqlstate("DROP SITE m2"), "2BP01");
    fixture.run("DROP TABLE t");
    (1..=3).for_each(|n| poll_until_eq(NO_ROWS, || fixture.fragments(n)));
    poll_until_eq(true, || fixture.client.query("DROP SITE g").is_ok());
    assert_eq!(fixture.rows("SELECT name FROM atoll.groups"), NO_ROWS);
    for member in &fixture.members {
        // Only Atoll's per-site metadata tables remain.
        poll_until_eq(NO_ROWS, || {
            fixture.host.tables(member).into_iter().filter(|table| !table.contains(".atoll_")).collect::<Vec<_>>()
        });
    }
    // A new group with the same name and members inherits no state from the old one.
    fixture.create_group_of_three();
    fixture.run("CREATE TABLE t (id int PRIMARY KEY) TABLESPACE g");
    fixture.run("INSERT INTO t VALUES (1)");
    fixture.await_convergence();
    assert_eq!(rows(&mut connect(&fixture.atoll), "SELECT * FROM t"), ["1"]);
}

fn moves(fixture: &mut GroupFixture) {
    fixture.ensure_sites(6);
    fixture.create_group_of_three();
    fixture.create_group("h", "members 'm4, m5, m6'");
    fixture.create_group("overlapping", "members 'm3, m4, m5'");
    fixture.run("CREATE SITE plain ENGINE embedded");
    fixture.under_load("main", |fixture, workload| {
        for site in ["g", "h", "overlapping", "plain"] {
            fixture.run(&format!("MOVE FRAGMENT entries TO {site}"));
            fixture.run(&format!("MOVE FRAGMENT counter TO {site}"));
            workload.wait_for_progress();
            if site == "g" {
                fixture.run("MOVE FRAGMENT entries TO m2");
                poll_until_eq(["m2"], || fixture.rows("SELECT members[1] FROM atoll.groups WHERE name = 'g'"));
            }
            poll_until_eq(["2"], || {
                fixture.rows(&format!("SELECT count(*) FROM atoll.replicas WHERE site = '{site}'"))
            });
        }
    });
    (1..=6).for_each(|n| poll_until_eq(NO_ROWS, || fixture.fragments(n)));
}

fn implicit_groups(fixture: &mut GroupFixture) {
    let options = "replication = 'quorum', sites = 'm1, m2, m3'";
    fixture.run(&format!(
        "CREATE TABLE a (id int PRIMARY KEY) PARTITION BY HASH (id) WITH (fragments = 4, replicas = 3, {options})"
    ));
    fixture.run(&format!("CREATE TABLE b (id int PRIMARY KEY) WITH ({options})"));
    assert_eq!(fixture.rows("SELECT count(*) FROM atoll.groups"), ["1"]);
    fixture.run("INSERT INTO a SELECT g FROM generate_series(1, 40) g; INSERT INTO b SELECT id FROM a WHERE id <= 4");
    fixture.await_convergence();
    assert_eq!([1, 2, 3].map(|n| fixture.fragments(n).len()), [5; 3]);
    fixture.take_down(1);
    fixture.run("DELETE FROM a WHERE id > 30");
    assert_eq!(fixture.rows("SELECT count(*), count(b.id) FROM a LEFT JOIN b USING (id)"), ["30,4"]);
}
