//! Checks that the exact column types of `atoll_model` have the same texts and the same order as [`Datum`].

use super::{Datum, Settings, Type};
use crate::catalog::TypeId;
use atoll_model::{ExactType, SqlType, Value, hash_values, text};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

const SAMPLES: usize = 150;

/// A column type, the arguments of its modifier, and a regular expression for its input.
type Case = (SqlType, &'static [i32], &'static str);

fn cases() -> Vec<Case> {
    const NUMBER: &str = r"-?[0159]{0,3}\.?[0459]{0,3}(e-?[012])?|-?[19]{1,2}\.0?e-?(37|38|130)|(nan|-?inf|1e131072)";
    const INTERVAL: &str = "(-?(1|2147483647) mon )?(-?(1|30) day )?-?(0|24|720|2562047788):00:0[01]";
    const JSON: &str = r#"-?[01](\.[01]0?)?|(null|true|\[\]|"a?")|\[(1\.00?|\[\]|"")(,1)?\]|\{"(b|aa)":10?(\.0)?\}"#;
    const TIME: &str = r"-?infinity|(0001|2024|12345)-01-0[12] 10:00:00\.[15]5\+02|0044-03-15 BC";
    let named = |name: &str| SqlType::parse(name).expect("a known type").exact();
    let numeric = |precision, scale| SqlType::Exact(ExactType::Numeric(Some((precision, scale))));
    let case = |ty: SqlType, arguments: &'static [i32], pattern: &'static str| (ty, arguments, pattern);
    vec![
        case(named("numeric"), &[], NUMBER),
        case(numeric(50, 1), &[50, 1], NUMBER),
        case(numeric(2, -1), &[2, -1], NUMBER),
        case(numeric(2, 3), &[2, 3], NUMBER),
        case(named("interval"), &[], INTERVAL),
        case(named("jsonb"), &[], JSON),
        case(named("numeric(4,1)"), &[4, 1], r"-?[019]{1,2}\.[05]{0,2}"),
        case(named("int"), &[], "-?[01]"),
        case(named("bool"), &[], "[tf]"),
        case(named("real"), &[], "-?(0|1e-30|15|inf)|nan"),
        case(named("text"), &[], r#"[a\x01 ,"\\é]{0,2}|null"#),
        case(named("char(2)"), &[2], r"[a\t ]{0,3}"),
        case(named("bytea"), &[], r"\\x(00|01|02|ff){0,2}"),
        case(named("inet"), &[], r"(9|10)\.0\.[01]\.1(/8|/24)?|::1"),
        case(named("date"), &[], TIME),
        case(named("timestamptz(1)"), &[1], TIME),
    ]
}

fn arrays(element: &'static str) -> impl Strategy<Value = String> {
    const SHAPES: [&str; 10] = [
        "{}",
        "{A}",
        "{A,B}",
        "{A,NULL}",
        "[0:0]={A}",
        "{{A,B}}",
        "{{A},{B}}",
        "[-1:-1][2]={{A,B}}",
        "[2]={A}",
        "{A,}",
    ];
    (0..SHAPES.len(), element, element).prop_map(|(shape, a, b): (usize, String, String)| {
        let quoted = |text: &str| format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""));
        SHAPES[shape].replace('B', &quoted(&b)).replace('A', &quoted(&a))
    })
}

fn check(column: &SqlType, arguments: &[i32], inputs: impl Strategy<Value = String>) {
    let id = TypeId::from_oid(column.pg_oid()).expect("a known type");
    let ty = Type::from_arguments(id, arguments).expect("a valid modifier");
    let settings = Settings::default();
    let mut runner = TestRunner::deterministic();
    let mut samples: Vec<(Datum, Vec<u8>, u64)> = Vec::new();
    for _ in 0..SAMPLES {
        let input = inputs.new_tree(&mut runner).expect("a valid pattern").current();
        let datum = Datum::parse(&input, &ty, &settings).ok();
        let value = text::parse(column, &input).ok();
        let expected = datum.as_ref().map(|datum| datum.to_text(&settings));
        assert_eq!(value.as_ref().map(|value| text::to_text(column, value)), expected, "{input} as {column}");
        if let (Some(datum), Some(Value::Exact(exact))) = (datum, value) {
            let mut key = Vec::new();
            exact.append_key(&mut key).expect("canonical text");
            samples.push((datum, key, hash_values(&[&Value::Exact(exact)])));
        }
    }
    assert_eq!(samples.len() > 1, column.is_exact(), "{column}");
    for (a, a_key, a_hash) in &samples {
        for (b, b_key, b_hash) in &samples {
            assert_eq!(Some(a_key.cmp(b_key)), a.compare(b).ok(), "{a:?} and {b:?}");
            assert!(if a_key == b_key { a_hash == b_hash } else { !a_key.starts_with(b_key) }, "{a:?} and {b:?}");
        }
    }
}

#[test]
fn exact_columns_agree_with_datums() {
    for (ty, arguments, pattern) in cases() {
        check(&ty, arguments, pattern);
        check(&SqlType::Exact(ExactType::Array(Box::new(ty))), arguments, arrays(pattern));
    }
}
