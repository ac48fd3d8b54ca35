//! Compares the messages of the output plugins with those of PostgreSQL, field by field.

use atoll_e2e::server::{Atoll, PostgreSql};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use bytes::Buf;
use std::collections::HashMap;

/// The options of each read of `pgoutput`, after the protocol's version.
const READS: [&str; 7] = [
    "'1', 'publication_names', 'listed'",
    "'3', 'publication_names', 'listed', 'binary', 'on', 'messages', 'on', 'streaming', 'on'",
    "'1', 'publication_names', 'rooted'",
    "'1', 'publication_names', 'few'",
    "'1', 'publication_names', 'few, odd'",
    "'1', 'publication_names', 'inserts'",
    "'2', 'publication_names', 'inserts,\"rooted\"'",
];

/// Describes the messages of `pgoutput` without the values that differ between servers. A change gets the definition
/// that its OID has at that time, because a server may repeat definitions.
#[derive(Default)]
struct Transcript {
    lines: Vec<String>,
    /// The relations and types, by OID.
    definitions: HashMap<u32, String>,
    commit_lsn: u64,
    end_lsn: u64,
}

impl Transcript {
    fn read(client: &mut Client, options: &str) -> Vec<String> {
        let sql = format!(
            "SELECT encode(data, 'hex') \
             FROM pg_logical_slot_peek_binary_changes('output', NULL, NULL, 'proto_version', {options})"
        );
        let mut transcript = Transcript::default();
        for hex in rows(client, &sql) {
            let byte = |start: usize| u8::from_str_radix(&hex[start..start + 2], 16).expect("hexadecimal digits");
            transcript.add(&(0..hex.len()).step_by(2).map(byte).collect::<Vec<u8>>());
        }
        transcript.lines
    }

    fn add(&mut self, mut body: &[u8]) {
        let tag = char::from(body.get_u8());
        let start = match tag {
            'B' => {
                self.commit_lsn = body.get_u64();
                assert!(self.commit_lsn >= self.end_lsn, "commits are in order");
                body.advance(12);
                String::new()
            }
            'C' => {
                let flags = body.get_u8();
                assert_eq!(body.get_u64(), self.commit_lsn);
                self.end_lsn = body.get_u64();
                assert!(self.end_lsn > self.commit_lsn);
                body.advance(8);
                flags.to_string()
            }
            'R' | 'Y' => {
                let oid = body.get_u32();
                let definition = if tag == 'R' { self.relation(body) } else { body.escape_ascii().to_string() };
                self.definitions.insert(oid, definition);
                return;
            }
            'T' => {
                let count = body.get_u32();
                let flags = body.get_u8();
                let tables: Vec<&str> = (0..count).map(|_| self.definitions[&body.get_u32()].as_str()).collect();
                format!("{flags} {tables:?}")
            }
            'M' => {
                let flags = body.get_u8();
                body.advance(8);
                flags.to_string()
            }
            _ => self.definitions[&body.get_u32()].clone(),
        };
        self.lines.push(format!("{tag} {start} {}", body.escape_ascii()));
    }

    fn relation(&self, mut body: &[u8]) -> String {
        let mut parts = vec![name(&mut body), name(&mut body), char::from(body.get_u8()).to_string()];
        for _ in 0..body.get_u16() {
            let flags = body.get_u8();
            let column = name(&mut body);
            let oid = body.get_u32();
            let ty = if oid < 10_000 { oid.to_string() } else { self.definitions[&oid].clone() };
            parts.push(format!("{flags}:{column}:{ty}:{}", body.get_i32()));
        }
        assert!(body.is_empty());
        parts.join(" ")
    }
}

fn name(body: &mut &[u8]) -> String {
    let length = body.iter().position(|byte| *byte == 0).expect("a terminated name");
    let name = body[..length].escape_ascii().to_string();
    body.advance(length + 1);
    name
}

#[track_caller]
fn assert_same(actual: &[String], expected: &[String], read: &str) {
    assert!(!expected.is_empty(), "{read}");
    for (actual, expected) in actual.iter().zip(expected) {
        assert_eq!(actual, expected, "{read}");
    }
    assert_eq!(actual.len(), expected.len(), "{read}");
}

#[test]
fn messages_equal_those_of_postgresql() {
    let postgres = PostgreSql::start_with(&["wal_level=logical", "autovacuum=off"]);
    let atoll = Atoll::start();
    let mut theirs = connect(&postgres);
    let mut ours = connect(&atoll);
    for client in [&mut theirs, &mut ours] {
        run(client, include_str!("schema.sql"));
        run(client, "SELECT pg_create_logical_replication_slot('output', 'pgoutput')");
        run(client, "SELECT pg_create_logical_replication_slot('text', 'test_decoding')");
        include_str!("changes.sql").lines().skip(1).for_each(|sql| run(client, sql));
    }
    for options in READS {
        assert_same(&Transcript::read(&mut ours, options), &Transcript::read(&mut theirs, options), options);
    }
    // A limit ends the result at the next commit.
    for limit in ["4", "NULL"] {
        let sql = format!(
            "SELECT data FROM pg_logical_slot_get_changes('text', NULL, {limit}, 'include-xids', '0', \
             'skip-empty-xacts', '1')"
        );
        assert_same(&rows(&mut ours, &sql), &rows(&mut theirs, &sql), &sql);
    }
    assert_eq!(rows(&mut ours, "SELECT count(*) FROM pg_logical_slot_get_changes('text', NULL, NULL)"), ["0"]);

    let read = "pg_logical_slot_peek_binary_changes('output', NULL, NULL, 'proto_version'";
    for call in [
        "pg_create_logical_replication_slot('output', 'pgoutput')",
        "pg_create_logical_replication_slot('Upper', 'pgoutput')",
        "pg_drop_replication_slot('missing')",
        "pg_replication_slot_advance('output', '0/1')",
        "pg_logical_slot_peek_changes('output', NULL, NULL, 'proto_version', '1', 'publication_names', 'few')",
        "pg_logical_slot_peek_changes('text', NULL, NULL, 'odd')",
        "pg_logical_slot_peek_changes('text', NULL, NULL, 'unknown', '1')",
        &format!("{read}, '9', 'publication_names', 'few')"),
        &format!("{read}, '1', 'publication_names', 'few', 'streaming', 'on')"),
        &format!("{read}, '1', 'publication_names', 'few, rooted')"),
    ] {
        let sql = format!("SELECT * FROM {call}");
        assert_eq!(expect_sql_error(&mut ours, &sql).0, expect_sql_error(&mut theirs, &sql).0, "{sql}");
    }
}
