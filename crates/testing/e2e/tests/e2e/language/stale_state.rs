//! Tests that results do not depend on rolled-back DDL, earlier runs, or which session refreshes a materialized view.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{await_query_result, connect, rows, run};

#[test]
fn rolled_back_column_leaves_no_cached_values() {
    let server = Atoll::start();
    let mut client = connect(&server);
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY)");
    run(&mut client, "INSERT INTO t SELECT i FROM generate_series(1, 20000) g(i)");
    run(&mut client, "BEGIN; ALTER TABLE t ADD c int DEFAULT 5");
    assert_eq!(rows(&mut client, "SELECT sum(c) FROM t"), ["100000"]);
    run(&mut client, "ROLLBACK");
    run(&mut client, "BEGIN; SAVEPOINT s; ALTER TABLE t ADD c int DEFAULT 6");
    assert_eq!(rows(&mut client, "SELECT sum(c) FROM t"), ["120000"]);
    run(&mut client, "ROLLBACK TO s");
    run(&mut client, "ALTER TABLE t ADD d int DEFAULT 7");
    run(&mut client, "COMMIT");
    assert_eq!(rows(&mut client, "SELECT min(d) FROM t"), ["7"]);
}

#[test]
fn sequence_restart_is_transactional_on_every_node() {
    let cluster = Cluster::start(3);
    let mut clients: Vec<_> = (1..=3).map(|id| connect(cluster.node(id))).collect();
    run(&mut clients[0], "CREATE SEQUENCE q START 5");
    let mut next = 5;
    for node_index in 0..3 {
        let other = (node_index + 1) % 3;
        run(&mut clients[node_index], "BEGIN; ALTER SEQUENCE q RESTART WITH 1");
        assert_eq!(rows(&mut clients[node_index], "SELECT nextval('q')"), ["1"]);
        run(&mut clients[node_index], "ROLLBACK");
        assert_eq!(rows(&mut clients[other], "SELECT nextval('q')"), [next.to_string()]);

        next += 100;
        run(&mut clients[node_index], &format!("BEGIN; ALTER SEQUENCE q RESTART WITH {next}"));
        assert_eq!(rows(&mut clients[node_index], "SELECT nextval('q')"), [next.to_string()]);
        run(&mut clients[node_index], "COMMIT");
        assert_eq!(rows(&mut clients[other], "SELECT nextval('q')"), [(next + 1).to_string()]);
        next += 2;
    }
}

#[test]
fn refresh_uses_settings_of_creating_session() {
    let server = Atoll::start();
    let mut tokyo = connect(&server);
    let mut utc = connect(&server);
    run(&mut tokyo, "SET TimeZone = 'Asia/Tokyo'; SET DateStyle = 'ISO, DMY'");
    run(&mut tokyo, "CREATE TABLE t (id int PRIMARY KEY, at timestamptz, written text)");
    run(&mut tokyo, "INSERT INTO t VALUES (1, '2024-05-31 20:00+00', '02.01.2001')");
    let query = "SELECT id, at::date AS day, written::date AS parsed FROM t";
    run(&mut tokyo, &format!("CREATE MATERIALIZED VIEW automatic WITH (refresh = '1 s') AS {query}"));
    run(&mut tokyo, &format!("CREATE MATERIALIZED VIEW manual AS {query}"));

    run(&mut utc, "UPDATE t SET id = 2");
    await_query_result(&mut utc, "SELECT id FROM automatic", &["2"]);
    assert_eq!(rows(&mut utc, "SELECT day, parsed FROM automatic"), ["2024-06-01,2001-01-02"]);
    run(&mut utc, "ALTER MATERIALIZED VIEW automatic SET (refresh = '1 hour')");
    run(&mut utc, "REFRESH MATERIALIZED VIEW automatic");
    assert_eq!(rows(&mut utc, "SELECT day, parsed FROM automatic"), ["2024-06-01,2001-01-02"]);

    // Without the `refresh` option, the refreshing session's settings apply, as in PostgreSQL.
    run(&mut utc, "REFRESH MATERIALIZED VIEW manual");
    assert_eq!(rows(&mut utc, "SELECT day, parsed FROM manual"), ["2024-05-31,2001-02-01"]);
}

#[test]
fn result_cache_skips_aggregates_and_paths_that_vary() {
    let server = Atoll::start();
    let client = &mut connect(&server);
    run(
        client,
        r#"CREATE TABLE t (n int, doc jsonb) WITH (cache_ttl = '10 min');
           INSERT INTO t VALUES (1, '"now"'), (2, '"now"');
           CREATE FUNCTION add_scaled(int, int) RETURNS int STABLE LANGUAGE plpgsql AS
             $$BEGIN RETURN coalesce($1, 0) + $2 * current_setting('app.scale')::int; END$$;
           CREATE AGGREGATE scaled_sum(int) (sfunc = add_scaled, stype = int)"#,
    );
    for (scale, total) in [(1, "3"), (2, "6")] {
        run(client, &format!("SET app.scale = {scale}"));
        assert_eq!(rows(client, "SELECT scaled_sum(n) FROM t"), [total]);
        assert_eq!(rows(client, "SELECT scaled_sum(n) OVER () FROM t"), [total, total]);
    }
    let query = "SELECT JSON_VALUE(doc, '$' RETURNING timestamptz) FROM t";
    let first = rows(client, query);
    assert_ne!(rows(client, query), first);
}

#[test]
fn automatic_refresh_follows_changed_definitions() {
    let server = Atoll::start();
    let client = &mut connect(&server);
    run(
        client,
        "CREATE TYPE mood AS ENUM ('sad'); CREATE TABLE t (n int, m mood); INSERT INTO t VALUES (1, 'sad');
         CREATE FUNCTION scaled(int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT $1 * 2';
         CREATE ROLE ann; GRANT SELECT ON t TO ann;
         CREATE MATERIALIZED VIEW v WITH (refresh = '1 s') AS SELECT scaled(n), m::text, to_jsonb(t) ? 'k' AS k FROM t;
         ALTER MATERIALIZED VIEW v OWNER TO ann",
    );
    // The first automatic refresh is never skipped.
    run(client, "UPDATE t SET n = 2");
    await_query_result(client, "TABLE v", &["4,sad,f"]);
    for (change, row) in [
        ("CREATE OR REPLACE FUNCTION scaled(int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT $1 * 3'", "6,sad,f"),
        ("ALTER TYPE mood RENAME VALUE 'sad' TO 'blue'", "6,blue,f"),
        ("ALTER TABLE t ADD k int", "6,blue,t"),
    ] {
        run(client, change);
        await_query_result(client, "TABLE v", &[row]);
    }
    run(client, "ALTER TABLE t ENABLE ROW LEVEL SECURITY");
    await_query_result(client, "SELECT count(*) FROM v", &["0"]);
}
