//! Tests that vector indexes find the nearest rows that a statement may see, and read few others.
//!
//! The tables have so few rows and dimensions that an approximate search misses none.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{await_query_result, connect, rows, rows_read, run};
use atoll_e2e::wire::Client;
use std::io;
use std::time::{Duration, Instant};

/// `plain` has the rows of `indexed`, but no index.
const TABLES: &str = "
    CREATE EXTENSION vector;
    CREATE TABLE plain (id int PRIMARY KEY, kind int, v vector(3));
    INSERT INTO plain SELECT g, g % 5, ARRAY[g * 37 % 101 - 50, g * 53 % 103 - 50, g * 71 % 107 - 50]
      FROM generate_series(1, 1200) g;
    CREATE TABLE indexed (LIKE plain INCLUDING ALL);
    INSERT INTO indexed SELECT * FROM plain;
    CREATE INDEX near ON indexed USING hnsw (v vector_l2_ops);
    ANALYZE";

const DISTANCE: &str = "v <-> '[3,-7,11]'";

/// A search that reads more rows than this has not used a graph.
const MAX_ROWS_READ: u64 = 600;

fn create_tables(client: &mut Client) {
    TABLES.split(';').for_each(|statement| run(client, statement));
}

fn change_tables(client: &mut Client, statement: &str) {
    for table in ["plain", "indexed"] {
        run(client, &statement.replace('@', table));
    }
}

/// Returns a query for the five least distances. Unlike the rows, they do not depend on how ties are broken.
fn search(table: &str, condition: &str) -> String {
    format!("SELECT {DISTANCE} FROM {table} WHERE {condition} ORDER BY 1 LIMIT 5")
}

#[track_caller]
fn check_rows(client: &mut Client, condition: &str) {
    let expected = rows(client, &search("plain", condition));
    assert_eq!(expected.len(), 5, "{condition}");
    assert_eq!(rows(client, &search("indexed", condition)), expected, "{condition}");
}

fn uses_graph(client: &mut Client) -> bool {
    rows_read(client, &search("indexed", "true")) < MAX_ROWS_READ
}

/// Moves one row next to the origin, adds another there, and deletes the two that were nearest.
fn change_nearest_rows(client: &mut Client) {
    let nearest = rows(client, &format!("SELECT id FROM plain ORDER BY {DISTANCE}, id LIMIT 2")).join(",");
    change_tables(client, &format!("DELETE FROM @ WHERE id IN ({nearest})"));
    change_tables(client, "UPDATE @ SET v = '[3,-7,12]' WHERE id = 3");
    change_tables(client, "INSERT INTO @ VALUES (0, 0, '[3,-7,11]')");
}

/// Adds many more equal vectors than a search keeps, and checks that a further sort key chooses among all of them.
fn check_ties(client: &mut Client) {
    change_tables(client, "INSERT INTO @ SELECT g, g % 5, '[3,-7,10]' FROM generate_series(2001, 2200) g");
    run(client, "SET enable_seqscan = off");
    for (condition, rest) in [
        ("true", "id DESC LIMIT 4"),
        ("true", "id % 7, id DESC LIMIT 4 OFFSET 50"),
        ("kind = 3", "id DESC LIMIT 4"),
        ("true", "id DESC LIMIT 4 OFFSET 198"),
    ] {
        let query = |table: &str| format!("SELECT id FROM {table} WHERE {condition} ORDER BY {DISTANCE}, {rest}");
        assert!(rows(client, &format!("EXPLAIN {}", query("indexed"))).concat().contains("using near"), "{rest}");
        assert_eq!(rows(client, &query("indexed")), rows(client, &query("plain")), "{condition}, {rest}");
    }
}

#[test]
fn further_sort_keys_choose_among_equal_vectors() {
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    create_tables(client);
    check_ties(client);
    assert!(rows_read(client, &format!("SELECT id FROM indexed ORDER BY {DISTANCE}, id DESC LIMIT 4")) < MAX_ROWS_READ);
}

