//! The entries of a [collated order](atoll_model::CollatedOrder), and scans over them.
//!
//! The *full key* of an entry is like that of any index that is not unique, but each string follows its sort key. A sort
//! key can be many times as long as its string, so a full key of more than [`MAX_FULL_KEY_BYTES`] is stored *truncated*:
//! as its first bytes and a digest of the row key. Entries that were truncated to the same bytes are adjacent, but in
//! no order. A scan sorts them by the full keys of their rows.
//!
//! Invariant: every row that the owner of the order accepts has an entry.
//! Test: `collated_scans_agree_with_sorting`.

use super::codec::{IndexCodec, IndexEntry, ROW_KEY_IN_PAYLOAD, TableCodec};
use super::key::{ByteRange, after_prefix, byte_range_with, encode_collated, key_prefix};
use super::row::corrupt;
use super::write::KEY_PREFIX_LEN;
use crate::kv::{Scan, StoredValue, View};
use atoll_model::{ColumnMask, Error, Result, Value};
use fjall::Slice;
use sha2::{Digest as _, Sha256};
use std::collections::BTreeMap;
use std::iter::Peekable;
use std::ops::Bound;
use std::sync::Arc;

/// The length of the longest key that is stored in full. It is part of the storage format.
const MAX_FULL_KEY_BYTES: usize = 8192;

/// Maximum size of the truncated entries that a scan sorts at once. It reads a larger group several times.
const MAX_SORTED_BYTES: usize = 8 << 20;

type Entry = (Slice, StoredValue);

impl IndexCodec {
    /// Returns true for a collated order. Its keys have sort keys, and are stored truncated if they are long.
    pub(super) fn is_collated(&self) -> bool {
        !self.locales.is_empty()
    }

    /// Encodes the leading values of a full key.
    pub(super) fn collated_prefix<'v>(
        &self,
        fragment: u32,
        values: impl IntoIterator<Item = &'v Value>,
    ) -> Result<Vec<u8>> {
        let mut key = key_prefix(fragment, self.id);
        let mut columns = self.columns.iter().zip(&self.locales);
        for value in values {
            match columns.next() {
                Some((_, Some(locale))) => encode_collated(locale, value, &mut key)?,
                Some(((_, ty), None)) => ty.encode(value, true, &mut key)?,
                None => return Err(Error::internal("key range bound has more columns than the key")),
            }
        }
        Ok(key)
    }

    /// Converts a key range to a range of full keys.
    pub(super) fn collated_range(
        &self,
        fragment: u32,
        lower: &Bound<Vec<Value>>,
        upper: &Bound<Vec<Value>>,
    ) -> Result<ByteRange> {
        byte_range_with(&key_prefix(fragment, self.id), |values| self.collated_prefix(fragment, values), lower, upper)
    }
}

impl TableCodec {
    /// Returns the full key of a row, and the offset of the row key in it. `row_key` lacks its prefix.
    fn full_key(&self, index: &IndexCodec, fragment: u32, row: &[Value], row_key: &[u8]) -> Result<(Vec<u8>, usize)> {
        let mut key = index.collated_prefix(fragment, index.columns.iter().map(|(position, _)| &row[*position]))?;
        // The values of a primary key are distinct, and a single string is its own row key.
        if !(index.columns == self.key && key.ends_with(row_key)) {
            key.extend_from_slice(row_key);
        }
        let offset = key.len() - row_key.len();
        Ok((key, offset))
    }

    /// Encodes the entry of the row whose storage key is `row_key`.
    pub(super) fn collated_entry(
        &self,
        index: &IndexCodec,
        fragment: u32,
        row: &[Value],
        row_key: &[u8],
    ) -> Result<IndexEntry> {
        let row_key = &row_key[KEY_PREFIX_LEN..];
        let (mut key, offset) = self.full_key(index, fragment, row, row_key)?;
        if key.len() <= MAX_FULL_KEY_BYTES {
            return Ok(IndexEntry { key, payload: (offset as u16).to_le_bytes().to_vec(), exclusive: false });
        }
        key.truncate(MAX_FULL_KEY_BYTES);
        key.extend_from_slice(&Sha256::digest(row_key));
        Ok(IndexEntry { key, payload: [&ROW_KEY_IN_PAYLOAD, row_key].concat(), exclusive: false })
    }
}

