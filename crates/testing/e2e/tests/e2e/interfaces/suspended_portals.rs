//! Tests results that a client fetches in parts, with other statements in between.

use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{connect, expect_sql_error, run};
use atoll_e2e::wire::Client;
use bytes::BytesMut;
use fallible_iterator::FallibleIterator;
use postgres_protocol::IsNull;
use postgres_protocol::message::backend::Message;
use postgres_protocol::message::frontend;
use std::thread;
use std::time::Duration;

type TestResult<T = ()> = Result<T, Box<dyn std::error::Error>>;

const PORTAL: &str = "p";

/// Binds a query to the portal.
fn bind(sql: &str) -> TestResult<BytesMut> {
    let mut request = BytesMut::new();
    frontend::parse("", sql, [], &mut request)?;
    frontend::bind(PORTAL, "", [], [(); 0], |(), _| Ok(IsNull::Yes), [], &mut request)
        .map_err(|_| "could not encode Bind")?;
    Ok(request)
}

/// Sends `request`, and then fetches rows from the portal. Returns the last byte of each.
fn fetch(client: &mut Client, mut request: BytesMut, max_rows: i32) -> TestResult<Vec<u8>> {
    frontend::execute(PORTAL, max_rows, &mut request)?;
    frontend::sync(&mut request);
    let mut bytes = Vec::new();
    for message in client.exchange(&request)? {
        assert!(!matches!(message, Message::ErrorResponse(_)), "the fetch has failed");
        if let Message::DataRow(row) = message {
            bytes.extend(row.buffer().last());
        }
    }
    Ok(bytes)
}

/// Fetches all remaining rows from the portal. Returns true if that ends with an error.
fn last_fetch_fails(client: &mut Client) -> TestResult<bool> {
    let mut request = BytesMut::new();
    frontend::execute(PORTAL, 0, &mut request)?;
    frontend::sync(&mut request);
    Ok(matches!(client.exchange(&request)?.last(), Some(Message::ErrorResponse(_))))
}

#[test]
fn suspended_portal_misses_later_changes() -> TestResult {
    const CHANGE: &str = "UPDATE t SET v = 1 WHERE id > 11900";
    let server = Atoll::start();
    let client = &mut connect(&server);
    let other = &mut connect(&server);
    run(client, "CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t SELECT generate_series(1, 12000), 0");
    for is_own_change in [true, false] {
        run(client, "BEGIN");
        // The volatile subquery reads its row only when the outer row is fetched.
        let query = bind("SELECT (SELECT v FROM t u WHERE u.id = t.id AND random() >= 0) FROM t")?;
        let mut values = fetch(client, query, 10)?;
        if is_own_change {
            run(client, CHANGE);
        } else {
            run(other, CHANGE);
            run(client, "SELECT count(*) FROM t");
        }
        values.extend(fetch(client, BytesMut::new(), 2000)?);
        values.extend(fetch(client, BytesMut::new(), 0)?);
        let changed = values.iter().filter(|value| **value != b'0').count();
        assert_eq!((values.len(), changed), (12_000, 0), "own change: {is_own_change}");
        run(client, "ROLLBACK");
    }
    Ok(())
}

#[test]
fn end_of_its_transaction_or_savepoint_stops_the_query() -> TestResult {
    let server = Atoll::start();
    for end in ["COMMIT", "ROLLBACK TO s"] {
        let client = &mut connect(&server);
        run(client, "BEGIN; SAVEPOINT s");
        assert_eq!(fetch(client, bind("SELECT generate_series(1, 1000000000000)")?, 3)?, b"123");
        run(client, end);
        run(client, "SELECT 1");
    }
    Ok(())
}

#[test]
fn error_in_unfetched_rows_fails_only_their_fetch() -> TestResult {
    let server = Atoll::start();
    let client = &mut connect(&server);
    run(client, "BEGIN; SAVEPOINT released");
    fetch(client, bind("SELECT 1 / (100000 - g) FROM generate_series(1, 100000) g")?, 1)?;
    run(client, "RELEASE released; SAVEPOINT s; ROLLBACK TO s; SELECT 1");
    assert_eq!(fetch(client, BytesMut::new(), 20_000)?.len(), 20_000);
    assert!(last_fetch_fails(client)?);
    Ok(())
}

#[test]
fn failed_transaction_refuses_a_fetch_but_keeps_the_portal() -> TestResult {
    let server = Atoll::start();
    let client = &mut connect(&server);
    let mut request = BytesMut::new();
    frontend::execute(PORTAL, 1, &mut request)?;
    frontend::sync(&mut request);
    // The first result is computed at once, and the second is streamed.
    for query in ["SELECT generate_series(1, 9)", "SELECT generate_series(1, 20000)"] {
        run(client, "BEGIN");
        assert_eq!(fetch(client, bind(query)?, 3)?, b"123");
        run(client, "SAVEPOINT s");
        assert_eq!(expect_sql_error(client, "SELECT 1 / 0").0, "22012");
        let responses = client.exchange(&request)?;
        let [Message::ErrorResponse(error)] = responses.as_slice() else { panic!("the fetch should fail: {query}") };
        let sqlstate = error.fields().find(|field| Ok(field.type_() == b'C'))?.ok_or("the error has no SQLSTATE")?;
        assert_eq!(sqlstate.value_bytes(), b"25P02");
        run(client, "ROLLBACK TO s");
        assert_eq!(fetch(client, BytesMut::new(), 3)?, b"456");
        run(client, "ROLLBACK");
    }
    Ok(())
}

#[test]
fn each_fetch_has_its_own_timeout() -> TestResult {
    const QUERY: &str = "
        SELECT g FROM generate_series(1, 12000) g WHERE CASE WHEN g < 12000 THEN true ELSE pg_sleep(20) IS NULL END";
    let server = Atoll::start();
    let client = &mut connect(&server);
    run(client, "BEGIN; SET atoll.executor = rows; SET statement_timeout = '1s'");
    assert_eq!(fetch(client, bind(QUERY)?, 3)?, b"123");
    thread::sleep(Duration::from_millis(1100));
    // These are more rows than the server has read ahead.
    assert_eq!(fetch(client, BytesMut::new(), 6000)?.len(), 6000);
    assert!(last_fetch_fails(client)?);
    Ok(())
}
