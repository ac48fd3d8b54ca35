//! Tests of the JSON functions. The expected values come from PostgreSQL 15.

use crate::catalog::TypeId;
use crate::functions::registry::Registry;
use crate::functions::{Call, Environment, Implementation};
use crate::types::{Array, Datum, Field, JsonPath, Jsonb, RowType, Settings, TimestampTz, Type};
use atoll_model::Result;
use std::sync::Arc;

struct Session(Settings);

impl Environment for Session {
    fn settings(&self) -> &Settings {
        &self.0
    }

    fn statement_time(&self) -> TimestampTz {
        self.0.now
    }

    fn clock_time(&self) -> TimestampTz {
        self.0.now
    }

    fn random(&self) -> u64 {
        0
    }

    fn set_seed(&self, _: u64) {}

    fn secure_random(&self, _: &mut [u8]) {}

    fn check_interrupt(&self) -> Result<()> {
        Ok(())
    }
}

/// Returns the text of a function's results, or the SQLSTATE of its error. For an aggregate, each argument is a row.
fn run(key: &str, arguments: &[Datum], result_type: &Type) -> String {
    let mut registry = Registry::default();
    super::register(&mut registry);
    let session = Session(Settings::default());
    let call = Call { name: "", arguments, argument_types: &[], result_type, variadic: false, environment: &session };
    let values = match registry.entries[key] {
        Implementation::Scalar(function) => function(&call).map(|value| vec![value]),
        Implementation::Set(function) => {
            function(&call).and_then(|rows| rows.collect::<Result<Vec<_>>>()).map(|rows| rows.concat())
        }
        Implementation::Aggregate { new, .. } => {
            let mut state = new();
            let added = arguments.chunks(1).try_for_each(|row| state.add(&Call { arguments: row, ..call }));
            added.and_then(|()| state.finish(&call)).map(|value| vec![value])
        }
    };
    match values {
        Ok(values) => values.iter().map(|value| value.to_text(&session.0)).collect::<Vec<_>>().join("; "),
        Err(error) => error.kind().sqlstate().to_owned(),
    }
}

fn json(text: &str) -> Datum {
    Datum::Json(text.into())
}

fn jsonb(text: &str) -> Datum {
    Datum::Jsonb(Jsonb::parse(text).expect("valid JSON"))
}

fn texts(list: &str) -> Datum {
    Datum::Array(Array::from_elements(TypeId::TEXT, list.split(',').map(Datum::from).collect()))
}

