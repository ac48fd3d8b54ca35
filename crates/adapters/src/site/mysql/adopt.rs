//! Operations on adopted tables: checking them against their definition, finding rows outside the fragment, and
//! TRUNCATE.
//!
//! Invariant: inspecting a table takes no locks and writes nothing.

use super::branch::BranchInner;
use super::introspect::{COLUMNS, declared, is_server_generated};
use super::layout::{Layout, literal};
use super::link::Link;
use super::types::{self, DeclaredType};
use super::values::{Params, decode, number, string};
use crate::site::predicate::Condition;
use crate::site::{definitions, drift, index_columns};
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
pub(super) async fn columns(link: &Link, layout: &Layout) -> Result<HashMap<String, ExistingColumn>> {
    let sql = format!(
        "SELECT {COLUMNS} FROM information_schema.COLUMNS WHERE TABLE_SCHEMA = {} AND TABLE_NAME = {}",
        literal(&layout.schema),
        literal(&layout.name)
    );
    let read = |row: &mysql_async::Row| {
        let found = ExistingColumn {
            full_type: string(row, 2),
            declared: declared(row),
            not_null: string(row, 7) == "NO",
            collation: string(row, 8),
            is_server_generated: is_server_generated(&string(row, 10)),
        };
        (string(row, 0), found)
    };
    Ok(link.query_text(&sql).await?.iter().map(read).collect())
}

/// Checks that the site's table matches its definition.
pub(super) async fn check(inner: &BranchInner, link: &Link, layout: &Layout) -> Result<()> {
    let mut all = differences(inner, link, layout).await?;
    if all.is_empty() && layout.adopted {
        all = index_drift(inner, link, layout).await?;
    }
    let Some(first) = all.into_iter().next() else { return Ok(()) };
    inner.record_failure(Err(drift::adoption_error(&layout.relation, &inner.site.name, &layout.table, first)))
}

/// Returns the differences between the site's table and its definition.
pub(super) async fn drift(inner: &Arc<BranchInner>, layout: &Layout) -> Result<Vec<Drift>> {
    let (link, _) = inner.reader(&[layout]).await?;
    let mut all = differences(inner, &link, layout).await?;
    if !all.iter().any(|drift| drift.object == layout.relation) {
        all.extend(index_drift(inner, &link, layout).await?);
    }
    Ok(all)
}

/// Like [`drift`], but does not compare indexes.
async fn differences(inner: &BranchInner, link: &Link, layout: &Layout) -> Result<Vec<Drift>> {
    let found = inner.record_failure(columns(link, layout).await)?;
    if found.is_empty() {
        return Ok(vec![drift::missing_table(&layout.relation)]);
    }
    let ordered = index_columns::all(&layout.table)?.concat();
    let mut all = vec![];
    for (at, column) in layout.table.columns.iter().enumerate() {
        match found.get(&layout.site_name(column)) {
            None => all.push(drift::missing_column(&column.name)),
            Some(at_site) => all.extend(column_drift(link, layout, at, at_site, ordered.contains(&at))),
        }
    }
    if layout.adopted {
        let known = |name: &String| layout.table.columns.iter().any(|c| layout.site_name(c) == *name);
        let others = found.keys().filter(|name| !known(name));
        all.extend(others.map(|other| drift::extra_column(other)));
    }
    Ok(all)
}

/// Compares the column at `position` with its definition. `is_indexed` is true if the column is part of the key or an
/// index.
fn column_drift(link: &Link, layout: &Layout, at: usize, found: &ExistingColumn, is_ordered: bool) -> Option<Drift> {
    let column = &layout.table.columns[at];
    let mismatch = |reason: &str| Some(drift::column_mismatch(&column.name, reason));
    let site = types::from_site_type(&found.declared);
    if !site.is_some_and(|ty| types::is_compatible(&ty, &column.ty, !layout.adopted)) {
        let shown = match found.declared.charset.as_str() {
            "" | "utf8mb4" => found.full_type.clone(),
            characters => format!("{} ({characters})", found.full_type),
        };
        return Some(drift::type_mismatch(column, &shown));
    }
    if found.is_server_generated {
        return mismatch("is generated or updated by the server.");
    }
    if layout.adopted && column.not_null && !found.not_null {
        return mismatch("may be NULL.");
    }
    // Atoll declares only key columns as NOT NULL.
    if !layout.adopted && found.not_null != layout.key.contains(&at) {
        return mismatch(if found.not_null { "does not allow NULL." } else { "may be NULL." });
    }
    if !types::is_text(&column.ty) || !is_ordered {
        return None;
    }
    // The server sorts `TEXT` columns by a prefix only.
    if found.declared.base.ends_with("text") {
        let reason = "is part of a key or an index, but has no maximum length.";
        return Some(drift::comparison_mismatch(layout.key.contains(&at), &column.name, reason));
    }
    let collation = link.flavor.collation();
    (found.collation != collation).then(|| {
        let reason =
            format!("is part of a key or an index and has collation {} instead of {collation}.", found.collation);
        drift::comparison_mismatch(layout.key.contains(&at), &column.name, &reason)
    })
}

