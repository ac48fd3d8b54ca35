//! Round trips of a corpus of statements, and errors with their positions.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use crate::syntax::tree::Statement;
use crate::syntax::{parse, parse_standard};
use atoll_model::Error;
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};

fn corpus() -> impl Iterator<Item = &'static str> {
    let lines = include_str!("postgres.sql").lines().chain(include_str!("atoll.sql").lines());
    lines.filter(|line| !line.is_empty() && !line.starts_with("--"))
}

fn statement(text: &str) -> Statement {
    let mut parsed = parse(text).unwrap_or_else(|error| panic!("{text}: {error}"));
    assert_eq!(parsed.len(), 1, "{text}");
    parsed.remove(0).statement
}

fn error(text: &str) -> Error {
    parse_standard(text).expect_err(text)
}

fn assert_round_trip(tree: &Statement) {
    let text = tree.to_string();
    assert_eq!(&statement(&text), tree, "{text}");
}

#[test]
fn corpus_survives_round_trips() {
    for line in corpus() {
        let trees: Vec<Statement> = line.split(" <=> ").map(statement).collect();
        assert!(!matches!(trees[0], Statement::Unsupported { .. } | Statement::Dml(_)), "{line}");
        for tree in &trees {
            assert_eq!(tree, &trees[0], "{line}");
        }
        assert_round_trip(&trees[0]);
    }
}

/// A round trip cannot detect a clause that the parser drops, but a comparison of texts can.
#[test]
fn canonical_text_is_unchanged() {
    for text in [
        "COMMIT AND CHAIN",
        "CREATE SUBSCRIPTION s CONNECTION 'host=h' PUBLICATION a, \"B\"",
        "ALTER SUBSCRIPTION s REFRESH PUBLICATION",
        "ALTER SUBSCRIPTION s DISABLE",
        "DROP SUBSCRIPTION IF EXISTS s",
        "SET LOCAL a.b TO 1, 'c'",
        "FETCH BACKWARD 2 FROM c",
        "DECLARE c BINARY NO SCROLL CURSOR WITH HOLD FOR SELECT 1",
        "COPY t (a) FROM STDIN (format 'csv', header) WHERE a",
        "CREATE TABLE t (a text DEFAULT 'x' NOT NULL REFERENCES u (b) ON DELETE SET NULL (a) DEFERRABLE) TABLESPACE s",
        "CREATE UNIQUE INDEX CONCURRENTLY i ON ONLY t (a) INCLUDE (b) NULLS NOT DISTINCT WHERE c",
        "ALTER TABLE IF EXISTS ONLY t DROP COLUMN IF EXISTS a CASCADE, ALTER COLUMN b DROP NOT NULL",
        "REVOKE GRANT OPTION FOR select (a) ON TABLE t FROM PUBLIC GRANTED BY b CASCADE",
        "MOVE FRAGMENT f OF t FROM a TO b WITH (wait = false)",
    ] {
        assert_eq!(statement(text).to_string(), text);
    }
}

#[test]
fn other_statements_are_named() {
    for (text, expected) in [
        ("CREATE OR REPLACE RULE r AS ON INSERT TO t DO (NOTIFY a; NOTIFY b)", "CREATE RULE"),
        ("create trusted procedural language l", "CREATE LANGUAGE"),
        ("CREATE USER MAPPING FOR a SERVER s", "CREATE USER MAPPING"),
        ("ALTER OPERATOR FAMILY f USING btree OWNER TO a", "ALTER OPERATOR FAMILY"),
        ("ALTER TABLE ALL IN TABLESPACE a SET TABLESPACE b", "ALTER TABLE ALL IN TABLESPACE"),
        ("ALTER SYSTEM SET a = 1", "ALTER SYSTEM"),
        ("DROP RULE a ON b", "DROP RULE"),
        ("COMMENT ON CONVERSION a IS 'b'", "COMMENT ON CONVERSION"),
        ("SECURITY LABEL ON TABLE t IS NULL", "SECURITY LABEL"),
        ("LOAD 'a'", "LOAD"),
    ] {
        let parsed = parse(&format!("{text}; CHECKPOINT")).unwrap();
        assert_eq!(parsed[0].statement, Statement::Unsupported { command: expected, text: text.to_owned() });
        assert_eq!(parsed[1].statement, Statement::Checkpoint);
    }
    assert!(matches!(statement("CREATE USER mapping"), Statement::CreateRole { .. }));
}

#[test]
fn bodies_keep_their_text() {
    for (text, expected) in [
        ("CREATE ENDPOINT GET '/é/{id}' AS\n SELECT  'a;''b',  :id ;", "SELECT  'a;''b',  :id"),
        ("CREATE ENDPOINT GET '/' AS $a$ SELECT $$b$$; SELECT $_$c$_$ $a$", " SELECT $$b$$; SELECT $_$c$_$ "),
    ] {
        let tree = statement(text);
        let Statement::CreateEndpoint(endpoint) = &tree else { panic!("{text}") };
        assert_eq!(endpoint.body, expected);
        assert_round_trip(&tree);
    }
}

/// `‸` marks the position of the error.
fn assert_error(marked: &str, sqlstate: &str, message: &str) {
    let error = error(&marked.replace('‸', ""));
    let position = marked.chars().position(|character| character == '‸').map(|index| index as u32 + 1);
    let actual = (error.kind().sqlstate(), error.message(), error.position_in_statement());
    assert_eq!(actual, (sqlstate, message, position), "{marked}");
}

