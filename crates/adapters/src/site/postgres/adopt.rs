//! Operations on adopted tables, which already existed at the site and were not created by Atoll: checking them against
//! their definition, finding rows outside the fragment, and TRUNCATE.
//!
//! Invariant: inspecting a table takes no locks and writes nothing, so adopting one needs no prepared transaction at
//! the site.

use super::branch::BranchInner;
use super::connection::SiteConnection;
use super::layout::Layout;
use super::predicate::{parameters, with_pg_types};
use super::types;
use super::values::{self, Raw};
use crate::site::predicate::Condition;
use crate::site::{ddl_checks, drift};
use atoll_model::{Error, Result, SqlType, Value};
use atoll_ports::site::{Drift, Misplaced, PlacementCheck};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio_postgres::types::Type;

/// Reads a table's columns from the site's catalog. A NOT VALID not-null constraint (PostgreSQL 18) does not count as
/// NOT NULL.
const COLUMNS_SQL: &str = "SELECT a.attname::text, a.atttypid, a.atttypmod, format_type(a.atttypid, a.atttypmod), \
     a.attnotnull AND NOT EXISTS (SELECT FROM pg_constraint n \
     WHERE n.conrelid = a.attrelid AND n.contype = 'n' AND n.conkey = ARRAY[a.attnum] AND NOT n.convalidated), \
     a.attgenerated <> '' OR a.attidentity = 'a', COALESCE(c.collisdeterministic, true) \
     FROM pg_attribute a LEFT JOIN pg_collation c ON c.oid = a.attcollation \
     WHERE a.attrelid = to_regclass($1) AND a.attnum > 0 AND NOT a.attisdropped ORDER BY a.attnum";

/// A column of the site's table.
struct ExistingColumn {
    name: String,
    ty: Option<SqlType>,
    type_name: String,
    not_null: bool,
    /// True if the site generates the column's values and rejects explicit ones.
    is_generated: bool,
    /// True if the collation is deterministic, so that equal values have equal bytes.
    is_deterministic: bool,
}

/// Checks that the site's table matches its definition.
pub(super) async fn check(inner: &BranchInner, conn: &SiteConnection, layout: &Layout) -> Result<()> {
    let Some(first) = differences(inner, conn, layout).await?.into_iter().next() else { return Ok(()) };
    inner.record_failure(Err(drift::adoption_error(&layout.relation, &inner.site.name, &layout.table, first)))
}

/// Returns the differences between the site's table and its definition.
pub(super) async fn drift(inner: &Arc<BranchInner>, layout: &Layout) -> Result<Vec<Drift>> {
    let conn = inner.transaction_for_read().await?;
    differences(inner, &conn, layout).await
}

/// Returns true if the columns of these tables use different collations at the site. PostgreSQL cannot compare such
/// columns without an explicit COLLATE.
pub(super) async fn have_different_collations(inner: &BranchInner, tables: &[Arc<Layout>]) -> Result<bool> {
    let sql = "SELECT DISTINCT attcollation FROM pg_attribute \
               WHERE attrelid = to_regclass($1) AND attnum > 0 AND attcollation <> 0";
    let mut collations = BTreeSet::<u32>::new();
    for layout in tables {
        if let Some(cached) = layout.collations.get() {
            collations.extend(cached);
            continue;
        }
        let conn = SiteConnection::autocommit(&inner.site.control).await?;
        let rows = inner.site.control.with_control_timeout(conn.query(sql, &[(&layout.relation, Type::TEXT)])).await?;
        collations
            .extend(layout.collations.get_or_init(|| rows.iter().filter_map(|row| row.try_get(0).ok()).collect()));
    }
    Ok(collations.len() > 1)
}

