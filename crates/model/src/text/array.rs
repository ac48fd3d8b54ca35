//! The text format of arrays: `{1,2,NULL,"a b",{…}}`.
//!
//! Invariant: as in PostgreSQL, an element is quoted if and only if it is empty, spells NULL, or contains a brace,
//! quote, backslash, comma or whitespace.

mod dimensions;
mod literal;

pub use dimensions::ArrayValue;
pub use literal::{ArrayLiteral, check_dimension_count, element_needs_quotes, write_array, write_bounds, write_list};

use super::{parse_in, write_in};
use crate::{Result, SqlType, TextBudget, Value, Zone};
use std::borrow::Cow;

/// Parses an array with elements of type `item`, using the given session time zone.
///
/// # Errors
/// 22P02, or any error from parsing an element.
pub fn parse_array(item: &SqlType, text: &str, zone: &Zone) -> Result<Vec<Value>> {
    parse_elements(item, &literal::items(text, matches!(item, SqlType::Array(_)))?, zone)
}

fn parse_elements(item: &SqlType, elements: &[Option<Cow<'_, str>>], zone: &Zone) -> Result<Vec<Value>> {
    let mut budget = TextBudget::default();
    let parse = |element: Option<&str>| element.map_or(Ok(Value::Null), |text| parse_in(item, text, zone));
    elements.iter().map(|element| budget.admit(parse(element.as_deref())?)).collect()
}

pub(super) fn write(item: &SqlType, dimensions: &[(i32, i32)], elements: &[Value], zone: &Zone, out: &mut Vec<u8>) {
    let Ok(()) = write_array(dimensions.iter().copied(), elements, out, |value: &Value, out: &mut Vec<u8>| {
        let start = out.len();
        write_in(item, value, zone, out);
        if value.is_null() {
            out.extend_from_slice(b"NULL");
        } else if !matches!(value, Value::Array(_)) && element_needs_quotes(&out[start..]) {
            let text = out.split_off(start);
            write_quoted_element(&text, out);
        }
        Ok::<(), !>(())
    });
}

/// Writes the text of one array element, quoting it if necessary.
pub fn write_quoted_element(text: &[u8], out: &mut Vec<u8>) {
    if !element_needs_quotes(text) {
        return out.extend_from_slice(text);
    }
    out.push(b'"');
    for b in text {
        if matches!(b, b'"' | b'\\') {
            out.push(b'\\');
        }
        out.push(*b);
    }
    out.push(b'"');
}

#[cfg(test)]
mod tests {
    use super::super::{parse, to_text};
    use super::*;
    use proptest::prelude::*;

    fn texts(values: &[&str]) -> Vec<Value> {
        values.iter().map(|v| Value::Text((*v).to_string())).collect()
    }

    #[test]
    fn parses_and_formats_arrays() {
        let int = SqlType::Array(Box::new(SqlType::Int4));
        let text = SqlType::Array(Box::new(SqlType::Text));
        assert_eq!(
            parse(&int, " { 1 ,NULL, -2 } ").ok(),
            Some(Value::Array(vec![Value::Int4(1), Value::Null, Value::Int4(-2)]))
        );
        assert_eq!(parse(&int, "{}").ok(), Some(Value::Array(vec![])));
        assert_eq!(parse(&int, "[0:1]={7,8}").ok(), Some(Value::Array(vec![Value::Int4(7), Value::Int4(8)])));
        let special_elements = texts(&["", "null", "a b", "q\"\\", "x,y", "plain"]);
        let written = to_text(&text, &Value::Array(special_elements.clone()));
        assert_eq!(written, "{\"\",\"null\",\"a b\",\"q\\\"\\\\\",\"x,y\",plain}");
        assert_eq!(parse(&text, &written).ok(), Some(Value::Array(special_elements)));
        let nested = SqlType::Array(Box::new(int.clone()));
        assert_eq!(parse(&nested, "{{1,2},{3}}").map(|v| to_text(&nested, &v)).ok().as_deref(), Some("{{1,2},{3}}"));
        for bad in ["", "1,2", "{1", "{1,}", "{,1}", "{1}x", "{\"1}", "{{1}}", "{1 2}"] {
            assert!(parse(&int, bad).is_err(), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn text_elements_round_trip(items in prop::collection::vec("[^\0]{0,12}", 0..6)) {
            let ty = SqlType::Array(Box::new(SqlType::Text));
            let value = Value::Array(items.into_iter().map(Value::Text).collect());
            prop_assert_eq!(parse(&ty, &to_text(&ty, &value)).ok(), Some(value));
        }

        #[test]
        fn parsing_never_panics(any in ".{0,40}", almost_valid in "[{},\"\\\\ 0-9nul\\[\\]=]{0,40}") {
            for item in [SqlType::Int4, SqlType::Text, SqlType::Array(Box::new(SqlType::Text))] {
                let _ = (parse_array(&item, &any, &Zone::UTC), parse_array(&item, &almost_valid, &Zone::UTC));
            }
        }
    }
}
