//! Batches: the changed keys of a large transaction at one replica, for which the log has a single entry.
//!
//! The store keeps log entries in memory until the commit gives them their position. The keys of a batch have no
//! position, so they spill and commit as rows do. Readers of the log see them in the place of that entry.
//!
//! Invariant: the tombstones of a batch store a timestamp between its start and its commit, so they are purged only
//! once the commit is stable. Test: `large_deletion_keeps_its_tombstones_until_it_is_stable`.

use super::{BATCH_ROWS, BATCHES, LOG_KIND_OFFSET, LeaderlessReplica, scan_prefix};
use crate::kv::{Scan, Txn, View};
use crate::rows::row::corrupt;
use crate::rows::write::KEY_PREFIX_LEN;
use atoll_model::leaderless::TransferItemKind;
use atoll_model::{Result, SiteId, probes};

/// The kind of the log entry for a batch, whose key is the batch's ID. No [`TransferItemKind`] has this number.
const BATCH_KIND: u8 = 0xFF;

/// The store's timestamp when a batch began, followed by the ID of its transaction.
#[derive(Clone, Copy)]
pub(super) struct BatchId([u8; 16]);

impl BatchId {
    pub(super) fn began_at(self) -> u64 {
        (u128::from_be_bytes(self.0) >> 64) as u64
    }
}

/// A committed batch.
pub(super) struct Batch {
    pub(super) id: BatchId,
    /// The timestamp of its commit, which is its position in the log.
    pub(super) committed_at: u64,
}

impl LeaderlessReplica {
    pub(super) fn begin_batch(&self, txn: &Txn) -> BatchId {
        probes::rare("leaderless: a transaction logs its rows as a batch");
        BatchId(((u128::from(self.store.timestamp()) << 64) | u128::from(txn.id())).to_be_bytes())
    }

    pub(super) fn add_to_batch(&self, txn: &Txn, id: BatchId, row_key: &[u8]) -> Result<()> {
        let mut key = self.key(BATCH_ROWS, &id.0);
        key.extend_from_slice(row_key);
        txn.put_new(&self.space, &key, &[])
    }

    /// Adds a batch to the log, unless all its rows have been rolled back.
    pub(super) fn log_batch(&self, txn: &Txn, id: BatchId) -> Result<()> {
        if self.scan_batch_rows(&txn.newest_view(&self.space), id).next().transpose()?.is_none() {
            return Ok(());
        }
        self.put_local_entry(txn, BATCH_KIND, &id.0)?;
        // The log entry does not ensure this, because a prepared transaction is recovered in the order of its keys.
        txn.require_commit_timestamp();
        txn.put(&self.space, &self.key(BATCHES, &id.0), &[])
    }

    /// Returns the batches that have not been deleted.
    pub(super) fn batches(&self, view: &View) -> Result<Vec<Batch>> {
        let mut batches = Vec::new();
        for entry in scan_prefix(view, &self.key(BATCHES, &[])) {
            let (key, stored) = entry?;
            let id = <[u8; 16]>::try_from(&key[KEY_PREFIX_LEN..]).ok();
            let (id, committed_at) = id.zip(stored.timestamp()).ok_or_else(|| corrupt("invalid batch of the log"))?;
            batches.push(Batch { id: BatchId(id), committed_at });
        }
        Ok(batches)
    }

    pub(super) fn scan_batch_rows(&self, view: &View, id: BatchId) -> Scan {
        scan_prefix(view, &self.key(BATCH_ROWS, &id.0))
    }

    /// Scans all keys of a batch. Its own record comes last, so that an interrupted deletion is repeated.
    pub(super) fn scan_batch(&self, view: &View, id: BatchId) -> std::iter::Chain<Scan, Scan> {
        self.scan_batch_rows(view, id).chain(scan_prefix(view, &self.key(BATCHES, &id.0)))
    }

    /// Returns the items that `origin` has changed at the positions in `from..=to`.
    pub(super) fn logged_items(&self, view: &View, origin: SiteId, from: u64, to: u64) -> LoggedItems {
        LoggedItems {
            view: view.clone(),
            rows_prefix: self.key(BATCH_ROWS, &[]),
            log: self.scan_log(view, origin, from, to, false),
            batch: None,
        }
    }
}

/// An iterator over the kinds and the keys of the items in a part of the log.
pub(super) struct LoggedItems {
    view: View,
    rows_prefix: Vec<u8>,
    log: Scan,
    /// The remaining rows of the current entry, if that is a batch.
    batch: Option<Scan>,
}

impl LoggedItems {
    fn advance(&mut self) -> Result<Option<(TransferItemKind, Vec<u8>)>> {
        loop {
            if let Some((key, _)) = self.batch.as_mut().and_then(Iterator::next).transpose()? {
                return Ok(Some((TransferItemKind::Row, key[KEY_PREFIX_LEN + size_of::<BatchId>()..].to_vec())));
            }
            self.batch = None;
            let Some((entry, _)) = self.log.next().transpose()? else { return Ok(None) };
            let invalid = || corrupt("invalid log entry");
            let entry: &[u8] = &entry;
            let (kind, key) = entry.get(LOG_KIND_OFFSET..).and_then(<[u8]>::split_first).ok_or_else(invalid)?;
            if *kind != BATCH_KIND {
                let kinds = [TransferItemKind::Row, TransferItemKind::Request, TransferItemKind::Loss];
                let kind = kinds.into_iter().find(|candidate| *candidate as u8 == *kind).ok_or_else(invalid)?;
                return Ok(Some((kind, key.to_vec())));
            }
            self.batch = Some(scan_prefix(&self.view, &[self.rows_prefix.as_slice(), key].concat()));
        }
    }
}

impl Iterator for LoggedItems {
    type Item = Result<(TransferItemKind, Vec<u8>)>;

    fn next(&mut self) -> Option<Self::Item> {
        self.advance().transpose()
    }
}
