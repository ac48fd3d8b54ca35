//! Tests that a group behaves like any other site for DDL, constraints, savepoints and moves, and that all members
//! converge.

use super::{Bed, Case, NOTHING, each, until};
use atoll_e2e::asking::{connect, rows, run};
use atoll_e2e::members::Host;

const CASES: &[Case] = &[
    ("DDL reaches a member that was down", definitions),
    ("constraints across groups and ordinary sites", constraints),
    ("savepoints", savepoints),
    ("TRUNCATE and DROP clean up all members", leave_nothing),
    ("moves to, between and from groups", moves),
    ("replication = 'quorum' reuses or creates groups", declared),
];

#[test]
fn at_mariadb() {
    each(&Host::mariadb(), CASES);
}

#[test]
fn at_postgresql() {
    each(&Host::postgresql(), CASES);
}

fn definitions(bed: &mut Bed) {
    bed.three();
    bed.run("CREATE TABLE t (id int PRIMARY KEY, old text, n int) TABLESPACE g");
    bed.run("CREATE TABLE emptied (id int PRIMARY KEY) TABLESPACE g");
    bed.run("INSERT INTO t SELECT g, 'old', g FROM generate_series(1, 100) g");
    bed.run("INSERT INTO emptied VALUES (1), (2)");
    bed.settle();
    bed.down(3);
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
        bed.run(sql);
    }
    bed.up(3);
    bed.settle();
    bed.down(1);
    bed.leads(3);
    assert_eq!(
        bed.rows("SELECT * FROM t WHERE id > 9 ORDER BY id"),
        ["10,10,7", "101,101,8", "102,102,9", "1005,-5,7"]
    );
    assert_eq!(bed.rows("SELECT id FROM t WHERE n = -5"), ["1005"]);
    assert_eq!(bed.refused("INSERT INTO t VALUES (200, 102, 0)"), "23505");
    assert_eq!(bed.rows("SELECT id FROM later UNION ALL SELECT id FROM emptied ORDER BY 1"), ["1", "2", "3"]);
    bed.run("DROP INDEX t_n");
    bed.run("INSERT INTO t VALUES (200, 102, 0)");
    bed.up(1);
    bed.settle();
    until([3; 2], || [2, 3].map(|n| bed.fragments(n).len()));
    // MariaDB does not roll back CREATE TABLE, so the former leader may still have an empty table for `never`.
    let most = if matches!(bed.host, Host::MariaDb(_)) { 4 } else { 3 };
    until(true, || (3..=most).contains(&bed.fragments(1).len()));
}

fn constraints(bed: &mut Bed) {
    bed.three();
    bed.group("h", "members 'm2, m3, m1'");
    bed.run("CREATE TABLE users (id int PRIMARY KEY, email varchar(40) UNIQUE) PARTITION BY LIST (id)");
    for (site, ids) in [("g", "1, 4, 7"), ("h", "2, 5, 8"), ("main", "3, 6, 9")] {
        bed.run(&format!("CREATE TABLE users_{site} PARTITION OF users FOR VALUES IN ({ids}) TABLESPACE {site}"));
    }
    bed.run("CREATE TABLE orders (id int PRIMARY KEY, buyer int REFERENCES users ON DELETE CASCADE) TABLESPACE h");
    bed.run("CREATE TABLE notes (id int PRIMARY KEY, about int REFERENCES orders) TABLESPACE main");
    bed.run("INSERT INTO users VALUES (1, 'a'), (2, 'b'), (3, 'c')");
    for (id, email) in [4, 5, 6].into_iter().flat_map(|id| ["a", "b", "c"].map(|email| (id, email))) {
        assert_eq!(bed.refused(&format!("INSERT INTO users VALUES ({id}, '{email}')")), "23505", "{id}, {email}");
    }
    assert_eq!(bed.refused("INSERT INTO orders VALUES (1, 4)"), "23503");
    bed.run("INSERT INTO orders VALUES (1, 1), (2, 2), (3, 3); INSERT INTO notes VALUES (1, 3)");
    assert_eq!(bed.refused("DELETE FROM users WHERE id = 3"), "23503");

    // The constraint checks of an open transaction stay valid until it ends.
    let mut other = connect(&bed.atoll);
    run(&mut other, "BEGIN; INSERT INTO users VALUES (4, 'd'); INSERT INTO orders VALUES (4, 1)");
    bed.run("SET lock_timeout = '1s'");
    assert_eq!(bed.refused("INSERT INTO users VALUES (5, 'd')"), "55P03");
    assert_eq!(bed.refused("DELETE FROM users WHERE id = 1"), "55P03");
    bed.run("RESET lock_timeout");
    run(&mut other, "COMMIT");
    assert_eq!(bed.refused("INSERT INTO users VALUES (5, 'd')"), "23505");

    bed.run("DELETE FROM users WHERE id = 1");
    bed.run("UPDATE users SET id = 8 WHERE id = 4");
    bed.run("INSERT INTO users VALUES (7, 'b') ON CONFLICT (email) DO UPDATE SET email = 'e'");
    assert_eq!(bed.rows("SELECT * FROM users ORDER BY id"), ["2,e", "3,c", "8,d"]);
    assert_eq!(bed.rows("SELECT id FROM orders ORDER BY id"), ["2", "3"]);
    bed.settle();
}

