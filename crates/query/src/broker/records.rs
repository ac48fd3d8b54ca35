//! Events as a broker's records: a JSON object with a field for each column that is not NULL.
//!
//! Invariant: an event that is made a record and read again is the same; a record is the same event whenever it is read.

use crate::pg::functions::{json_alone, json_text};
use crate::pg::uuids;
use atoll_model::text::{self, JsonParts, json_parts};
use atoll_model::{
    BrokerTopic, Column, EVENT_AT, EVENT_ID, Error, ErrorKind, Result, Row, SqlType, Table, Value, Zone,
};
use atoll_ports::broker::{NewRecord, Record};

/// The columns of a topic's events.
pub(crate) fn visible(topic: &Table) -> impl Iterator<Item = &Column> + Clone {
    topic.columns.iter().filter(|column| !column.hidden)
}

/// The record of a row of the topic's table.
pub(super) fn record(topic: &Table, at: &BrokerTopic, row: &[Value]) -> Result<NewRecord> {
    let (mut fields, mut key) = (vec![], vec![]);
    for (column, value) in topic.columns.iter().zip(row).filter(|(column, value)| !column.hidden && !value.is_null()) {
        fields.push(format!(
            "{}:{}",
            serde_json::Value::from(&*column.name),
            json_text(&column.ty, value, &Zone::UTC)?
        ));
        if at.key.contains(&column.name) {
            key.push(text::to_text(&column.ty, value));
        }
    }
    Ok(NewRecord { key: (!key.is_empty()).then(|| key.join(",")), value: format!("{{{}}}", fields.join(",")) })
}

/// The event of a record.
///
/// # Errors
/// Of the classes 22 and 23: why it is none.
pub(crate) fn event(topic: &Table, at: &BrokerTopic, record: &Record) -> Result<Row> {
    let Some(payload) = &record.value else { return Err(tombstone(record)) };
    let json = std::str::from_utf8(payload)
        .map_err(|_| Error::new(ErrorKind::InvalidEncoding, "the record is no JSON: it is not UTF-8"))?;
    let JsonParts::Members(fields) = json_parts(json.trim_start_matches('\u{feff}'))? else {
        return Err(Error::new(ErrorKind::InvalidText, "the record is no JSON object"));
    };
    let mut row = vec![Value::Null; visible(topic).count()];
    for (name, json) in fields {
        match visible(topic).zip(&mut row).find(|(column, _)| column.name == name) {
            Some((column, place)) => {
                *place = value(&column.ty, json)
                    .and_then(|value| carried(&column.ty, value))
                    .map_err(|e| e.detail(format!("Field \"{name}\".")))?
            }
            None if at.ignores_unknown_fields => {}
            None => {
                let message = format!("topic \"{}\" has no column for the field {name:?}", topic.name);
                return Err(Error::new(ErrorKind::InvalidText, message));
            }
        }
    }
    for (column, value) in visible(topic).zip(&mut row).filter(|(_, value)| value.is_null()) {
        *value = implied(at, column, record);
        if column.not_null && value.is_null() {
            let message = format!("the record lacks the field \"{}\", which may not be NULL", column.name);
            return Err(Error::new(ErrorKind::NotNullViolation, message));
        }
    }
    Ok(row)
}

/// The error names the key, because a dead-letter table from an older release has no column for it.
fn tombstone(record: &Record) -> Error {
    let error = Error::new(ErrorKind::InvalidText, "the record is a tombstone and has no value");
    let Some(key) = &record.key else { return error };
    let shown = match std::str::from_utf8(key) {
        Ok(key) if !key.contains('\0') => key.to_owned(),
        _ => text::to_text(&SqlType::Bytea, &Value::Bytea(key.clone())),
    };
    error.detail(format!("Its key is \"{shown}\"."))
}

/// What a column is where a record does not say.
pub(super) fn implied(at: &BrokerTopic, column: &Column, record: &Record) -> Value {
    match column.name.as_str() {
        EVENT_ID => Value::Text(uuids::of_record(&at.name, record)),
        EVENT_AT => Value::TimestampTz(record.time),
        _ => Value::Null,
    }
}

/// Queries carry fewer intervals than there are texts of.
fn carried(ty: &SqlType, value: Value) -> Result<Value> {
    if matches!(ty, SqlType::Interval | SqlType::Array(_)) {
        crate::rows::to_scalar(ty, &value)?;
    }
    Ok(value)
}

fn value(ty: &SqlType, json: &str) -> Result<Value> {
    match (ty, json.as_bytes().first()) {
        (SqlType::Json | SqlType::Jsonb, _) => text::parse(ty, json),
        (SqlType::Array(item), Some(b'[')) => match json_parts(json)? {
            JsonParts::Items(items) => {
                items.iter().map(|json| value(item, json)).collect::<Result<_>>().map(Value::Array)
            }
            _ => text::parse(ty, json),
        },
        (_, Some(b'"')) if !json.contains('\\') => text::parse(ty, &json[1..json.len() - 1]),
        (_, Some(b'"' | b'n')) => match json_alone(json)? {
            Value::Text(alone) => text::parse(ty, &alone),
            null => Ok(null),
        },
        _ => text::parse(ty, json),
    }
}
