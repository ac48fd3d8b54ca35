//! Values that pass between a referencing and a referenced column. The two columns represent a value differently if
//! their types differ and one of them is exact.
//!
//! Invariant: a conversion returns an equal value or nothing. It never rounds.

use atoll_model::{ColumnId, SqlType, Table, Value};
use std::borrow::Cow;

/// Returns the value of type `to` that equals a value of the other column, if there is one.
pub(crate) fn convert<'v>(value: &'v Value, to: &SqlType) -> Option<Cow<'v, Value>> {
    let from = match (value, to) {
        (Value::Exact(exact), SqlType::Exact(ty)) if exact.ty() == ty => return Some(Cow::Borrowed(value)),
        (Value::Exact(exact), _) => SqlType::Exact(exact.ty().clone()),
        (_, SqlType::Exact(_)) if !value.is_null() => to.base(),
        _ => return Some(Cow::Borrowed(value)),
    };
    value.convert_exact(&from, to).map(Cow::Owned)
}

/// Applies [`convert`] to the values for some columns of a table.
pub(crate) fn convert_all<'v>(
    values: impl IntoIterator<Item = &'v Value>,
    table: &Table,
    columns: &[ColumnId],
) -> Option<Vec<Value>> {
    let pairs = values.into_iter().zip(columns);
    pairs.map(|(value, id)| convert(value, &table.columns[table.position(*id)?].ty).map(Cow::into_owned)).collect()
}

/// Returns true if the values of the two columns are equal.
pub(crate) fn are_equal(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (value @ Value::Exact(exact), other) | (other, value @ Value::Exact(exact)) => {
            convert(other, &SqlType::Exact(exact.ty().clone())).is_some_and(|other| other.matches(value))
        }
        _ => a.matches(b),
    }
}

/// Returns true if an index on a column of type `ty` finds all values that equal `value`. Base types and MySQL sites index
/// `jsonb` by its text, and so have separate entries for `1` and `1.0`.
pub(crate) fn is_searchable(value: &Value, ty: &SqlType) -> bool {
    let Value::Exact(exact) = value else { return true };
    let own = SqlType::Exact(exact.ty().clone());
    let has_one_text = own == *ty && !exact.text().contains(|c: char| c.is_ascii_digit());
    has_one_text || ![SqlType::Jsonb, SqlType::Array(Box::new(SqlType::Jsonb))].contains(&own.base())
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::{ExactType, Result, text};

    #[test]
    fn converts_only_to_equal_values() -> Result<()> {
        let integers = ExactType::Array(Box::new(SqlType::Int4));
        for (ty, input, has_equal) in [
            (ExactType::Numeric(None), "1.50", true),
            (ExactType::Numeric(None), "1.00000000001", false),
            (ExactType::Numeric(None), "NaN", false),
            (integers.clone(), "{1,NULL}", true),
            (integers.clone(), "{{1},{2}}", false),
            (integers, "[0:1]={1,2}", false),
        ] {
            let ty = SqlType::Exact(ty);
            let value = text::parse(&ty, input)?;
            let converted = convert(&value, &ty.base());
            assert_eq!(converted.is_some(), has_equal, "{input}");
            assert!(converted.is_none_or(|converted| are_equal(&converted, &value)), "{input}");
        }
        Ok(())
    }

    #[test]
    fn jsonb_stored_as_text_is_compared_by_value() -> Result<()> {
        let exact = text::parse(&SqlType::Exact(ExactType::Jsonb), "[1]")?;
        assert!(are_equal(&text::parse(&SqlType::Jsonb, "[1.0]")?, &exact));
        assert!(!is_searchable(&exact, &SqlType::Jsonb));
        Ok(())
    }
}
