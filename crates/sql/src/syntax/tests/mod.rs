//! Tests of the lexer, and of the grammar for expressions, queries and DML.
//!
//! PostgreSQL 15's parser accepts each line of `accepted.sql` and reports the errors in `rejected.tsv`.

mod compatibility;
mod limits;
mod mutation;

use super::tree::{ExprKind, Literal, Statement};
use super::{parse, parse_expression, parse_query, parse_type, quote_identifier, quote_literal};
use atoll_model::ErrorKind;

const ACCEPTED: &str = include_str!("accepted.sql");
const REJECTED: &str = include_str!("rejected.tsv");

/// Checks that each query and DML statement in `text` survives deparsing. Returns false if `text` is not valid.
fn round_trips(text: &str) -> bool {
    let Ok(statements) = parse(text) else { return false };
    for parsed in statements {
        let Statement::Dml(dml) = &parsed.statement else { continue };
        let deparsed = dml.to_string();
        let again = parse(&deparsed).unwrap_or_else(|error| panic!("{text}\n{deparsed}\n{error}"));
        assert!(again.len() == 1 && again[0].statement == parsed.statement, "{text}\n{deparsed}");
    }
    true
}

#[test]
fn valid_statements_round_trip() {
    for text in ACCEPTED.lines() {
        assert!(round_trips(text), "{text}\n{:?}", parse(text));
    }
}

#[test]
fn errors_match_postgresql() {
    for row in REJECTED.lines().skip(1) {
        let text = row.split('\t').next().unwrap();
        let error = super::parse_standard(text).expect_err(text);
        let position = error.position_in_statement().unwrap_or(0);
        assert_eq!(format!("{text}\t{}\t{position}\t{}", error.kind().sqlstate(), error.message()), row);
    }
}

#[test]
fn xml_is_reported_as_unsupported() {
    for (text, feature) in [
        ("SELECT xmlelement(name a)", "XMLELEMENT"),
        ("SELECT a IS NOT DOCUMENT", "IS DOCUMENT"),
        ("SELECT FROM xmltable('a' PASSING b COLUMNS c int)", "XMLTABLE"),
    ] {
        let error = parse(text).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::NotSupported);
        assert_eq!(error.message(), format!("{feature} is not supported"));
    }
}

#[test]
fn operators_have_postgresql_precedence() {
    for (text, explicit) in [
        ("a OR b AND NOT c IS NULL", "a OR (b AND (NOT (c IS NULL)))"),
        ("a = b IS TRUE", "(a = b) IS TRUE"),
        ("a < b LIKE c || d", "a < (b LIKE (c || d))"),
        ("a || b + c * d ^ e", "a || (b + (c * (d ^ e)))"),
        ("a - b - c ^ d ^ e", "(a - b) - ((c ^ d) ^ e)"),
        ("-a ^ -2::int", "(-a) ^ (-(2::int))"),
        ("a * @ b + c || d", "(a * (@ (b + c))) || d"),
        ("a = NOT b = c AND d", "(a = (NOT (b = c))) AND d"),
        ("a IS NULL + 1", "(a IS NULL) + 1"),
        ("a + b = ANY (c) + d", "((a + b) = ANY (c)) + d"),
        ("a BETWEEN b AND c AND d", "(a BETWEEN b AND c) AND d"),
        ("a ^ b AT TIME ZONE c COLLATE d", "a ^ (b AT TIME ZONE (c COLLATE d))"),
        ("a * b OPERATOR(s.*) c + d", "(a * b) OPERATOR(s.*) (c + d)"),
    ] {
        assert_eq!(parse_expression(text).unwrap(), parse_expression(explicit).unwrap(), "{text}");
    }
}

#[test]
fn expressions_are_displayed_in_canonical_form() {
    for (text, expected) in [
        ("((a + b)) * (c * d) + (e / f)", "(a + b) * (c * d) + e / f"),
        ("(a and b) and (c and d) or (not e)", "a AND b AND (c AND d) OR NOT e"),
        ("CAST(-1 AS int) != - (- a)", "(-1)::integer <> -(-a)"),
        ("a not in (select 1)", "a NOT IN (SELECT 1)"),
        ("a is distinct from b or -c ^ 2 > 0", "(a IS DISTINCT FROM b) OR (-c) ^ 2 > 0"),
        ("extract(YEAR from a) || left(b, 1)", "EXTRACT(year FROM a) || left(b, 1)"),
        ("trim(leading a from b)", "TRIM(LEADING a FROM b)"),
        ("position(a in b)", "POSITION(a IN b)"),
        ("substring(a for 2)", "SUBSTRING(a FROM 1 FOR 2::integer)"),
        ("a at time zone b", "pg_catalog.timezone(b, a)"),
        ("char 'a' || 'b'::char", "'a'::pg_catalog.bpchar || 'b'::character(1)"),
        ("interval '1' day to second(2)", "interval '1' day to second(2)"),
        ("ÄB.\"Cd\".Ef", "\"Äb\".\"Cd\".ef"),
    ] {
        assert_eq!(parse_expression(text).unwrap().to_string(), expected);
    }
}

