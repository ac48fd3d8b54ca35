//! Tests for the guarantees that hold while a replica is unreachable: quorums, session consistency, deletions, DDL and
//! every topology.

use super::{CUT, HEALING};
use crate::leaderless::nodes::stories::Cue;
use crate::leaderless::nodes::{Bed, NODES};
use crate::leaderless::{NOTHING, THREE, tombstones};
use atoll_e2e::asking::rows;

pub fn quorums(bed: &Bed, cue: &Cue) {
    for (table, write, read) in [("w2r2", 2, 2), ("w3r1", 3, 1), ("w1r3", 1, 3)] {
        let options = format!("{THREE}, write_quorum = {write}, read_quorum = {read}, topology = 'ring'");
        bed.run(1, &format!("CREATE TABLE {table} (id int PRIMARY KEY) WITH ({options})"));
        // Use new sessions, so that only the quorums make the reader wait.
        for id in 1..=12 {
            let (writer, reader) = (NODES[id % 3], NODES[(id + 1 + id / 3 % 2) % 3]);
            bed.run(writer, &format!("INSERT INTO {table} VALUES ({id})"));
            match id % 4 {
                0 => assert_eq!(bed.refused(reader, &format!("INSERT INTO {table} VALUES ({id})")), "23505"),
                1 => assert_eq!(bed.run(reader, &format!("SELECT id FROM {table} WHERE id = {id}")), [id.to_string()]),
                _ => assert_eq!(bed.run(reader, &format!("SELECT count(*) FROM {table}")), [id.to_string()]),
            }
        }
    }
    bed.run(1, "CREATE TABLE beside (id int) TABLESPACE main");

    cue.after(CUT);
    let reachable = "SELECT site FROM atoll.leaderless_copies WHERE table_name = 'w2r2' AND reachable ORDER BY 1";
    bed.shows(&[1, 2], reachable, &["main", "node2"]);
    bed.shows(&[3], reachable, &["node3"]);
    // In a ring, one of these two directions normally passes through the partitioned node.
    for (writer, reader) in [(1, 2), (2, 1)] {
        let (mut client, _) = bed.done(writer, &format!("INSERT INTO w2r2 VALUES (-{writer})"));
        assert_eq!(rows(&mut client, "SHOW atoll.last_write"), ["natural=2 hinted=0"]);
        assert_eq!(bed.run(reader, "SELECT min(id) FROM w2r2"), [format!("-{writer}")]);
    }
    assert_eq!(bed.refused(3, "INSERT INTO w2r2 VALUES (-3)"), "08006");
    assert_eq!(bed.refused(3, "SELECT * FROM w2r2"), "08006");
    assert_eq!(bed.refused(1, "INSERT INTO beside VALUES (1); DELETE FROM w3r1"), "08006");
    assert_eq!(bed.refused(1, "SELECT * FROM w1r3"), "08006");
    assert_eq!(bed.run(3, "SELECT count(*) FROM w3r1"), ["12"]);

    cue.after(HEALING);
    bed.ends_with("w2r2", "SELECT id FROM w2r2 WHERE id < 0 ORDER BY id", &["-2", "-1"]);
    bed.ends_with("w3r1", "SELECT count(*) FROM w3r1", &["12"]);
    assert_eq!(bed.run(1, "SELECT * FROM beside"), NOTHING);
}

pub fn sessions(bed: &Bed, cue: &Cue) {
    const READ: &str = "SELECT id FROM notes ORDER BY id";
    let clock_after = |id: usize, sql: &str| rows(&mut bed.done(id, sql).0, "SHOW atoll.session_clock").concat();
    let with = |clock: &str, sql: &str| format!("SET atoll.session_clock = '{clock}'; {sql}");
    bed.run(1, &format!("CREATE TABLE notes (id int PRIMARY KEY) WITH ({THREE}, topology = 'ring')"));

    cue.after(CUT);
    let (writer, islander) =
        (clock_after(1, "INSERT INTO notes VALUES (1)"), clock_after(3, "INSERT INTO notes VALUES (3)"));
    assert_eq!(bed.run(2, &with(&writer, READ)), ["1"]);
    // This also works against the direction of the ring.
    let second = clock_after(2, "INSERT INTO notes VALUES (2)");
    assert_eq!(bed.run(1, &with(&second, READ)), ["1", "2"]);
    let reader = clock_after(2, READ);
    let both = with(&islander, &with(&writer, READ));
    std::thread::scope(|scope| {
        // Run these in parallel, because each may wait five seconds before it fails.
        for (id, sql) in [
            (3, with(&writer, READ)),
            (3, with(&reader, "SELECT * FROM notes WHERE id = 1")),
            (3, with(&writer, "DELETE FROM notes")),
            (3, format!("BEGIN; {READ}; {}; {READ}", with(&writer, "COMMIT"))),
            (1, with(&islander, READ)),
            (1, both.clone()),
        ] {
            scope.spawn(move || assert_eq!(bed.refused(id, &sql), "08006", "on node {id}, {sql}"));
        }
    });
    assert_eq!(bed.run(3, &with(&writer, &format!("RESET atoll.session_clock; {READ}"))), ["3"]);

    cue.after(HEALING);
    for id in NODES {
        assert_eq!(bed.run(id, &with(&second, &both)), ["1", "2", "3"]);
    }
    bed.shows(&[2], &format!("{both}; SHOW atoll.session_clock"), &[""]);
}

