//! Compares the output plugin `wal2json` with the original, and reads it through a replication connection.

use atoll_e2e::require;
use atoll_e2e::server::{Atoll, PostgreSql, Server as _};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use atoll_e2e::wire::{Client, Error, StreamMessage};
use regex::Regex;
use std::collections::BTreeSet;

const CREATE_SLOT: &str = "SELECT pg_create_logical_replication_slot('s', 'wal2json')";

/// The options of each read, which is done in both formats.
const READS: [&str; 18] = [
    "",
    "pretty-print=1",
    "write-in-chunks=1",
    "pretty-print=1;write-in-chunks=1;include-pk=1;include-xids=1;include-type-oids=1",
    "include-xids=1;include-timestamp=1;include-lsn=1;include-origin=1;filter-origins=1,2",
    "include-transaction=0;include-schemas=0",
    "include-pk=1;include-type-oids=1;include-column-positions=1;include-not-null=1;include-default=1",
    "include-types=0;include-pk=1;include-not-null=1;include-type-oids=1;include-domain-data-type=1",
    "include-typmod=0;include-pk=1",
    "include-domain-data-type=1;include-type-oids=1;include-pk=1",
    "include-domain-data-type=1;include-typmod=0",
    "actions=insert, truncate",
    "actions=update,delete",
    r"add-tables= *.low , Other.a\,\ b\.*",
    r"add-tables=public.*;filter-tables=public.types;filter-tables=*.\*,*.high",
    "add-tables=",
    "add-msg-prefixes=in,out;filter-msg-prefixes=in",
    "filter-msg-prefixes=out, zero",
];

const REJECTED: [&str; 11] = [
    "unknown=1",
    "include-xids=perhaps",
    "format-version=0",
    "format-version=3",
    "format-version=two",
    "include-unchanged-toast=1",
    "actions=insert,merge",
    "actions=insert update",
    "add-tables=types",
    "filter-tables=public.types,",
    "add-msg-prefixes=,in",
];

/// Returns a query for the transaction IDs and messages of the slot. The options have the form `name=value;…`.
fn peek(options: &str) -> String {
    let pairs = options.split(';').filter_map(|option| option.split_once('='));
    let arguments: Vec<String> = pairs.map(|(name, value)| format!(", '{name}', '{value}'")).collect();
    format!("SELECT xid, data FROM pg_logical_slot_peek_changes('s', NULL, NULL{})", arguments.concat())
}

