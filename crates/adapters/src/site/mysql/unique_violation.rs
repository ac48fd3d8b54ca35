//! Reports unique violations with the name of the constraint and the duplicate value.
//!
//! The server's error contains only the site's name for the index and a truncated value, so the constraint name and the
//! full value are looked up. An index left by a rolled-back change (see [`super::define`]) must not enforce anything.
//! If it rejects a row, the transaction fails with a retryable error and the index is dropped.

use super::branch::BranchInner;
use super::layout::Layout;
use super::site_connection::SiteConnection;
use super::values::{Params, decode_row};
use atoll_model::{Error, ErrorKind, Index, IndexId, Result, Row, SqlType, Value, hash_values, text};
use std::collections::HashMap;

/// The maximum number of rows that one statement looks up.
const MAX_LOOKUP_ROWS: usize = 500;

/// Converts the server's unique violation for one of `rows` to Atoll's error. Other errors are returned unchanged.
pub(super) async fn for_written_rows(
    inner: &BranchInner,
    conn: &SiteConnection,
    layout: &Layout,
    error: Error,
    rows: &[&Row],
) -> Error {
    if error.kind() != ErrorKind::UniqueViolation {
        return error;
    }
    let site_index_name = error.constraint_name().unwrap_or_default().to_owned();
    if layout.adopted {
        // The server's message has the key's values, which belong in the detail, where privileges apply.
        let message = format!("duplicate key value violates unique constraint \"{site_index_name}\"");
        return error.reworded(message).detail(error.message()).constraint(site_index_name).table(&layout.table.name);
    }
    match inner.site.is_index_registered(layout.fragment, &site_index_name).await {
        Ok(true) => {}
        Ok(false) => return leftover_index_error(inner, layout, &site_index_name),
        Err(error) => return error,
    }
    let Some(index) = layout.index_by_site_name(&site_index_name) else {
        return leftover_index_error(inner, layout, &site_index_name);
    };
    let name = layout.constraint_name(index).unwrap_or(site_index_name);
    let message = format!("duplicate key value violates unique constraint \"{name}\"");
    let violation = Error::new(ErrorKind::UniqueViolation, message).constraint(name).table(&layout.table.name);
    match find_duplicate(conn, layout, index, rows).await {
        Ok(Some(key)) => violation.detail(format!("{key} already exists.")),
        // Report the violation even if the duplicate value cannot be found.
        Ok(None) | Err(_) => violation,
    }
}

/// Returns the error for a new unique index that existing rows violate.
pub(super) async fn for_new_index(inner: &BranchInner, layout: &Layout, index: &Index) -> Error {
    let message = format!("could not create unique index \"{}\"", index.name);
    let violation = Error::new(ErrorKind::UniqueViolation, message).constraint(&index.name).table(&layout.table.name);
    let lookup = async {
        let positions = layout.index_positions(Some(index.id))?;
        let columns = layout.column_list(&positions);
        let not_null =
            positions.iter().map(|position| format!("{} IS NOT NULL", layout.column(*position))).collect::<Vec<_>>();
        let sql = format!(
            "SELECT {columns} FROM {} WHERE {} GROUP BY {columns} HAVING COUNT(*) > 1 LIMIT 1",
            layout.relation,
            not_null.join(" AND ")
        );
        let rows = inner.site.control("").await?.query(&sql, Params::none()).await?;
        let types = positions.iter().map(|position| layout.ty(*position));
        rows.into_iter().next().map(|row| Ok(format_key(layout, &positions, &decode_row(row, types)?))).transpose()
    };
    match lookup.await {
        Ok::<_, Error>(Some(key)) => violation.detail(format!("{key} is duplicated.")),
        Ok(None) | Err(_) => violation,
    }
}

fn leftover_index_error(inner: &BranchInner, layout: &Layout, site_index_name: &str) -> Error {
    inner.pending_index_drops.lock().add_unregistered(layout, site_index_name);
    Error::new(
        ErrorKind::SerializationFailure,
        format!("an index on table \"{}\" is left over from a schema change that was rolled back", layout.table.name),
    )
    .hint("The index is being dropped. Retry the transaction.")
    .table(&layout.table.name)
}

/// Finds index values that occur twice in `rows` or already exist in the table, and formats them for the error detail.
async fn find_duplicate(
    conn: &SiteConnection,
    layout: &Layout,
    index: Option<IndexId>,
    rows: &[&Row],
) -> Result<Option<String>> {
    let positions = layout.index_positions(index)?;
    let mut new_values: HashMap<u64, Vec<&Value>> = HashMap::new();
    for row in rows {
        let values: Vec<&Value> = positions.iter().map(|position| &row[*position]).collect();
        if values.iter().any(|v| v.is_null()) {
            continue;
        }
        if let Some(values) = new_values.insert(hash_values(&values), values) {
            return Ok(Some(format_key_values(layout, &positions, &values)));
        }
    }
    let types: Vec<&SqlType> = positions.iter().map(|position| layout.ty(*position)).collect();
    let new_values: Vec<Vec<&Value>> = new_values.into_values().collect();
    for chunk in new_values.chunks(MAX_LOOKUP_ROWS) {
        let sql = format!(
            "SELECT {} FROM {} WHERE {} LIMIT 1 {} SKIP LOCKED",
            layout.column_list(&positions),
            layout.relation,
            vec![format!("({})", layout.equality_condition(&positions)); chunk.len()].join(" OR "),
            conn.flavor.share_lock_clause()
        );
        let params =
            layout.operands(chunk.iter().flat_map(|values| types.iter().copied().zip(values.iter().copied())))?;
        if let Some(row) = conn.query(&sql, params).await?.into_iter().next() {
            return Ok(Some(format_key(layout, &positions, &decode_row(row, types.iter().copied())?)));
        }
    }
    Ok(None)
}

fn format_key(layout: &Layout, positions: &[usize], values: &Row) -> String {
    format_key_values(layout, positions, &values.iter().collect::<Vec<_>>())
}

/// Formats index values as `Key (a, b)=(1, 2)`.
fn format_key_values(layout: &Layout, positions: &[usize], values: &[&Value]) -> String {
    let names: Vec<&str> = positions.iter().map(|position| layout.table.columns[*position].name.as_str()).collect();
    let values: Vec<String> =
        positions.iter().zip(values).map(|(position, value)| text::to_text(layout.ty(*position), value)).collect();
    format!("Key ({})=({})", names.join(", "), values.join(", "))
}