/// The entries of a range with their full keys, in the order of those keys.
pub(super) struct CollatedScan {
    codec: Arc<TableCodec>,
    view: View,
    fragment: u32,
    index: u16,
    reverse: bool,
    /// The full keys that `entries` can still contribute.
    range: ByteRange,
    entries: Peekable<Scan>,
    /// The next entries by full key, if they are truncated.
    sorted: BTreeMap<Vec<u8>, Entry>,
}

impl CollatedScan {
    pub(super) fn new(
        codec: &Arc<TableCodec>,
        view: &View,
        fragment: u32,
        index: u16,
        range: ByteRange,
        reverse: bool,
    ) -> Self {
        CollatedScan {
            codec: codec.clone(),
            view: view.clone(),
            fragment,
            index,
            reverse,
            entries: open(view, &range, reverse),
            range,
            sorted: BTreeMap::new(),
        }
    }

    pub(super) fn next_entry(&mut self) -> Result<Option<Entry>> {
        loop {
            let sorted = if self.reverse { self.sorted.pop_last() } else { self.sorted.pop_first() };
            if let Some((full_key, (_, stored))) = sorted {
                return Ok(Some((Slice::from(full_key), stored)));
            }
            match self.entries.next().transpose()? {
                Some(entry) if entry.0.len() > MAX_FULL_KEY_BYTES => self.sort_group(entry)?,
                other => return Ok(other),
            }
        }
    }

    /// Reads the entries that were truncated to the same bytes as `first`, and keeps those that come next.
    fn sort_group(&mut self, first: Entry) -> Result<()> {
        let first_key = first.0.clone();
        let shared = &first_key[..MAX_FULL_KEY_BYTES];
        let size = |key: &[u8], entry: &Entry| key.len() + entry.0.len() + entry.1.payload().len();
        let mut wanted = self.range.clone();
        let mut bytes = 0;
        let mut next = Some(first);
        while let Some(entry) = next {
            let key = self.full_key_of(&entry)?;
            if key >= wanted.0 && wanted.1.as_ref().is_none_or(|end| key < *end) {
                bytes += size(&key, &entry);
                self.sorted.insert(key, entry);
            }
            while bytes > MAX_SORTED_BYTES && self.sorted.len() > 1 {
                let farthest = if self.reverse { self.sorted.pop_first() } else { self.sorted.pop_last() };
                let Some((key, entry)) = farthest else { break };
                bytes -= size(&key, &entry);
                if self.reverse {
                    wanted.0 = [key.as_slice(), &[0]].concat();
                } else {
                    wanted.1 = Some(key);
                }
            }
            next = self
                .entries
                .next_if(|entry| entry.as_ref().is_ok_and(|(key, _)| key.starts_with(shared)))
                .transpose()?;
        }
        // The rest of the group must not be skipped because of an error.
        self.entries.next_if(Result::is_err).transpose()?;
        if wanted != self.range {
            match wanted {
                (from, _) if self.reverse => self.range.1 = Some(from),
                (_, to) => self.range.0 = to.unwrap_or_default(),
            }
            self.entries = open(&self.view, &self.range, self.reverse);
        }
        Ok(())
    }

    fn full_key_of(&self, (key, stored): &Entry) -> Result<Vec<u8>> {
        let codec = &self.codec;
        let index = codec.index(self.index)?;
        let row_key = codec.row_key_of_entry(index, self.fragment, key, stored.payload())?;
        let row = self.view.get(&row_key)?.ok_or_else(|| corrupt("index entry without row"))?;
        let row = codec.decode_in(&self.view, row.payload(), ColumnMask::NONE)?;
        codec.full_key(index, self.fragment, &row, &row_key[KEY_PREFIX_LEN..]).map(|(key, _)| key)
    }
}

fn open(view: &View, range: &ByteRange, reverse: bool) -> Peekable<Scan> {
    let (from, to) = stored_range(range);
    view.scan_cached(Bound::Included(from.as_slice()), to.as_deref().map_or(Bound::Unbounded, Bound::Excluded), reverse)
        .peekable()
}

/// Returns a range of stored keys that has the entries of all full keys in a range.
fn stored_range((from, to): &ByteRange) -> ByteRange {
    let from = from[..from.len().min(MAX_FULL_KEY_BYTES)].to_vec();
    let to = match to {
        Some(to) if to.len() > MAX_FULL_KEY_BYTES => after_prefix(to[..MAX_FULL_KEY_BYTES].to_vec()),
        other => other.clone(),
    };
    (from, to)
}
