//! The statements of the writer, and their effects on the rows.
//!
//! A row has its last writer in `txn`, and all its writers in `trail`. Its `body` may be a large value.

use super::tables::{Image, Rows};

pub const COLUMNS: &str = "id int PRIMARY KEY, txn int NOT NULL, trail text NOT NULL, body text NOT NULL";

/// Identifies a transaction. Its negative marks the writes that a savepoint undoes, and zero marks the initial rows.
pub type Number = i64;

/// One statement.
#[derive(Clone, Debug)]
pub struct Write {
    pub table: String,
    pub operation: Operation,
}

#[derive(Clone, Debug)]
pub enum Operation {
    /// Updates rows, and replaces their bodies if a length is given.
    Append {
        keys: Vec<i64>,
        body_bytes: Option<usize>,
    },
    /// Updates the rows that exist, and inserts the others.
    Upsert {
        keys: Vec<i64>,
        body_bytes: usize,
    },
    Insert {
        key: i64,
        body_bytes: usize,
    },
    Delete {
        key: i64,
    },
    /// Gives each of two rows the other's key. One of them may be absent.
    Exchange(i64, i64),
}

impl Write {
    pub fn sql(&self, number: Number) -> String {
        let table = &self.table;
        let append = format!("txn = {number}, trail = {table}.trail || '{number},'");
        let body = |bytes: usize| format!("rpad('{number}', {bytes}, ' {number}')");
        let values = |key: i64, bytes: usize| format!("({key}, {number}, '{number},', {})", body(bytes));
        match &self.operation {
            Operation::Append { keys, body_bytes } => {
                let new_body = body_bytes.map(|bytes| format!(", body = {}", body(bytes))).unwrap_or_default();
                let condition = match keys.as_slice() {
                    [key] => format!("= {key}"),
                    keys => format!("IN ({})", keys.iter().map(i64::to_string).collect::<Vec<_>>().join(", ")),
                };
                format!("UPDATE {table} SET {append}{new_body} WHERE id {condition}")
            }
            Operation::Upsert { keys, body_bytes } => {
                let rows: Vec<String> = keys.iter().map(|key| values(*key, *body_bytes)).collect();
                format!("INSERT INTO {table} VALUES {} ON CONFLICT (id) DO UPDATE SET {append}", rows.join(", "))
            }
            Operation::Insert { key, body_bytes } => {
                format!("INSERT INTO {table} VALUES {}", values(*key, *body_bytes))
            }
            Operation::Delete { key } => format!("DELETE FROM {table} WHERE id = {key}"),
            Operation::Exchange(a, b) => {
                format!("UPDATE {table} SET id = {} - id, {append} WHERE id IN ({a}, {b})", a + b)
            }
        }
    }

    /// Returns the keys of the rows that it changes while other transactions may do so too.
    pub fn contended_keys(&self) -> &[i64] {
        match &self.operation {
            Operation::Append { keys, .. } | Operation::Upsert { keys, .. } => keys,
            Operation::Insert { .. } | Operation::Delete { .. } | Operation::Exchange(..) => &[],
        }
    }

    pub fn apply(&self, number: Number, rows: &mut Rows) {
        match &self.operation {
            Operation::Append { keys, body_bytes } => {
                for (_, row) in rows.iter_mut().filter(|(key, _)| keys.contains(*key)) {
                    append(row, number);
                    row.extend(body_bytes.map(|bytes| ("body".to_owned(), body(number, bytes))));
                }
            }
            Operation::Upsert { keys, body_bytes } => {
                for key in keys {
                    let entry = rows.entry(*key).and_modify(|row| append(row, number));
                    entry.or_insert_with(|| new_row(*key, number, *body_bytes));
                }
            }
            Operation::Insert { key, body_bytes } => _ = rows.insert(*key, new_row(*key, number, *body_bytes)),
            Operation::Delete { key } => _ = rows.remove(key),
            Operation::Exchange(a, b) => {
                for (key, row) in [(*b, rows.remove(a)), (*a, rows.remove(b))] {
                    let Some(mut row) = row else { continue };
                    append(&mut row, number);
                    row.insert("id".into(), key.to_string());
                    rows.insert(key, row);
                }
            }
        }
    }
}

/// Returns the last transaction that has written a row.
pub fn writer_of(row: &Image) -> Option<Number> {
    row.get("txn")?.parse().ok()
}

/// Returns the transactions that have written a row, in order.
pub fn trail_of(row: &Image) -> impl Iterator<Item = Number> {
    row.get("trail").into_iter().flat_map(|trail| trail.split(',')).filter_map(|number| number.parse().ok())
}

fn body(number: Number, bytes: usize) -> String {
    format!("{number} ").chars().cycle().take(bytes).collect()
}

fn new_row(key: i64, number: Number, body_bytes: usize) -> Image {
    Image::from([
        ("id".into(), key.to_string()),
        ("txn".into(), number.to_string()),
        ("trail".into(), format!("{number},")),
        ("body".into(), body(number, body_bytes)),
    ])
}

fn append(row: &mut Image, number: Number) {
    row.insert("txn".into(), number.to_string());
    row.entry("trail".into()).or_default().push_str(&format!("{number},"));
}
