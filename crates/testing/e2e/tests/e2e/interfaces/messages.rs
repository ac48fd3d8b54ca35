//! Records the messages with which PostgreSQL and Atoll answer the scripts in `tests/messages`, and compares them field
//! by field.
//!
//! A script has one statement on each line. A statement that ends with a comment such as `-- 23=7 25` uses the extended
//! protocol. The comment has the type OID of each parameter, and its value unless that is NULL.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::repository;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{connect, rows, run};
use atoll_e2e::wire::Client;
use bytes::BytesMut;
use fallible_iterator::FallibleIterator;
use postgres_protocol::IsNull;
use postgres_protocol::message::backend::{ErrorFields, Message};
use postgres_protocol::message::frontend;
use std::io;

const SCRIPTS: [&str; 3] = ["results", "calls", "errors"];

/// The fields of an error that are compared. The source file and line are PostgreSQL's own.
const ERROR_FIELDS: &[u8] = b"SVCMDHPWstcdnR";
const NOTICE_FIELDS: &[u8] = b"SVCMDH";

/// The values of the field `R` that programs test for. Atoll sends no others.
const ROUTINES: [&str; 8] = [
    "ExecConstraints",
    "FetchPreparedStatement",
    "RevalidateCachedQuery",
    "_bt_check_unique",
    "check_exclusion_or_unique_constraint",
    "exec_stmt_raise",
    "ri_ReportViolation",
    "transformAssignedExpr",
];

fn encode(line: &str) -> io::Result<BytesMut> {
    let mut request = BytesMut::new();
    let Some((sql, comment)) = line.split_once(" -- ") else {
        frontend::query(line, &mut request)?;
        return Ok(request);
    };
    let mut types = Vec::new();
    let mut values = Vec::new();
    for parameter in comment.split(' ') {
        let (oid, value) = parameter.split_once('=').map_or((parameter, None), |(oid, value)| (oid, Some(value)));
        types.push(oid.parse::<u32>().map_err(io::Error::other)?);
        values.push(value);
    }
    frontend::parse("", sql, types, &mut request)?;
    frontend::describe(b'S', "", &mut request)?;
    frontend::bind(
        "",
        "",
        [],
        values,
        |value: Option<&str>, out: &mut BytesMut| {
            out.extend_from_slice(value.unwrap_or_default().as_bytes());
            Ok(if value.is_some() { IsNull::No } else { IsNull::Yes })
        },
        [],
        &mut request,
    )
    .map_err(|_| io::Error::other("a parameter is too large for the protocol"))?;
    frontend::describe(b'P', "", &mut request)?;
    frontend::execute("", 0, &mut request)?;
    frontend::sync(&mut request);
    Ok(request)
}

/// Returns the name of a type. The servers give different OIDs to the objects of a script.
fn type_name(client: &mut Client, oid: u32) -> String {
    rows(client, &format!("SELECT typname FROM pg_type WHERE oid = {oid}")).concat()
}

/// Returns the name of the column that a result column comes from.
fn origin(client: &mut Client, table: u32, number: i16) -> String {
    if (table, number) == (0, 0) {
        return "an expression".to_owned();
    }
    let sql =
        format!("SELECT attrelid::regclass, attname FROM pg_attribute WHERE attrelid = {table} AND attnum = {number}");
    rows(client, &sql).concat()
}

fn report_lines(kind: &str, mut fields: ErrorFields<'_>, compared: &[u8]) -> io::Result<Vec<String>> {
    let mut lines = Vec::new();
    while let Some(field) = fields.next()? {
        let tag = field.type_();
        let value = String::from_utf8_lossy(field.value_bytes()).into_owned();
        if compared.contains(&tag) && (tag != b'R' || ROUTINES.contains(&value.as_str())) {
            lines.push(format!("{kind} {}: {value}", char::from(tag)));
        }
    }
    // The order of the fields has no meaning.
    lines.sort();
    Ok(lines)
}

