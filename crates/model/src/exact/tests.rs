//! Tests of how exact types relate to their base types. `atoll-sql` compares their texts and keys with its own.

use super::*;
use crate::{SqlType, Zone, hash_values};

fn types(name: &str) -> (SqlType, SqlType) {
    let base = SqlType::parse(name).expect("a known type");
    (base.exact(), base)
}

#[test]
fn types_keep_their_names_and_survive_arrow_and_json() {
    for name in ["numeric", "interval", "jsonb", "numeric[]", "numeric(5,2)[]", "timestamp[]", "char(3)[]"] {
        let (exact, base) = types(name);
        assert!(exact.is_exact() && !exact.has_same_values_as(&base), "{name}");
        assert_eq!((exact.to_string(), exact.pg_oid(), exact.base()), (base.to_string(), base.pg_oid(), base));
        assert_eq!(SqlType::of_field(&exact.field("x", true)), Some(exact));
    }
}

#[test]
fn values_compare_hash_and_convert_like_those_of_the_base_type() -> Result<()> {
    for (name, text) in [
        ("numeric", "-1200.00"),
        ("numeric", "0.000"),
        ("numeric", "0.0050"),
        ("jsonb", r#"{"a": [10, 1.5]}"#),
        ("numeric[]", "{1.50,NULL}"),
        ("numeric(5,2)[]", "{1.5}"),
        ("char(3)[]", "{a}"),
        ("inet[]", "{10.0.0.1/8}"),
        ("int[]", "{}"),
    ] {
        let (exact, base) = types(name);
        let new = text::parse(&exact, text)?;
        let old = text::parse(&base, text)?;
        assert!(new.matches(&old) && old.matches(&new), "{text}");
        assert_eq!(hash_values(&[&new]), hash_values(&[&old]), "{text}");
        assert!(old.convert_exact(&base, &exact).is_some_and(|converted| converted.matches(&new)), "{text}");
        assert_eq!(new.convert_exact(&exact, &base), Some(old));
    }
    Ok(())
}

#[test]
fn conversion_never_changes_a_value() -> Result<()> {
    for (name, text) in [
        ("numeric", "1e-11"),
        ("numeric", "1e40"),
        ("numeric", "NaN"),
        ("interval[]", "{3000000 hours}"),
        ("int[]", "[0:0]={1}"),
        ("int[]", "{{1}}"),
    ] {
        let (exact, base) = types(name);
        assert_eq!(text::parse(&exact, text)?.convert_exact(&exact, &base), None, "{text}");
    }
    Ok(())
}

#[test]
fn key_encoding_is_stable() -> Result<()> {
    let cases: [(ExactType, &str, &[u8]); 4] = [
        (ExactType::Numeric(None), "12.30", &[3, 128, 0, 0, 2, 13, 31, 0]),
        (ExactType::Interval, "00:00:00.000001", &[128, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]),
        (ExactType::Jsonb, "0.0", &[5, 0, 0, 0, 0, 0, 0, 0, 1, 0, 3, 2]),
        (ExactType::Array(Box::new(SqlType::Text)), "{a,NULL}", &[1, 97, 0, 2, 0, 1, 128, 0, 0, 2, 128, 0, 0, 1]),
    ];
    for (ty, text, expected) in cases {
        let mut key = Vec::new();
        ty.append_key(text, &mut key)?;
        assert_eq!(key, expected, "{text}");
    }
    Ok(())
}

proptest::proptest! {
    #[test]
    fn no_text_causes_a_panic(text in r#"[-+0-9.e{},:="\[\]\\é]{0,12}"#) {
        for ty in [ExactType::Numeric(None), ExactType::Numeric(Some((3, -1))), ExactType::Array(Box::new(SqlType::Text))] {
            let _ = ty.canonicalize(&text, &Zone::UTC);
            let _ = ty.append_key(&text, &mut Vec::new());
            hash_values(&[&Value::exact(&ty, text.clone())]);
        }
    }
}
