//! Tests that PREPARE and the extended protocol share the names of prepared statements.

use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use bytes::BytesMut;
use fallible_iterator::FallibleIterator;
use postgres_protocol::IsNull;
use postgres_protocol::message::backend::Message;
use postgres_protocol::message::frontend;
use std::io;

/// Sends messages and Sync. Returns the values, the types of parameters and the SQLSTATEs in the response.
fn exchange(client: &mut Client, mut request: BytesMut) -> io::Result<Vec<String>> {
    frontend::sync(&mut request);
    let mut found = Vec::new();
    for message in client.exchange(&request)? {
        match message {
            Message::DataRow(row) => {
                for range in row.ranges().collect::<Vec<_>>()?.into_iter().flatten() {
                    found.push(String::from_utf8_lossy(&row.buffer()[range]).into_owned());
                }
            }
            Message::ParameterDescription(body) => {
                found.extend(body.parameters().map(|oid| Ok(oid.to_string())).collect::<Vec<_>>()?);
            }
            Message::ErrorResponse(body) => {
                let code = body.fields().find(|field| Ok(field.type_() == b'C'))?;
                found.extend(code.map(|field| String::from_utf8_lossy(field.value_bytes()).into_owned()));
            }
            _ => {}
        }
    }
    Ok(found)
}

fn parse(client: &mut Client, name: &str, sql: &str) -> io::Result<Vec<String>> {
    let mut request = BytesMut::new();
    frontend::parse(name, sql, [], &mut request)?;
    exchange(client, request)
}

fn execute(client: &mut Client, name: &str, values: &[&str]) -> io::Result<Vec<String>> {
    let mut request = BytesMut::new();
    frontend::describe(b'S', name, &mut request)?;
    let write = |value: &&str, out: &mut BytesMut| {
        out.extend_from_slice(value.as_bytes());
        Ok(IsNull::No)
    };
    frontend::bind("", name, [], values, write, [], &mut request).map_err(|_| io::Error::other("invalid Bind"))?;
    frontend::execute("", 0, &mut request)?;
    exchange(client, request)
}

fn check_shared_names(server: &dyn Server) -> io::Result<()> {
    let client = &mut connect(server);
    run(client, "CREATE TABLE t (id int PRIMARY KEY, n int); INSERT INTO t VALUES (1, 10), (2, 20)");
    run(client, "PREPARE s (int) AS SELECT n FROM t WHERE id = $1");
    assert_eq!(execute(client, "s", &["2"])?, ["23", "20"]);
    assert_eq!(parse(client, "s", "SELECT 1")?, ["42P05"]);
    let mut close = BytesMut::new();
    frontend::close(b'S', "s", &mut close)?;
    exchange(client, close)?;
    assert_eq!(expect_sql_error(client, "EXECUTE s (1)").0, "26000");

    for (name, sql) in [
        ("p", "SELECT n FROM t WHERE id = $1"),
        ("constant", "SELECT n FROM t WHERE id = 2"),
        ("setting", "SET application_name = prepared"),
        ("empty", ""),
    ] {
        assert!(parse(client, name, sql)?.is_empty(), "{sql}");
        assert_eq!(expect_sql_error(client, &format!("PREPARE {name} AS SELECT 1")).0, "42P05");
    }
    assert_eq!(rows(client, "EXECUTE p (1)"), ["10"]);
    assert_eq!(rows(client, "EXECUTE constant"), ["20"]);
    run(client, "EXPLAIN ANALYZE CREATE TABLE copied AS EXECUTE constant");
    assert_eq!(rows(client, "TABLE copied"), ["20"]);
    run(client, "DO $$ DECLARE n int; BEGIN EXECUTE 'EXECUTE p (2)' INTO n; ASSERT n = 20; END $$");
    run(client, "EXECUTE setting");
    assert_eq!(rows(client, "SHOW application_name"), ["prepared"]);
    assert_eq!(rows(client, "EXPLAIN EXECUTE setting"), ["Utility statements have no plan structure"]);
    for name in ["p", "empty"] {
        run(client, &format!("DEALLOCATE /* a comment */ {name}"));
        assert_eq!(execute(client, name, &[])?, ["26000"]);
    }
    Ok(())
}

#[test]
fn prepare_and_parse_share_names() -> io::Result<()> {
    check_shared_names(&Atoll::start())
}

#[test]
fn prepare_and_parse_share_names_in_postgres() -> io::Result<()> {
    check_shared_names(&PostgreSql::start())
}

fn check_constants_follow_their_columns(server: &dyn Server) -> io::Result<()> {
    let client = &mut connect(server);
    run(client, "SET TimeZone = 'UTC'; CREATE TABLE t (id int PRIMARY KEY, code int, day date, at timestamp)");
    for (name, sql) in [
        ("put", "INSERT INTO t VALUES (1, '007', '2020-01-01 10:00', '2020-01-01 10:00+05')"),
        ("by_string", "SELECT id FROM t WHERE code = '007'"),
        ("by_number", "SELECT id FROM t WHERE code = 7"),
        ("by_key", "SELECT id FROM t WHERE id = '01'"),
    ] {
        assert_eq!(parse(client, name, sql)?, [""; 0]);
    }
    run(client, "ALTER TABLE t ALTER code TYPE text, ALTER day TYPE timestamp, ALTER at TYPE timestamptz");
    assert_eq!(execute(client, "put", &[])?, [""; 0]);
    assert_eq!(rows(client, "SELECT code, day, at FROM t"), ["007,2020-01-01 10:00:00,2020-01-01 05:00:00+00"]);

    run(client, "INSERT INTO t VALUES (2, '7')");
    // The second run can use what the first has bound.
    for _ in 0..2 {
        assert_eq!(execute(client, "by_string", &[])?, ["1"]);
        assert_eq!(execute(client, "by_number", &[])?, ["42883"]);
        assert_eq!(execute(client, "by_key", &[])?, ["1"]);
    }
    assert_eq!(rows(client, "EXECUTE by_string"), ["1"]);
    run(client, "CREATE TABLE found AS EXECUTE by_string");
    assert_eq!(rows(client, "TABLE found"), ["1"]);
    Ok(())
}

#[test]
fn constants_of_a_prepared_statement_follow_the_types_of_their_columns() -> io::Result<()> {
    check_constants_follow_their_columns(&PostgreSql::start())?;
    check_constants_follow_their_columns(&Atoll::start())
}
