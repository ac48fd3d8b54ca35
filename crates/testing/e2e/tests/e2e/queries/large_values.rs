//! Large values are read and written only if a statement needs them. `tests/slt/large_values.slt` tests the results.

use atoll_e2e::cluster::{Cluster, Settings};
use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{await_query_result, connect, rows, run, verify_findings};
use atoll_e2e::wire::Client;
use std::io;

const CREATE: &str = "CREATE TABLE docs (id int PRIMARY KEY, views int NOT NULL, body text)";
const ROWS: usize = 12;
const BODY: &str = "repeat(md5(id::text), 8000)";
const BODY_BYTES: usize = 256_000;

/// Returns a limit that makes a transaction spill if it writes all bodies.
fn small_transactions() -> Settings {
    vec![("ATOLL_CACHE_TRANSACTION", "2 MiB".to_owned())]
}

fn create(client: &mut Client, options: &str) {
    run(client, &format!("{CREATE} {options}"));
    for id in 1..=ROWS {
        run(client, &format!("INSERT INTO docs SELECT id, 0, {BODY} FROM (VALUES ({id})) v (id)"));
    }
}

/// Returns the number of rows that have their original bodies, and the sum of their views.
fn intact(client: &mut Client, table: &str) -> String {
    rows(client, &format!("SELECT count(*), sum(views) FROM {table} WHERE body = {BODY}")).concat()
}

fn shipped_bytes(client: &mut Client, sql: &str) -> usize {
    let plan = rows(client, &format!("EXPLAIN (ANALYZE) {sql}"));
    let bytes = |line: &String| line.strip_suffix(" bytes)")?.rsplit_once(' ')?.1.parse::<usize>().ok();
    plan.iter().filter_map(bytes).sum()
}

/// Adds 3 to the views of each row, without reading or writing its body.
fn check_costs(client: &mut Client) {
    assert!(shipped_bytes(client, "SELECT body FROM docs") >= ROWS * BODY_BYTES);
    for sql in ["SELECT id, views FROM docs ORDER BY id", "SELECT id, length(body) FROM docs WHERE body IS NOT NULL"] {
        let bytes = shipped_bytes(client, sql);
        assert!((1..BODY_BYTES / 10).contains(&bytes), "{sql}: {bytes}");
    }
    run(client, "UPDATE docs SET views = views + 1");
    run(client, "BEGIN");
    assert_eq!(rows(client, "SELECT id FROM docs WHERE id = 1 FOR UPDATE"), ["1"]);
    assert_eq!(rows(client, "SELECT body FROM docs WHERE id = 1 FOR UPDATE").concat().len(), BODY_BYTES);
    for id in 1..=ROWS {
        run(client, &format!("UPDATE docs SET views = views + 1 WHERE id = {id}"));
    }
    run(client, "COMMIT");
    run(client, "INSERT INTO docs SELECT id, 0 FROM docs ON CONFLICT (id) DO UPDATE SET views = docs.views + 1");
}

#[test]
fn other_columns_are_used_without_the_large_ones() -> io::Result<()> {
    let mut atoll = Atoll::start();
    atoll.kill();
    atoll.restart_with(small_transactions())?;
    let client = &mut connect(&atoll);
    create(client, "");
    run(client, "UPDATE docs SET body = body || 'x'");
    assert_eq!(intact(client, "docs"), "0,-");
    run(client, "UPDATE docs SET body = left(body, -1)");
    check_costs(client);

    atoll.kill();
    atoll.restart()?;
    let client = &mut connect(&atoll);
    assert_eq!(intact(client, "docs"), "12,36");
    assert_eq!(verify_findings(client, "VERIFY TABLE docs"), [""; 0]);
    Ok(())
}

#[test]
fn nodes_send_no_values_that_a_statement_does_not_need() -> io::Result<()> {
    let mut cluster = Cluster::start_with(3, &|_| small_transactions());
    cluster.wait_for_default_groups()?;
    create(&mut connect(cluster.node(1)), "");
    for id in 1..=2 {
        check_costs(&mut connect(cluster.node(id)));
    }
    cluster.kill(1);
    let total = format!("SELECT sum(views) FROM docs WHERE body = {BODY}");
    cluster.eventually("another member has the values", |client| {
        client.query(&total).map(|reply| reply.rows == [[Some("72".to_owned())]])
    })
}

