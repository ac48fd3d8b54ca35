//! Index advice: suggests an index on the filter columns of a query that scans a large table in full.
//!
//! Invariant: only the query's filter columns are recorded. The advice is computed on demand from the current catalog.

use atoll_model::{Catalog, ColumnId, RelationId, SYSTEM_SCHEMA};
use atoll_ports::cluster::Cluster;
use atoll_sql::algebra::{self, BoundKind, Expr, Relation};
use atoll_sql::syntax::quote_identifier;

/// Minimum row count of a table for which an index is suggested.
const MIN_TABLE_ROWS: u64 = 1000;

/// An index is suggested only if the table has at least this many rows for each row that the query returns.
const MIN_ROWS_PER_RESULT: u64 = 16;

/// The columns of a table that a query compares with constants.
#[derive(Clone, Debug)]
pub struct FilterColumns {
    table: RelationId,
    columns: Vec<ColumnId>,
}

impl FilterColumns {
    /// Collects the filter columns of each table scan of a statement.
    pub fn collect(root: &Relation, catalog: &Catalog) -> Vec<FilterColumns> {
        let scans = algebra::scans(root).into_iter().filter_map(|(scan, conditions)| {
            let table = catalog.tables().get(&RelationId(scan.table.oid))?;
            let mut columns: Vec<ColumnId> = algebra::bounds(scan, &conditions, &mut Expr::is_constant)
                .iter()
                .filter(|bound| matches!(bound.kind, BoundKind::OneOf(_) | BoundKind::InArray(_)))
                .filter_map(|bound| table.position_of(&scan.table.columns[bound.column].name))
                .map(|position| table.columns[position].id)
                .collect();
            columns.sort_unstable();
            columns.dedup();
            (!columns.is_empty()).then_some(FilterColumns { table: table.id, columns })
        });
        scans.collect()
    }

    /// Returns a CREATE INDEX statement that would help a query returning `rows` rows. Returns `None` if a suitable
    /// index exists or none would help.
    pub fn suggest_index(&self, rows: u64, catalog: &Catalog, cluster: &dyn Cluster) -> Option<String> {
        let table = catalog.tables().get(&self.table).filter(|table| !table.name.starts_with(SYSTEM_SCHEMA))?;
        let mut index_keys = table.indexes.iter().map(|index| &index.columns).chain([&table.key]);
        let has_index =
            index_keys.any(|key_columns| key_columns.first().is_some_and(|first| self.columns.contains(first)));
        let table_rows: u64 =
            table.fragments.iter().map(|fragment| cluster.sites().statistics(table, fragment.id).rows).sum();
        // Skip the list fragmentation column, because fragment pruning already uses it.
        let is_not_list_key = |id: &&ColumnId| table.fragmentation != atoll_model::Fragmentation::List(**id);
        let positions = self.columns.iter().filter(is_not_list_key).filter_map(|id| table.position(*id));
        let columns: Vec<_> = positions.map(|position| quote_identifier(&table.columns[position].name)).collect();
        let helps = !has_index
            && !columns.is_empty()
            && table_rows >= MIN_TABLE_ROWS
            && rows <= table_rows / MIN_ROWS_PER_RESULT;
        helps.then(|| format!("CREATE INDEX ON {} ({})", quote_identifier(&table.name), columns.join(", ")))
    }
}