fn savepoints(bed: &mut Bed) {
    bed.three();
    bed.run("CREATE TABLE t (id int PRIMARY KEY, n int) TABLESPACE g");
    bed.run("INSERT INTO t VALUES (1, 0), (2, 0)");
    bed.run("BEGIN; UPDATE t SET n = 1 WHERE id = 1; SAVEPOINT a");
    bed.run("UPDATE t SET n = 2; DELETE FROM t WHERE id = 2; SAVEPOINT b; INSERT INTO t VALUES (3, 2); RELEASE b");
    bed.run("ROLLBACK TO a; INSERT INTO t VALUES (3, 3); SAVEPOINT c");
    // This statement fails after writing some of its rows.
    assert_eq!(bed.refused("INSERT INTO t VALUES (4, 4), (5, 4), (1, 4)"), "23505");
    bed.run("ROLLBACK TO c; INSERT INTO t VALUES (5, 5); COMMIT");
    bed.run("BEGIN; SAVEPOINT a; DELETE FROM t; ROLLBACK TO a; COMMIT");
    let expected = ["1,1", "2,0", "3,3", "5,5"];
    assert_eq!(bed.rows("SELECT * FROM t ORDER BY id"), expected);
    bed.settle();
    // Check a follower, whose data comes only from the log.
    bed.down(1);
    bed.leads(3);
    assert_eq!(bed.rows("SELECT * FROM t ORDER BY id"), expected);
}

fn leave_nothing(bed: &mut Bed) {
    let counts = |bed: &Bed, n| -> Vec<String> {
        bed.fragments(n).iter().flat_map(|table| bed.behind(n, &format!("SELECT count(*) FROM {table}"))).collect()
    };
    bed.three();
    bed.run("CREATE TABLE t (id int PRIMARY KEY, n int UNIQUE) TABLESPACE g");
    bed.run("INSERT INTO t SELECT g, g FROM generate_series(1, 50) g");
    bed.settle();
    (1..=3).for_each(|n| assert_eq!(counts(bed, n), ["50"]));
    bed.run("TRUNCATE t");
    bed.settle();
    for n in 1..=3 {
        until(1, || bed.fragments(n).len());
        assert_eq!(counts(bed, n), ["0"]);
    }
    assert_eq!(bed.refused("DROP SITE g"), "2BP01");
    assert_eq!(bed.refused("DROP SITE m2"), "2BP01");
    bed.run("DROP TABLE t");
    (1..=3).for_each(|n| until(NOTHING, || bed.fragments(n)));
    until(true, || bed.client.query("DROP SITE g").is_ok());
    assert_eq!(bed.rows("SELECT name FROM atoll.groups"), NOTHING);
    for member in &bed.members {
        // Only Atoll's per-site metadata tables remain.
        until(NOTHING, || {
            bed.host.tables(member).into_iter().filter(|table| !table.contains(".atoll_")).collect::<Vec<_>>()
        });
    }
    // A new group with the same name and members inherits no state from the old one.
    bed.three();
    bed.run("CREATE TABLE t (id int PRIMARY KEY) TABLESPACE g");
    bed.run("INSERT INTO t VALUES (1)");
    bed.settle();
    assert_eq!(rows(&mut connect(&bed.atoll), "SELECT * FROM t"), ["1"]);
}

fn moves(bed: &mut Bed) {
    bed.sites(6);
    bed.three();
    bed.group("h", "members 'm4, m5, m6'");
    bed.group("overlapping", "members 'm3, m4, m5'");
    bed.run("CREATE SITE plain ENGINE embedded");
    bed.under_load("main", |bed, load| {
        for site in ["g", "h", "plain"] {
            bed.run(&format!("MOVE FRAGMENT entries TO {site}"));
            bed.run(&format!("MOVE FRAGMENT counter TO {site}"));
            load.goes_on();
            if site == "g" {
                assert_eq!(bed.refused("MOVE FRAGMENT entries TO m2"), "22023");
                assert_eq!(bed.refused("MOVE FRAGMENT entries TO overlapping"), "22023");
            }
            until(["2"], || bed.rows(&format!("SELECT count(*) FROM atoll.replicas WHERE site = '{site}'")));
        }
    });
    (1..=6).for_each(|n| until(NOTHING, || bed.fragments(n)));
}

fn declared(bed: &mut Bed) {
    let with = "replication = 'quorum', sites = 'm1, m2, m3'";
    bed.run(&format!(
        "CREATE TABLE a (id int PRIMARY KEY) PARTITION BY HASH (id) WITH (fragments = 4, replicas = 3, {with})"
    ));
    bed.run(&format!("CREATE TABLE b (id int PRIMARY KEY) WITH ({with})"));
    assert_eq!(bed.rows("SELECT count(*) FROM atoll.groups"), ["1"]);
    bed.run("INSERT INTO a SELECT g FROM generate_series(1, 40) g; INSERT INTO b SELECT id FROM a WHERE id <= 4");
    bed.settle();
    assert_eq!([1, 2, 3].map(|n| bed.fragments(n).len()), [5; 3]);
    bed.down(1);
    bed.run("DELETE FROM a WHERE id > 30");
    assert_eq!(bed.rows("SELECT count(*), count(b.id) FROM a LEFT JOIN b USING (id)"), ["30,4"]);
}
