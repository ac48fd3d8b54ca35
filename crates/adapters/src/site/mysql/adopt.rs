//! Operations on adopted tables, which are existing MySQL tables used as replicas: checking them against their
//! definition, finding rows outside the fragment, and TRUNCATE.
//!
//! Invariant: inspecting a table takes no locks and writes nothing.

use super::branch::BranchInner;
use super::introspect::{COLUMN_FIELDS, is_server_generated, parse_declared_type};
use super::layout::{Layout, literal};
use super::site_connection::SiteConnection;
use super::types::{self, DeclaredType};
use super::values::{Params, column_string, column_u64, decode};
use crate::site::predicate::Condition;
use crate::site::{ddl_checks, drift, index_columns};
use atoll_model::{Result, Value};
use atoll_ports::site::{Drift, Misplaced, PlacementCheck};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// A column of the site's table.
pub(super) struct ExistingColumn {
    pub(super) full_type: String,
    pub(super) declared: DeclaredType,
    pub(super) not_null: bool,
    collation: String,
    /// True if the server generates or updates the column's values.
    is_server_generated: bool,
}

/// Returns the table's columns by name. The map is empty if the table does not exist.
pub(super) async fn columns(conn: &SiteConnection, layout: &Layout) -> Result<HashMap<String, ExistingColumn>> {
    let sql = format!(
        "SELECT {COLUMN_FIELDS} FROM information_schema.COLUMNS WHERE TABLE_SCHEMA = {} AND TABLE_NAME = {}",
        literal(&layout.schema),
        literal(&layout.name)
    );
    let parse_row = |row: &mysql_async::Row| {
        let column = ExistingColumn {
            full_type: column_string(row, 2),
            declared: parse_declared_type(row),
            not_null: column_string(row, 7) == "NO",
            collation: column_string(row, 8),
            is_server_generated: is_server_generated(&column_string(row, 10)),
        };
        (column_string(row, 0), column)
    };
    Ok(conn.query_schema(&sql).await?.iter().map(parse_row).collect())
}

/// Checks that the site's table matches its definition.
pub(super) async fn check(inner: &BranchInner, conn: &SiteConnection, layout: &Layout) -> Result<()> {
    let mut drifts = column_differences(inner, conn, layout).await?;
    if drifts.is_empty() && layout.adopted {
        drifts = index_drift(inner, conn, layout).await?;
    }
    let Some(first) = drifts.into_iter().next() else { return Ok(()) };
    inner.record_failure(Err(drift::adoption_error(&layout.relation, &inner.site.name, &layout.table, first)))
}

/// Returns the differences between the site's table and its definition.
pub(super) async fn drift(inner: &Arc<BranchInner>, layout: &Layout) -> Result<Vec<Drift>> {
    let (conn, _) = inner.transaction_for_read(&[layout]).await?;
    let mut drifts = column_differences(inner, &conn, layout).await?;
    if !drifts.iter().any(|drift| drift.object == layout.relation) {
        drifts.extend(index_drift(inner, &conn, layout).await?);
    }
    Ok(drifts)
}

/// Like [`drift`], but does not compare indexes.
async fn column_differences(inner: &BranchInner, conn: &SiteConnection, layout: &Layout) -> Result<Vec<Drift>> {
    let site_columns = inner.record_failure(columns(conn, layout).await)?;
    if site_columns.is_empty() {
        return Ok(vec![drift::missing_table(&layout.relation)]);
    }
    let indexed_positions = index_columns::all_indexes(&layout.table)?.concat();
    let mut drifts = vec![];
    for (position, column) in layout.table.columns.iter().enumerate() {
        match site_columns.get(&layout.site_column_name(column)) {
            None => drifts.push(drift::missing_column(&column.name)),
            Some(site_column) => {
                drifts.extend(column_drift(conn, layout, position, site_column, indexed_positions.contains(&position)))
            }
        }
    }
    if layout.adopted {
        let is_defined = |name: &String| layout.table.columns.iter().any(|c| layout.site_column_name(c) == *name);
        let extra_columns = site_columns.keys().filter(|name| !is_defined(name));
        drifts.extend(extra_columns.map(|name| drift::extra_column(name)));
    }
    Ok(drifts)
}

/// Compares the column at `position` with its definition. `is_indexed` is true if the column is part of the key or an
/// index.
fn column_drift(
    conn: &SiteConnection,
    layout: &Layout,
    position: usize,
    site_column: &ExistingColumn,
    is_indexed: bool,
) -> Option<Drift> {
    let column = &layout.table.columns[position];
    let mismatch = |reason: &str| Some(drift::column_mismatch(&column.name, reason));
    if !types::holds(&site_column.declared, &column.ty, !layout.adopted) {
        let actual_type = match site_column.declared.charset.as_str() {
            "" | "utf8mb4" => site_column.full_type.clone(),
            charset => format!("{} ({charset})", site_column.full_type),
        };
        return Some(drift::type_mismatch(column, &actual_type));
    }
    if site_column.is_server_generated {
        return mismatch("is generated or updated by the server.");
    }
    if layout.adopted && column.not_null && !site_column.not_null {
        return mismatch("may be NULL.");
    }
    // Atoll declares only key columns as NOT NULL.
    if !layout.adopted && site_column.not_null != layout.key.contains(&position) {
        return mismatch(if site_column.not_null { "does not allow NULL." } else { "may be NULL." });
    }
    if !types::is_text(&column.ty) || !is_indexed {
        return None;
    }
    // The server sorts `TEXT` columns by a prefix only.
    if site_column.declared.base.ends_with("text") {
        let reason = "is part of a key or an index, but has no maximum length.";
        return Some(drift::comparison_mismatch(layout.key.contains(&position), &column.name, reason));
    }
    let collation = conn.flavor.collation();
    (site_column.collation != collation).then(|| {
        let reason =
            format!("is part of a key or an index and has collation {} instead of {collation}.", site_column.collation);
        drift::comparison_mismatch(layout.key.contains(&position), &column.name, &reason)
    })
}

