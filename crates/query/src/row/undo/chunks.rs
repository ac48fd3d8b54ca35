//! Lists of row changes that can spill, and the chunks in which they are locked and written.

use crate::row::buffers::change::CHUNK_ROWS;
use crate::row::buffers::spilled::chunk_bytes;
use atoll_model::{Result, Row, Value};
use atoll_ports::site::RowChange;
use atoll_ports::spool::{self, Codec, Rows, SpillSpace};

/// The codec of row changes.
#[derive(Clone, Default)]
pub(super) struct Changes;

impl Codec for Changes {
    type Item = RowChange;

    fn size(change: &RowChange) -> usize {
        let (old, new) = versions(change);
        old.into_iter().chain(new).map(Rows::size).sum()
    }

    fn encode(&mut self, change: &RowChange, out: &mut Vec<u8>) -> Result<()> {
        spool::encode(change, out)
    }

    fn decode(&self, mut bytes: &[u8]) -> Result<RowChange> {
        spool::decode(&mut bytes)
    }
}

/// Returns the rows before and after a change.
pub(super) fn versions(change: &RowChange) -> (Option<&Row>, Option<&Row>) {
    match change {
        RowChange::Insert(new) => (None, Some(new)),
        RowChange::Update { old, new } => (Some(old), Some(new)),
        RowChange::Delete(old) => (Some(old), None),
    }
}

/// Like [`versions`], but takes the rows.
pub(super) fn into_versions(change: RowChange) -> (Option<Row>, Option<Row>) {
    match change {
        RowChange::Insert(new) => (None, Some(new)),
        RowChange::Update { old, new } => (Some(old), Some(new)),
        RowChange::Delete(old) => (Some(old), None),
    }
}

/// Returns the row after a change, or else the deleted one.
pub(super) fn last_version(change: &RowChange) -> &Row {
    match change {
        RowChange::Insert(row) | RowChange::Update { new: row, .. } | RowChange::Delete(row) => row,
    }
}

/// Takes as many changes as one call may lock or write. The result is empty only at the end.
pub(super) fn next_chunk(
    changes: &mut dyn Iterator<Item = Result<RowChange>>,
    space: &dyn SpillSpace,
) -> Result<Vec<RowChange>> {
    space.check_interrupt()?;
    let max_bytes = chunk_bytes(space);
    // Locking the row reads its large values.
    let unread_bytes = |value: &Value| if let Value::Unread(unread) = value { unread.bytes as usize } else { 0 };
    let mut chunk = Vec::new();
    let mut bytes = 0;
    while let Some(change) = changes.next().transpose()? {
        bytes += Changes::size(&change) + last_version(&change).iter().map(unread_bytes).sum::<usize>();
        chunk.push(change);
        if chunk.len() >= CHUNK_ROWS || bytes >= max_bytes {
            break;
        }
    }
    Ok(chunk)
}
