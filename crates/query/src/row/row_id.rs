//! The identity of a row within a statement.

use atoll_model::{Error, Result, Value};
use atoll_sql::eval::RowId;

/// The fragment position in the ID of a row that has not been written yet.
const UNWRITTEN: usize = usize::MAX;

/// Returns the ID of the row with `key` in the fragment at `position`.
pub(super) fn encode(position: usize, key: &[Value]) -> Result<RowId> {
    let bytes = postcard::to_extend(&(position, key), Vec::new());
    bytes.map(RowId::from).map_err(|error| Error::internal(format!("could not encode a row ID: {error}")))
}

/// Returns an ID for the row that a statement inserts with its change of this number.
pub(super) fn unwritten(number: usize) -> Result<RowId> {
    encode(UNWRITTEN, &[Value::Int8(number as i64)])
}

/// Returns the fragment position and the key of a stored row.
pub(super) fn decode(id: &RowId) -> Result<(usize, Vec<Value>)> {
    let decoded = postcard::from_bytes::<(usize, Vec<Value>)>(id).ok().filter(|(position, _)| *position != UNWRITTEN);
    decoded.ok_or_else(|| Error::internal("a row ID refers to no stored row"))
}