/// Reports indexes that are missing at the site. The key and unique indexes are always required. The others are
/// required only in tables that Atoll created.
async fn index_drift(inner: &BranchInner, conn: &SiteConnection, layout: &Layout) -> Result<Vec<Drift>> {
    let sql = format!(
        "SELECT INDEX_NAME, COLUMN_NAME, SUB_PART, NON_UNIQUE FROM information_schema.STATISTICS \
         WHERE TABLE_SCHEMA = {} AND TABLE_NAME = {} ORDER BY INDEX_NAME, SEQ_IN_INDEX",
        literal(&layout.schema),
        literal(&layout.name)
    );
    let rows = inner.record_failure(conn.query_schema(&sql).await)?;
    let mut site_indexes: BTreeMap<String, (bool, Vec<String>)> = BTreeMap::new();
    for row in &rows {
        // A prefix index does not count as an index on the column.
        let name = if column_u64(row, 2) == 0 { column_string(row, 1) } else { String::new() };
        site_indexes.entry(column_string(row, 0)).or_insert_with(|| (column_u64(row, 3) == 0, vec![])).1.push(name);
    }
    let site_indexes: Vec<_> = site_indexes.into_values().collect();
    drift::missing_indexes(&layout.table, !layout.adopted, &site_indexes, |column| layout.site_column_name(column))
}

/// Returns true if `name` is reserved for the tables that Atoll creates in its own database.
pub(super) fn is_reserved_name(name: &str) -> bool {
    let is_replica_table =
        name.strip_prefix('f').is_some_and(|id| !id.is_empty() && id.bytes().all(|b| b.is_ascii_digit()));
    is_replica_table || name.starts_with("atoll_")
}

/// Checks that a table can be adopted and matches its definition.
pub(super) async fn inspect(inner: &Arc<BranchInner>, layout: &Layout) -> Result<()> {
    let (conn, _) = inner.transaction_for_read(&[layout]).await?;
    let sql = format!(
        "SELECT TABLE_TYPE, ENGINE FROM information_schema.TABLES WHERE TABLE_SCHEMA = {} AND TABLE_NAME = {}",
        literal(&layout.schema),
        literal(&layout.name)
    );
    let rows = inner.record_failure(conn.query_schema(&sql).await)?;
    let is_innodb_table =
        rows.first().is_none_or(|row| column_string(row, 0) == "BASE TABLE" && column_string(row, 1) == "InnoDB");
    let is_reserved = layout.schema == inner.site.options.schema && is_reserved_name(&layout.name);
    if is_reserved || !is_innodb_table {
        let reason = if is_innodb_table {
            "The name is reserved for Atoll's own tables."
        } else {
            "Only InnoDB tables can be adopted."
        };
        return inner.record_failure(Err(ddl_checks::not_adoptable(&layout.relation, &inner.site.name, reason)));
    }
    check(inner, &conn, layout).await
}

/// Counts the rows that do not belong to the fragment, and returns one as an example.
pub(super) async fn misplaced(inner: &Arc<BranchInner>, layout: &Layout) -> Result<PlacementCheck> {
    let Some((bounds_condition, values)) = Condition::for_fragment(layout, layout.fragment) else {
        return Ok(PlacementCheck::Unknown);
    };
    let (conn, _) = inner.transaction_for_read(&[layout]).await?;
    let fragmentation_key = layout.table.fragmentation_positions();
    let selected_positions: Vec<usize> = layout.key.iter().chain(&fragmentation_key).copied().collect();
    let sql = format!(
        "SELECT COUNT(*) OVER (), {} FROM {} WHERE ({bounds_condition}) IS NOT TRUE LIMIT 1",
        layout.column_list(&selected_positions),
        layout.relation
    );
    let params = layout.operands(values.iter().map(|(ty, value)| (ty, value)))?;
    let rows = inner.record_failure(conn.query(&sql, params).await)?;
    let Some(row) = rows.into_iter().next() else { return Ok(PlacementCheck::AllPlaced) };
    let count = column_u64(&row, 0);
    let wire_values = row.unwrap().into_iter().skip(1);
    let mut values = wire_values
        .zip(&selected_positions)
        .map(|(wire, position)| decode(layout.ty(*position), wire))
        .collect::<Result<Vec<Value>>>()?;
    let fragmentation_key = values.split_off(layout.key.len());
    Ok(PlacementCheck::SomeMisplaced(Misplaced { rows: count, key: values, fragmentation_key }))
}

/// Deletes all rows. Unlike the server's TRUNCATE, this can be rolled back, leaves the rows visible to older snapshots,
/// and does not wait for readers.
pub(super) async fn clear(inner: &Arc<BranchInner>, layout: &Layout) -> Result<()> {
    inner.prepare_write(&layout.table).await?;
    let conn = inner.transaction_for_write().await?;
    inner.mark_table_used(layout);
    inner
        .record_failure(conn.execute_dml(&format!("DELETE FROM {}", layout.relation), Params::none()).await)
        .map(|_| ())
}
