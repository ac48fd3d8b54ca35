//! Tests of the lenient grammar, of notices, and of errors in texts with passwords.

use crate::syntax::{parse, parse_standard};

#[test]
fn lenient_syntax_has_a_standard_equivalent() {
    for (lenient, standard) in [
        ("CREATE TABLE user (end int CHECK (0 < end))", r#"CREATE TABLE "user" ("end" int CHECK (0 < "end"))"#),
        ("SELECT user.id, desc FROM order, user", r#"SELECT "user".id, "desc" FROM "order", "user""#),
        ("SELECT a day, current_timestamp()", "SELECT a AS day, current_timestamp"),
        ("SELECT a > 0 = b", "SELECT (a > 0) = b"),
        ("ALTER TABLE t ADD a date DEFAULT b AT TIME ZONE c", "ALTER TABLE t ADD a date DEFAULT (b AT TIME ZONE c)"),
    ] {
        assert!(parse_standard(lenient).is_err(), "{lenient}");
        assert_eq!(parse(lenient).unwrap()[0].statement, parse_standard(standard).unwrap()[0].statement);
    }
}

#[test]
fn notices_belong_to_their_statements() {
    let long = "a".repeat(64);
    let parsed =
        parse(&format!("SELECT a::timestamptz(8)[], time(7) '1:00'; SELECT a::time(6); SELECT {long}")).unwrap();
    let messages = |index: usize| -> Vec<&str> { parsed[index].notices.iter().map(|n| n.message.as_str()).collect() };
    let reduced = |ty: &str| format!("{ty} precision reduced to maximum allowed, 6");
    assert_eq!(messages(0), [reduced("TIMESTAMP(8) WITH TIME ZONE"), reduced("TIME(7)")]);
    assert!(messages(1).is_empty());
    assert_eq!(messages(2), [format!("identifier \"{long}\" will be truncated to \"{}\"", &long[..63])]);
}

#[test]
fn errors_do_not_quote_passwords() {
    for text in [
        "CREATE SITE hk ENGINE postgres OPTIONS (url 'a' 'postgres://app:s3cret@h/d')",
        "CREATE SITE hk ENGINE postgres OPTIONS ('postgres://app:s3cret@h/d')",
        "CREATE SITE hk ENGINE postgres OPTIONS (url 'postgres://app:s3cret@h/d",
        "CREATE SITE hk ENGINE postgres OPTIONS (url \"postgres://app:s3cret@h/d",
        "CREATE SITE hk ENGINE postgres OPTIONS (url $a$postgres://app:s3cret@h/d",
        "ALTER SITE hk 's3cret' OPTIONS (DROP url)",
        "CREATE ROLE app PASSWORD x 's3cret'",
        "ALTER ROLE app PASSWORD 's3cret",
    ] {
        let outcome = parse(text);
        assert!(outcome.is_err() && !format!("{outcome:?}").contains("s3cret"), "{outcome:?}");
    }
}

#[test]
fn displayed_form_suits_earlier_releases() {
    for text in ["~ (a + 1)", "\"top\"", "sum(a) OVER (RANGE BETWEEN interval '1 day' PRECEDING AND CURRENT ROW)"] {
        assert_eq!(crate::syntax::parse_expression(text).unwrap().to_string(), text);
    }
}
