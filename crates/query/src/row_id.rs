//! The identity of a row within a statement.

use atoll_model::{Error, Result, RowPlacement, Table, Value};
use atoll_ports::cluster::Transaction;
use atoll_sql::eval::RowId;
use std::sync::Arc;

/// The fragment position in the ID of a row that has not been written yet.
const UNWRITTEN: usize = usize::MAX;
/// The fragment position in the ID of a row from the batch executor, which does not know its fragment.
const UNPLACED: usize = usize::MAX - 1;

/// The size of most IDs. A buffer would otherwise grow several times.
const USUAL_ID_BYTES: usize = 48;

/// Returns the ID of the row with `key` in the fragment at `position`.
pub(crate) fn encode(position: usize, key: &[Value]) -> Result<RowId> {
    let mut bytes = Vec::with_capacity(USUAL_ID_BYTES);
    postcard::to_extend(&(position, key), &mut bytes)
        .map_err(|error| Error::internal(format!("could not encode a row ID: {error}")))?;
    Ok(RowId::from(bytes))
}

/// The inverse of [`encode`].
pub(crate) fn decode(id: &[u8]) -> Result<(usize, Vec<Value>)> {
    postcard::from_bytes(id).map_err(|error| Error::internal(format!("could not decode a row ID: {error}")))
}

/// Returns the part of an ID from [`encode`] that holds the key.
pub(crate) fn key_bytes(id: &[u8]) -> Result<&[u8]> {
    let invalid = |_| Error::invalid_value("invalid row ID");
    postcard::take_from_bytes::<usize>(id).map(|(_fragment, key)| key).map_err(invalid)
}

/// Returns an ID for the row that a statement inserts with its change of this number.
pub(crate) fn unwritten(number: usize) -> Result<RowId> {
    encode(UNWRITTEN, &[Value::Int8(number as i64)])
}

/// Returns true for an ID from [`unwritten`].
pub(crate) fn is_unwritten(id: &[u8]) -> bool {
    postcard::take_from_bytes::<usize>(id).is_ok_and(|(position, _)| position == UNWRITTEN)
}

/// Returns the positions of the columns that determine a row's key and fragment.
pub(crate) fn identifying_columns(table: &Table) -> Vec<usize> {
    [table.key_positions(), table.fragmentation_positions()].concat()
}

/// Returns the ID of the row with the given values in its [`identifying_columns`].
pub(crate) fn unplaced(values: &[Value]) -> Result<RowId> {
    encode(UNPLACED, values)
}

/// Returns the fragment position and the key of a stored row.
pub(crate) async fn locate(id: &RowId, table: &Arc<Table>, txn: &dyn Transaction) -> Result<(usize, Vec<Value>)> {
    match decode(id) {
        Err(_) | Ok((UNWRITTEN, _)) => Err(Error::internal("a row ID refers to no stored row")),
        Ok((UNPLACED, values)) => {
            let row = identified_row(table, values);
            Ok((txn.place(table, &row).await?, table.key_of(&row)))
        }
        Ok(located) => Ok(located),
    }
}

/// Like [`locate`], but returns the position 0 for a row whose fragment only a lookup of its parent could tell.
/// Otherwise it stores the position in the ID, so that the row is placed only once.
pub(crate) fn lock_order(id: &mut RowId, table: &Table) -> Result<(usize, Vec<Value>)> {
    let (position, mut values) = decode(id)?;
    if position != UNPLACED {
        return Ok((position, values));
    }
    if table.fragments.len() == 1 {
        values.truncate(table.key.len());
        *id = encode(0, &values)?;
        return Ok((0, values));
    }
    let row = identified_row(table, values);
    let key = table.key_of(&row);
    let RowPlacement::Fragment(position) = table.place(&row) else { return Ok((0, key)) };
    *id = encode(position, &key)?;
    Ok((position, key))
}

/// Returns a row that has only the values of its [`identifying_columns`].
fn identified_row(table: &Table, values: Vec<Value>) -> Vec<Value> {
    let mut row = vec![Value::Null; table.columns.len()];
    identifying_columns(table).into_iter().zip(values).for_each(|(position, value)| row[position] = value);
    row
}
