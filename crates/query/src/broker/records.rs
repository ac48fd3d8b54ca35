//! Converts between events and broker records. A record is a JSON object with a field for each non-NULL column.
//!
//! Invariant: an event round-trips through its record unchanged, and a record always decodes to the same event.

use crate::uuids;
use atoll_model::text::{self, ArrayValue, Json, JsonParts, json_parts};
use atoll_model::{
    BrokerTopic, Column, EVENT_AT, EVENT_ID, Error, ErrorKind, ExactType, Result, Row, SqlType, Table, Value, Zone,
};
use atoll_ports::broker::{NewRecord, Record};

/// Maximum number of dimensions of an array.
const MAX_DIMENSIONS: usize = 6;

/// Returns the columns of a topic that are not hidden.
pub fn visible_columns(topic: &Table) -> impl Iterator<Item = &Column> + Clone {
    topic.columns.iter().filter(|column| !column.hidden)
}

/// Encodes a row of the topic's table as a record.
pub(super) fn encode_event(topic: &Table, broker_topic: &BrokerTopic, row: &[Value]) -> NewRecord {
    let mut fields = vec![];
    let mut key = vec![];
    for (column, value) in topic.columns.iter().zip(row).filter(|(column, value)| !column.hidden && !value.is_null()) {
        fields.push(format!("{}:{}", serde_json::Value::from(&*column.name), json_text(&column.ty, value)));
        if broker_topic.key.contains(&column.name) {
            key.push(key_text(&column.ty, value));
        }
    }
    NewRecord {
        key: (!key.is_empty()).then(|| key.join(",")),
        value: Some(format!("{{{}}}", fields.join(","))),
        partition: None,
    }
}

/// Formats a part of a record's key. Equal numbers have the same text, so that their events go to the same partition.
fn key_text(ty: &SqlType, value: &Value) -> String {
    let text = text::to_text(ty, value);
    if *ty == SqlType::Exact(ExactType::Numeric(None)) && text.contains('.') {
        return text.trim_end_matches('0').trim_end_matches('.').to_owned();
    }
    text
}

fn is_json(ty: &SqlType) -> bool {
    matches!(ty, SqlType::Json | SqlType::Jsonb | SqlType::Exact(ExactType::Jsonb))
}

/// True if nested JSON arrays preserve an array's dimensions. Other arrays are sent as a string in their text format.
fn has_json_form(element: &SqlType, array: &ArrayValue) -> bool {
    array.dimensions.iter().all(|(lower, _)| *lower == 1) && (array.dimensions.len() <= 1 || !is_json(element))
}

fn json_array(element: &SqlType, dimensions: &[(i32, i32)], values: &[Value]) -> String {
    let items: Vec<String> = match dimensions {
        [(_, length), _, ..] => {
            let parts = values.chunks(values.len() / *length as usize);
            parts.map(|part| json_array(element, &dimensions[1..], part)).collect()
        }
        _ => values.iter().map(|value| json_text(element, value)).collect(),
    };
    format!("[{}]", items.join(","))
}

/// Formats a value like `to_json` in UTC. Arrays have no spaces, and JSON is copied unchanged.
fn json_text(ty: &SqlType, value: &Value) -> String {
    let plain = || text::to_text(ty, value);
    let json = match (ty, value) {
        (_, Value::Null) => Json::Null,
        (_, Value::Bool(value)) => Json::Bool(*value),
        _ if is_json(ty) => return plain(),
        (SqlType::Array(element), Value::Array(values)) => return json_array(element, &[], values),
        (SqlType::Exact(ExactType::Array(element)), _) => match ArrayValue::parse(element, &plain(), &Zone::UTC) {
            Ok(array) if has_json_form(element, &array) => {
                return json_array(element, &array.dimensions, &array.elements);
            }
            _ => Json::Text(plain()),
        },
        // NaN and infinity are not JSON numbers, so they become strings.
        (
            SqlType::Int2
            | SqlType::Int4
            | SqlType::Int8
            | SqlType::Numeric(_)
            | SqlType::Float4
            | SqlType::Float8
            | SqlType::Exact(ExactType::Numeric(_)),
            _,
        ) => Json::parse(&plain()).unwrap_or_else(|_| Json::Text(plain())),
        (SqlType::Timestamp(_) | SqlType::TimestampTz(_), _) => {
            let time = plain().replacen(' ', "T", 1);
            // Most ISO 8601 parsers require the minutes of an offset.
            Json::Text(if time.ends_with("+00") { time + ":00" } else { time })
        }
        _ => Json::Text(plain()),
    };
    json.to_string()
}

/// Decodes a record into an event row.
///
/// # Errors
/// An error of class 22 or 23 if the record is not a valid event.
pub fn decode_event(topic: &Table, broker_topic: &BrokerTopic, record: &Record) -> Result<Row> {
    let Some(payload) = &record.value else { return Err(tombstone_error(record)) };
    let json = std::str::from_utf8(payload)
        .map_err(|_| Error::new(ErrorKind::InvalidEncoding, "record is not valid UTF-8"))?;
    let JsonParts::Members(fields) = json_parts(json.trim_start_matches('\u{feff}'))? else {
        return Err(Error::new(ErrorKind::InvalidText, "record is not a JSON object"));
    };
    let mut row = vec![Value::Null; visible_columns(topic).count()];
    // Every reader must see the same event, so `today` refers to the record's time and no session's settings apply.
    let zone = Zone::UTC.at(record.time);
    for (name, json) in fields {
        match visible_columns(topic).zip(&mut row).find(|(column, _)| column.name == name) {
            Some((column, slot)) => {
                *slot = parse_json_value(&column.ty, json, &zone)
                    .and_then(|value| check_representable(&column.ty, value))
                    .map_err(|e| e.detail(format!("The invalid value is in field \"{name}\".")))?
            }
            None if broker_topic.ignores_unknown_fields => {}
            None => {
                let message = format!("topic \"{}\" has no column for the field {name:?}", topic.name);
                return Err(Error::new(ErrorKind::InvalidText, message));
            }
        }
    }
    for (column, value) in visible_columns(topic).zip(&mut row).filter(|(_, value)| value.is_null()) {
        *value = implicit_value(broker_topic, column, record);
        if column.not_null && value.is_null() {
            let message = format!("record has no value for non-null column \"{}\"", column.name);
            return Err(Error::new(ErrorKind::NotNullViolation, message));
        }
    }
    Ok(row)
}