#[test]
fn searches_find_the_rows_that_they_may_see() {
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    create_tables(client);
    let status = "SELECT table_name, index_name, state, linked_vectors, pending_vectors FROM atoll.vector_indexes";
    assert_eq!(rows(client, status), ["indexed,near,ready,1200,0"]);
    assert!(uses_graph(client));
    let plan = |client: &mut Client, query: &str| rows(client, &format!("EXPLAIN {query}")).concat();
    assert!(plan(client, &search("indexed", "true")).contains("using near"));
    for unserved in [format!("{DISTANCE} DESC LIMIT 5"), DISTANCE.to_owned(), "v <=> '[1,2,3]' LIMIT 5".to_owned()] {
        assert!(!plan(client, &format!("SELECT id FROM indexed ORDER BY {unserved}")).contains("using near"));
    }

    // The search continues until enough rows have passed the filter.
    run(client, "SET enable_seqscan = off; SET hnsw.ef_search = 20");
    for condition in ["true", "kind = 3", "id % 200 = 7"] {
        assert!(plan(client, &search("indexed", condition)).contains("using near"), "{condition}");
        check_rows(client, condition);
    }

    // Neither transaction sees the other's versions, whether the graph has them or not.
    let reader = &mut connect(&atoll);
    run(reader, "BEGIN ISOLATION LEVEL REPEATABLE READ");
    let before = rows(reader, &search("indexed", "true"));
    run(client, "BEGIN");
    change_nearest_rows(client);
    check_rows(client, "true");
    assert!(uses_graph(client));
    assert_eq!(rows(client, &search("indexed", "true"))[..2], ["0", "1"]);
    assert_eq!(rows(reader, &search("indexed", "true")), before);
    run(client, "COMMIT");
    await_query_result(client, status, &["indexed,near,ready,1202,0"]);
    check_rows(client, "true");
    assert_eq!(rows(reader, &search("indexed", "true")), before);
    run(reader, "COMMIT");

    // A new graph lacks the vectors of deleted rows.
    run(client, "REINDEX INDEX near");
    assert_eq!(rows(client, status), ["indexed,near,ready,1199,0"]);
    change_tables(client, "DELETE FROM @ WHERE id = 0");
    run(client, "REINDEX INDEX CONCURRENTLY near");
    assert_eq!(rows(client, status), ["indexed,near,ready,1198,0"]);
    check_rows(client, "true");

    let permitted = rows(client, &search("plain", "kind = 3"));
    run(client, "CREATE ROLE tenant; GRANT SELECT ON indexed TO tenant");
    run(client, "ALTER TABLE indexed ENABLE ROW LEVEL SECURITY; CREATE POLICY own ON indexed USING (kind = 3)");
    run(client, "SET ROLE tenant");
    assert!(plan(client, &search("indexed", "true")).contains("using near"));
    assert_eq!(rows(client, &search("indexed", "true")), permitted);
}

#[test]
fn graph_returns_after_a_crash() -> io::Result<()> {
    let mut atoll = Atoll::start();
    let client = &mut connect(&atoll);
    create_tables(client);
    let directory = atoll.data().join("vectors");
    assert_eq!(std::fs::read_dir(&directory)?.count(), 1);
    change_nearest_rows(client);
    atoll.kill();
    atoll.restart()?;
    let client = &mut connect(&atoll);
    check_rows(client, "true");
    await_query_result(client, "SELECT state, pending_vectors FROM atoll.vector_indexes", &["ready,0"]);
    check_rows(client, "true");
    assert!(uses_graph(client));

    run(client, "DROP INDEX near");
    let started = Instant::now();
    while std::fs::read_dir(&directory)?.count() > 0 {
        assert!(started.elapsed() < Duration::from_secs(60), "the file of a dropped index should be removed");
        atoll_e2e::pause_polling(started);
    }
    Ok(())
}

#[test]
fn spread_table_keeps_its_graphs_after_losing_a_node() -> io::Result<()> {
    let mut cluster = Cluster::start_spread(3);
    let client = &mut connect(cluster.node(1));
    create_tables(client);
    change_nearest_rows(client);
    let ready = "SELECT count(DISTINCT fragment) > 1, count(*) = 3 * count(DISTINCT fragment),
                   bool_and(state = 'ready' AND pending_vectors = 0) FROM atoll.vector_indexes";
    await_query_result(client, ready, &["t,t,t"]);
    run(client, "SET enable_seqscan = off");
    for condition in ["true", "kind = 3"] {
        check_rows(client, condition);
    }
    check_ties(client);

    let expected = rows(client, &search("plain", "true"));
    cluster.kill(2);
    cluster.eventually("the remaining nodes search their graphs", |client| {
        client.query("SET enable_seqscan = off")?;
        let query = search("indexed", "true");
        let found: Vec<String> = client.query(&query)?.rows.into_iter().flatten().flatten().collect();
        assert_eq!(found, expected);
        let plan = client.query(&format!("EXPLAIN ANALYZE {query}"))?.rows;
        let read = plan.iter().flatten().flatten().find_map(|line| line.strip_prefix("Rows Read: ")?.parse().ok());
        Ok(read.is_some_and(|read: u64| read < MAX_ROWS_READ))
    })
}