/// Reports indexes that are missing at the site. The key and unique indexes are always required. The others are
/// required only in tables that Atoll created.
async fn index_drift(inner: &BranchInner, link: &Link, layout: &Layout) -> Result<Vec<Drift>> {
    let sql = format!(
        "SELECT INDEX_NAME, COLUMN_NAME, SUB_PART, NON_UNIQUE FROM information_schema.STATISTICS \
         WHERE TABLE_SCHEMA = {} AND TABLE_NAME = {} ORDER BY INDEX_NAME, SEQ_IN_INDEX",
        literal(&layout.schema),
        literal(&layout.name)
    );
    let rows = inner.record_failure(link.query_text(&sql).await)?;
    let mut found: BTreeMap<String, (bool, Vec<String>)> = BTreeMap::new();
    for row in &rows {
        // A prefix index does not count as an index on the column.
        let name = if number(row, 2) == 0 { string(row, 1) } else { String::new() };
        found.entry(string(row, 0)).or_insert_with(|| (number(row, 3) == 0, vec![])).1.push(name);
    }
    let found: Vec<_> = found.into_values().collect();
    drift::missing_indexes(&layout.table, !layout.adopted, &found, |column| layout.site_name(column))
}

/// Returns true if `name` is reserved for the tables that Atoll creates in its own database.
pub(super) fn is_reserved_name(name: &str) -> bool {
    let copy = name.strip_prefix('f').is_some_and(|id| !id.is_empty() && id.bytes().all(|b| b.is_ascii_digit()));
    copy || name.starts_with("atoll_")
}

/// Checks that a table can be adopted and matches its definition.
pub(super) async fn inspect(inner: &Arc<BranchInner>, layout: &Layout) -> Result<()> {
    let (link, _) = inner.reader(&[layout]).await?;
    let sql = format!(
        "SELECT TABLE_TYPE, ENGINE FROM information_schema.TABLES WHERE TABLE_SCHEMA = {} AND TABLE_NAME = {}",
        literal(&layout.schema),
        literal(&layout.name)
    );
    let rows = inner.record_failure(link.query_text(&sql).await)?;
    let is_innodb_table = rows.first().is_none_or(|row| string(row, 0) == "BASE TABLE" && string(row, 1) == "InnoDB");
    let own = layout.schema == inner.site.options.schema && is_reserved_name(&layout.name);
    if own || !is_innodb_table {
        let reason = if is_innodb_table {
            "The name is reserved for Atoll's own tables."
        } else {
            "Only InnoDB tables can be adopted."
        };
        return inner.record_failure(Err(definitions::not_adoptable(&layout.relation, &inner.site.name, reason)));
    }
    check(inner, &link, layout).await
}

/// Counts the rows that do not belong to the fragment, and returns one as an example.
pub(super) async fn misplaced(inner: &Arc<BranchInner>, layout: &Layout) -> Result<PlacementCheck> {
    let Some((belongs, values)) = Condition::for_fragment(layout, layout.fragment) else {
        return Ok(PlacementCheck::Unknown);
    };
    let (link, _) = inner.reader(&[layout]).await?;
    let fragmentation_key = layout.table.fragmentation_positions();
    let shown: Vec<usize> = layout.key.iter().chain(&fragmentation_key).copied().collect();
    let sql = format!(
        "SELECT COUNT(*) OVER (), {} FROM {} WHERE ({belongs}) IS NOT TRUE LIMIT 1",
        layout.list(&shown),
        layout.relation
    );
    let params = Params::of(values.iter().map(|(ty, value)| (ty, value)))?;
    let rows = inner.record_failure(link.query(&sql, params).await)?;
    let Some(row) = rows.into_iter().next() else { return Ok(PlacementCheck::All) };
    let count = number(&row, 0);
    let wires = row.unwrap().into_iter().skip(1);
    let mut values =
        wires.zip(&shown).map(|(wire, at)| decode(layout.ty(*at), wire)).collect::<Result<Vec<Value>>>()?;
    let fragmentation_key = values.split_off(layout.key.len());
    Ok(PlacementCheck::AllBut(Misplaced { rows: count, key: values, place: fragmentation_key }))
}

/// Deletes all rows. Unlike the server's TRUNCATE, this can be rolled back, leaves the rows visible to older snapshots,
/// and does not wait for readers.
pub(super) async fn clear(inner: &Arc<BranchInner>, layout: &Layout) -> Result<()> {
    inner.prepare_write(&layout.table).await?;
    let link = inner.writer().await?;
    inner.touch(layout);
    inner
        .record_failure(link.execute_dml(&format!("DELETE FROM {}", layout.relation), Params::none()).await)
        .map(|_| ())
}