/// Builds the error for a tombstone record. The error includes the key, because a dead-letter table from an older
/// release has no key column.
fn tombstone_error(record: &Record) -> Error {
    let error = Error::new(ErrorKind::InvalidText, "record is a tombstone and has no value");
    let Some(key) = &record.key else { return error };
    let key_text = match std::str::from_utf8(key) {
        Ok(key) if !key.contains('\0') => key.to_owned(),
        _ => text::to_text(&SqlType::Bytea, &Value::Bytea(key.clone())),
    };
    error.detail(format!("The record's key is \"{key_text}\"."))
}

/// Returns the value of a column that the record's JSON omits.
pub(super) fn implicit_value(broker_topic: &BrokerTopic, column: &Column, record: &Record) -> Value {
    match column.name.as_str() {
        EVENT_ID => Value::Text(uuids::of_record(&broker_topic.name, record)),
        EVENT_AT => Value::TimestampTz(record.time),
        _ => Value::Null,
    }
}

/// Rejects intervals that are valid as text but that the query engine cannot represent.
fn check_representable(ty: &SqlType, value: Value) -> Result<Value> {
    if matches!(ty, SqlType::Interval | SqlType::Array(_)) {
        crate::rows::build(ty, 1, std::iter::once(&value))?;
    }
    Ok(value)
}

fn parse_json_value(ty: &SqlType, json: &str, zone: &Zone) -> Result<Value> {
    match (ty, json.as_bytes().first()) {
        _ if is_json(ty) => text::parse_in(ty, json, zone),
        (SqlType::Exact(exact @ ExactType::Array(element)), Some(b'[')) => {
            Ok(Value::exact(exact, parse_json_array(element, json, zone)?.to_text(element, &Zone::UTC)))
        }
        (SqlType::Array(item), Some(b'[')) => match json_parts(json)? {
            JsonParts::Items(items) => {
                items.iter().map(|json| parse_json_value(item, json, zone)).collect::<Result<_>>().map(Value::Array)
            }
            _ => text::parse_in(ty, json, zone),
        },
        (_, Some(b'"')) if !json.contains('\\') => text::parse_in(ty, &json[1..json.len() - 1], zone),
        (_, Some(b'"' | b'n')) => match Json::parse(json)? {
            Json::Text(unescaped) => text::parse_in(ty, &unescaped, zone),
            _ => Ok(Value::Null),
        },
        _ => text::parse_in(ty, json, zone),
    }
}

/// Parses a JSON array. Each level of nested arrays of one length is a dimension, unless the elements are JSON.
fn parse_json_array(element: &SqlType, json: &str, zone: &Zone) -> Result<ArrayValue> {
    let max_dimensions = if is_json(element) { 1 } else { MAX_DIMENSIONS };
    let mut dimensions = vec![];
    let mut parts = vec![json];
    while dimensions.len() < max_dimensions
        && let Some(lists) = parts.iter().copied().map(json_items).collect::<Option<Vec<_>>>()
        && let Some(length) = lists.first().map(Vec::len)
        && lists.iter().all(|list| list.len() == length)
    {
        dimensions.push((1, i32::try_from(length).unwrap_or(i32::MAX)));
        parts = lists.concat();
    }
    ArrayValue::new(
        dimensions,
        parts.into_iter().map(|json| parse_json_value(element, json, zone)).collect::<Result<_>>()?,
    )
}

fn json_items(json: &str) -> Option<Vec<&str>> {
    match json_parts(json).ok()? {
        JsonParts::Items(items) => Some(items),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exact_values_round_trip_through_json() -> Result<()> {
        let numeric = SqlType::Exact(ExactType::Numeric(None));
        let jsonb = SqlType::Exact(ExactType::Jsonb);
        let array_of = |element: &SqlType| SqlType::Exact(ExactType::Array(Box::new(element.clone())));
        for (ty, input, json) in [
            (numeric.clone(), "1.500000000000", "1.500000000000"),
            (numeric.clone(), "NaN", r#""NaN""#),
            (jsonb.clone(), "[1.0]", "[1.0]"),
            (array_of(&numeric), "{}", "[]"),
            (array_of(&numeric), "{{1.0,NULL},{3,4}}", "[[1.0,null],[3,4]]"),
            (array_of(&numeric), "[0:1]={1,2}", r#""[0:1]={1,2}""#),
            (array_of(&jsonb), "{[1],[2]}", "[[1],[2]]"),
            (array_of(&jsonb), "{{1},{2}}", r#""{{1},{2}}""#),
            (SqlType::TimestampTz(None), "-infinity", r#""-infinity""#),
        ] {
            let value = text::parse(&ty, input)?;
            assert_eq!(json_text(&ty, &value), json);
            assert_eq!(parse_json_value(&ty, json, &Zone::UTC)?, value);
        }
        assert!(parse_json_value(&array_of(&numeric), "[[1],[2,3]]", &Zone::UTC).is_err());
        assert_eq!(key_text(&numeric, &text::parse(&numeric, "100.00")?), "100");
        Ok(())
    }
}