async fn differences(inner: &BranchInner, conn: &SiteConnection, layout: &Layout) -> Result<Vec<Drift>> {
    let rows = inner.record_failure(conn.query(COLUMNS_SQL, &[(&layout.relation, Type::TEXT)]).await)?;
    let decode = |row: &tokio_postgres::Row| -> Result<ExistingColumn, tokio_postgres::Error> {
        let oid: u32 = row.try_get(1)?;
        let modifier: i32 = row.try_get(2)?;
        Ok(ExistingColumn {
            name: row.try_get(0)?,
            ty: types::from_site_type(oid, modifier),
            type_name: row.try_get(3)?,
            not_null: row.try_get(4)?,
            is_generated: row.try_get(5)?,
            is_deterministic: row.try_get(6)?,
        })
    };
    let site_columns: Vec<ExistingColumn> = rows
        .iter()
        .map(decode)
        .collect::<Result<_, _>>()
        .map_err(|e| Error::internal(format!("could not decode column description from site: {e}")))?;
    if site_columns.is_empty() {
        return Ok(vec![drift::missing_table(&layout.relation)]);
    }
    let mut drifts = vec![];
    for (position, column) in layout.table.columns.iter().enumerate() {
        match site_columns.iter().find(|f| f.name == column.name) {
            None => drifts.push(drift::missing_column(&column.name)),
            Some(site_column) => drifts.extend(column_drift(layout, position, site_column)),
        }
    }
    let extra_columns = site_columns.iter().filter(|f| layout.table.position_of(&f.name).is_none());
    // A concurrent index build leaves its flag behind.
    let extra_columns = extra_columns.filter(|f| layout.adopted || !f.name.starts_with("atoll_index_"));
    drifts.extend(extra_columns.map(|other| drift::extra_column(&other.name)));
    drifts.extend(index_drift(inner, conn, layout).await?);
    Ok(drifts)
}

/// Compares the column at `position` with its definition.
fn column_drift(layout: &Layout, position: usize, site_column: &ExistingColumn) -> Option<Drift> {
    let column = &layout.table.columns[position];
    if !site_column.ty.as_ref().is_some_and(|ty| types::is_compatible(ty, &column.ty)) {
        return Some(drift::type_mismatch(column, &site_column.type_name));
    }
    if column.not_null && !site_column.not_null {
        return Some(drift::column_mismatch(&column.name, "may be NULL."));
    }
    if !layout.adopted && site_column.not_null && !column.not_null && !layout.key.contains(&position) {
        return Some(drift::column_mismatch(&column.name, "does not allow NULL."));
    }
    if site_column.is_generated {
        return Some(drift::column_mismatch(&column.name, "is generated by the site and cannot be written."));
    }
    (!site_column.is_deterministic).then(|| {
        drift::comparison_mismatch(layout.key.contains(&position), &column.name, "has a nondeterministic collation.")
    })
}

/// Reports indexes that are missing at the site. The key and unique indexes are always required. The others are
/// required only in tables that Atoll created.
async fn index_drift(inner: &BranchInner, conn: &SiteConnection, layout: &Layout) -> Result<Vec<Drift>> {
    let sql = "SELECT i.indisunique AND i.indimmediate, \
               ARRAY(SELECT a.attname::text FROM unnest(i.indkey) WITH ORDINALITY AS n(attnum, at) \
                     JOIN pg_attribute a ON a.attrelid = i.indrelid AND a.attnum = n.attnum \
                     WHERE n.at <= i.indnkeyatts ORDER BY n.at) \
               FROM pg_index i WHERE i.indrelid = to_regclass($1) AND i.indisvalid \
               AND i.indpred IS NULL AND i.indexprs IS NULL";
    let rows = inner.record_failure(conn.query(sql, &[(&layout.relation, Type::TEXT)]).await)?;
    let decode = |row: &tokio_postgres::Row| Some((row.try_get(0).ok()?, row.try_get(1).ok()?));
    drift::missing_indexes(
        &layout.table,
        !layout.adopted,
        &rows.iter().filter_map(decode).collect::<Vec<_>>(),
        |column| column.name.clone(),
    )
}

/// Checks that a table can be adopted and matches its definition.
pub(super) async fn inspect(inner: &Arc<BranchInner>, layout: &Layout) -> Result<()> {
    let conn = inner.transaction_for_read().await?;
    let sql = "SELECT relkind IN ('r', 'p') AND relpersistence <> 't' FROM pg_class WHERE oid = to_regclass($1)";
    let rows = inner.record_failure(conn.query(sql, &[(&layout.relation, Type::TEXT)]).await)?;
    let is_permanent_table = rows.first().is_none_or(|row| row.try_get(0).unwrap_or(false));
    if layout.schema == inner.site.own_schema() || !is_permanent_table {
        let reason = if is_permanent_table {
            "Its schema is reserved for the tables that Atoll creates."
        } else {
            "Only ordinary and partitioned tables that are not temporary can be adopted."
        };
        return inner.record_failure(Err(ddl_checks::not_adoptable(&layout.relation, &inner.site.name, reason)));
    }
    check(inner, &conn, layout).await
}

