//! Checks and generates identifiers, and resolves the names of columns.

use super::limits;
use crate::{ColumnId, Error, ErrorKind, Result, Table};

/// The maximum length of an identifier in bytes, as in PostgreSQL (`NAMEDATALEN - 1`).
const MAX_IDENTIFIER_BYTES: usize = 63;

/// Rejects empty names and names that PostgreSQL would truncate.
pub(crate) fn check(name: &str) -> Result<()> {
    if name.is_empty() {
        return Err(Error::new(ErrorKind::Syntax, "zero-length delimited identifier"));
    }
    if name.len() > MAX_IDENTIFIER_BYTES {
        return Err(Error::new(
            ErrorKind::ProgramLimit,
            format!("identifier \"{name}\" is longer than {MAX_IDENTIFIER_BYTES} bytes"),
        ));
    }
    Ok(())
}

pub(crate) fn duplicate_relation(name: &str) -> Error {
    Error::new(ErrorKind::DuplicateTable, format!("relation \"{name}\" already exists"))
}

pub(crate) fn no_relation(name: &str) -> Error {
    Error::new(ErrorKind::UndefinedTable, format!("relation \"{name}\" does not exist"))
}

pub(crate) fn no_role(name: &str) -> Error {
    Error::new(ErrorKind::UndefinedObject, format!("role \"{name}\" does not exist"))
}

pub(crate) fn no_column(table: &Table, name: &str) -> Error {
    Error::new(ErrorKind::UndefinedColumn, format!("column \"{name}\" of relation \"{}\" does not exist", table.name))
}

/// Builds `<first>_<second>_<label>`, truncating the longer part until the name fits. Corresponds to PostgreSQL's
/// `makeObjectName`.
fn compose(first: &str, second: &str, label: &str) -> String {
    let separators = 1 + usize::from(!second.is_empty());
    let max_bytes = MAX_IDENTIFIER_BYTES.saturating_sub(label.len() + separators);
    let mut a = first.len();
    let mut b = second.len();
    while a + b > max_bytes {
        if a > b { a -= 1 } else { b -= 1 }
    }
    let a = truncate_bytes(first, a);
    let b = truncate_bytes(second, b);
    if second.is_empty() { format!("{a}_{label}") } else { format!("{a}_{b}_{label}") }
}

/// Truncates `text` to at most `bytes` bytes, at a character boundary.
fn truncate_bytes(text: &str, bytes: usize) -> &str {
    &text[..text.floor_char_boundary(bytes)]
}

/// Returns the first unused name of the form `<first>_<second>_<label>`, truncated to the identifier length limit. On a
/// collision, appends 1, 2 and so on to the label.
pub fn choose_name(first: &str, second: &str, label: &str, is_taken: impl Fn(&str) -> bool) -> String {
    let mut name = compose(first, second, label);
    let mut number = 0u32;
    while is_taken(&name) {
        number += 1;
        name = compose(first, second, &format!("{label}{number}"));
    }
    name
}

/// Joins column names in the way that PostgreSQL does for generated index and foreign key names.
pub(crate) fn join_column_names<'a>(columns: impl IntoIterator<Item = &'a str>) -> String {
    let mut joined = String::new();
    for column in columns {
        if joined.len() > MAX_IDENTIFIER_BYTES {
            break;
        }
        if !joined.is_empty() {
            joined.push('_');
        }
        joined.push_str(column);
    }
    joined
}

impl Table {
    /// Resolves column names to IDs and rejects duplicates. `error` builds the error for an unknown name.
    pub(crate) fn bind(&self, names: &[String], error: impl Fn(&str) -> Error) -> Result<Vec<ColumnId>> {
        let mut ids = Vec::with_capacity(names.len());
        for name in names {
            let position =
                self.position_of(name).filter(|position| !self.columns[*position].hidden).ok_or_else(|| error(name))?;
            let id = self.columns[position].id;
            if ids.contains(&id) {
                return Err(Error::new(
                    ErrorKind::DuplicateColumn,
                    format!("column \"{name}\" appears twice in constraint"),
                ));
            }
            ids.push(id);
        }
        limits::check("columns in a key", ids.len().saturating_sub(1), limits::MAX_KEY_COLUMNS)?;
        Ok(ids)
    }

    /// Returns the names of the given columns.
    pub fn column_names(&self, ids: &[ColumnId]) -> Vec<&str> {
        ids.iter().filter_map(|id| self.position(*id)).map(|p| self.columns[p].name.as_str()).collect()
    }

    /// Returns true if the table has a constraint with this name.
    pub fn has_constraint(&self, name: &str) -> bool {
        self.primary_key.as_deref() == Some(name)
            || self.checks.iter().any(|c| c.name == name)
            || self.foreign_keys.iter().any(|f| f.name == name)
            || self.indexes.iter().any(|i| i.constraint && i.name == name)
    }
}
