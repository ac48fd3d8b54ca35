//! The contents of tables as text, and the changes with which a consumer keeps a copy of them.

use std::collections::BTreeMap;

use atoll_model::{Value, text};

use crate::cluster::simulation::client::Client;
use crate::cluster::simulation::search::workload::{Failure, SharedTable, Verdict, ensure};

/// The length to which a value in a message is cut.
const MAX_QUOTED_CHARS: usize = 120;

/// The values of a row by the names of their columns. The text format omits NULL.
pub type Image = BTreeMap<String, String>;

/// The rows of a table by their keys.
pub type Rows = BTreeMap<i64, Image>;

/// The rows of some tables by the names of those tables.
pub type Tables = BTreeMap<String, Rows>;

/// The way in which a consumer receives values. Both agree on integers and strings.
#[derive(Clone, Copy)]
pub enum Format {
    Text,
    Json,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub table: String,
    pub action: Action,
    /// True if it repeats what a table already had, as the rows of a snapshot or a rewrite do.
    pub is_copy: bool,
}

/// An old row may lack any value. That of an update may also lack an unchanged key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    Insert(Image),
    Update { old: Image, new: Image },
    Delete(Image),
    Truncate,
}

impl Action {
    pub fn new_row(&self) -> Option<&Image> {
        match self {
            Action::Insert(new) | Action::Update { new, .. } => Some(new),
            Action::Delete(_) | Action::Truncate => None,
        }
    }

    /// Changes the rows as a subscriber would, which has the same primary key.
    pub fn apply(&self, table: &SharedTable, rows: &mut Rows) -> Verdict {
        match self {
            Action::Insert(new) => insert(table, rows, new),
            Action::Update { old, new } => {
                let key = key_of(table, if old.is_empty() { new } else { old })?;
                remove(table, rows, key, old)?;
                insert(table, rows, new)
            }
            Action::Delete(old) => remove(table, rows, key_of(table, old)?, old),
            Action::Truncate => {
                rows.clear();
                Ok(())
            }
        }
    }
}

fn key_of(table: &SharedTable, row: &Image) -> Verdict<i64> {
    let key = row.get(table.key).and_then(|key| key.parse().ok());
    key.ok_or_else(|| Failure::Violation(format!("a row of {} has no key: {}", table.name, describe(Some(row)))))
}

fn insert(table: &SharedTable, rows: &mut Rows, new: &Image) -> Verdict {
    let replaced = rows.insert(key_of(table, new)?, new.clone());
    ensure(replaced.is_none(), || {
        format!("{} gets {} while it has {}", table.name, describe(Some(new)), describe(replaced.as_ref()))
    })
}

fn remove(table: &SharedTable, rows: &mut Rows, key: i64, old: &Image) -> Verdict {
    let removed = rows.remove(&key);
    let has_old_values = |row: &Image| old.iter().all(|(column, value)| row.get(column) == Some(value));
    ensure(removed.as_ref().is_some_and(has_old_values), || {
        let found = describe(removed.as_ref());
        format!("a change of key {key} in {} expects {}, but finds {found}", table.name, describe(Some(old)))
    })
}

pub fn describe(row: Option<&Image>) -> String {
    let Some(row) = row else { return "no row".into() };
    let quote = |(column, value): (&String, &String)| {
        // The end of a list differs more often than its start.
        let cut = value.char_indices().nth_back(MAX_QUOTED_CHARS).map_or(0, |(index, _)| index);
        format!("{column}: {}{}", if cut > 0 { "..." } else { "" }, &value[cut..])
    };
    format!("({})", row.iter().map(quote).collect::<Vec<_>>().join("; "))
}

/// Checks that each of the `expected` tables has the same rows in `actual`.
pub fn compare(expected: &Tables, actual: &Tables, subject: &str) -> Verdict {
    let no_rows = Rows::new();
    for (table, rows) in expected {
        let found = actual.get(table).unwrap_or(&no_rows);
        if let Some(key) = rows.keys().chain(found.keys()).find(|key| rows.get(*key) != found.get(*key)) {
            let has = describe(found.get(key));
            let lacks = describe(rows.get(key));
            return Err(Failure::Violation(format!("{subject}: key {key} of {table} has {has} instead of {lacks}")));
        }
    }
    Ok(())
}

/// Converts a row that `to_jsonb` has encoded. Returns `None` for anything but an object.
pub fn from_json(json: &serde_json::Value) -> Option<Image> {
    let unquoted = |value: &serde_json::Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    Some(json.as_object()?.iter().map(|(column, value)| (column.clone(), unquoted(value))).collect())
}

/// Parses a JSON text that a query has returned. NULL becomes `null`.
pub fn parse_json(value: &Value) -> Verdict<serde_json::Value> {
    let Value::Text(json) = value else { return Ok(serde_json::Value::Null) };
    serde_json::from_str(json).map_err(|error| Failure::Violation(format!("invalid JSON {json}: {error}")))
}

/// Reads each table in a statement of its own.
pub async fn read_all(client: &mut Client, tables: &[SharedTable], format: Format) -> Verdict<Tables> {
    let mut all = Tables::new();
    for table in tables {
        all.insert(table.name.clone(), read(client, table, format).await?);
    }
    Ok(all)
}

pub async fn read(client: &mut Client, table: &SharedTable, format: Format) -> Verdict<Rows> {
    let columns = match format {
        Format::Text => "*",
        Format::Json => "to_jsonb(whole_row)::text",
    };
    let reply = client.execute(&format!("SELECT {columns} FROM {} AS whole_row", table.name)).await?;
    let mut rows = Rows::new();
    for row in &reply.rows {
        let image: Image = match format {
            Format::Text => {
                let values = reply.columns.iter().zip(row).filter(|(_, value)| !value.is_null());
                values.map(|(column, value)| (column.name.clone(), text::to_text(&column.ty, value))).collect()
            }
            Format::Json => from_json(&parse_json(&row[0])?).unwrap_or_default(),
        };
        insert(table, &mut rows, &image)?;
    }
    Ok(rows)
}
