//! Maps a replica to a table at the site, and builds SQL fragments for that table.
//!
//! A table that Atoll creates is named `f<fragment id>`, in the site's schema. Ids are never reused, so TRUNCATE, which
//! assigns a new fragment id, does not conflict with purging the old table. Renaming a table does not rename it at the
//! site; its COMMENT records the user's name. An adopted table keeps its name and is never dropped.

use super::last_write::ReadBackPredictor;
use super::reads::PointReaders;
use super::types;
use crate::site::columns;
use crate::site::index_columns;
use arrow_schema::SchemaRef;
use atoll_model::{Error, FragmentId, IndexId, Result, SqlType, Table};
use atoll_ports::site::Replica;
use std::sync::{Arc, OnceLock};

/// The table that stores a replica at the site.
pub(super) struct Layout {
    pub(super) table: Arc<Table>,
    pub(super) fragment: FragmentId,
    /// The schema that contains the table.
    pub(super) schema: String,
    /// True if the table was adopted, not created by Atoll.
    pub(super) adopted: bool,
    /// The quoted, qualified table name.
    pub(super) relation: String,
    /// The quoted column names.
    names: Vec<String>,
    /// The quoted names of all columns, separated by commas.
    pub(super) columns: String,
    /// The statement that inserts one row from its parameters.
    pub(super) insert: String,
    /// True if the server cannot reject a row of the right types and there is no other replica. An insert then need not
    /// be awaited.
    pub(super) can_defer_insert: bool,
    /// The positions of the key columns.
    pub(super) key: Vec<usize>,
    /// The SQL condition that compares the key columns with the first parameters, starting at `$1`.
    pub(super) key_condition: String,
    /// The batchers for lookups by key in this table.
    pub(super) reads: PointReaders,
    /// Tracks whether transactions read a row back after changing it.
    pub(super) read_back: ReadBackPredictor,
    /// The collations of an adopted table's columns, fetched on first use.
    pub(super) collations: OnceLock<Vec<u32>>,
}

/// Quotes an identifier.
pub(super) fn quote(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Quotes a string literal.
pub(super) fn literal(text: &str) -> String {
    let text = text.replace('\'', "''");
    if text.contains('\\') { format!("E'{}'", text.replace('\\', "\\\\")) } else { format!("'{text}'") }
}

fn equal(names: &[String], positions: &[usize], first: usize) -> String {
    let equal = positions.iter().zip(first..).map(|(at, n)| format!("{} = ${n}", names[*at]));
    equal.collect::<Vec<_>>().join(" AND ")
}

/// Returns the name of the table that holds a fragment.
pub(super) fn table_name(fragment: FragmentId) -> String {
    format!("f{fragment}")
}

impl Layout {
    /// Creates the layout of a replica. `schema` is the schema in which Atoll creates its tables.
    pub(super) fn new(at: &Replica, schema: &str) -> Result<Self> {
        let table = at.table.clone();
        let fragment = table.fragments.iter().find(|f| f.id == at.fragment);
        let is_only_copy = fragment.is_some_and(|f| f.replicas.len() == 1 && f.joining.is_empty());
        let adopted = fragment.and_then(|f| f.adopted.get(&at.site));
        let own = table_name(at.fragment);
        let (schema, name) = match adopted {
            Some(full) => full.split_once('.').unwrap_or(("public", full)),
            None => (schema, own.as_str()),
        };
        let key = table.key_positions();
        if key.len() != table.key.len() || key.is_empty() {
            return Err(Error::internal(format!("key columns of table \"{}\" are missing", table.name)));
        }
        let relation = format!("{}.{}", quote(schema), quote(name));
        let names: Vec<String> = table.columns.iter().map(|c| quote(&c.name)).collect();
        let columns = names.join(", ");
        let values: Vec<String> = (1..=table.columns.len()).map(|n| format!("${n}")).collect();
        Ok(Layout {
            can_defer_insert: is_only_copy && adopted.is_none() && table.has_hidden_key() && table.indexes.is_empty(),
            key_condition: equal(&names, &key, 1),
            insert: format!("INSERT INTO {relation} ({columns}) VALUES ({})", values.join(", ")),
            relation,
            names,
            columns,
            fragment: at.fragment,
            adopted: adopted.is_some(),
            schema: schema.to_owned(),
            key,
            table: table.clone(),
            reads: PointReaders::default(),
            read_back: ReadBackPredictor::default(),
            collations: OnceLock::new(),
        })
    }

    /// Returns the type of the column at a position.
    pub(super) fn ty(&self, at: usize) -> &SqlType {
        &self.table.columns[at].ty
    }

    /// Returns the quoted name of the column at a position.
    pub(super) fn column(&self, at: usize) -> &str {
        &self.names[at]
    }

    /// Returns a condition such as `"a" = $1 AND "b" = $2` for the given columns, numbering parameters from `first`.
    pub(super) fn equality_condition(&self, positions: &[usize], first: usize) -> String {
        equal(&self.names, positions, first)
    }

    /// Returns a comma-separated list of quoted column names.
    pub(super) fn list(&self, positions: &[usize]) -> String {
        positions.iter().map(|at| self.column(*at)).collect::<Vec<_>>().join(", ")
    }

    /// Returns a column for use in ordering comparisons. Text gets the `C` collation.
    pub(super) fn ordered(&self, at: usize) -> String {
        let collation = if types::is_text(self.ty(at)) { " COLLATE \"C\"" } else { "" };
        format!("{}{collation}", self.column(at))
    }

    /// Returns the column positions of an index, or of the key if `index` is `None`.
    pub(super) fn index_positions(&self, index: Option<IndexId>) -> Result<Vec<usize>> {
        index_columns::positions(&self.table, index)
    }

    /// Returns the site's name for an index, or for the primary key if `index` is `None`.
    pub(super) fn index_name(&self, index: Option<IndexId>) -> String {
        match index {
            Some(id) => format!("{}_i{id}", table_name(self.fragment)),
            None => format!("{}_pkey", table_name(self.fragment)),
        }
    }

    /// Maps a constraint name at the site to the user's name for it.
    pub(super) fn constraint(&self, site_name: &str) -> Option<String> {
        if site_name == self.index_name(None) {
            return self.table.primary_key.clone();
        }
        let index = self.table.indexes.iter().find(|i| self.index_name(Some(i.id)) == site_name);
        index.map(|i| i.name.clone())
    }

    /// Returns the Arrow schema of the given columns.
    pub(super) fn arrow(&self, positions: &[usize]) -> SchemaRef {
        columns::schema(positions.iter().map(|at| {
            let column = &self.table.columns[*at];
            (column.name.as_str(), &column.ty, !column.not_null)
        }))
    }
}
