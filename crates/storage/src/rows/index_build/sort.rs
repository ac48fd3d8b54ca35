//! Sorts the entries of an index with bounded memory, and returns them in batches.
//!
//! The sort is the write set of a transaction that never commits. Each entry has the key of its
//! [removal record](super::removals) there, so that duplicates of a unique value remain distinct.
//!
//! A batch is a sequence of entries, and may be sent to another node. Each has the length of its record's key (`u16`),
//! that of its value (`u32`), that key without its prefix, and the value. The value is the length of the entry's own key
//! without its prefix (`u16`), and the entry's payload. All numbers are little-endian.

use super::entries::{EntryScan, ScannedRows, pause};
use super::removals::{MAX_KEY_BYTES, removal_prefix, write_removal_key};
use crate::kv::{Scan, Space, Txn};
use crate::rows::codec::TableCodec;
use crate::rows::context::WriteContext;
use crate::rows::write::KEY_PREFIX_LEN;
use atoll_model::{Error, Result};
use std::sync::Arc;

/// The sort of one index of one replica.
pub struct EntrySort {
    scan: EntryScan,
    space: Arc<Space>,
    scratch: Txn,
    /// Present from the first read on.
    sorted: Option<Scan>,
}

impl EntrySort {
    /// Starts to sort the entries of the rows that are committed now. Every writer that commits later must record its
    /// removals. `scratch` is a new transaction of the same store.
    ///
    /// # Errors
    /// `Internal` if the index has no removals.
    pub fn new(codec: &TableCodec, context: WriteContext<'_>, index: u16, scratch: Txn) -> Result<Self> {
        removal_prefix(codec.index(index)?, context.fragment)?;
        Ok(EntrySort {
            scan: EntryScan::new(codec, context, index)?,
            space: context.space.clone(),
            scratch,
            sorted: None,
        })
    }

    /// Adds the entries of the next `max_rows` rows.
    ///
    /// # Errors
    /// `ProgramLimit` for a key that is too long, `DiskFull`, `DataCorrupted` or `Io`.
    pub async fn advance(&mut self, codec: &TableCodec, max_rows: usize) -> Result<ScannedRows> {
        let EntrySort { scan, space, scratch, .. } = self;
        let index = codec.index(scan.index)?;
        let mut key = removal_prefix(index, scan.fragment)?;
        let mut value = Vec::new();
        let scanning = scan.advance(codec, max_rows, |entry, row_key, _| {
            write_removal_key(&entry, row_key, &mut key);
            if key.len() > MAX_KEY_BYTES {
                return Err(codec.entry_too_long_error(index));
            }
            value.clear();
            value.extend_from_slice(&((entry.key.len() - KEY_PREFIX_LEN) as u16).to_le_bytes());
            value.extend_from_slice(&entry.payload);
            scratch.writer(&*space)?.append(&key, &value)
        });
        scanning.await
    }

    /// Returns a batch with about `bytes` of the next entries, which is empty at the end. Call it after the last row.
    ///
    /// # Errors
    /// `DataCorrupted`, `Io`.
    pub async fn read(&mut self, codec: &TableCodec, bytes: usize) -> Result<Vec<u8>> {
        let mut sorted = match self.sorted.take() {
            Some(sorted) => sorted,
            None => {
                let prefix = removal_prefix(codec.index(self.scan.index)?, self.scan.fragment)?;
                self.scratch.view(&self.space).without_range_cache().scan_prefix(&prefix, false)
            }
        };
        let mut batch = Vec::new();
        let mut position = 0;
        while batch.len() < bytes {
            let Some(entry) = sorted.next() else { break };
            let (key, stored) = entry?;
            // The others are real removal records.
            if stored.timestamp().is_none() {
                push_entry(&mut batch, &key[KEY_PREFIX_LEN..], &[stored.payload()]);
            }
            pause(position).await;
            position += 1;
        }
        self.sorted = Some(sorted);
        Ok(batch)
    }
}

fn push_entry(batch: &mut Vec<u8>, record: &[u8], value: &[&[u8]]) {
    let value_len: usize = value.iter().map(|part| part.len()).sum();
    batch.extend_from_slice(&(record.len() as u16).to_le_bytes());
    batch.extend_from_slice(&(value_len as u32).to_le_bytes());
    batch.extend_from_slice(record);
    value.iter().for_each(|part| batch.extend_from_slice(part));
}

/// An entry of a batch. Its keys lack their prefixes.
#[derive(Clone, Copy)]
pub(super) struct SortedEntry<'a> {
    /// The key of its removal record.
    pub(super) record: &'a [u8],
    pub(super) key: &'a [u8],
    pub(super) payload: &'a [u8],
}

impl<'a> SortedEntry<'a> {
    pub(super) fn parse_all(mut batch: &'a [u8]) -> Result<Vec<Self>> {
        let mut entries = Vec::new();
        while !batch.is_empty() {
            entries.push(Self::split_off(&mut batch).ok_or_else(|| Error::internal("invalid batch of index entries"))?);
        }
        Ok(entries)
    }

    fn split_off(batch: &mut &'a [u8]) -> Option<Self> {
        let whole = *batch;
        let (record_len, rest) = whole.split_first_chunk::<2>()?;
        let (value_len, rest) = rest.split_first_chunk::<4>()?;
        let (record, rest) = rest.split_at_checked(usize::from(u16::from_le_bytes(*record_len)))?;
        let (value, rest) = rest.split_at_checked(u32::from_le_bytes(*value_len) as usize)?;
        let (key_len, payload) = value.split_first_chunk::<2>()?;
        *batch = rest;
        Some(SortedEntry { record, key: record.get(..usize::from(u16::from_le_bytes(*key_len)))?, payload })
    }

    /// Returns the key of its row, unless its own key has that already.
    pub(super) fn row_key(&self) -> Option<&'a [u8]> {
        Some(&self.record[self.key.len()..]).filter(|row_key| !row_key.is_empty())
    }

    pub(super) fn push_to(&self, batch: &mut Vec<u8>) {
        let key_len = (self.key.len() as u16).to_le_bytes();
        push_entry(batch, self.record, &[key_len.as_slice(), self.payload]);
    }
}