/// Runs a line of a script, and returns the response as lines of text.
fn record(client: &mut Client, line: &str) -> io::Result<Vec<String>> {
    let messages = client.exchange(&encode(line)?)?;
    let mut lines = Vec::new();
    let has_failed = messages.iter().any(|message| matches!(message, Message::ErrorResponse(_)));
    for message in messages {
        match message {
            // PostgreSQL describes the result of a simple query before it runs it, and Atoll afterwards.
            Message::RowDescription(_) if has_failed => {}
            Message::RowDescription(body) => {
                let mut fields = body.fields();
                while let Some(field) = fields.next()? {
                    let name = field.name();
                    let ty = type_name(client, field.type_oid());
                    let size = field.type_size();
                    let modifier = field.type_modifier();
                    let format = field.format();
                    let origin = origin(client, field.table_oid(), field.column_id());
                    lines
                        .push(format!("column {name}: {ty}({modifier}), {size} bytes, format {format}, from {origin}"));
                }
            }
            Message::ParameterDescription(body) => {
                let mut types = body.parameters();
                while let Some(oid) = types.next()? {
                    lines.push(format!("parameter: {}", type_name(client, oid)));
                }
            }
            Message::DataRow(body) => lines.push(format!("row: {}", body.buffer().escape_ascii())),
            Message::ErrorResponse(body) => lines.extend(report_lines("error", body.fields(), ERROR_FIELDS)?),
            Message::NoticeResponse(body) => lines.extend(report_lines("notice", body.fields(), NOTICE_FIELDS)?),
            Message::CommandComplete(body) => lines.push(format!("complete: {}", body.tag()?)),
            Message::ParseComplete => lines.push("parsed".to_owned()),
            Message::BindComplete => lines.push("bound".to_owned()),
            Message::NoData => lines.push("no data".to_owned()),
            _ => lines.push("another message".to_owned()),
        }
    }
    Ok(lines)
}

fn new_database(server: &dyn Server, name: &str) -> Client {
    run(&mut connect(server), &format!("CREATE DATABASE {name}"));
    Client::connect(server.address(), server.user(), name).expect("the new database should accept a client")
}

fn compare_with_postgres(atoll: &dyn Server) -> io::Result<()> {
    let postgres = PostgreSql::start();
    let mut differences = Vec::new();
    let is_hint = |line: &String| line.starts_with("error H");
    for name in SCRIPTS {
        let script = std::fs::read_to_string(repository().join(format!("tests/messages/{name}.sql")))?;
        let mut reference = new_database(&postgres, name);
        let mut client = new_database(atoll, name);
        for line in script.lines().filter(|line| !line.is_empty() && !line.starts_with("--")) {
            let expected = record(&mut reference, line)?;
            let mut actual = record(&mut client, line)?;
            // Atoll gives hints where PostgreSQL has none.
            if !expected.iter().any(is_hint) {
                actual.retain(|line| !is_hint(line));
            }
            if actual != expected {
                differences.push(format!("{line}\nPostgreSQL: {expected:#?}\nAtoll: {actual:#?}"));
            }
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n\n"));
    Ok(())
}

#[test]
fn server_sends_the_fields_of_postgres() -> io::Result<()> {
    compare_with_postgres(&Atoll::start())
}

#[test]
fn cluster_sends_the_fields_of_postgres() -> io::Result<()> {
    compare_with_postgres(Cluster::start(3).node(2))
}

#[test]
fn client_min_messages_filters_notices_when_they_are_raised() -> Result<(), atoll_e2e::wire::Error> {
    let server = Atoll::start();
    let mut client = connect(&server);
    run(&mut client, "CREATE TABLE t (id int)");
    for level in ["notice", "error"] {
        let body = "BEGIN DROP TABLE IF EXISTS missing; END";
        run(
            &mut client,
            &format!("CREATE PROCEDURE at_{level}() LANGUAGE plpgsql SET client_min_messages = {level} AS '{body}'"),
        );
    }
    let long_name = format!("SELECT 1 AS {}", "a".repeat(64));
    for (level, notices, warnings) in [("notice", 1, 1), ("warning", 0, 1), ("error", 0, 0)] {
        run(&mut client, &format!("SET client_min_messages = {level}"));
        for (sql, expected) in [
            ("DROP TABLE IF EXISTS missing", notices),
            (long_name.as_str(), notices),
            ("COMMIT", warnings),
            ("DO $$ BEGIN RAISE INFO 'always'; END $$", 1),
            ("CALL at_notice()", 1),
            ("CALL at_error()", 0),
        ] {
            run(&mut client, sql);
            assert_eq!(client.notices().len(), expected, "{level}: {sql}");
        }
        client.copy_in("COPY t FROM STDIN (ON_ERROR ignore)", b"bad\n1\n")?;
        assert_eq!(client.notices().len(), notices, "{level}: COPY");
    }
    Ok(())
}
