//! Tests for the guarantees that hold while a replica is unreachable: quorums, session consistency, deletions, DDL and
//! every topology.

use super::{HEALED, PARTITIONED};
use crate::leaderless::nodes::scenarios::PhaseSync;
use crate::leaderless::nodes::{NODES, SharedCluster};
use crate::leaderless::{NO_ROWS, THREE_REPLICAS, tombstones_sql};
use atoll_e2e::sql_helpers::rows;

pub fn quorums(cluster: &SharedCluster, phases: &PhaseSync) {
    for (table, write, read) in [("w2r2", 2, 2), ("w3r1", 3, 1), ("w1r3", 1, 3)] {
        let options = format!("{THREE_REPLICAS}, write_quorum = {write}, read_quorum = {read}, topology = 'ring'");
        cluster.run(1, &format!("CREATE TABLE {table} (id int PRIMARY KEY) WITH ({options})"));
        // Use new sessions, so that a read sees the write only because of the quorums, and not because of session
        // consistency.
        for id in 1..=12 {
            let writer = NODES[id % 3];
            let reader = NODES[(id + 1 + id / 3 % 2) % 3];
            cluster.run(writer, &format!("INSERT INTO {table} VALUES ({id})"));
            match id % 4 {
                0 => assert_eq!(cluster.error_sqlstate(reader, &format!("INSERT INTO {table} VALUES ({id})")), "23505"),
                1 => assert_eq!(
                    cluster.run(reader, &format!("SELECT id FROM {table} WHERE id = {id}")),
                    [id.to_string()]
                ),
                _ => assert_eq!(cluster.run(reader, &format!("SELECT count(*) FROM {table}")), [id.to_string()]),
            }
        }
    }
    cluster.run(1, "CREATE TABLE beside (id int) TABLESPACE main");

    phases.wait_for(PARTITIONED);
    let reachable_sql = "SELECT site FROM atoll.leaderless_copies WHERE table_name = 'w2r2' AND reachable ORDER BY 1";
    cluster.await_rows(&[1, 2], reachable_sql, &["main", "node2"]);
    cluster.await_rows(&[3], reachable_sql, &["node3"]);
    // In the ring topology, replication in one of these two directions normally passes through the partitioned node.
    for (writer, reader) in [(1, 2), (2, 1)] {
        let (mut client, _) = cluster.run_once(writer, &format!("INSERT INTO w2r2 VALUES (-{writer})"));
        assert_eq!(rows(&mut client, "SHOW atoll.last_write"), ["natural=2 hinted=0"]);
        assert_eq!(cluster.run(reader, "SELECT min(id) FROM w2r2"), [format!("-{writer}")]);
    }
    assert_eq!(cluster.error_sqlstate(3, "INSERT INTO w2r2 VALUES (-3)"), "08006");
    assert_eq!(cluster.error_sqlstate(3, "SELECT * FROM w2r2"), "08006");
    assert_eq!(cluster.error_sqlstate(1, "INSERT INTO beside VALUES (1); DELETE FROM w3r1"), "08006");
    assert_eq!(cluster.error_sqlstate(1, "SELECT * FROM w1r3"), "08006");
    assert_eq!(cluster.run(3, "SELECT count(*) FROM w3r1"), ["12"]);

    phases.wait_for(HEALED);
    cluster.assert_converges_to("w2r2", "SELECT id FROM w2r2 WHERE id < 0 ORDER BY id", &["-2", "-1"]);
    cluster.assert_converges_to("w3r1", "SELECT count(*) FROM w3r1", &["12"]);
    assert_eq!(cluster.run(1, "SELECT * FROM beside"), NO_ROWS);
}

pub fn sessions(cluster: &SharedCluster, phases: &PhaseSync) {
    const READ: &str = "SELECT id FROM notes ORDER BY id";
    let clock_after =
        |id: usize, sql: &str| rows(&mut cluster.run_once(id, sql).0, "SHOW atoll.session_clock").concat();
    let with_clock = |clock: &str, sql: &str| format!("SET atoll.session_clock = '{clock}'; {sql}");
    cluster.run(1, &format!("CREATE TABLE notes (id int PRIMARY KEY) WITH ({THREE_REPLICAS}, topology = 'ring')"));

    phases.wait_for(PARTITIONED);
    let writer_clock = clock_after(1, "INSERT INTO notes VALUES (1)");
    let minority_clock = clock_after(3, "INSERT INTO notes VALUES (3)");
    assert_eq!(cluster.run(2, &with_clock(&writer_clock, READ)), ["1"]);
    // A session clock also makes a write visible on the node that precedes the writer in the ring.
    let second_writer_clock = clock_after(2, "INSERT INTO notes VALUES (2)");
    assert_eq!(cluster.run(1, &with_clock(&second_writer_clock, READ)), ["1", "2"]);
    let reader_clock = clock_after(2, READ);
    let both_clocks_sql = with_clock(&minority_clock, &with_clock(&writer_clock, READ));
    std::thread::scope(|scope| {
        // Run these in parallel, because each may wait five seconds before it fails.
        for (id, sql) in [
            (3, with_clock(&writer_clock, READ)),
            (3, with_clock(&reader_clock, "SELECT * FROM notes WHERE id = 1")),
            (3, with_clock(&writer_clock, "DELETE FROM notes")),
            (3, format!("BEGIN; {READ}; {}; {READ}", with_clock(&writer_clock, "COMMIT"))),
            (1, with_clock(&minority_clock, READ)),
            (1, both_clocks_sql.clone()),
        ] {
            scope.spawn(move || assert_eq!(cluster.error_sqlstate(id, &sql), "08006", "on node {id}, {sql}"));
        }
    });
    assert_eq!(cluster.run(3, &with_clock(&writer_clock, &format!("RESET atoll.session_clock; {READ}"))), ["3"]);

    phases.wait_for(HEALED);
    for id in NODES {
        assert_eq!(cluster.run(id, &with_clock(&second_writer_clock, &both_clocks_sql)), ["1", "2", "3"]);
    }
    cluster.await_rows(&[2], &format!("{both_clocks_sql}; SHOW atoll.session_clock"), &[""]);
}

