//! Tests of the JSON types. The expected values come from PostgreSQL 15.

use super::*;
use crate::types::{Datum, Numeric};
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};

fn jsonb(text: &str) -> Jsonb {
    Jsonb::parse(text).expect("valid JSON")
}

/// Returns the text of a value, or the SQLSTATE of an error.
fn outcome(result: Result<impl std::fmt::Debug>) -> String {
    result.map_or_else(|error| error.kind().sqlstate().to_owned(), |value| format!("{value:?}"))
}

fn key(value: &Jsonb) -> Vec<u8> {
    let mut key = Vec::new();
    value.append_key(&mut key);
    key
}

#[test]
fn jsonb_is_normalized() {
    let cases = [
        (r#" {"bb": 1e2, "a" :[ -0.0, 1.50 ], "c":{}, "a":[true,null]}"#, r#"{"a": [true, null], "c": {}, "bb": 100}"#),
        (r#""\u00e9\ud83d\ude04\/\u0001\t""#, r#""é😄/\u0001\t""#),
        ("01", "22P02"),
        ("[1,]", "22P02"),
        (r#"{"a"}"#, "22P02"),
        (r#""\ud83d""#, "22P02"),
        (r#""\u0000""#, "22P05"),
        ("1e1000000", "22003"),
    ];
    for (input, expected) in cases {
        assert_eq!(outcome(Jsonb::parse(input)), expected, "{input}");
    }
    assert!(validate(r#""\u0000\ud83d""#).is_ok());
}

#[test]
fn jsonpath_is_normalized() {
    let cases = [
        (r#"STRICT $.a."b c".size().type"#, r#"strict $."a"."b c".size()."type""#),
        ("$[1+2 to last, -$x].**{2 to last}.*[*]", r#"$[1 + 2 to last,-$"x"].**{2 to last}.*[*]"#),
        ("1 * 2 + 4 % -3 <> (1 + .5e1).abs()", "(1 * 2 + 4 % -3 != 1 + 5.abs())"),
        (
            "$ ? (!(@ > 1 || exists(@.a)) && (@ starts with $p) is unknown)",
            r#"$?(!(@ > 1 || exists (@."a")) && (@ starts with $"p") is unknown)"#,
        ),
        (r#"$ like_regex "\x41\u{42}" flag "qi" /* comment */"#, r#"($ like_regex "AB" flag "iq")"#),
        (r#"1..datetime("yyyy")"#, r#"(1).datetime("yyyy")"#),
        ("1.type()", "42601"),
        ("($ > 1) + 1", "42601"),
        ("@", "42601"),
        ("$ ? (last > 0)", "42601"),
        (r#"$ like_regex "a" flag "x""#, "0A000"),
        (" ", "22P02"),
    ];
    for (input, expected) in cases {
        assert_eq!(outcome(JsonPath::parse(input)), expected, "{input}");
    }
}

#[test]
fn empty_array_sorts_first_only_at_the_top_level() {
    let sorted = ["[]", "null", r#""a""#, "1", "true", "[null]", "[true]", "[[]]", "[{}]", "[1, 2]", "{}"].map(jsonb);
    assert!(sorted.is_sorted_by(|a, b| a.compare(b).is_lt()));
}

#[test]
fn assignment_creates_missing_parents() {
    let assign = |target: Option<&str>, path: &[Datum]| {
        outcome(Jsonb::assign(target.map(jsonb).as_ref(), path, Some(&jsonb("7"))))
    };
    assert_eq!(assign(None, &[Datum::from("a"), Datum::Int4(1), Datum::from("-1")]), r#"{"a": [null, [7]]}"#);
    assert_eq!(assign(Some("[1]"), &[Datum::Int4(3), Datum::Int4(1)]), "[1, null, null, [null, 7]]");
    assert_eq!(assign(Some("[1]"), &[Datum::Int4(-3)]), "22023");
    assert_eq!(assign(Some("[1]"), &[Datum::Int4(0), Datum::Int4(0)]), "22023");
    assert_eq!(assign(Some("[1]"), &[Datum::Null]), "22004");
    assert_eq!(assign(None, &[Datum::Int4(i32::MAX)]), "54000");
}

#[test]
fn depth_and_size_are_limited() {
    assert!(size_of::<Jsonb>() <= 24);
    let text = "[".repeat(MAX_DEPTH) + "]".repeat(MAX_DEPTH).as_str();
    let deepest = jsonb(&text);
    assert_eq!(deepest.to_string(), text);
    assert_eq!(deepest, jsonb(&text));
    assert_eq!(outcome(Jsonb::array([deepest])), "54001");
    assert_eq!(outcome(validate(&format!("[{text}]"))), "54001");

    let doubled = (0..40).try_fold(Jsonb::Null, |value, _| Jsonb::array([value.clone(), value]));
    assert_eq!(outcome(doubled), "54000");

    for link in ["+1", ".a", "?(exists(@", "-(1", "[$"] {
        assert_eq!(outcome(JsonPath::parse(&format!("${}", link.repeat(5000)))), "54001", "{link}");
    }
}

#[test]
fn only_canonical_text_is_kept() {
    for text in [r#"{"": [], "b": -0.10, "aa": {"é": "a long \"text\"\n"}}"#, "[0, 10, true, false, null, {}]"] {
        assert_eq!(jsonb(text).kept_text(), Some(text));
    }
    #[rustfmt::skip]
    let others = [
        "[1,2]", "[ 1]", "[1] ", "[1e2]", "[-0]", "[-0.00]", r#"["\/"]"#, r#"["\u0041"]"#, r#"{"a":1}"#,
        r#"{"b": 1, "a": 2}"#, r#"{"aa": 1, "b": 2}"#, r#"{"a": 1, "a": 2}"#, r#"{"\n": 1}"#,
    ];
    for text in others {
        assert_eq!(jsonb(text).kept_text(), None, "{text}");
    }
    for text in ["[01]", "[1.]", "[-]", "[1, ]", "[1}", "[truex]", r#"{a": 1}"#, r#"{"a": }"#, "[\"a long\ttext\"]"] {
        assert_eq!(outcome(Jsonb::parse(text)), "22P02", "{text}");
    }
}

#[test]
fn a_value_that_is_searched_often_is_expanded() {
    let text = format!("[{}, [1]]", "[\"a\", 1], ".repeat(200) + "null");
    let value = jsonb(&format!("[{text}]"));
    assert!(matches!(Cursor::new(&value), Cursor::Binary(_)));
    for _ in 0..100 {
        let found = value.subscript(&[Datum::Int4(0), Datum::Int4(-1)]).expect("valid subscripts");
        assert_eq!(found, Some(jsonb("[1]")));
    }
    assert!(matches!(Cursor::new(&value), Cursor::Tree(_)));
    assert_eq!(value.as_elements()[0].to_string(), text);
}

#[test]
fn offsets_of_every_width_are_read() -> Result<()> {
    for length in (90..130).chain(16_340..16_390).chain([1 << 21]) {
        let text = format!(r#"{{"a": ["{}", {{}}], "b": [[1]], "cc": 2}}"#, "x".repeat(length));
        let value = jsonb(&text);
        assert!(value.kept_text().is_some(), "{length}");
        assert_eq!(outcome(value.subscript(&[Datum::from("b"), Datum::Int4(0)])), "Some([1])");
        assert!(value == Jsonb::parse_tree(&text)?, "{length}");
    }
    // These tables are longer than their text.
    for count in 0..40 {
        let text = format!("[{}1]", "[[[]]], ".repeat(count));
        assert_eq!(jsonb(&text), Jsonb::parse_tree(&text)?);
    }
    Ok(())
}

#[test]
fn containment_finds_many_items() {
    let outer = "[0, 1, 2, 3, 4, 5, 6, 7, 8, 9]";
    let contains = |a, b| order::contains(Cursor::new(&jsonb(a)), &jsonb(b), &|| Ok(()));
    assert_eq!(outcome(contains(outer, "[9, 8, 7, 6, 5, 4, 3, 2, 1.0]")), "true");
    assert_eq!(outcome(contains(outer, "[9, 8, 7, 6, 5, 4, 3, 2, 10]")), "false");
}

/// Follows a path in a tree without a cursor.
fn follow<'a>(value: &'a Jsonb, path: &[String]) -> Option<&'a Jsonb> {
    path.iter().try_fold(value, |value, step| match value {
        Jsonb::Array(elements) => elements.get(resolve_index(parse_index(step)?, elements.len())?),
        _ => value.field(step),
    })
}

pub(crate) fn values() -> impl Strategy<Value = Jsonb> {
    let scalar = prop_oneof![
        Just(Jsonb::Null),
        any::<bool>().prop_map(Jsonb::Bool),
        (-20_i128..20, 0_u16..3).prop_map(|(mantissa, scale)| Jsonb::Number(Numeric::from_scaled(mantissa, scale))),
        "[a\"\n\u{1}é]{0,2}".prop_map(|text| Jsonb::String(text.into())),
        r#"[a#!é"\\, \]}]{0,20}"#.prop_map(|text| Jsonb::String(text.into())),
    ];
    scalar.prop_recursive(3, 12, 3, |inner| {
        let member = ("[ab]{0,2}", inner.clone()).prop_map(|(key, value)| -> Member { (key.into(), value) });
        prop_oneof![
            prop::collection::vec(inner, 0..3).prop_map(|elements| Jsonb::array(elements).expect("a small array")),
            prop::collection::vec(member, 0..3).prop_map(|members| Jsonb::object(members).expect("a small object")),
        ]
    })
}

proptest! {
    #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

    #[test]
    fn formats_round_trip(value in values()) {
        let mut bytes = Vec::new();
        value.encode(&mut bytes);
        prop_assert_eq!(value.text_size(), bytes.len() - 1);
        prop_assert_eq!(&Jsonb::decode(&bytes)?, &value);
        prop_assert_eq!(&Jsonb::parse(&pretty(&value)?)?, &value);
        let contains_itself = order::contains(Cursor::new(&value), &value, &|| Ok(()))?;
        prop_assert!(contains_itself);
    }

    #[test]
    fn printed_text_is_the_stored_form(value in values()) {
        let text = value.to_string();
        prop_assert_eq!(atoll_model::text::normalise_jsonb(&text)?, text);
    }

    #[test]
    fn binary_form_is_searched_like_the_tree(
        tree in values(),
        other in values(),
        path in prop::collection::vec("[ab]{0,2}|-?[012]", 0..3),
    ) {
        let text = tree.to_string();
        let parsed = jsonb(&text);
        let expected = follow(&tree, &path);
        let found = Cursor::new(&parsed).follow(path.iter().map(|step| Some(step.as_str())))?;
        prop_assert_eq!(found.map(Cursor::unquoted).transpose()?, expected.map(Jsonb::unquoted));
        prop_assert_eq!(found.map(Cursor::to_jsonb).transpose()?, expected.cloned());
        prop_assert_eq!(key(&jsonb(&text)), key(&tree));
        for inner in [&other, &tree].into_iter().chain(expected) {
            let contains = |outer: &Jsonb| order::contains(Cursor::new(outer), inner, &|| Ok(())).ok();
            prop_assert_eq!(contains(&jsonb(&text)), contains(&tree));
        }
    }

    #[test]
    fn changed_text_is_parsed_like_the_tree(
        value in values(),
        position in 0_usize..60,
        removed in 0_usize..2,
        inserted in r#"[\[\]{},:"\\ abe01.-]?"#,
    ) {
        let characters: Vec<char> = value.to_string().chars().collect();
        let (before, after) = characters.split_at(position % characters.len());
        let text = format!("{}{inserted}{}", String::from_iter(before), String::from_iter(&after[removed..]));
        prop_assert_eq!(outcome(Jsonb::parse(&text)), outcome(Jsonb::parse_tree(&text)));
    }

    #[test]
    fn keys_have_the_order_of_values(a in values(), b in values()) {
        prop_assert_eq!(key(&a).cmp(&key(&b)), a.compare(&b));
    }

    #[test]
    fn parsers_never_panic(text in r#"([\[\]{}()$@?*/.,:"\\ eux01é+-]|true|d83d){0,12}"#) {
        prop_assert!(Jsonb::parse(&text).is_err() || validate(&text).is_ok());
        outcome(JsonPath::parse(&text));
    }
}
