//! Converts between events and broker records. A record is a JSON object with a field for each non-NULL column.
//!
//! Invariant: an event round-trips through its record unchanged, and a record always decodes to the same event.

use crate::uuids;
use atoll_model::text::{self, Json, JsonParts, json_parts};
use atoll_model::{BrokerTopic, Column, EVENT_AT, EVENT_ID, Error, ErrorKind, Result, Row, SqlType, Table, Value};
use atoll_ports::broker::{NewRecord, Record};

/// Returns the columns of a topic that are not hidden.
pub fn visible_columns(topic: &Table) -> impl Iterator<Item = &Column> + Clone {
    topic.columns.iter().filter(|column| !column.hidden)
}

/// Encodes a row of the topic's table as a record.
pub(super) fn encode_event(topic: &Table, broker_topic: &BrokerTopic, row: &[Value]) -> NewRecord {
    let (mut fields, mut key) = (vec![], vec![]);
    for (column, value) in topic.columns.iter().zip(row).filter(|(column, value)| !column.hidden && !value.is_null()) {
        fields.push(format!("{}:{}", serde_json::Value::from(&*column.name), json_text(&column.ty, value)));
        if broker_topic.key.contains(&column.name) {
            key.push(text::to_text(&column.ty, value));
        }
    }
    NewRecord { key: (!key.is_empty()).then(|| key.join(",")), value: format!("{{{}}}", fields.join(",")) }
}

/// Formats a value like `to_json` in UTC. Arrays have no spaces, and JSON is copied unchanged.
fn json_text(ty: &SqlType, value: &Value) -> String {
    let plain = || text::to_text(ty, value);
    let json = match (ty, value) {
        (_, Value::Null) => Json::Null,
        (_, Value::Bool(value)) => Json::Bool(*value),
        (SqlType::Json | SqlType::Jsonb, Value::Text(json)) => return json.clone(),
        (SqlType::Array(element), Value::Array(values)) => {
            let elements: Vec<String> = values.iter().map(|value| json_text(element, value)).collect();
            return format!("[{}]", elements.join(","));
        }
        // NaN and infinity are not JSON numbers, so they become strings.
        (
            SqlType::Int2 | SqlType::Int4 | SqlType::Int8 | SqlType::Numeric(_) | SqlType::Float4 | SqlType::Float8,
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
    for (name, json) in fields {
        match visible_columns(topic).zip(&mut row).find(|(column, _)| column.name == name) {
            Some((column, slot)) => {
                *slot = parse_json_value(&column.ty, json)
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

fn parse_json_value(ty: &SqlType, json: &str) -> Result<Value> {
    match (ty, json.as_bytes().first()) {
        (SqlType::Json | SqlType::Jsonb, _) => text::parse(ty, json),
        (SqlType::Array(item), Some(b'[')) => match json_parts(json)? {
            JsonParts::Items(items) => {
                items.iter().map(|json| parse_json_value(item, json)).collect::<Result<_>>().map(Value::Array)
            }
            _ => text::parse(ty, json),
        },
        (_, Some(b'"')) if !json.contains('\\') => text::parse(ty, &json[1..json.len() - 1]),
        (_, Some(b'"' | b'n')) => match Json::parse(json)? {
            Json::Text(unescaped) => text::parse(ty, &unescaped),
            _ => Ok(Value::Null),
        },
        _ => text::parse(ty, json),
    }
}