#[test]
fn syntax_errors_name_the_first_invalid_token() {
    for marked in [
        "‸SELEC 1",
        "SET a‸",
        "SET a = ‸select",
        "FETCH ‸3000000000 c",
        "EXPLAIN ‸DROP TABLE t",
        "CREATE TABLE t‸",
        "CREATE TABLE t (a)‸",
        "CREATE TABLE t (a, b ‸int)",
        "CREATE TABLE t (‸user int)",
        "CREATE TABLE t (a int NOT ‸1)",
        "CREATE TABLE t (UNIQUE (a) NOT ‸NULL )",
        "CREATE TABLE t (a int) PARTITION BY LIST (a ‸DESC)",
        "CREATE TABLE IF NOT ‸t (a int)",
        "CREATE OR REPLACE ‸TABLE t (a int)",
        "CREATE SCHEMA s CREATE ‸SCHEMA t",
        "CREATE FUNCTION f() BEGIN ATOMIC ‸BEGIN; END",
        "ALTER TABLE t ENABLE ALWAYS TRIGGER ‸ALL",
        "ALTER SEQUENCE s‸",
        "ALTER SCHEMA s ‸SET SCHEMA t",
        "ALTER TYPE t DROP ‸VALUE 'a'",
        "ALTER ROLE a ‸ADMIN b",
        "GRANT ALL ‸TO c",
        "CALL p‸",
        "CREATE CAST (a‸",
        "CANCEL MOVE ‸FRAGMENT f",
        "MOVE FRAGMENT f FROM a‸",
        "ADD NODE ‸4",
        "CREATE ENDPOINT ‸FETCH '/' AS SELECT 1",
        "CREATE ENDPOINT GET '/' STATUS ‸500 AS SELECT 1",
        "CREATE CONSUMER c ON t AS‸",
    ] {
        let (_, rest) = marked.split_once('‸').unwrap();
        let message = match rest.split([' ', ')', ';']).next().unwrap() {
            "" => "syntax error at end of input".to_owned(),
            token => format!("syntax error at or near \"{token}\""),
        };
        assert_error(marked, "42601", &message);
    }
}

#[test]
fn grammar_errors_match_postgresql() {
    for (marked, sqlstate, message) in [
        ("SET CATALOG ‸'a'", "0A000", "current database cannot be changed"),
        ("COPY t TO STDOUT ‸WHERE a", "42601", "WHERE clause not allowed with COPY TO"),
        ("CREATE TABLE t (a text COLLATE a ‸COLLATE b)", "42601", "multiple COLLATE clauses not allowed"),
        ("CREATE TABLE t (a int NULL ‸DEFERRABLE)", "42601", "misplaced DEFERRABLE clause"),
        ("CREATE TABLE t (a int REFERENCES u ‸MATCH PARTIAL)", "0A000", "MATCH PARTIAL not yet implemented"),
        ("CREATE TABLE t (CHECK (a) DEFERRABLE)", "0A000", "CHECK constraints cannot be marked DEFERRABLE"),
        ("CREATE TABLE t (UNIQUE (a) NOT DEFERRABLE ‸DEFERRABLE)", "42601", "conflicting constraint properties"),
        ("ALTER TABLE t ALTER a SET ‸RESTART", "42601", "sequence option \"restart\" not supported here"),
        ("CREATE SEQUENCE s START 1.5", "22P02", "invalid input syntax for type bigint: \"1.5\""),
        (
            "CREATE TRIGGER a AFTER UPDATE OR UPDATE ‸ON t",
            "42601",
            "duplicate trigger events specified at or near \"ON\"",
        ),
        ("CREATE ROLE ‸public", "42939", "role name \"public\" is reserved"),
        ("CREATE ROLE a ‸foo", "42601", "unrecognized role option \"foo\""),
    ] {
        assert_error(marked, sqlstate, message);
    }
}

#[test]
fn passwords_are_not_repeated() {
    for text in [
        "CREATE SITE s OPTIONS (url 'a' 's3cret')",
        "CREATE SITE s OPTIONS ('s3cret')",
        "CREATE SITE s OPTIONS (url 's3cret",
        "CREATE SITE s OPTIONS (url \"s3cret",
        "ALTER SITE s 's3cret' OPTIONS (DROP url)",
        "CREATE ROLE a PASSWORD 'x' 's3cret'",
        "ALTER ROLE a PASSWORD $a$s3cret",
        "CREATE SUBSCRIPTION s CONNECTION 'a' 's3cret'",
        "CREATE SITE s ENGINE postgres URL 'postgres://a:s3cret@h'",
        "CREATE SUBSCRIPTION s CONECTION 'postgres://a:s3cret@h'",
        "'postgres://a:s3cret@h'",
        "CREATE ROLE a PASSWORD s3cret word",
        "CREATE ROLE a PASSWORD 1s3cret",
        "CREATE ROLE a PASSWORD 'my's3cret'",
        "SELECT 1 /* host=h password=s3cret",
    ] {
        assert!(!format!("{:?}", error(text)).contains("s3cret"), "{text}");
    }
    for text in ["ALTER SITE s OPTIONS (SET url 's3cret')", "CREATE ROLE a PASSWORD 's3cret'"] {
        assert!(!format!("{:?}", statement(text)).contains("s3cret"), "{text}");
    }
}

proptest! {
    #![proptest_config(Config {
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        cases: 2000,
        ..Config::default()
    })]

    #[test]
    fn statements_without_a_word_fail_or_survive_round_trips(line in 0..corpus().count(), word in 0_usize..40) {
        let text = corpus().nth(line).unwrap().split(" <=> ").next().unwrap();
        let mut words: Vec<&str> = text.split(' ').collect();
        let index = word % words.len();
        words.remove(index);
        for parsed in parse(&words.join(" ")).unwrap_or_default() {
            assert_round_trip(&parsed.statement);
        }
    }
}
