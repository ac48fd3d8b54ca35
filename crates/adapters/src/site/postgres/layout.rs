//! Maps a replica to a table at the site, and builds SQL fragments for that table.
//!
//! A table that Atoll creates is named `f<fragment id>`, in the site's schema. Ids are never reused, so TRUNCATE, which
//! assigns a new fragment id, does not conflict with purging the old table. Renaming a table does not rename it at the
//! site; its COMMENT records the user's name. An adopted table keeps its name and is never dropped.

use super::types;
use crate::site::batcher::Batcher;
use crate::site::index_columns;
use atoll_model::{Error, FragmentId, IndexId, Result, Row, SqlType, Table, Value};
use atoll_ports::site::Replica;
use parking_lot::RwLock;
use std::collections::HashMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

/// The number of consecutive writes that are not read back after which writes stop returning the row.
const MAX_UNREAD_WRITES: u32 = 16;

/// The number of statement sizes for batches: 2, 4, 8, ... 64 keys. With a fixed number of parameters, a generic plan
/// costs the same as a custom plan, so the server caches the generic plan. With an array parameter, the server would
/// assume ten elements and replan the statement for every shorter array, and planning costs as much as execution.
const BATCH_SIZE_CLASSES: usize = 6;

/// The point readers of a replica, by set of columns.
#[derive(Default)]
pub(super) struct PointReaders {
    pub(super) by_columns: RwLock<HashMap<Box<[usize]>, Arc<Reader>>>,
    pub(super) all_columns: OnceLock<Arc<Reader>>,
}

/// The batcher and the statements for reading one set of columns.
pub(super) struct Reader {
    pub(super) batcher: Batcher<Value, Result<Option<Row>>>,
    /// The requested columns and the key columns, in select-list order.
    pub(super) columns: Vec<usize>,
    pub(super) single_key_sql: OnceLock<String>,
    pub(super) batch_sql: [OnceLock<String>; BATCH_SIZE_CLASSES],
}

/// Predicts whether changed rows of a replica are read back. The counter is the number of writes that will still return
/// their row. Each read-back resets it to `MAX_UNREAD_WRITES`.
#[derive(Default)]
pub(super) struct ReadBackPredictor(AtomicU32);

impl ReadBackPredictor {
    /// Returns true if the next write should return the new row, and counts that write.
    pub(super) fn is_likely(&self) -> bool {
        let decrement = |remaining: u32| remaining.checked_sub(1);
        self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, decrement).is_ok()
    }

    pub(super) fn record_read_back(&self) {
        self.0.store(MAX_UNREAD_WRITES, Ordering::Relaxed);
    }
}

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
    column_names: Vec<String>,
    /// The quoted names of all columns, separated by commas.
    pub(super) columns: String,
    /// The statement that inserts one row from its parameters.
    pub(super) insert_sql: String,
    /// True if the server cannot reject a row of the right types and there is no other replica. An insert then need not
    /// be awaited.
    pub(super) can_defer_insert: bool,
    /// The positions of the key columns.
    pub(super) key: Vec<usize>,
    /// The SQL condition that compares the key columns with the first parameters, starting at `$1`.
    pub(super) key_condition: String,
    /// The batchers for lookups by key in this table.
    pub(super) point_readers: PointReaders,
    /// Tracks whether transactions read a row back after changing it.
    pub(super) read_back: ReadBackPredictor,
    /// The collations of an adopted table's columns, fetched on first use.
    pub(super) collations: OnceLock<Vec<u32>>,
}

/// Quotes an identifier.
pub(super) fn quote(name: &str) -> String {
    atoll_model::quote::identifier(name)
}

/// Quotes a string literal.
pub(super) fn literal(text: &str) -> String {
    atoll_model::quote::portable_string(text)
}

fn format_equalities(names: &[String], positions: &[usize], first: usize) -> String {
    let comparisons = positions.iter().zip(first..).map(|(position, n)| format!("{} = ${n}", names[*position]));
    comparisons.collect::<Vec<_>>().join(" AND ")
}

/// Returns the name of the table that holds a fragment.
pub(super) fn table_name(fragment: FragmentId) -> String {
    format!("f{fragment}")
}

impl Layout {
    /// Creates the layout of a replica. `schema` is the schema in which Atoll creates its tables.
    pub(super) fn new(replica: &Replica, schema: &str) -> Result<Self> {
        let table = replica.table.clone();
        let fragment = table.fragments.iter().find(|f| f.id == replica.fragment);
        let is_only_replica = fragment.is_some_and(|f| f.replicas.len() == 1 && f.joining.is_empty());
        let adopted = fragment.and_then(|f| f.adopted.get(&replica.site));
        let generated_name = table_name(replica.fragment);
        let (schema, name) = match adopted {
            Some(adopted_name) => adopted_name.split_once('.').unwrap_or(("public", adopted_name)),
            None => (schema, generated_name.as_str()),
        };
        let key = table.key_positions();
        if key.len() != table.key.len() || key.is_empty() {
            return Err(Error::internal(format!("key columns of table \"{}\" are missing", table.name)));
        }
        let relation = format!("{}.{}", quote(schema), quote(name));
        let column_names: Vec<String> = table.columns.iter().map(|c| quote(&c.name)).collect();
        let columns = column_names.join(", ");
        let values: Vec<String> = (1..=table.columns.len()).map(|n| format!("${n}")).collect();
        Ok(Layout {
            can_defer_insert: is_only_replica
                && adopted.is_none()
                && table.has_hidden_key()
                && table.indexes.is_empty(),
            key_condition: format_equalities(&column_names, &key, 1),
            insert_sql: format!("INSERT INTO {relation} ({columns}) VALUES ({})", values.join(", ")),
            relation,
            column_names,
            columns,
            fragment: replica.fragment,
            adopted: adopted.is_some(),
            schema: schema.to_owned(),
            key,
            table: table.clone(),
            point_readers: PointReaders::default(),
            read_back: ReadBackPredictor::default(),
            collations: OnceLock::new(),
        })
    }

    /// Returns the type of the column at a position.
    pub(super) fn ty(&self, position: usize) -> &SqlType {
        &self.table.columns[position].ty
    }

    /// Returns the quoted name of the column at a position.
    pub(super) fn column(&self, position: usize) -> &str {
        &self.column_names[position]
    }

    /// Returns a condition such as `"a" = $1 AND "b" = $2` for the given columns, numbering parameters from `first`.
    pub(super) fn equality_condition(&self, positions: &[usize], first: usize) -> String {
        format_equalities(&self.column_names, positions, first)
    }

    /// Returns a comma-separated list of quoted column names.
    pub(super) fn column_list(&self, positions: &[usize]) -> String {
        positions.iter().map(|position| self.column(*position)).collect::<Vec<_>>().join(", ")
    }

    /// Returns a column for use in ordering comparisons. Text gets the `C` collation.
    pub(super) fn ordered(&self, position: usize) -> String {
        let collation = if types::is_text(self.ty(position)) { " COLLATE \"C\"" } else { "" };
        format!("{}{collation}", self.column(position))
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
    pub(super) fn constraint_name(&self, site_name: &str) -> Option<String> {
        if site_name == self.index_name(None) {
            return self.table.primary_key.clone();
        }
        let index = self.table.indexes.iter().find(|i| self.index_name(Some(i.id)) == site_name);
        index.map(|i| i.name.clone())
    }
}
