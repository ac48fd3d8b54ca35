//! What a member of a replica group keeps in its site's key space, apart from the rows: its applied position, the
//! definitions of its fragments, its commit markers and the checkpoint of a rebuild. They are the indexes of a fragment
//! that no catalog assigns.
//!
//! Invariant: a transaction holds the lock of its marker until it ends. A marker that is absent under that lock
//! therefore never appears, and the rows of its transaction are never committed.

use super::storage::SiteStorage;
use atoll_model::{Error, ErrorKind, FragmentId, Result, SiteId};
use atoll_ports::group::{Applied, Blob, CommitMarker, MemberId};
use atoll_storage::kv::{CopiedRange, Export, StoppedSpace};
use atoll_storage::rows::{key_prefix, large};
use atoll_storage::{LockMode, LockWait, Space, Store, Txn};
use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

/// The bits that turn a group's ID into the ID of the fragment.
pub(super) const FRAGMENT_BITS: u32 = 3 << 30;

const APPLIED: u16 = 0;
const DEFINITIONS: u16 = 1;
const MARKERS: u16 = 2;
const COPY_CHECKPOINT: u16 = 3;

/// The bit that turns a site's ID into the lock space of its markers. Tables use only the lower 48 bits.
const LOCK_SPACE_BIT: u64 = 1 << 48;
const MARKER_WAIT: LockWait = LockWait::Timeout(Duration::from_secs(2));

/// Reads and writes the keys of one member.
#[derive(Clone)]
pub(super) struct MemberKeys {
    pub(super) space: Arc<Space>,
    fragment: u32,
    lock_space: u64,
}

impl MemberKeys {
    pub(super) fn new(storage: &SiteStorage, member: MemberId) -> Result<MemberKeys> {
        Ok(MemberKeys {
            space: storage.space(member.site)?,
            fragment: FRAGMENT_BITS | member.group.0,
            lock_space: LOCK_SPACE_BIT | u64::from(member.site.0),
        })
    }

    pub(super) fn applied(&self, txn: &Txn) -> Result<Option<Applied>> {
        let Some(stored) = txn.get(&self.space, &self.key(APPLIED, &[]))? else { return Ok(None) };
        let [index, epoch, checkpoint] = decode_numbers::<3>(stored.payload()).ok_or_else(|| self.damaged())?;
        Ok(Some(Applied { index, epoch, checkpoint }))
    }

    /// Stores the applied position, or deletes it.
    pub(super) fn set_applied(&self, txn: &Txn, applied: Option<Applied>) -> Result<()> {
        let payload = applied.map(|at| [at.index, at.epoch, at.checkpoint].map(u64::to_be_bytes).concat());
        self.set(txn, &self.key(APPLIED, &[]), payload.as_deref())
    }

    /// Returns the applied position, unless the rows are an unfinished copy.
    pub(super) fn complete_position(&self, txn: &Txn) -> Result<Option<Applied>> {
        if self.copy_checkpoint(txn)?.is_some() { Ok(None) } else { self.applied(txn) }
    }

    pub(super) fn copy_checkpoint(&self, txn: &Txn) -> Result<Option<Blob>> {
        let stored = txn.get(&self.space, &self.key(COPY_CHECKPOINT, &[]))?;
        Ok(stored.map(|stored| Blob::from(stored.payload().to_vec())))
    }

    /// Stores the checkpoint of an unfinished copy, or deletes it.
    pub(super) fn set_copy_checkpoint(&self, txn: &Txn, checkpoint: Option<&Blob>) -> Result<()> {
        self.set(txn, &self.key(COPY_CHECKPOINT, &[]), checkpoint.map(|checkpoint| &checkpoint.0[..]))
    }

    /// Returns the definitions in the order of their fragments.
    pub(super) fn definitions(&self, txn: &Txn) -> Result<Vec<(FragmentId, String)>> {
        self.list(txn, DEFINITIONS, |key, payload| {
            Some((FragmentId(u32::from_be_bytes(key.try_into().ok()?)), String::from_utf8(payload.to_vec()).ok()?))
        })
    }

    /// Stores the definition of a fragment, or deletes it.
    pub(super) fn set_definition(&self, txn: &Txn, fragment: FragmentId, definition: Option<&str>) -> Result<()> {
        self.set(txn, &self.key(DEFINITIONS, &fragment.0.to_be_bytes()), definition.map(str::as_bytes))
    }

    pub(super) fn markers(&self, txn: &Txn) -> Result<Vec<CommitMarker>> {
        self.list(txn, MARKERS, |key, _| decode_numbers::<2>(key).map(|[epoch, number]| CommitMarker { epoch, number }))
    }

    /// Writes and locks the marker of the transaction.
    pub(super) async fn mark(&self, txn: &Txn, marker: CommitMarker) -> Result<()> {
        let key = self.marker_key(marker);
        // The write comes first, because only it fails in a transaction that has ended.
        txn.put(&self.space, &key, &[])?;
        txn.lock(self.lock_space, &key, LockMode::Exclusive, MARKER_WAIT).await.map(drop)
    }

