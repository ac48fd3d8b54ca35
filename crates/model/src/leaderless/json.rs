//! Converts rows of leaderless tables to `jsonb`, to show siblings (concurrent versions of a row) and lost updates.

use super::Rules;
use super::version::ColumnResolution;
use crate::text::{self, ArrayValue, decimal};
use crate::{ExactType, ExactValue, SqlType, Value, Zone};
use std::collections::BTreeMap;

/// Formats a row as a JSON object, omitting the siblings column.
pub(super) fn row(rules: Rules<'_>, row: &[Value]) -> String {
    let positions = rules
        .columns()
        .filter(|(.., resolution)| *resolution != ColumnResolution::Siblings)
        .map(|(position, ..)| position);
    object(&members(rules, row, positions))
}

pub(super) fn key(rules: Rules<'_>, row: &[Value]) -> String {
    object(&members(rules, row, rules.table.key_positions()))
}

pub(super) fn bytes(bytes: &[u8]) -> String {
    value(&SqlType::Bytea, &Value::Bytea(bytes.to_vec()))
}

pub(super) fn members(
    rules: Rules<'_>,
    row: &[Value],
    positions: impl IntoIterator<Item = usize>,
) -> BTreeMap<String, String> {
    let columns = positions.into_iter().map(|position| (&rules.table.columns[position], &row[position]));
    columns.map(|(column, datum)| (column.name.clone(), value(&column.ty, datum))).collect()
}

pub(super) fn object(members: &BTreeMap<String, String>) -> String {
    let members: Vec<String> = members.iter().map(|(name, value)| format!("{}: {value}", string(name))).collect();
    let object = format!("{{{}}}", members.join(", "));
    // Fall back to a string if the object is not valid `jsonb` on its own or inside the siblings array, for example
    // because a `json` value contains \u0000 or is nested too deeply.
    text::normalise_jsonb(&array(std::slice::from_ref(&object)))
        .and_then(|_| text::normalise_jsonb(&object))
        .unwrap_or_else(|_| string(&object))
}

/// Formats a JSON array. The result is normalized if the items are.
pub(super) fn array(items: &[String]) -> String {
    format!("[{}]", items.join(", "))
}

fn value(ty: &SqlType, datum: &Value) -> String {
    match (ty, datum) {
        (_, Value::Null) => "null".to_owned(),
        (_, Value::Bool(flag)) => flag.to_string(),
        (SqlType::Json | SqlType::Jsonb, Value::Text(json)) => json.clone(),
        (SqlType::Array(item), Value::Array(items)) => array(&items.iter().map(|x| value(item, x)).collect::<Vec<_>>()),
        (_, Value::Exact(datum)) => exact(datum),
        (_, Value::Int2(_) | Value::Int4(_) | Value::Int8(_) | Value::Numeric(..)) => text::to_text(ty, datum),
        (_, Value::Float4(number)) if number.is_finite() => text::to_text(ty, datum),
        (_, Value::Float8(number)) if number.is_finite() => text::to_text(ty, datum),
        _ => string(&text::to_text(ty, datum)),
    }
}

fn exact(datum: &ExactValue) -> String {
    let text = datum.text();
    match datum.ty() {
        ExactType::Jsonb => text.to_owned(),
        ExactType::Numeric(_) if decimal::is_plain(text) => text.to_owned(),
        ExactType::Numeric(_) | ExactType::Interval => string(text),
        ExactType::Array(item) => {
            let Ok(parsed) = ArrayValue::parse(item, text, &Zone::UTC) else { return string(text) };
            let mut items: Vec<String> = parsed.elements.iter().map(|element| value(item, element)).collect();
            for (_, length) in parsed.dimensions.iter().skip(1).rev() {
                items = items.chunks(*length as usize).map(array).collect();
            }
            array(&items)
        }
    }
}

fn string(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}