pub fn deletions(cluster: &SharedCluster, phases: &PhaseSync) {
    const REMAINING_ROWS_SQL: &str = "SELECT min(id), max(id), count(*) FROM mail";
    let tombstone_query = tombstones_sql("mail");
    cluster.run(1, &format!("CREATE TABLE mail (id int PRIMARY KEY) WITH ({THREE_REPLICAS})"));
    cluster.run(1, "INSERT INTO mail SELECT generate_series(1, 100)");
    cluster.await_rows(&NODES, REMAINING_ROWS_SQL, &["1,100,100"]);

    phases.wait_for(PARTITIONED);
    cluster.run(1, "DELETE FROM mail WHERE id <= 20");
    cluster.run(3, "DELETE FROM mail WHERE id > 95");
    cluster.await_rows(&[1, 2], &tombstone_query, &["main,20", "node2,20"]);
    let waits_for_sql = "SELECT waits_for FROM atoll.tombstones WHERE table_name = 'mail' AND tombstones > 0";
    cluster.await_rows(&[1], waits_for_sql, &["{node3}", "{node3}"]);
    cluster.await_rows(&[3], waits_for_sql, &["{main,node2}"]);
    assert_eq!(cluster.run(3, REMAINING_ROWS_SQL), ["1,95,95"]);

    phases.wait_for(HEALED);
    cluster.await_rows(&NODES, REMAINING_ROWS_SQL, &["21,95,75"]);
    cluster.await_rows(&NODES, &tombstone_query, &NO_ROWS);
    cluster.assert_converges_to("mail", REMAINING_ROWS_SQL, &["21,95,75"]);
    cluster.run(3, "INSERT INTO mail VALUES (1)");
    cluster.assert_converges_to("mail", REMAINING_ROWS_SQL, &["1,95,76"]);
    assert_eq!(cluster.run(1, "SELECT * FROM atoll.lost_updates WHERE table_name = 'mail'"), NO_ROWS);
}

pub fn schema_changes(cluster: &SharedCluster, phases: &PhaseSync) {
    cluster.run(1, &format!("CREATE TABLE forms (id int PRIMARY KEY, a int) WITH ({THREE_REPLICAS})"));

    phases.wait_for(PARTITIONED);
    cluster.run(3, "INSERT INTO forms VALUES (3, NULL)");
    for sql in [
        "ALTER TABLE forms ADD COLUMN b int",
        "ALTER TABLE forms DROP COLUMN a",
        "ALTER TABLE forms ALTER COLUMN a SET NOT NULL",
        "ALTER TABLE forms ADD CHECK (a > 0)",
        "CREATE INDEX ON forms (a)",
        "TRUNCATE forms",
        "DROP TABLE forms",
    ] {
        assert_eq!(cluster.error_sqlstate(1, sql), "08006", "{sql}");
    }
    // DDL on other tables succeeds without node 3.
    cluster.run(1, "CREATE TABLE meanwhile (id int) TABLESPACE main");
    cluster.run(1, "INSERT INTO forms VALUES (1, 1)");
    cluster.run(3, "INSERT INTO forms VALUES (4, 4)");

    phases.wait_for(HEALED);
    cluster.assert_converges_to("forms", "SELECT * FROM forms ORDER BY id", &["1,1", "3,-", "4,4"]);
}

pub fn topologies(cluster: &SharedCluster, phases: &PhaseSync) {
    let tables = [
        ("mesh", "mesh"),
        ("ring", "ring"),
        ("star", "star"),
        ("backwards", "main -> node3, node3 -> node2, node2 -> main"),
        ("chain", "main -> node3, node3 -> main, node3 -> node2, node2 -> node3"),
    ];
    let insert = |first: usize| {
        for ((table, _), id) in tables.iter().flat_map(|table| NODES.map(|id| (table, id))) {
            cluster.run(id, &format!("INSERT INTO {table} VALUES ({})", first + id));
        }
    };
    let await_count = |count: &str| {
        for (table, _) in tables {
            cluster.await_rows(&NODES, &format!("SELECT count(*) FROM {table}"), &[count]);
        }
    };
    for (table, topology) in tables {
        cluster.run(
            1,
            &format!("CREATE TABLE {table} (id int PRIMARY KEY) WITH ({THREE_REPLICAS}, topology = '{topology}')"),
        );
    }
    insert(0);
    await_count("3");

    phases.wait_for(PARTITIONED);
    insert(10);
    for table in ["mesh", "star"] {
        cluster.await_rows(&[1, 2], &format!("SELECT id FROM {table} WHERE id > 10 ORDER BY id"), &["11", "12"]);
    }

    phases.wait_for(HEALED);
    await_count("6");
    tables.iter().for_each(|(table, _)| cluster.await_convergence(table));
}
