//! Rows as `jsonb`, for siblings and lost updates.

use super::Rules;
use super::version::Treatment;
use crate::{SqlType, Value, text};

/// All columns but that of the siblings.
pub(super) fn row(rules: Rules<'_>, row: &[Value]) -> String {
    object(rules, row, rules.columns().filter(|(.., treatment)| *treatment != Treatment::Siblings).map(|(at, ..)| at))
}

pub(super) fn key(rules: Rules<'_>, row: &[Value]) -> String {
    object(rules, row, rules.table.key_positions())
}

pub(super) fn object(rules: Rules<'_>, row: &[Value], positions: impl IntoIterator<Item = usize>) -> String {
    let member = |at: usize| {
        let column = &rules.table.columns[at];
        format!("{}: {}", string(&column.name), value(&column.ty, &row[at]))
    };
    let object = format!("{{{}}}", positions.into_iter().map(member).collect::<Vec<_>>().join(", "));
    // What `jsonb` cannot hold (a `json` with \u0000, or nested too deep) is kept as a string.
    text::normalise_jsonb(&array(std::slice::from_ref(&object)))
        .and_then(|_| text::normalise_jsonb(&object))
        .unwrap_or_else(|_| string(&object))
}

/// Of values that are normalised, and so is the array.
pub(super) fn array(items: &[String]) -> String {
    format!("[{}]", items.join(", "))
}

fn value(ty: &SqlType, of: &Value) -> String {
    match (ty, of) {
        (_, Value::Null) => "null".to_owned(),
        (_, Value::Bool(flag)) => flag.to_string(),
        (SqlType::Json | SqlType::Jsonb, Value::Text(json)) => json.clone(),
        (SqlType::Array(item), Value::Array(items)) => array(&items.iter().map(|x| value(item, x)).collect::<Vec<_>>()),
        (_, Value::Int2(_) | Value::Int4(_) | Value::Int8(_) | Value::Numeric(..)) => text::to_text(ty, of),
        (_, Value::Float4(number)) if number.is_finite() => text::to_text(ty, of),
        (_, Value::Float8(number)) if number.is_finite() => text::to_text(ty, of),
        _ => string(&text::to_text(ty, of)),
    }
}

fn string(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}