    /// Waits for the transaction that has written a marker. If that has committed, deletes the marker and returns true.
    ///
    /// # Errors
    /// `LockTimeout` if it is still open after two seconds.
    pub(super) async fn take_marker(&self, txn: &Txn, marker: CommitMarker) -> Result<bool> {
        let key = self.marker_key(marker);
        if txn.latest(&self.space, &key)?.is_none() {
            txn.lock(self.lock_space, &key, LockMode::Exclusive, MARKER_WAIT).await?;
            if txn.latest(&self.space, &key)?.is_none() {
                return Ok(false);
            }
        }
        txn.delete(&self.space, &key).map(|()| true)
    }

    /// Starts to copy the definitions, the markers and the defined fragments.
    pub(super) fn copy(&self, txn: &Txn) -> Result<Export> {
        let range = |fragment: u32, first: u16, end: u16, rows_of: Option<u32>| CopiedRange {
            keys: key_prefix(fragment, first)..key_prefix(fragment, end),
            rows_of,
            values_of: None,
        };
        let mut ranges = vec![range(self.fragment, DEFINITIONS, MARKERS + 1, None)];
        for (FragmentId(fragment), _) in self.definitions(txn)? {
            ranges.extend([range(fragment, 0, 1, Some(fragment)), range(fragment, 1, u16::MAX, None)]);
            ranges.push(CopiedRange { keys: large::key_range(fragment), rows_of: None, values_of: Some(fragment) });
        }
        Ok(txn.export_ranges(&self.space, ranges))
    }

    /// Deletes the applied position, then the other keys. It does not sync the store.
    pub(super) async fn purge(&self, store: &Store, epoch: u64) -> Result<()> {
        store.purge(&self.space, &self.fragment.to_be_bytes(), epoch).await.map(drop)
    }

    fn key(&self, index: u16, rest: &[u8]) -> Vec<u8> {
        let mut key = key_prefix(self.fragment, index);
        key.extend_from_slice(rest);
        key
    }

    fn marker_key(&self, marker: CommitMarker) -> Vec<u8> {
        self.key(MARKERS, [marker.epoch, marker.number].map(u64::to_be_bytes).as_flattened())
    }

    fn set(&self, txn: &Txn, key: &[u8], payload: Option<&[u8]>) -> Result<()> {
        match payload {
            Some(payload) => txn.put(&self.space, key, payload),
            None => txn.delete(&self.space, key),
        }
    }

    /// Decodes all entries of an index from their payloads and the rest of their keys.
    fn list<T>(&self, txn: &Txn, index: u16, decode: impl Fn(&[u8], &[u8]) -> Option<T>) -> Result<Vec<T>> {
        let lower = self.key(index, &[]);
        let upper = self.key(index + 1, &[]);
        let mut items = vec![];
        for entry in txn.scan(&self.space, Bound::Included(lower.as_slice()), Bound::Excluded(upper.as_slice()), false)
        {
            let (key, stored) = entry?;
            let item = key.get(lower.len()..).and_then(|rest| decode(rest, stored.payload()));
            items.push(item.ok_or_else(|| self.damaged())?);
        }
        Ok(items)
    }

    fn damaged(&self) -> Error {
        let message = format!("the state of a replica group member at site {} is damaged", self.space.name());
        Error::new(ErrorKind::DataCorrupted, message)
    }
}

/// Returns the fragments that the members in a stopped store define, each with its group.
pub(super) fn defined_fragments(space: &StoppedSpace<'_>) -> Result<Vec<(u32, SiteId)>> {
    let parse = |key: &[u8]| {
        let (own_fragment, rest) = key.split_first_chunk::<4>()?;
        let fragment = <[u8; 4]>::try_from(rest.strip_prefix(DEFINITIONS.to_be_bytes().as_slice())?).ok()?;
        Some((u32::from_be_bytes(fragment), SiteId(u32::from_be_bytes(*own_fragment) & !FRAGMENT_BITS)))
    };
    Ok(space.keys_from(&FRAGMENT_BITS.to_be_bytes())?.iter().filter_map(|key| parse(&key[..])).collect())
}

/// Makes the members of `groups` in a stopped store blank. Their definitions remain, so that their rows can be purged.
pub(super) fn invalidate(space: &StoppedSpace<'_>, groups: &BTreeSet<SiteId>) -> Result<()> {
    let positions: BTreeSet<_> = groups.iter().map(|group| key_prefix(FRAGMENT_BITS | group.0, APPLIED)).collect();
    space.delete(&positions)
}

fn decode_numbers<const N: usize>(bytes: &[u8]) -> Option<[u64; N]> {
    let (numbers, []) = bytes.as_chunks::<8>() else { return None };
    Some(<[[u8; 8]; N]>::try_from(numbers).ok()?.map(u64::from_be_bytes))
}
