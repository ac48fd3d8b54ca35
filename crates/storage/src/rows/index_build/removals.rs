//! What a writer does when it removes entries from an index that is being [merged](super::merge).
//!
//! The key of a removal record is that of the entry, under the number of the index's removals. If the entry's key has
//! only unique values, the row key follows it. The record has no payload.

use crate::kv::LockMode;
use crate::rows::codec::{IndexCodec, IndexEntry, TableCodec};
use crate::rows::context::WriteContext;
use crate::rows::key::key_prefix;
use crate::rows::write::KEY_PREFIX_LEN;
use atoll_model::{Error, ErrorKind, Result, Value, probes};

/// The length of the longest key that the store accepts.
pub(super) const MAX_KEY_BYTES: usize = u16::MAX as usize;

/// Returns the prefix of an index's removal records.
pub(super) fn removal_prefix(index: &IndexCodec, fragment: u32) -> Result<Vec<u8>> {
    let not_merged = || Error::internal(format!("index \"{}\" is not being filled with sorted entries", index.name));
    Ok(key_prefix(fragment, index.removals.ok_or_else(not_merged)?))
}

/// Completes the key of the removal record of an entry, in a buffer that starts with its prefix.
pub(super) fn write_removal_key(entry: &IndexEntry, row_key: &[u8], key: &mut Vec<u8>) {
    key.truncate(KEY_PREFIX_LEN);
    key.extend_from_slice(&entry.key[KEY_PREFIX_LEN..]);
    if entry.exclusive {
        key.extend_from_slice(&row_key[KEY_PREFIX_LEN..]);
    }
}

impl TableCodec {
    /// Locks the entries of a row, and records their removal. Adds the keys that the caller must delete to `removed`.
    pub(in crate::rows) async fn record_removals(
        &self,
        context: WriteContext<'_>,
        index: &IndexCodec,
        row: &[Value],
        row_key: &[u8],
        removed: &mut Vec<Vec<u8>>,
    ) -> Result<()> {
        let WriteContext { txn, space, fragment, .. } = context;
        // Values that are too long have no entry, and fail the build. It must remain possible to change them.
        let entries: Vec<IndexEntry> = match self.index_entries(index, fragment, row, row_key) {
            Err(error) if error.kind() == ErrorKind::ProgramLimit => return Ok(()),
            entries => entries?.filter(|entry| entry.key.len() <= MAX_KEY_BYTES).collect(),
        };
        let mut record = removal_prefix(index, fragment)?;
        for entry in entries {
            self.lock_key(context, index.id, &entry.key, LockMode::Exclusive).await?;
            write_removal_key(&entry, row_key, &mut record);
            if record.len() <= MAX_KEY_BYTES {
                txn.put(space, &record, &[])?;
            }
            if entry.exclusive && self.is_entry_of_other_row(context, index, &entry.key, row_key)? {
                probes::rare("index build: a writer removes a duplicate that has no entry");
            } else {
                removed.push(entry.key);
            }
        }
        Ok(())
    }

    fn is_entry_of_other_row(
        &self,
        context: WriteContext<'_>,
        index: &IndexCodec,
        key: &[u8],
        row_key: &[u8],
    ) -> Result<bool> {
        // This view keeps the entry out of the read set, where its merge would count as a conflict.
        let Some(stored) = context.txn.newest_view(context.space).get(key)? else { return Ok(false) };
        Ok(self.row_key_of_entry(index, context.fragment, key, stored.payload())? != row_key)
    }
}