/// Returns the messages without the values that differ between servers. Transactions without a change are left out,
/// because PostgreSQL also has one for each DDL statement.
fn transcript(client: &mut Client, options: &str) -> Vec<String> {
    let varying = Regex::new(r#"("xid": ?)[0-9]+|("(?:timestamp|lsn|nextlsn)": ?)"[^"]+""#).expect("a valid pattern");
    let change = Regex::new(r#""kind":|"action":"[IUDTM]""#).expect("a valid pattern");
    let oid_lists = Regex::new(r#"typeoids?": ?(?:\[[0-9, ]*|[0-9]+)"#).expect("a valid pattern");
    let assigned_oid = Regex::new("[0-9]{5,}").expect("a valid pattern");
    let lines = rows(client, &peek(options));
    let messages: Vec<(&str, &str)> = lines.iter().filter_map(|line| line.split_once(',')).collect();
    let changed: BTreeSet<&str> =
        messages.iter().filter(|(_, data)| change.is_match(data)).map(|(xid, _)| *xid).collect();
    let mut kept = Vec::new();
    for (_, data) in messages.iter().filter(|(xid, _)| changed.contains(xid)) {
        let data = varying.replace_all(data, "${1}${2}_");
        let hide_oids = |found: &regex::Captures<'_>| assigned_oid.replace_all(&found[0], "_").into_owned();
        kept.push(oid_lists.replace_all(&data, hide_oids).into_owned());
    }
    kept
}

#[test]
fn output_equals_that_of_the_original() {
    let postgres = PostgreSql::start_with(&["wal_level=logical", "autovacuum=off"]);
    let theirs = &mut connect(&postgres);
    run(theirs, include_str!("wal2json_schema.sql"));
    require!(theirs.query(CREATE_SLOT).ok(), "PostgreSQL with wal2json");
    let atoll = Atoll::start();
    let ours = &mut connect(&atoll);
    run(ours, include_str!("wal2json_schema.sql"));
    run(ours, CREATE_SLOT);
    for sql in include_str!("wal2json_changes.sql").lines().skip(1) {
        run(theirs, sql);
        run(ours, sql);
    }
    for version in [1, 2] {
        for read in READS {
            let options = format!("format-version={version};{read}");
            let expected = transcript(theirs, &options);
            let actual = transcript(ours, &options);
            assert!(!expected.is_empty(), "{options}");
            for (actual, expected) in actual.iter().zip(&expected) {
                assert_eq!(actual, expected, "{options}");
            }
            assert_eq!(actual.len(), expected.len(), "{options}");
        }
    }
    for options in REJECTED {
        assert_eq!(expect_sql_error(ours, &peek(options)).0, expect_sql_error(theirs, &peek(options)).0, "{options}");
    }
}

/// Debian's version of the original lacks the first two, and does not escape the others.
#[test]
fn prints_numbers_as_strings_and_keys_of_full_identities_and_escapes_all_names() {
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    run(client, r#"CREATE SCHEMA "S"; CREATE DOMAIN "S".d AS text"#);
    run(client, r#"CREATE TABLE t (n numeric PRIMARY KEY, f real, d "S".d DEFAULT '"')"#);
    run(client, "ALTER TABLE t REPLICA IDENTITY FULL");
    run(client, CREATE_SLOT);
    run(client, "INSERT INTO t VALUES (1.50, 'NaN')");
    let expected = concat!(
        r#"{"change":[{"kind":"insert","schema":"public","table":"t","columnnames":["n","f","d"],"#,
        r#""columntypes":["numeric","real","\"S\".d"],"columndefaults":[null,null,"'\"'::text"],"#,
        r#""columnvalues":["1.50","NaN","\""],"pk":{"pknames":["n"],"pktypes":["numeric"]}}]}"#,
    );
    assert_eq!(transcript(client, "numeric-data-types-as-string=1;include-default=1;include-pk=1"), [expected]);
}

#[test]
fn replication_connection_gets_whole_transactions_and_warnings() -> Result<(), Error> {
    const WARNING: &str = "skipped the deletes of table \"public.t\" because it does not have a replica identity";
    let atoll = Atoll::start();
    let client = &mut Client::connect_for_replication(atoll.address(), atoll.user(), atoll.database())?;
    run(client, "CREATE TABLE t (id int)");
    run(client, "CREATE_REPLICATION_SLOT s LOGICAL wal2json NOEXPORT_SNAPSHOT");
    run(client, "INSERT INTO t VALUES (1), (2)");
    run(client, "DELETE FROM t");
    run(client, &peek(""));
    assert_eq!(client.notices(), [WARNING]);

    let mut stream = client.start_replication(r#"START_REPLICATION SLOT s LOGICAL 0/0 ("include-lsn")"#)?;
    let mut sizes = Vec::new();
    while sizes.len() < 2 {
        let StreamMessage::Data { lsn, text } = stream.receive()? else { continue };
        let transaction: serde_json::Value = serde_json::from_str(&text).expect("a message should be JSON");
        assert_eq!(transaction["nextlsn"], format!("{:X}/{:X}", lsn >> 32, lsn as u32));
        sizes.push(transaction["change"].as_array().map(Vec::len));
        stream.confirm(lsn)?;
    }
    assert_eq!(sizes, [Some(2), Some(0)]);
    assert_eq!(stream.notices(), [WARNING]);
    stream.finish()?;
    assert_eq!(rows(client, &peek("")), [""; 0]);
    Ok(())
}
