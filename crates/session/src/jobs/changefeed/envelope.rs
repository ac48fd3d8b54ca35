//! Encodes change events as Debezium's envelope in JSON, without a schema.
//!
//! Invariant: a value appears as `to_jsonb` shows it in UTC, or as a string if `jsonb` cannot hold it. No value can
//! stop a changefeed here.

use atoll_model::{Catalog, Column, Result, Row, Table, Value, clock, text};
use atoll_ports::changefeed::ChangeEvent;
use atoll_query::schema::Definitions;
use atoll_query::{datums, object_names, user_types};
use atoll_sql::functions::to_jsonb;
use atoll_sql::types::{Settings, Type};
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

/// An event whose objects are JSON texts.
pub(super) struct Envelope {
    /// `None` for a truncation, and for a table without a primary key.
    pub(super) key: Option<String>,
    pub(super) op: &'static str,
    pub(super) before: Option<String>,
    pub(super) after: Option<String>,
    pub(super) source: String,
    /// The member of `source` that identifies the event.
    pub(super) sequence: String,
    /// The time at which the event was encoded.
    pub(super) ts_ms: i64,
}

impl Envelope {
    /// The operation of a deletion.
    pub(super) const DELETE: &str = "d";

    /// Returns the value of the event's record at a broker.
    pub(super) fn to_json(&self) -> String {
        let Envelope { op, source, ts_ms, .. } = self;
        let [before, after] = [&self.before, &self.after].map(|row| row.as_deref().unwrap_or("null"));
        format!(r#"{{"before":{before},"after":{after},"source":{source},"op":"{op}","ts_ms":{ts_ms}}}"#)
    }
}

pub(super) fn encode(feed: &str, events: Vec<ChangeEvent>) -> Result<Vec<Envelope>> {
    let mut formats = HashMap::new();
    let mut envelopes = Vec::with_capacity(events.len());
    for event in events {
        // A transaction can have several definitions of a table. The format keeps its own alive.
        let format = match formats.entry((event.catalog.version().0, Arc::as_ptr(&event.table))) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(slot) => slot.insert(TableFormat::new(feed, &event.catalog, &event.table)?),
        };
        envelopes.push(format.envelope(&event));
    }
    Ok(envelopes)
}

/// The parts of an event that depend only on the table's definition.
struct TableFormat {
    definitions: Arc<Definitions>,
    table: Arc<Table>,
    visible: Vec<Field>,
    key: Vec<Field>,
    /// The constant members of `source`.
    source: String,
    settings: Settings,
}

struct Field {
    position: usize,
    /// The column's name as a JSON string.
    name: String,
    ty: Type,
}

impl TableFormat {
    fn new(feed: &str, catalog: &Arc<Catalog>, table: &Arc<Table>) -> Result<Self> {
        let field = |position: usize| -> Result<Field> {
            let column = &table.columns[position];
            Ok(Field { position, name: quote(&column.name), ty: user_types::column_type(catalog, column)? })
        };
        let key = if table.has_hidden_key() { vec![] } else { table.key_positions() };
        let schema = table.name.schema();
        let source = [
            ("version", env!("CARGO_PKG_VERSION")),
            ("connector", "atoll"),
            ("name", feed),
            (
                "db",
                catalog.databases().get(&catalog.schemas().database_of(schema)).map_or("", |database| &database.name),
            ),
            ("schema", catalog.schemas().name_of(schema)),
            ("table", table.name.as_str()),
        ];
        Ok(TableFormat {
            definitions: Arc::new(Definitions::new(catalog.clone())),
            table: table.clone(),
            visible: datums::visible_positions(table).into_iter().map(field).collect::<Result<_>>()?,
            key: key.into_iter().map(field).collect::<Result<_>>()?,
            source: source.map(|(name, value)| format!("\"{name}\":{}", quote(value))).join(","),
            settings: Settings::default(),
        })
    }

    fn envelope(&self, event: &ChangeEvent) -> Envelope {
        let ChangeEvent { stamp, number, before, after, is_snapshot, .. } = event;
        let common = &self.source;
        let micros = stamp.time;
        let millis = stamp.time / 1000;
        let times = format!(r#""ts_ms":{millis},"ts_us":{micros},"txId":{micros}"#);
        let sequence = format!(r#""sequence":"{stamp}/{number:015}""#);
        let keyed_row = after.as_ref().or(before.as_ref()).filter(|_| !self.key.is_empty());
        Envelope {
            key: keyed_row.map(|row| self.object(&self.key, row)),
            op: match (before, after) {
                (None, Some(_)) if *is_snapshot => "r",
                (None, Some(_)) => "c",
                (Some(_), Some(_)) => "u",
                (Some(_), None) => Envelope::DELETE,
                (None, None) => "t",
            },
            before: before.as_ref().map(|row| self.object(&self.visible, row)),
            after: after.as_ref().map(|row| self.object(&self.visible, row)),
            source: format!(r#"{{{common},{times},"snapshot":{is_snapshot},{sequence}}}"#),
            sequence,
            ts_ms: clock::now() / 1000,
        }
    }

    fn object(&self, fields: &[Field], row: &Row) -> String {
        let member = |Field { position, name, ty }: &Field| {
            format!("{name}:{}", self.value(&row[*position], &self.table.columns[*position], ty))
        };
        format!("{{{}}}", fields.iter().map(member).collect::<Vec<_>>().join(","))
    }

    fn value(&self, value: &Value, column: &Column, ty: &Type) -> String {
        let datum = if column.holds_object_ids() {
            let names = object_names::to_names(&self.definitions, &self.table, column, value.clone());
            names.and_then(|names| datums::from_stored(names, &column.type_of_names()))
        } else {
            datums::from_column(value.clone(), column, ty)
        };
        match datum.and_then(|datum| to_jsonb(&datum, &self.settings)) {
            // The object of the row adds a level.
            Ok(json) if json.depth() < text::MAX_STORED_JSONB_DEPTH => json.to_string(),
            _ => quote(&text::to_text(&column.ty, value)),
        }
    }
}

fn quote(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}