#[test]
fn functions_match_postgresql() {
    let cases = [
        ("json_object_field", vec![json(r#"{"a": 1, "a": [1,  2]}"#), Datum::from("a")], "[1,  2]"),
        ("json_extract_path_text", vec![json(r#"{"a": ["\u0078"], "a": 2}"#), texts("a,-1")], "x"),
        ("json_array_element", vec![json(r#"["\u0000", 1]"#), Datum::Int4(1)], "22P05"),
        ("jsonb_array_element", vec![jsonb("1"), Datum::Int4(-1)], "1"),
        ("json_array_elements", vec![json("[ 1e1 , { } ]")], "1e1; { }"),
        ("jsonb_object_keys", vec![jsonb(r#"{"bb": 1, "c": 2}"#)], "c; bb"),
        ("json_strip_nulls", vec![json(r#"{"a": null, "b": [null, {"c": null}]}"#)], r#"{"b":[null,{}]}"#),
        (
            "jsonb_pretty",
            vec![jsonb(r#"{"a": [], "b": [1]}"#)],
            "{\n    \"a\": [\n    ],\n    \"b\": [\n        1\n    ]\n}",
        ),
        ("jsonb_contains", vec![jsonb("[1, [2]]"), jsonb("1")], "t"),
        ("jsonb_contains", vec![jsonb(r#"{"a": [1]}"#), jsonb(r#"{"a": 1}"#)], "f"),
        ("jsonb_exists_all", vec![jsonb(r#"["a", "b"]"#), texts("b,a")], "t"),
        ("jsonb_concat", vec![jsonb(r#"{"a": 1}"#), jsonb("2")], r#"[{"a": 1}, 2]"#),
        ("jsonb_delete_path", vec![jsonb(r#"{"a": [1, 2]}"#), texts("a,-1")], r#"{"a": [1]}"#),
        ("jsonb_set", vec![jsonb("[1]"), texts("-5"), jsonb("2"), Datum::Bool(true)], "[2, 1]"),
        ("jsonb_insert", vec![jsonb("[1, 3]"), texts("0"), jsonb("2"), Datum::Bool(true)], "[1, 2, 3]"),
        ("jsonb_insert", vec![jsonb(r#"{"a": 1}"#), texts("a"), jsonb("2"), Datum::Bool(false)], "22023"),
        (
            "json_build_object",
            vec![Datum::Int4(1), texts("a,b"), Datum::Bool(true), json("[ ]")],
            r#"{"1" : ["a","b"], "true" : [ ]}"#,
        ),
        ("jsonb_build_object", vec![Datum::from("a"), Datum::Int4(1), Datum::from("a"), json("1e1")], r#"{"a": 10}"#),
        ("json_object", vec![texts("a,b,c")], "2202E"),
        ("json_agg(anyelement)", vec![texts("a"), Datum::Null, texts("b")], "[[\"a\"], null, \n [\"b\"]]"),
        ("jsonb_agg(anyelement)", vec![], ""),
    ];
    for (key, arguments, expected) in cases {
        assert_eq!(run(key, &arguments, &Type::from(TypeId::JSON)), expected, "{key}({arguments:?})");
    }
}

#[test]
fn objects_are_converted_to_rows() {
    let field = |name: &str, id: TypeId| Field { name: name.into(), ty: Type::from(id) };
    let row = Type::record(Arc::new(RowType::new(vec![field("a", TypeId::INT4_ARRAY), field("b", TypeId::TEXT)])));
    let cases = [
        (r#"{"a": [[1, "2"], [null, 4]], "b": {"c" : 1}}"#, r#"("{{1,2},{NULL,4}}","{""c"" : 1}")"#),
        (r#"{"a": "{1}", "b": "\u0078"}"#, "({1},x)"),
        (r#"{"a": [[], []]}"#, "({},)"),
        (r#"{"a": [[1], 2]}"#, "22P02"),
        (r#"{"a": [[1], [2, 3]]}"#, "22P02"),
        ("[]", "22023"),
    ];
    for (input, expected) in cases {
        assert_eq!(run("json_to_record", &[json(input)], &row), expected, "{input}");
    }
}

#[test]
fn paths_match_postgresql() {
    let cases = [
        ("$.a.b", r#""xy""#),
        ("strict $.a.b", "2203A"),
        ("$.a[last, 0 to 1.9, 7]", r#"{"b": "xy"}; 1; 2.5"#),
        ("strict $.a[7]", "22033"),
        ("strict $.**.b", r#""xy""#),
        ("$.**{last}", r#"1; 2.5; "xy"; null"#),
        ("$.a ? (@ > 1)", "2.5"),
        ("$.a ? ((@ > 1) is unknown).type()", r#""object""#),
        ("strict $.a[*] > 1", "null"),
        ("$.a[*] > 1", "true"),
        (r#"$.c != 1 && $.a.b starts with "x""#, "true"),
        (r#"$.a.b like_regex "^X" flag "i""#, "true"),
        ("-$.a[0 to 1].ceiling()", "-1; -3"),
        ("$.a[1] * $x % 4", "3.5"),
        ("$.a + 1", "22038"),
        ("$y", "42704"),
        ("$.a.size()", "3"),
        (r#""1e2".double()"#, "100"),
        ("$.a[2].keyvalue()", r#"{"id": 60, "key": "b", "value": "xy"}"#),
        ("$.a[2].keyvalue().keyvalue().id", "20000000000; 20000000000; 20000000000"),
        (r#""03:04:05-02".datetime()"#, r#""03:04:05-02:00""#),
        (r#""2020-01-02 03:04:05+03".datetime()"#, r#""2020-01-02T03:04:05+03:00""#),
        (r#""2020-01-02".datetime() < "2020-01-02T00:00:01".datetime()"#, "true"),
        (r#""03:04:05".datetime() < "03:04:05+01".datetime()"#, "0A000"),
    ];
    let target = jsonb(r#"{"a": [1, 2.5, {"b": "xy"}], "c": null}"#);
    let variables = jsonb(r#"{"x": 3}"#);
    for (text, expected) in cases {
        let path = Datum::JsonPath(JsonPath::parse(text).expect("a valid path"));
        let arguments = [target.clone(), path, variables.clone(), Datum::Bool(false)];
        assert_eq!(run("jsonb_path_query", &arguments, &Type::from(TypeId::JSONB)), expected, "{text}");
    }
}