pub fn deletions(bed: &Bed, cue: &Cue) {
    const LEFT: &str = "SELECT min(id), max(id), count(*) FROM mail";
    let graves = tombstones("mail");
    bed.run(1, &format!("CREATE TABLE mail (id int PRIMARY KEY) WITH ({THREE})"));
    bed.run(1, "INSERT INTO mail SELECT generate_series(1, 100)");
    bed.shows(&NODES, LEFT, &["1,100,100"]);

    cue.after(CUT);
    bed.run(1, "DELETE FROM mail WHERE id <= 20");
    bed.run(3, "DELETE FROM mail WHERE id > 95");
    bed.shows(&[1, 2], &graves, &["main,20", "node2,20"]);
    let waits_for = "SELECT waits_for FROM atoll.tombstones WHERE table_name = 'mail' AND tombstones > 0";
    bed.shows(&[1], waits_for, &["{node3}", "{node3}"]);
    bed.shows(&[3], waits_for, &["{main,node2}"]);
    assert_eq!(bed.run(3, LEFT), ["1,95,95"]);

    cue.after(HEALING);
    bed.shows(&NODES, LEFT, &["21,95,75"]);
    bed.shows(&NODES, &graves, &NOTHING);
    bed.ends_with("mail", LEFT, &["21,95,75"]);
    bed.run(3, "INSERT INTO mail VALUES (1)");
    bed.ends_with("mail", LEFT, &["1,95,76"]);
    assert_eq!(bed.run(1, "SELECT * FROM atoll.lost_updates WHERE table_name = 'mail'"), NOTHING);
}

pub fn definitions(bed: &Bed, cue: &Cue) {
    bed.run(1, &format!("CREATE TABLE forms (id int PRIMARY KEY, a int) WITH ({THREE})"));

    cue.after(CUT);
    bed.run(3, "INSERT INTO forms VALUES (3, NULL)");
    for sql in [
        "ALTER TABLE forms ADD COLUMN b int",
        "ALTER TABLE forms DROP COLUMN a",
        "ALTER TABLE forms ALTER COLUMN a SET NOT NULL",
        "ALTER TABLE forms ADD CHECK (a > 0)",
        "CREATE INDEX ON forms (a)",
        "TRUNCATE forms",
        "DROP TABLE forms",
    ] {
        assert_eq!(bed.refused(1, sql), "08006", "{sql}");
    }
    // DDL on other tables succeeds without node 3.
    bed.run(1, "CREATE TABLE meanwhile (id int) TABLESPACE main");
    bed.run(1, "INSERT INTO forms VALUES (1, 1)");
    bed.run(3, "INSERT INTO forms VALUES (4, 4)");

    cue.after(HEALING);
    bed.ends_with("forms", "SELECT * FROM forms ORDER BY id", &["1,1", "3,-", "4,4"]);
}

pub fn topologies(bed: &Bed, cue: &Cue) {
    let tables = [
        ("mesh", "mesh"),
        ("ring", "ring"),
        ("star", "star"),
        ("backwards", "main -> node3, node3 -> node2, node2 -> main"),
        ("chain", "main -> node3, node3 -> main, node3 -> node2, node2 -> node3"),
    ];
    let insert = |first: usize| {
        for ((table, _), id) in tables.iter().flat_map(|table| NODES.map(|id| (table, id))) {
            bed.run(id, &format!("INSERT INTO {table} VALUES ({})", first + id));
        }
    };
    let all_have = |count: &str| {
        for (table, _) in tables {
            bed.shows(&NODES, &format!("SELECT count(*) FROM {table}"), &[count]);
        }
    };
    for (table, topology) in tables {
        bed.run(1, &format!("CREATE TABLE {table} (id int PRIMARY KEY) WITH ({THREE}, topology = '{topology}')"));
    }
    insert(0);
    all_have("3");

    cue.after(CUT);
    insert(10);
    for table in ["mesh", "star"] {
        bed.shows(&[1, 2], &format!("SELECT id FROM {table} WHERE id > 10 ORDER BY id"), &["11", "12"]);
    }

    cue.after(HEALING);
    all_have("6");
    tables.iter().for_each(|(table, _)| bed.settle(table));
}
