//! Writes rows at a MySQL site, with many rows in each statement.
//!
//! The server has no statement that updates many rows to individual values and reports their count. In a table that
//! Atoll created, nothing else depends on the rows, so a large update runs as a delete and an insert. In an adopted
//! table (one that already existed at the site), rows are updated one at a time.
//!
//! Invariant: every statement affects exactly as many rows as it was given. Otherwise the transaction has lost its
//! locks and fails.

use super::branch::BranchInner;
use super::layout::Layout;
use super::lock;
use super::member;
use super::numeric::{is_exact_numeric, without_trailing_zeros};
use super::read_set::{key_hash, row_hash};
use super::site_connection::SiteConnection;
use super::unique_violation;
use crate::site::changes::{ChunkLimits, GroupedChanges, check_affected_rows, row_size};
use atoll_model::{Result, Row, SqlType, Value};
use atoll_ports::site::RowChange;
use std::borrow::Cow;

/// The size limits of one statement.
const LIMITS: ChunkLimits = ChunkLimits { rows: 500, bytes: 4 << 20 };

/// The maximum number of parameters in a statement. The server's limit is 65,535.
const MAX_PARAMETERS: usize = 60_000;

/// The minimum number of updates for which one delete and one insert are faster than individual updates.
const MIN_UPDATES_TO_REPLACE: usize = 4;

/// Applies row changes to a replica.
pub(super) async fn apply(inner: &BranchInner, layout: &Layout, changes: Vec<RowChange>) -> Result<()> {
    if changes.is_empty() {
        return Ok(());
    }
    inner.prepare_write(&layout.table).await?;
    let conn = inner.transaction_for_write().await?;
    inner.mark_table_used(layout);
    let mut grouped = GroupedChanges::group(&layout.table, &changes)?;
    if !layout.adopted
        || (grouped.exchanges_unique_values(&layout.table)?
            && !inner.record_failure(member::has_dependents(&inner.site, layout).await)?)
    {
        grouped.replace_unique_updates();
    }
    let new_unique_rows = grouped.rows_with_new_unique_values();
    if !new_unique_rows.is_empty() {
        lock::lock_unique_values(inner, &conn, layout, &new_unique_rows).await?;
    }
    inner.record_failure(write(inner, &conn, layout, grouped).await)?;
    record_own_writes(inner, layout, &changes);
    Ok(())
}

async fn write(inner: &BranchInner, conn: &SiteConnection, layout: &Layout, grouped: GroupedChanges<'_>) -> Result<()> {
    let GroupedChanges { mut deletes, mut updates, mut inserts, .. } = grouped;
    if updates.len() >= MIN_UPDATES_TO_REPLACE && !layout.adopted {
        for (old, new) in updates.drain(..) {
            deletes.push(old);
            inserts.push(new);
        }
    }
    let width = layout.table.columns.len().max(1);
    // Use half of the server's packet limit, because the sizes are estimates.
    let limits = ChunkLimits {
        rows: LIMITS.rows.min(MAX_PARAMETERS / width).max(1),
        bytes: LIMITS.bytes.min(conn.max_packet / 2),
    };
    let delete_limits = ChunkLimits { rows: layout.max_keys_per_statement(limits.rows), ..limits };
    for rows in delete_limits.chunks(&deletes, |row| row_size(row)) {
        delete(conn, layout, rows).await?;
    }
    for (old, new) in updates {
        if let Err(error) = update(conn, layout, old, new).await {
            return Err(unique_violation::for_written_rows(inner, conn, layout, error, &[new]).await);
        }
    }
    for rows in limits.chunks(&inserts, |row| row_size(row)) {
        if let Err(error) = insert(conn, layout, rows).await {
            return Err(unique_violation::for_written_rows(inner, conn, layout, error, rows).await);
        }
    }
    Ok(())
}

/// Records the statement's own writes in its read set, so that they are not mistaken for concurrent changes.
fn record_own_writes(inner: &BranchInner, layout: &Layout, changes: &[RowChange]) {
    let mut read_set = inner.read_set.lock();
    let key = |row: &Row| key_hash(layout.fragment, &layout.table.key_of(row));
    for change in changes {
        if let RowChange::Delete(old) | RowChange::Update { old, .. } = change {
            read_set.record_current(key(old), None);
        }
    }
    for change in changes {
        if let RowChange::Insert(new) | RowChange::Update { new, .. } = change {
            read_set.record_current(key(new), Some(row_hash(&as_read_back(layout, new))));
        }
    }
}

/// Returns a written row as it will be read. An adopted table does not keep the scales of exact numerics.
fn as_read_back<'a>(layout: &Layout, row: &'a Row) -> Cow<'a, Row> {
    let mut stored = Cow::Borrowed(row);
    for (position, ty) in layout.types().enumerate().filter(|(_, ty)| layout.adopted && is_exact_numeric(ty)) {
        if let (SqlType::Exact(exact), Value::Exact(number)) = (ty, &row[position]) {
            stored.to_mut()[position] = Value::exact(exact, without_trailing_zeros(number.text()).to_owned());
        }
    }
    stored
}

/// Returns the types and values of the columns at the given positions.
fn typed_values<'a>(
    layout: &'a Layout,
    positions: &'a [usize],
    row: &'a Row,
) -> impl Iterator<Item = (&'a SqlType, &'a Value)> {
    positions.iter().map(|position| (layout.ty(*position), &row[*position]))
}

async fn delete(conn: &SiteConnection, layout: &Layout, rows: &[&Row]) -> Result<()> {
    let sql = match rows {
        [_] => format!("DELETE FROM {} WHERE {}", layout.relation, layout.equality_condition(&layout.key)),
        // The multi-table form of DELETE accepts an index hint. A table scan would block on other transactions' locks.
        _ => format!(
            "DELETE t FROM {} AS t{} WHERE {}",
            layout.relation,
            layout.key_index_hint(),
            layout.key_list_condition(rows.len())
        ),
    };
    let params = layout.operands(rows.iter().flat_map(|row| typed_values(layout, &layout.key, row)))?;
    check_affected_rows(&layout.table, conn.execute_dml(&sql, params).await?, rows.len())
}

async fn update(conn: &SiteConnection, layout: &Layout, old: &Row, new: &Row) -> Result<()> {
    // Send only the changed columns, to avoid rewriting large values.
    let mut changed_positions: Vec<usize> =
        (0..layout.table.columns.len()).filter(|position| old[*position] != new[*position]).collect();
    if changed_positions.is_empty() {
        changed_positions.extend(layout.key.first());
    }
    let assignments: Vec<String> =
        changed_positions.iter().map(|position| format!("{} = ?", layout.column(*position))).collect();
    let sql = format!(
        "UPDATE {} SET {} WHERE {}",
        layout.relation,
        assignments.join(", "),
        layout.equality_condition(&layout.key)
    );
    let params = layout
        .stored_values(typed_values(layout, &changed_positions, new))?
        .followed_by(layout.operands(typed_values(layout, &layout.key, old))?);
    check_affected_rows(&layout.table, conn.execute_dml(&sql, params).await?, 1)
}

async fn insert(conn: &SiteConnection, layout: &Layout, rows: &[&Row]) -> Result<()> {
    let row = format!("({})", vec!["?"; layout.table.columns.len()].join(", "));
    let sql =
        format!("INSERT INTO {} ({}) VALUES {}", layout.relation, layout.columns, vec![row; rows.len()].join(", "));
    let params = layout.stored_values(rows.iter().flat_map(|row| layout.types().zip(row.iter())))?;
    check_affected_rows(&layout.table, conn.execute_dml(&sql, params).await?, rows.len())
}