#[test]
fn set_operations_and_joins_associate_as_in_postgresql() {
    for (text, explicit) in [
        (
            "TABLE a UNION TABLE b INTERSECT TABLE c EXCEPT TABLE d",
            "(TABLE a UNION (TABLE b INTERSECT TABLE c)) EXCEPT TABLE d",
        ),
        ("TABLE a UNION TABLE b LIMIT 1", "(TABLE a UNION TABLE b) LIMIT 1"),
        ("SELECT FROM a CROSS JOIN b JOIN c ON x", "SELECT FROM (a CROSS JOIN b) JOIN c ON x"),
        ("SELECT FROM a JOIN b CROSS JOIN c ON x", "SELECT FROM a JOIN (b CROSS JOIN c) ON x"),
        ("SELECT FROM (SELECT 1)", "SELECT FROM (((SELECT 1)))"),
    ] {
        assert_eq!(parse_query(text).unwrap(), parse_query(explicit).unwrap(), "{text}");
    }
}

#[test]
fn literals_are_decoded() {
    let string = |text: &str| Literal::String(text.into());
    for (text, expected) in [
        ("'a''b\\'", string("a'b\\")),
        ("'a' -- comment\n  'b'", string("ab")),
        ("E'\\x41\\101\\n\\v\\'' \n '\\u00e9\\ud83d\\ude00\\xc3\\xa9'", string("AA\nv'é😀é")),
        ("U&'\\0061\\+01F600\\\\'", string("a😀\\")),
        ("u&'!0061!!' /* a /* nested */ comment */ UESCAPE '!'", string("a!")),
        ("$a$ $b$ $$ $a$", string(" $b$ $$ ")),
        ("x'1F'\n'0'", Literal::Bits("x1F0".into())),
        ("- 2147483648", Literal::Integer(i32::MIN)),
        ("2147483648", Literal::Number("2147483648".into())),
        ("-(-1.e3)", Literal::Number("1.e3".into())),
    ] {
        assert_eq!(parse_expression(text).unwrap().kind, ExprKind::Literal(expected), "{text}");
    }
}

#[test]
fn identifiers_are_truncated_at_a_character_boundary() {
    let expected = ExprKind::Column(vec!["é".repeat(31).into()]);
    assert_eq!(parse_expression(&"é".repeat(40)).unwrap().kind, expected);
    assert_eq!(parse_expression(&format!("U&\"{}\"", "\\00e9".repeat(40))).unwrap().kind, expected);
}

#[test]
fn standard_type_names_are_translated() {
    for (text, generic) in [
        ("float(25)", "pg_catalog.float8"),
        ("nchar", "pg_catalog.bpchar(1)"),
        ("time(2) with time zone array", "pg_catalog.timetz(2)[]"),
        ("interval(3)", "pg_catalog.interval(32767, 3)"),
        ("interval year to month", "pg_catalog.interval(6)"),
        ("interval day to second(1)", "pg_catalog.interval(7176, 1)"),
    ] {
        assert_eq!(parse_type(text).unwrap(), parse_type(generic).unwrap());
    }
}

#[test]
fn spans_exclude_separators() {
    let text = ";; SELECT ';' /* a */ ;\nVALUES (1) -- b";
    let statements: Vec<&str> = parse(text).unwrap().into_iter().map(|parsed| &text[parsed.span]).collect();
    assert_eq!(statements, ["SELECT ';'", "VALUES (1)"]);
    assert!(parse(" -- nothing").unwrap().is_empty());
}

#[test]
fn quoting_matches_postgresql() {
    let quoted = ["a_1", "name", "int", "A", "1a", "a$", "é", "a\"b", ""].map(quote_identifier);
    assert_eq!(quoted.join(" "), r#"a_1 name "int" "A" "1a" "a$" "é" "a""b" """#);
    assert_eq!(quote_literal("a'b"), "'a''b'");
    assert_eq!(quote_literal("a\\'b"), r"E'a\\''b'");
}
