//! The sending side of a transfer, which sends changes from one replica of a leaderless table to another.
//!
//! Invariant: a transfer is read from one snapshot. It contains the state of every item with a change that the
//! snapshot's clock (version vector) covers and the receiver's clock does not. A row that changed many times is sent
//! once, unless the changed keys exceed [`MAX_BUFFERED_KEY_BYTES`].
//! Test: `replicas_converge_and_report_every_lost_update`.

use super::{LeaderlessReplica, ROWS, TOMBSTONES, encode, requests, scan_prefix};
use crate::kv::View;
use atoll_model::leaderless::{
    Clock, ReplicaRole, SchemaFingerprint, TransferChunk, TransferHeader, TransferItem, TransferItemKind,
    TransferRequest,
};
use atoll_model::{Error, ErrorKind, Result, SiteId, probes};
use std::collections::BTreeMap;

/// Limits on the bytes and on the number of items in one chunk.
const MAX_CHUNK_BYTES: usize = 1 << 20;
const MAX_CHUNK_ITEMS: usize = 2000;

/// Memory limit for the keys that are buffered from the log for deduplication. Beyond this limit, a row may be sent
/// more than once.
const MAX_BUFFERED_KEY_BYTES: usize = 16 << 20;

/// Estimated memory overhead per buffered key, in bytes.
const KEY_OVERHEAD: usize = 96;

/// An iterator over changed items: their kind, key and, if known, origin site.
type ChangedKeys = Box<dyn Iterator<Item = Result<(TransferItemKind, Vec<u8>, Option<SiteId>)>> + Send>;

/// An iterator over the chunks of an outgoing transfer.
pub struct Transfer {
    replica: LeaderlessReplica,
    view: View,
    keys: ChangedKeys,
    buffered: BTreeMap<(TransferItemKind, Vec<u8>), Vec<SiteId>>,
    is_finished: bool,
}

impl LeaderlessReplica {
    /// Returns true if `remote_clock` includes a commit of this site that the site no longer has, which means that its
    /// disk was rolled back.
    ///
    /// Comparing positions is not enough, because the first write after the rollback advances the local position past
    /// the lost commits.
    ///
    /// # Errors
    /// Fails if the read fails.
    pub fn has_lost_commits(&self, remote_clock: &Clock) -> Result<bool> {
        let view = self.view();
        let position = remote_clock.get(self.site);
        if position <= self.replica_state_in(&view)?.logged_since.get(self.site) {
            return Ok(false);
        }
        Ok(self.scan_log(&view, self.site, position, position, false).next().transpose()?.is_none())
    }

    /// Starts a transfer. Returns `None` if the receiver lacks deletions whose tombstones were purged here. Such a
    /// receiver has been rolled back and must be rebuilt.
    ///
    /// # Errors
    /// Returns `SiteUnavailable` if this replica lacks the requested data, and `SerializationFailure` while the table
    /// definition is changing.
    pub fn send(&self, request: &TransferRequest) -> Result<Option<(TransferHeader, Transfer)>> {
        let view = self.view();
        let fingerprint = SchemaFingerprint::of(self.codec.table());
        self.check_schema_fingerprint(&view, fingerprint)?;
        let replica_state = self.replica_state_in(&view)?;
        let since = match request {
            TransferRequest::Since(clock) if !clock.covers(&replica_state.floor) => return Ok(None),
            TransferRequest::Since(clock) => Some(clock).filter(|clock| clock.covers(&replica_state.logged_since)),
            TransferRequest::Log => Some(&replica_state.logged_since),
            TransferRequest::Everything => None,
        };
        if replica_state.role == ReplicaRole::Invalid || (replica_state.role == ReplicaRole::StandIn && since.is_none())
        {
            let message = format!("replica of table \"{}\" is incomplete", self.codec.table().name);
            return Err(Error::new(ErrorKind::SiteUnavailable, message));
        }
        let keys = match since {
            Some(since) => self.logged_keys(&view, since, &replica_state.clock),
            None => self.all_keys(&view),
        };
        let header = TransferHeader { is_full: since.is_none(), progress: replica_state, fingerprint };
        Ok(Some((
            header,
            Transfer { replica: self.clone(), view, keys, buffered: BTreeMap::new(), is_finished: false },
        )))
    }

