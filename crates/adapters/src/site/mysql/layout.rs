//! Maps a replica to a table at the site, and builds SQL fragments for that table.
//!
//! A table that Atoll creates is named `f<fragment id>`, and its columns `c<column id>`. Committed definitions never
//! reuse ids, so a rename needs no DDL at the site, where it could not be rolled back. Table and column comments record
//! the user's names. An adopted table, which existed before Atoll used it, keeps its names and is never altered or
//! dropped.

use super::numeric::is_exact_numeric;
use super::types;
use super::values::{self, Params};
use crate::site::index_columns;
use crate::site::predicate::{Dialect, Unstorable};
use atoll_model::{Column, Error, FragmentId, IndexId, Result, SqlType, Table, Value};
use atoll_ports::site::Replica;
use std::fmt::Write as _;
use std::sync::Arc;

/// The table that stores a replica at the site.
pub(super) struct Layout {
    pub(super) table: Arc<Table>,
    pub(super) fragment: FragmentId,
    /// The database that contains the table.
    pub(super) schema: String,
    pub(super) name: String,
    /// True if the table was adopted, not created by Atoll.
    pub(super) adopted: bool,
    /// The quoted, qualified table name.
    pub(super) relation: String,
    /// The quoted names of all columns, separated by commas.
    pub(super) columns: String,
    /// The positions of the key columns.
    pub(super) key: Vec<usize>,
}

/// Quotes an identifier.
pub(super) fn quote(name: &str) -> String {
    format!("`{}`", name.replace('`', "``"))
}

/// Quotes a string literal. Backslashes are not escapes in Atoll's sessions.
pub(super) fn literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// Formats bytes as a hexadecimal literal.
pub(super) fn hexadecimal(bytes: &[u8]) -> String {
    let mut text = String::from("X'");
    for byte in bytes {
        // Writing to a `String` cannot fail.
        let _ = write!(text, "{byte:02x}");
    }
    text + "'"
}

/// Returns the name of the table that holds a fragment.
pub(super) fn table_name(fragment: FragmentId) -> String {
    format!("f{fragment}")
}

impl Layout {
    /// Creates the layout of a replica. `schema` is the database in which Atoll creates its tables.
    pub(super) fn new(replica: &Replica, schema: &str) -> Result<Self> {
        let table = replica.table.clone();
        let adopted =
            table.fragments.iter().find(|f| f.id == replica.fragment).and_then(|f| f.adopted.get(&replica.site));
        let generated_name = table_name(replica.fragment);
        let (schema, name) = match adopted {
            Some(adopted_name) => adopted_name.split_once('.').unwrap_or((schema, adopted_name)),
            None => (schema, generated_name.as_str()),
        };
        let key = table.key_positions();
        if key.len() != table.key.len() || key.is_empty() {
            return Err(Error::internal(format!("key columns of table \"{}\" are missing", table.name)));
        }
        let mut layout = Layout {
            relation: format!("{}.{}", quote(schema), quote(name)),
            columns: String::new(),
            fragment: replica.fragment,
            adopted: adopted.is_some(),
            schema: schema.to_owned(),
            name: name.to_owned(),
            key,
            table: table.clone(),
        };
        layout.columns = layout.column_list(&(0..table.columns.len()).collect::<Vec<_>>());
        Ok(layout)
    }

    /// Returns the type of the column at a position.
    pub(super) fn ty(&self, position: usize) -> &SqlType {
        &self.table.columns[position].ty
    }

    /// Returns the types of all columns.
    pub(super) fn types(&self) -> impl Iterator<Item = &SqlType> {
        self.table.columns.iter().map(|column| &column.ty)
    }

    /// Returns a column's name at the site.
    pub(super) fn site_column_name(&self, column: &Column) -> String {
        if self.adopted { column.name.clone() } else { format!("c{}", column.id) }
    }

    /// Returns the quoted name of the column at a position.
    pub(super) fn column(&self, position: usize) -> String {
        quote(&self.site_column_name(&self.table.columns[position]))
    }

    /// Returns a comma-separated list of quoted column names.
    pub(super) fn column_list(&self, positions: &[usize]) -> String {
        positions.iter().map(|position| self.column(*position)).collect::<Vec<_>>().join(", ")
    }

    /// Returns the column positions of an index, or of the key if `index` is `None`.
    pub(super) fn index_positions(&self, index: Option<IndexId>) -> Result<Vec<usize>> {
        index_columns::positions(&self.table, index)
    }

