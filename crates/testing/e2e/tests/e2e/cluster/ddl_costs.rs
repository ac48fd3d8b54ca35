//! Tests that DDL which changes no rows commits with one write of the catalog, and that it loses nothing by that.

use super::TestResult;
use atoll_e2e::cluster::{Cluster, Node};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run, verify_findings};
use std::io;

const DISTRIBUTED_COMMITS: &str = "atoll_distributed_commits_total";
const JOURNAL_FLUSHES: &str = "atoll_storage_flushes_total{file=\"journal\"}";
const RAFT_REQUESTS: &str = "atoll_cluster_requests_total{service=\"consensus\"}";

/// A migration. `#` distinguishes its runs.
const MIGRATION: [&str; 15] = [
    "CREATE TABLE parent# (id int PRIMARY KEY); CREATE TABLE t# (id int PRIMARY KEY, a int, b text)",
    "CREATE INDEX ON t# (a)",
    "ALTER TABLE t# ADD UNIQUE (b)",
    "BEGIN; CREATE TABLE u# (id int PRIMARY KEY, t int); CREATE INDEX ON u# (t); COMMIT",
    "ALTER TABLE u# ADD FOREIGN KEY (t) REFERENCES t#",
    "INSERT INTO parent# VALUES (1)",
    "INSERT INTO t# VALUES (1, 1, 'one')",
    "ALTER TABLE t# ADD FOREIGN KEY (a) REFERENCES parent#",
    "ALTER TABLE t# ADD CHECK (a > 0)",
    "ALTER TABLE t# ALTER a SET NOT NULL, ALTER a SET DEFAULT 1",
    "ALTER TABLE t# RENAME b TO c",
    "ALTER TABLE parent# RENAME TO renamed#",
    "TRUNCATE t#, u#",
    "CREATE TABLE parted# (id int) PARTITION BY LIST (id); CREATE TABLE first# PARTITION OF parted# FOR VALUES IN (1)",
    "DROP TABLE u#, parted#",
];

/// Returns the statements of [`MIGRATION`] during which a node has begun a distributed commit.
fn distributed_statements(node: &Node, suffix: &str) -> io::Result<Vec<&'static str>> {
    let client = &mut connect(node);
    let mut distributed = vec![];
    for sql in MIGRATION {
        let before = node.counter(DISTRIBUTED_COMMITS)?;
        run(client, &sql.replace('#', suffix));
        if node.counter(DISTRIBUTED_COMMITS)? > before {
            distributed.push(sql);
        }
    }
    Ok(distributed)
}

/// Background work also commits, so the best run counts.
#[test]
fn migration_on_any_node_needs_no_two_phase_commit() -> TestResult {
    let cluster = Cluster::start(3);
    for id in 1..=3 {
        let mut distributed = vec![];
        for attempt in 0..3 {
            distributed = distributed_statements(cluster.node(id), &format!("{id}_{attempt}"))?;
            if distributed.is_empty() {
                break;
            }
        }
        assert_eq!(distributed, [""; 0], "node {id}");
    }
    Ok(())
}

/// Background work also flushes, so the best statement counts.
#[test]
fn index_of_an_empty_table_costs_a_node_one_flush() -> TestResult {
    let cluster = Cluster::start(3);
    let node = cluster.node(1);
    let client = &mut connect(node);
    let mut flushes_of = |sql: String| -> io::Result<u64> {
        let before = node.counter(JOURNAL_FLUSHES)?;
        run(client, &sql);
        Ok(node.counter(JOURNAL_FLUSHES)? - before)
    };
    for number in 0..200 {
        flushes_of(format!("CREATE TABLE t{number} (a int)"))?;
        if flushes_of(format!("CREATE INDEX ON t{number} (a)"))? == 1 {
            return Ok(());
        }
    }
    Err("no index was created with one flush".into())
}

/// Heartbeats are requests too, so the best statement counts.
#[test]
fn truncate_needs_no_request_for_each_table() -> TestResult {
    const TABLES: u64 = 60;
    let cluster = Cluster::start(3);
    let node = cluster.node(1);
    let client = &mut connect(node);
    let names: Vec<String> = (0..TABLES).map(|number| format!("t{number}")).collect();
    let definitions: Vec<String> = names.iter().map(|name| format!("CREATE TABLE {name} (a int)")).collect();
    run(client, &definitions.join(";"));
    for _ in 0..10 {
        let before = node.counter(RAFT_REQUESTS)?;
        run(client, &format!("TRUNCATE {}", names.join(", ")));
        if (1..TABLES).contains(&(node.counter(RAFT_REQUESTS)? - before)) {
            return Ok(());
        }
    }
    Err("each TRUNCATE sent as many requests as it had tables".into())
}

#[test]
fn rows_after_such_ddl_are_indexed_on_all_nodes() -> TestResult {
    let cluster = Cluster::start(3);
    for id in 1..=3 {
        let client = &mut connect(cluster.node(id));
        let other = &mut connect(cluster.node(id % 3 + 1));
        run(client, "CREATE TABLE t (id int PRIMARY KEY, a int, b int, c int)");
        run(client, "CREATE UNIQUE INDEX ON t (a)");
        // The group has no definition yet, but the transaction has a row there.
        run(client, "BEGIN; INSERT INTO t VALUES (1, 1, 1, 1); CREATE UNIQUE INDEX ON t (b); COMMIT");
        run(other, "CREATE UNIQUE INDEX ON t (c)");
        for values in ["2, 1, 2, 2", "2, 2, 1, 2", "2, 2, 2, 1"] {
            assert_eq!(expect_sql_error(other, &format!("INSERT INTO t VALUES ({values})")).0, "23505", "{values}");
        }
        run(client, "TRUNCATE t");
        run(other, "INSERT INTO t VALUES (2, 1, 1, 1)");
        assert_eq!(rows(client, "SELECT id FROM t WHERE c = 1"), ["2"]);
        assert_eq!(verify_findings(client, "VERIFY TABLE t"), [""; 0]);
        run(client, "DROP TABLE t");
    }
    Ok(())
}
