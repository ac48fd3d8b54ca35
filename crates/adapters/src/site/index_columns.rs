//! The column positions of a table's key and indexes, and the lock IDs of their values.

use atoll_model::{ColumnId, Error, ErrorKind, HiddenValue, IndexId, Result, Table, Value, hash_values};

/// Returns the column positions of an index, or of the key if `index` is `None`.
pub(super) fn positions(table: &Table, index: Option<IndexId>) -> Result<Vec<usize>> {
    let Some(id) = index else { return Ok(table.key_positions()) };
    let definition = table.index(id).ok_or_else(|| {
        Error::new(ErrorKind::SerializationFailure, format!("table \"{}\" has no index {id}", table.name))
    })?;
    column_positions(table, &definition.columns)
}

fn column_positions(table: &Table, columns: &[ColumnId]) -> Result<Vec<usize>> {
    let missing_column = || Error::internal(format!("an indexed column of table \"{}\" is missing", table.name));
    columns.iter().map(|id| table.position(*id).ok_or_else(missing_column)).collect()
}

/// Returns the key (`None`) and each unique index, with its column positions.
pub(super) fn unique_indexes(table: &Table) -> Result<Vec<(Option<IndexId>, Vec<usize>)>> {
    // A hidden key needs no check, because its values are generated and never reused.
    let key = (!table.has_hidden_key()).then(|| (None, table.key_positions()));
    let indexes = table.indexes.iter().filter(|i| i.unique);
    let indexes: Result<Vec<_>> = indexes.map(|i| Ok((Some(i.id), column_positions(table, &i.columns)?))).collect();
    Ok(key.into_iter().chain(indexes?).collect())
}

/// Returns the positions of all columns in the key or a unique index.
pub(super) fn unique_positions(table: &Table) -> Result<Vec<usize>> {
    let mut positions: Vec<usize> =
        unique_indexes(table)?.into_iter().flat_map(|(_, columns)| columns).chain(table.key_positions()).collect();
    positions.sort_unstable();
    positions.dedup();
    Ok(positions)
}

/// Returns true if a replica's own index is sufficient to enforce uniqueness, because equal values are always in the
/// same fragment.
pub(super) fn is_locally_unique(table: &Table, index: Option<IndexId>) -> bool {
    let columns = match index.and_then(|id| table.index(id)) {
        // An exclusion constraint depends on value locks alone.
        Some(index) if index.hidden_column(HiddenValue::Guard).is_some() => return false,
        Some(index) => &index.columns,
        None => &table.key,
    };
    table.is_fragment_local(columns)
}

/// Returns the lock ID of an index value. If `values` is empty, returns the lock ID of the whole index.
pub(super) fn lock_id(table: &Table, index: Option<IndexId>, values: &[Value]) -> u64 {
    let index_identity =
        [Value::Int8(i64::from(table.id.0)), Value::Int8(index.map_or(0, |IndexId(id)| i64::from(id)))];
    hash_values(&index_identity.iter().chain(values).collect::<Vec<_>>())
}

/// Returns the column positions of the key and of every index.
pub(super) fn all_indexes(table: &Table) -> Result<Vec<Vec<usize>>> {
    let indexes = table.indexes.iter().map(|index| column_positions(table, &index.columns));
    std::iter::once(Ok(table.key_positions())).chain(indexes).collect()
}