    /// Starts a transfer of all rows, even if the replica is invalid. Used when a fragment has no valid replica left.
    ///
    /// # Errors
    /// Fails if the read fails.
    pub fn send_stale(&self) -> Result<(TransferHeader, Transfer)> {
        let view = self.view();
        let fingerprint = SchemaFingerprint::of(self.codec.table());
        let header = TransferHeader { is_full: true, progress: self.replica_state_in(&view)?, fingerprint };
        let keys = self.all_keys(&view);
        Ok((header, Transfer { replica: self.clone(), view, keys, buffered: BTreeMap::new(), is_finished: false }))
    }

    fn logged_keys(&self, view: &View, since: &Clock, until: &Clock) -> ChangedKeys {
        let scan_origin = |(origin, until): (SiteId, u64)| {
            let items = self.logged_items(view, origin, since.get(origin) + 1, until);
            items.map(move |item| item.map(|(kind, key)| (kind, key, Some(origin))))
        };
        let lagging_origins = until.iter().filter(|(origin, until)| since.get(*origin) < *until);
        Box::new(lagging_origins.map(scan_origin).collect::<Vec<_>>().into_iter().flatten())
    }

    fn all_keys(&self, view: &View) -> ChangedKeys {
        let scan_keys = |kind: TransferItemKind, prefix: Vec<u8>| {
            scan_prefix(view, &prefix)
                .map(move |entry| entry.map(|(key, _)| (kind, key[prefix.len()..].to_vec(), None)))
        };
        let rows = scan_keys(TransferItemKind::Row, self.key(ROWS, &[]))
            .chain(scan_keys(TransferItemKind::Row, self.key(TOMBSTONES, &[])));
        let fragment = Some(self.fragment);
        let requests = scan_keys(TransferItemKind::Request, self.record_key(TransferItemKind::Request, &[]))
            .filter(move |entry| entry.as_ref().map_or(true, |(_, key, _)| requests::fragment_of(key) == fragment));
        Box::new(
            rows.chain(requests).chain(scan_keys(TransferItemKind::Loss, self.record_key(TransferItemKind::Loss, &[]))),
        )
    }
}

impl Transfer {
    fn buffer_keys(&mut self) -> Result<()> {
        let mut bytes = 0;
        while bytes < MAX_BUFFERED_KEY_BYTES
            && let Some((kind, key, origin)) = self.keys.next().transpose()?
        {
            let size = key.len() + KEY_OVERHEAD;
            let origins = self.buffered.entry((kind, key)).or_insert_with(|| {
                bytes += size;
                vec![]
            });
            // The log is read one origin at a time, so duplicate origins are adjacent.
            origins.extend(origin.filter(|origin| origins.last() != Some(origin)));
        }
        Ok(())
    }

    /// Returns the encoded state of an item. Returns `None` if the item was purged, which implies that all replicas
    /// have it.
    fn encode_item_state(&self, kind: TransferItemKind, key: &[u8]) -> Result<Option<Vec<u8>>> {
        if kind != TransferItemKind::Row {
            let Some(stored) = self.view.get(&self.replica.record_key(kind, key))? else { return Ok(None) };
            if kind == TransferItemKind::Request {
                return requests::without_increments(stored.payload()).map(Some);
            }
            return Ok(Some(stored.payload().to_vec()));
        }
        self.replica
            .read_encoded_version(|key| self.view.get(key), key)?
            .map(|(version, _)| encode(&version))
            .transpose()
    }

    fn next_transfer_chunk(&mut self) -> Result<TransferChunk> {
        let mut chunk = TransferChunk::default();
        let mut bytes = 0;
        let max_items = probes::threshold("rows: items in a chunk of a leaderless transfer", 2, MAX_CHUNK_ITEMS);
        while bytes < MAX_CHUNK_BYTES && chunk.items.len() < max_items {
            if self.buffered.is_empty() {
                self.buffer_keys()?;
            }
            let Some(((kind, key), origins)) = self.buffered.pop_first() else {
                chunk.is_last = true;
                break;
            };
            if let Some(state) = self.encode_item_state(kind, &key)? {
                bytes += key.len() + state.len();
                chunk.items.push(TransferItem { kind, key, origins, state });
            }
        }
        Ok(chunk)
    }
}

impl Iterator for Transfer {
    type Item = Result<TransferChunk>;

    fn next(&mut self) -> Option<Result<TransferChunk>> {
        let chunk = (!self.is_finished).then(|| self.next_transfer_chunk())?;
        self.is_finished = chunk.as_ref().map_or(true, |chunk| chunk.is_last);
        Some(chunk)
    }
}
