//! Sets and checks the options `ttl_column` and `ttl_interval`.
//!
//! Invariant: rows expire by at most one column, which holds a time, and only in a regular, transactional table.

use crate::catalog::objects::names;
use crate::{Catalog, Error, ErrorKind, Lifetime, Result, SqlType, Table};

/// Makes rows expire by the named column, with the lifetime that they had. An empty name turns expiry off.
pub(super) fn set_column(table: &mut Table, name: &str) -> Result<()> {
    let lifetime = table.expiry().map(|(_, lifetime)| lifetime).unwrap_or_default();
    if !name.is_empty() && !table.columns.iter().any(|column| !column.hidden && column.name == name) {
        return Err(names::no_column(table, name));
    }
    for column in &mut table.columns {
        column.lifetime = (column.name == name).then_some(lifetime);
    }
    Ok(())
}

pub(super) fn set_lifetime(table: &mut Table, lifetime: Lifetime) -> Result<()> {
    match table.columns.iter_mut().find_map(|column| column.lifetime.as_mut()) {
        Some(own) => *own = lifetime,
        None if lifetime == Lifetime::default() => {}
        None => return Err(Error::invalid_value("option \"ttl_interval\" requires option \"ttl_column\"")),
    }
    Ok(())
}

/// Checks the tables that have changed, because their layout or the column's type can change later.
pub(crate) fn check(catalog: &Catalog, before: &Catalog) -> Result<()> {
    for (_, _, new) in catalog.tables.changes_since(&before.tables) {
        let Some(table) = new else { continue };
        let Some((column, _)) = table.expiry() else { continue };
        if !matches!(column.ty, SqlType::TimestampTz(_) | SqlType::Timestamp(_) | SqlType::Date) {
            let message = format!("ttl_column \"{}\" must be of type timestamptz, timestamp or date", column.name);
            return Err(Error::new(ErrorKind::DatatypeMismatch, message));
        }
        let kind = if table.leaderless().is_some() {
            "leaderless tables"
        } else if catalog.topics.contains_key(&table.id) {
            "topics"
        } else if catalog.materialized.contains_key(&table.id) {
            "materialized views"
        } else if catalog.schemas().is_temporary(table.name.schema()) {
            "temporary tables"
        } else {
            continue;
        };
        return Err(Error::unsupported(format!("option \"ttl_column\" is not supported for {kind}")));
    }
    Ok(())
}
