//! Tests of how a session prepares statements: parameters, error positions and catalog changes.

mod spilling;
mod workloads;
mod world;

use atoll_defects as _;
use atoll_model::{Result, SqlType, Value};
use atoll_ports::session::{Database, Prepared, Session, Startup};
use std::sync::Arc;
use world::{Client, TestResult, TestServer};

async fn server_with_table() -> TestResult<(TestServer, Client)> {
    let server = TestServer::new().await?;
    let mut client = server.session("atoll").await?;
    client.run("CREATE TABLE t (id bigint PRIMARY KEY); INSERT INTO t VALUES (1), (2)").await?;
    Ok((server, client))
}

async fn connect(server: &TestServer) -> Result<Box<dyn Session>> {
    server.engine.connect(Startup { user: "atoll".into(), process_id: 2, ..Startup::default() }).await
}

async fn prepare(session: &mut dyn Session, sql: &str) -> Result<Arc<Prepared>> {
    let statement = session.parse(sql)?.remove(0);
    session.prepare(statement, &[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn nested_queries_have_typed_parameters() -> TestResult {
    let (server, mut client) = server_with_table().await?;
    let mut session = connect(&server).await?;
    let named = prepare(&mut *session, "PREPARE remove AS DELETE FROM t WHERE id = $1").await?;
    session.execute(&named, vec![]).await?;
    for sql in [
        "EXPLAIN SELECT * FROM t WHERE id = $1",
        "DECLARE c CURSOR WITH HOLD FOR SELECT * FROM t WHERE id = $1",
        "COPY (SELECT * FROM t WHERE id = $1) TO STDOUT",
        "CREATE TABLE u AS SELECT * FROM t WHERE id = $1",
        "EXECUTE remove($1)",
    ] {
        let prepared = prepare(&mut *session, sql).await?;
        assert_eq!(prepared.param_types, [SqlType::Int8], "{sql}");
        session.execute(&prepared, vec![Value::Int8(2)]).await?;
        session.sync(false).await?;
    }
    assert_eq!(client.run("SELECT * FROM t, u").await?, ["1 2"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn error_positions_refer_to_the_query_string() -> TestResult {
    let (_server, mut client) = server_with_table().await?;
    for prefix in ["", "/* é */ ", "SELECT 'é'; ", "EXPLAIN ", "PREPARE p AS "] {
        let before = format!("{prefix}SELECT * FROM t WHERE id = 12345 AND ");
        let error = client.run(&format!("{before}missing")).await.err().ok_or("the column should be unknown")?;
        assert_eq!(error.position_in_statement(), Some(u32::try_from(before.chars().count())? + 1), "{prefix}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn read_committed_block_sees_new_tables() -> TestResult {
    let (server, mut client) = server_with_table().await?;
    client.run("BEGIN; SELECT * FROM t").await?;
    server.session("atoll").await?.run("CREATE TABLE u AS SELECT 7 AS n").await?;
    assert_eq!(client.run("SELECT * FROM u").await?, ["7"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn rebound_statement_runs_inline_again() -> TestResult {
    let (server, mut client) = server_with_table().await?;
    let mut session = connect(&server).await?;
    let prepared = prepare(&mut *session, "SELECT id FROM t WHERE id = $1").await?;
    client.run("ALTER TABLE t ADD COLUMN n int").await?;
    assert!(!session.can_execute_inline(&prepared));
    session.execute(&prepared, vec![Value::Int8(1)]).await?;
    assert!(session.can_execute_inline(&prepared));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn work_of_the_last_run_decides_whether_a_statement_runs_inline() -> TestResult {
    let (server, mut client) = server_with_table().await?;
    let body = "BEGIN FOR i IN 1..n LOOP NULL; END LOOP; RETURN n; END";
    client.run(&format!("CREATE FUNCTION spin(n bigint) RETURNS bigint LANGUAGE plpgsql AS '{body}'")).await?;
    let mut session = connect(&server).await?;
    for (sql, large) in [
        ("SELECT spin($1)", 10_000),
        ("SELECT length(repeat('x', $1::bigint::int))", 1_000_000),
        ("SELECT count(*) FROM generate_series(1, $1::bigint)", 100_000),
        ("SELECT length(to_tsvector('english', repeat('runs ', $1::bigint::int)))", 2_000),
        ("SELECT regexp_count(repeat('ab ', $1::bigint::int), '[a-z]+')", 20_000),
        ("SELECT power(7::numeric, $1::bigint::numeric) > 0", 100_000),
    ] {
        let prepared = prepare(&mut *session, sql).await?;
        for (size, is_short) in [(1, true), (large, false)] {
            // The first run of a routine also binds its statements.
            for _ in 0..2 {
                session.execute(&prepared, vec![Value::Int8(size)]).await?;
                session.sync(false).await?;
            }
            assert_eq!(session.can_execute_inline(&prepared), is_short, "{sql} with {size}");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn lookups_in_catalogs_and_short_arrays_run_inline() -> TestResult {
    let (server, _client) = server_with_table().await?;
    let mut session = connect(&server).await?;
    for (sql, is_short) in [
        ("SELECT attname FROM pg_attribute WHERE attrelid = 't'::regclass", true),
        ("SELECT count(*) FROM pg_attribute", false),
        ("SELECT count(*) FROM generate_series(1, 100) i WHERE ARRAY[i, 0] @> ARRAY[0]", true),
        ("SELECT count(*) FROM generate_series(1, 100) i WHERE jsonb_build_array(i, 0) @> '[0]'", true),
    ] {
        let prepared = prepare(&mut *session, sql).await?;
        session.execute(&prepared, Vec::new()).await?;
        session.sync(false).await?;
        assert_eq!(session.can_execute_inline(&prepared), is_short, "{sql}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn statements_run_inline_unless_they_advance_the_query_of_a_cursor() -> TestResult {
    const BY_KEY: &str = "SELECT id FROM t WHERE id = 1";
    let (server, _client) = server_with_table().await?;
    let mut session = connect(&server).await?;
    for (sql, is_short) in [
        ("BEGIN", true),
        ("DECLARE c CURSOR FOR SELECT generate_series(1, 50000)", false),
        ("FETCH 10 FROM c", false),
        ("FETCH 10 FROM c", true),
        ("MOVE BACKWARD 5 IN c", true),
        ("FETCH 5000 FROM c", false),
        (BY_KEY, false),
        (BY_KEY, true),
        ("FETCH NEXT FROM c", true),
        ("FETCH ALL FROM c", false),
        ("COMMIT", false),
    ] {
        let prepared = prepare(&mut *session, sql).await?;
        assert_eq!(session.can_execute_inline(&prepared), is_short, "{sql}");
        session.execute(&prepared, Vec::new()).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn rollback_to_a_savepoint_does_not_run_the_cursors_that_it_closes() -> TestResult {
    let (_server, mut client) = server_with_table().await?;
    client.run("BEGIN; SET atoll.executor = rows; SAVEPOINT s").await?;
    client.run("DECLARE c CURSOR FOR SELECT 1 / (5000 - g) FROM generate_series(1, 5000) g").await?;
    client.run("ROLLBACK TO s").await?;
    assert_eq!(client.error_sqlstate("FETCH c").await, "34000");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn unsupported_session_statements_are_rejected() -> TestResult {
    let (_server, mut client) = server_with_table().await?;
    client.run("PREPARE p (bigint) AS SELECT $1").await?;
    for sql in [
        "EXECUTE p((SELECT max(id) FROM t))",
        "SET work_mem FROM CURRENT",
        "SET SESSION CHARACTERISTICS AS TRANSACTION AS OF SYSTEM TIME '-1s'",
        "SHOW CREATE INDEX t",
    ] {
        assert_eq!(client.error_sqlstate(sql).await, "0A000", "{sql}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn released_savepoint_keeps_its_cursors_and_advisory_locks() -> TestResult {
    let (server, mut client) = server_with_table().await?;
    client.run("BEGIN; SAVEPOINT a; DECLARE c CURSOR FOR SELECT 7; SELECT pg_advisory_xact_lock(1)").await?;
    assert_eq!(client.run("RELEASE a; SAVEPOINT b; ROLLBACK TO b; FETCH c").await?, ["7"]);
    assert_eq!(server.session("atoll").await?.run("SELECT pg_try_advisory_lock(1)").await?, ["f"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn deferrable_mode_lasts_for_a_chain() -> TestResult {
    let (_server, mut client) = server_with_table().await?;
    assert_eq!(client.run("BEGIN DEFERRABLE; COMMIT AND CHAIN; SHOW transaction_deferrable").await?, ["on"]);
    assert_eq!(client.run("ROLLBACK; SHOW transaction_deferrable").await?, ["off"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn lastval_follows_setval() -> TestResult {
    let (_server, mut client) = server_with_table().await?;
    client.run("CREATE SEQUENCE s; SELECT nextval('s'); SELECT setval('s', 99)").await?;
    assert_eq!(client.run("SELECT lastval()").await?, ["99"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn move_skips_rows() -> TestResult {
    let (_server, mut client) = server_with_table().await?;
    client.run("BEGIN; DECLARE c CURSOR FOR SELECT generate_series(1, 10000)").await?;
    assert_eq!(client.run("MOVE 9000 IN c; FETCH c").await?, ["9001"]);
    assert_eq!(client.run("MOVE ALL IN c").await?, ["MOVE 999"]);
    assert_eq!(client.run("MOVE BACKWARD 2 IN c; FETCH c").await?, ["10000"]);
    // Without SCROLL, a cursor keeps only a few megabytes of rows.
    client.run("DECLARE wide CURSOR FOR SELECT repeat(n::text, 10000) FROM generate_series(1, 500) n").await?;
    assert_eq!(client.error_sqlstate("MOVE ALL IN wide; FETCH FIRST IN wide").await, "55000");
    Ok(())
}