    /// Returns the placeholder for a parameter that is compared with the column at a position.
    pub(super) fn placeholder(&self, position: usize) -> String {
        match self.ty(position) {
            // Without the cast, the server would compare a decimal and a string as floating-point numbers.
            SqlType::Numeric(limits) => {
                let (precision, scale) = limits.unwrap_or((38, atoll_model::UNCONSTRAINED_SCALE));
                format!("CAST(? AS DECIMAL({precision},{scale}))")
            }
            ty if self.adopted && is_exact_numeric(ty) => {
                format!("CAST(? AS DECIMAL(38,{}))", atoll_model::UNCONSTRAINED_SCALE)
            }
            _ => "?".into(),
        }
    }

    /// Encodes values that are compared with columns of the given types.
    pub(super) fn operands<'a>(&self, typed: impl Iterator<Item = (&'a SqlType, &'a Value)>) -> Result<Params> {
        typed.map(|(ty, value)| values::encode_operand(ty, value, self.adopted)).collect()
    }

    /// Encodes values that are written to columns of the given types.
    pub(super) fn stored_values<'a>(&self, typed: impl Iterator<Item = (&'a SqlType, &'a Value)>) -> Result<Params> {
        typed.map(|(ty, value)| values::encode_stored(ty, value, self.adopted)).collect()
    }

    /// Returns a condition that each of the columns equals a parameter.
    pub(super) fn equality_condition(&self, positions: &[usize]) -> String {
        let comparisons =
            positions.iter().map(|position| format!("{} = {}", self.column(*position), self.placeholder(*position)));
        comparisons.collect::<Vec<_>>().join(" AND ")
    }

    /// Returns a condition that matches any of `count` keys, in a form that the server executes as index lookups.
    pub(super) fn key_list_condition(&self, count: usize) -> String {
        if let [position] = self.key[..] {
            return format!("{} IN ({})", self.column(position), vec![self.placeholder(position); count].join(", "));
        }
        vec![format!("({})", self.equality_condition(&self.key)); count].join(" OR ")
    }

    /// Returns the index hint that prevents a locking statement from scanning the table and blocking on unrelated row
    /// locks.
    pub(super) fn key_index_hint(&self) -> &'static str {
        // An adopted table's key may not be its primary key. Statements on it look up a single key, which needs no
        // hint.
        if self.adopted { "" } else { " FORCE INDEX (PRIMARY)" }
    }

    /// Returns how many keys one statement may look up.
    pub(super) fn max_keys_per_statement(&self, limit: usize) -> usize {
        if self.adopted { 1 } else { limit }
    }

    /// Maps an index name at the site to the key (`Some(None)`) or an index. Returns `None` if it is not in the
    /// definition.
    pub(super) fn index_by_site_name(&self, site_name: &str) -> Option<Option<IndexId>> {
        if site_name == "PRIMARY" {
            return Some(None);
        }
        let is_name_of =
            |id: IndexId| site_name.strip_prefix(&format!("i{id}")).is_some_and(|rest| rest.starts_with('_'));
        self.table.indexes.iter().find(|i| is_name_of(i.id)).map(|i| Some(i.id))
    }

    /// Returns the user's name for the primary key constraint or an index.
    pub(super) fn constraint_name(&self, index: Option<IndexId>) -> Option<String> {
        match index {
            None => self.table.primary_key.clone(),
            Some(id) => self.table.index(id).map(|i| i.name.clone()),
        }
    }

    /// Returns true if the column is text in an adopted table, so that its collation is not known without querying the
    /// site.
    pub(super) fn has_unknown_collation(&self, position: usize) -> bool {
        self.adopted && types::is_text(self.ty(position))
    }
}

impl Dialect for Layout {
    fn table(&self) -> &Table {
        &self.table
    }

    fn equality_operand(&self, position: usize) -> String {
        self.column(position)
    }

    fn ordering_operand(&self, position: usize) -> String {
        // Every key or index column was created with the required collation or verified to have it.
        self.column(position)
    }

    fn is_comparable(&self, position: usize) -> bool {
        match self.ty(position) {
            ty @ SqlType::Exact(_) => self.adopted && is_exact_numeric(ty),
            SqlType::Json | SqlType::Jsonb | SqlType::Array(_) => false,
            // A text column of an adopted table may have any collation.
            _ => !self.has_unknown_collation(position),
        }
    }

    fn parameter(&self, position: usize, _: usize) -> String {
        self.placeholder(position)
    }

    fn unstorable(&self, position: usize, value: &Value) -> Option<Unstorable> {
        values::unstorable(self.ty(position), value, self.adopted)
    }
}