/// Rejects a table with inheritance children. Queries include their rows, but its unique indexes do not.
pub(super) async fn check_no_children(inner: &Arc<BranchInner>, layout: &Layout) -> Result<()> {
    let conn = inner.transaction_for_read().await?;
    let sql = "SELECT 1 FROM pg_inherits JOIN pg_class c ON c.oid = inhparent \
               WHERE c.oid = to_regclass($1) AND c.relkind = 'r' LIMIT 1";
    if inner.record_failure(conn.query(sql, &[(&layout.relation, Type::TEXT)]).await)?.is_empty() {
        return Ok(());
    }
    let reason = "Other tables inherit from it, and its unique indexes do not cover their rows.";
    inner.record_failure(Err(ddl_checks::not_adoptable(&layout.relation, &inner.site.name, reason)))
}

/// Returns true if the table has triggers or rules, or if a foreign key refers to it.
pub(super) async fn has_dependents(conn: &SiteConnection, layout: &Layout) -> Result<bool> {
    let sql = "WITH RECURSIVE below(id) AS ( \
                   SELECT to_regclass($1)::oid UNION SELECT inhrelid FROM pg_inherits JOIN below ON inhparent = id) \
               SELECT 1 FROM pg_trigger WHERE tgrelid IN (TABLE below) AND NOT tgisinternal \
               UNION ALL SELECT 1 FROM pg_rewrite WHERE ev_class = to_regclass($1) \
               UNION ALL SELECT 1 FROM pg_constraint WHERE confrelid IN (TABLE below)";
    Ok(!conn.query(sql, &[(&layout.relation, Type::TEXT)]).await?.is_empty())
}

/// Counts the rows that do not belong to the fragment, and returns one as an example.
pub(super) async fn misplaced(inner: &Arc<BranchInner>, layout: &Layout) -> Result<PlacementCheck> {
    let Some((bounds_condition, values)) = Condition::for_fragment(layout, layout.fragment) else {
        return Ok(PlacementCheck::Unknown);
    };
    let conn = inner.transaction_for_read().await?;
    let fragmentation_key = layout.table.fragmentation_positions();
    let selected_columns: String =
        layout.key.iter().chain(&fragmentation_key).map(|position| format!(", {}", layout.column(*position))).collect();
    let sql = format!(
        "SELECT count(*) OVER (){selected_columns} FROM {} WHERE ({bounds_condition}) IS NOT TRUE LIMIT 1",
        layout.relation
    );
    let rows = inner.record_table_failure(layout, conn.query(&sql, &with_pg_types(&parameters(&values))).await)?;
    let Some(row) = rows.first() else { return Ok(PlacementCheck::AllPlaced) };
    let decode_error = |e: tokio_postgres::Error| Error::internal(format!("could not decode row from site: {e}"));
    let count: i64 = row.try_get(0).map_err(decode_error)?;
    let decode = |from: usize, columns: &[usize]| -> Result<Vec<Value>> {
        let columns = columns.iter().enumerate();
        columns
            .map(|(n, position)| match row.try_get::<_, Raw<'_>>(from + n).map_err(decode_error)? {
                Raw(Some(bytes)) => values::decode(layout.ty(*position), bytes),
                Raw(None) => Ok(Value::Null),
            })
            .collect()
    };
    Ok(PlacementCheck::SomeMisplaced(Misplaced {
        rows: u64::try_from(count).unwrap_or_default(),
        key: decode(1, &layout.key)?,
        fragmentation_key: decode(1 + layout.key.len(), &fragmentation_key)?,
    }))
}

/// Deletes all rows. Unlike the server's TRUNCATE, this leaves the rows visible to older snapshots and does not wait
/// for readers.
pub(super) async fn clear(inner: &Arc<BranchInner>, layout: &Layout) -> Result<()> {
    let conn = inner.transaction_for_write().await?;
    inner.prepare_write(&layout.table)?;
    let outcome = conn.execute(&format!("DELETE FROM {}", layout.relation)).await;
    inner.record_table_failure(layout, outcome)
}