#[test]
fn moves_logs_and_backups_have_whole_rows() -> io::Result<()> {
    let directory = tempfile::tempdir()?;
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    create(client, "WITH (fragments = 2)");
    run(client, "CREATE SITE other ENGINE embedded");
    for sql in ["MOVE FRAGMENT docs_0 TO other", "SPLIT FRAGMENT docs_1", "ANALYZE docs"] {
        run(client, sql);
    }
    assert_eq!(verify_findings(client, "VERIFY TABLE docs"), [""; 0]);

    run(client, "SELECT pg_create_logical_replication_slot('s', 'test_decoding')");
    run(client, "UPDATE docs SET views = 1 WHERE id = 1");
    let changes = "pg_logical_slot_get_changes('s', NULL, NULL), (VALUES (1)) v (id)";
    assert_eq!(rows(client, &format!("SELECT count(*) FROM {changes} WHERE strpos(data, {BODY}) > 0")), ["1"]);
    run(client, "SELECT pg_drop_replication_slot('s')");

    run(client, &format!("CREATE REPOSITORY r OPTIONS (url '{}', log 'on')", directory.path().display()));
    run(client, "BACKUP TO r");
    run(client, "CREATE CHANGEFEED f FOR docs INTO events");
    run(client, "UPDATE docs SET views = views + 1 WHERE id < 3");
    let events = format!(
        "SELECT id FROM events, generate_series(1, {ROWS}) id
         WHERE after ->> 'views' <> '0' AND before ->> 'body' = {BODY} AND after ->> 'body' = {BODY} ORDER BY id"
    );
    await_query_result(client, &events, &["1", "2"]);
    run(client, "DROP CHANGEFEED f");
    run(client, "SELECT pg_sleep(0.01)");
    let time = rows(client, "SELECT now() FROM pg_sleep(0.01)").concat();
    run(client, "UPDATE docs SET body = 'short' WHERE id < 5");
    assert_eq!(intact(client, &format!("docs AS OF SYSTEM TIME '{time}'")), "12,3");
    run(client, &format!("RESTORE TABLE docs AS restored FROM r AS OF '{time}'"));
    assert_eq!(intact(client, "restored"), "12,3");

    let is_small = format!("SELECT bytes < {BODY_BYTES} FROM atoll.tables WHERE name = 'docs'");
    assert_eq!(rows(client, &is_small), ["f"]);
    run(client, "ALTER TABLE docs DROP COLUMN body");
    await_query_result(client, &is_small, &["t"]);
    Ok(())
}

#[test]
fn log_omits_unchanged_values_until_a_changefeed_needs_them() -> io::Result<()> {
    let directory = tempfile::tempdir()?;
    let mut atoll = Atoll::start();
    atoll.kill();
    atoll.restart_with(small_transactions())?;
    let client = &mut connect(&atoll);
    create(client, "");
    run(client, &format!("CREATE REPOSITORY r OPTIONS (url '{}', log 'on')", directory.path().display()));
    run(client, "BACKUP TO r");
    check_costs(client);
    run(client, "DELETE FROM docs WHERE id > 10");
    run(client, &format!("INSERT INTO docs SELECT id, 0, {BODY} FROM (VALUES (12)) v (id)"));
    run(client, "UPDATE docs SET views = views + 1");
    run(client, "SELECT pg_sleep(0.01)");
    let time = rows(client, "SELECT now() FROM pg_sleep(0.01)").concat();

    atoll.kill();
    atoll.restart_with(Settings::new())?;
    let client = &mut connect(&atoll);
    run(client, &format!("RESTORE TABLE docs AS restored FROM r AS OF '{time}'"));
    assert_eq!(intact(client, "restored"), "11,41");

    // The update precedes the changefeed, so it has not logged the body.
    run(client, "BEGIN; UPDATE docs SET views = 0 WHERE id = 1; CREATE CHANGEFEED f FOR docs INTO events; COMMIT");
    await_query_result(client, "SELECT last_error LIKE '%has a gap%' FROM atoll.changefeeds", &["t"]);
    run(client, "ALTER CHANGEFEED f SKIP GAP");
    run(client, "UPDATE docs SET views = 0 WHERE id = 2");
    let events = format!("SELECT id FROM events, generate_series(1, {ROWS}) id WHERE after ->> 'body' = {BODY}");
    await_query_result(client, &events, &["2"]);
    Ok(())
}

#[test]
fn table_that_becomes_leaderless_keeps_its_values_and_leaves_no_orphans() {
    let body = "repeat(md5(id::text), 1500)";
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    run(client, "CREATE SITE other ENGINE embedded");
    run(client, CREATE);
    run(client, &format!("INSERT INTO docs SELECT id, 0, {body} FROM generate_series(1, 4) id"));
    run(client, "ALTER TABLE docs SET (replication = 'leaderless', replicas = 2)");
    assert_eq!(verify_findings(client, "VERIFY TABLE docs"), [""; 0]);
    run(client, "UPDATE docs SET views = 1 WHERE id = 1");
    run(client, "UPDATE docs SET body = 'short' WHERE id = 2");
    run(client, "DELETE FROM docs WHERE id = 3");
    assert_eq!(verify_findings(client, "VERIFY TABLE docs"), [""; 0]);
    let contents = format!("SELECT id, views, body = {body} FROM docs ORDER BY id");
    assert_eq!(rows(client, &contents), ["1,1,t", "2,0,f", "4,0,t"]);
}
