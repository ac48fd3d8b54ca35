//! Splitting a string at a delimiter: `split_part`, `string_to_array` and `string_to_table`.
//!
//! Invariant: delimiters are found from left to right and do not overlap, even if fields are counted from the end.

use super::build::text_array;
use super::slice::{non_negative, split_after};
use crate::functions::registry::{Registry, scalar_functions, set_functions, single_column};
use crate::types::Datum;
use atoll_model::{Error, Result};
use smol_str::SmolStr;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "split_part" (text: &str, delimiter: &str, field: i32) => split_part(text, delimiter, field)?;
        "text_to_array" | "text_to_array_null" (text: Option<&str>, delimiter: Option<&str>, null: Option<&str>) =>
            text.map(|text| text_array(Fields::new(text, delimiter, null))).transpose()?;
    }
    set_functions! { registry, call;
        "text_to_table" | "text_to_table_null" (text: Option<&str>, delimiter: Option<&str>, null: Option<&str>) =>
            single_column(Fields::new(text.unwrap_or_default(), delimiter, null));
    }
}

fn split_part<'a>(text: &'a str, delimiter: &str, field: i32) -> Result<&'a str> {
    if field == 0 {
        return Err(Error::invalid_value("field position must not be zero"));
    }
    let number = non_negative(field.unsigned_abs());
    if delimiter.is_empty() {
        return Ok(if number == 1 { text } else { "" });
    }
    let index = if field > 0 { Some(number - 1) } else { text.split(delimiter).count().checked_sub(number) };
    Ok(index.and_then(|index| text.split(delimiter).nth(index)).unwrap_or_default())
}

/// The fields of a string. The empty string has none.
struct Fields {
    text: SmolStr,
    /// `None` makes each character a field, and the empty delimiter makes the whole string one field.
    delimiter: Option<SmolStr>,
    /// The field that stands for NULL.
    null: Option<SmolStr>,
    /// The offset of the next field, if there is one.
    offset: Option<usize>,
}

impl Fields {
    fn new(text: &str, delimiter: Option<&str>, null: Option<&str>) -> Self {
        Fields {
            text: text.into(),
            delimiter: delimiter.map(SmolStr::new),
            null: null.map(SmolStr::new),
            offset: (!text.is_empty()).then_some(0),
        }
    }
}

impl Iterator for Fields {
    type Item = Datum;

    fn next(&mut self) -> Option<Datum> {
        let text = self.text.as_str();
        let rest = &text[self.offset?..];
        let split = match self.delimiter.as_deref() {
            None => Some(split_after(rest, 1)).filter(|(_, after)| !after.is_empty()),
            Some("") => None,
            Some(delimiter) => rest.split_once(delimiter),
        };
        self.offset = split.map(|(_, after)| text.len() - after.len());
        let field = split.map_or(rest, |(field, _)| field);
        Some(if self.null.as_deref() == Some(field) { Datum::Null } else { Datum::from(field) })
    }
}

#[cfg(test)]
mod tests {
    use super::super::outcome;
    use super::*;

    #[test]
    fn negative_fields_count_from_the_end() {
        assert_eq!(
            [1, 3, 4, -1, -4, 0].map(|n| outcome(split_part("a,b,c", ",", n))),
            ["a", "c", "", "c", "", "22023"]
        );
        assert_eq!(outcome(split_part("aaa", "aa", -1)), "a");
        assert_eq!(outcome(split_part("a", "", -1)), "a");
    }

    #[test]
    fn null_and_empty_delimiters_differ() {
        let fields = |text, delimiter, null| Fields::new(text, delimiter, null).collect::<Vec<_>>();
        assert_eq!(fields("aé", None, Some("a")), [Datum::Null, Datum::from("é")]);
        assert_eq!(fields("ab", Some(""), None), [Datum::from("ab")]);
        assert_eq!(fields(",a,", Some(","), Some("")), [Datum::Null, Datum::from("a"), Datum::Null]);
        assert!(fields("", Some(","), None).is_empty());
    }
}
