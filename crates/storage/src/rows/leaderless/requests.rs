//! Deduplication of requests to leaderless tables by request ID.
//!
//! Each site that executes a request on a fragment writes a record with the key `[ID length: u8][ID][fragment][site]`.
//! Records replicate like rows. A site rejects an ID for which it has a record. If two sites execute the same request
//! independently, they detect the duplicate when they exchange records. The site whose write has the later [`Dot`]
//! (timestamp and site ID) then undoes its own counter increments.
//!
//! Invariant: a record is written, and its increments are undone, under the lock on its request ID. The increments are
//! undone in the same commit that removes them from the record. Test: `replicas_converge_and_report_every_lost_update`.

use super::{LeaderlessReplica, PriorRowState, ROWS, decode, encode, scan_prefix, wall_clock};
use crate::kv::{LockMode, LockWait, Txn, TxnOptions};
use crate::rows::key::after_prefix;
use crate::rows::row::corrupt;
use atoll_model::leaderless::{Dot, Increment, REQUEST_CONSTRAINT, ReplicaRole, RequestRecord, TransferItemKind};
use atoll_model::{Error, ErrorKind, Result, SiteId};
use serde::{Deserialize, Serialize};
use std::ops::Bound;

/// The site ID in records that a fragment inherited in a split or merge. No real site has this ID.
const INHERITED: SiteId = SiteId(0);

/// Maximum number of records per page.
const PAGE_SIZE: usize = 8192;

/// Pseudo index ID for the locks on request IDs.
const REQUEST_LOCK_INDEX: u16 = 0xFFFF;

/// Length of the part of a record key that follows the request ID.
const KEY_SUFFIX_LEN: usize = 8;

/// Minimum retention of request records and maximum retention of lost-update records, in microseconds.
pub(super) const REQUEST_RETENTION_MICROS: u64 = 3600 * 1_000_000;

/// The size of the rows whose increments one commit undoes. A request can change more rows than fit in memory.
const MAX_UNDONE_BYTES: usize = 4 << 20;

/// The approximate size of the version, the log entry and the lock of a row.
const ROW_OVERHEAD_BYTES: usize = 256;

/// Counter increments, each with the key of its row.
pub(super) type Increments = Vec<(Vec<u8>, Increment)>;

#[derive(Serialize, Deserialize)]
struct StoredRequest {
    dot: Dot,
    increments: Increments,
}

/// Extracts from a record key the fragment on which the request was executed.
pub(super) fn fragment_of(key: &[u8]) -> Option<u32> {
    key.last_chunk::<KEY_SUFFIX_LEN>()?.first_chunk().copied().map(u32::from_be_bytes)
}

/// Returns a stored record as it is sent. Its increments can exceed any message, and no receiver uses them.
pub(super) fn without_increments(record: &[u8]) -> Result<Vec<u8>> {
    // The dot is the first field, so this reads no increment.
    let (dot, _) = postcard::take_from_bytes::<Dot>(record).map_err(|_| corrupt("invalid request record"))?;
    encode(&StoredRequest { dot, increments: vec![] })
}

fn id_key(id: &str) -> Result<Vec<u8>> {
    let too_long = || Error::new(ErrorKind::InvalidParameterValue, "request ID must be at most 255 bytes long");
    Ok([&[u8::try_from(id.len()).map_err(|_| too_long())?], id.as_bytes()].concat())
}

impl LeaderlessReplica {
    /// Returns the next page of this fragment's request records after the key `after`. The page is empty at the end.
    /// Expired records are skipped, so that repeated splits do not retain them forever.
    ///
    /// # Errors
    /// Fails if the read fails.
    pub fn read_request_records(&self, after: &[u8]) -> Result<Vec<RequestRecord>> {
        let prefix = self.record_key(TransferItemKind::Request, &[]);
        let start = self.record_key(TransferItemKind::Request, after);
        let end = after_prefix(prefix.clone());
        let view = self.view();
        let now = wall_clock();
        let end = end.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let mut entries = view.scan(Bound::Excluded(start.as_slice()), end, false);
        let mut page = vec![];
        while page.len() < PAGE_SIZE
            && let Some((key, stored)) = entries.next().transpose()?
        {
            if fragment_of(&key) != Some(self.fragment) {
                continue;
            }
            let dot = decode::<StoredRequest>(stored.payload())?.dot;
            let recorded_at = stored.timestamp().filter(|_| dot.site != INHERITED).unwrap_or(dot.stamp);
            if recorded_at + REQUEST_RETENTION_MICROS >= now {
                page.push(RequestRecord { key: key[prefix.len()..].to_vec(), recorded_at });
            }
        }
        Ok(page)
    }

    /// Durably copies another fragment's request records to this fragment, so that they are transferred with its
    /// replicas.
    pub async fn inherit_requests(&self, records: &[RequestRecord]) -> Result<()> {
        let txn = self.store.begin(TxnOptions::default());
        for RequestRecord { key, recorded_at } in records {
            let id = key.split_last_chunk::<KEY_SUFFIX_LEN>().ok_or_else(|| corrupt("invalid request key"))?.0;
            let key = [id, &self.fragment.to_be_bytes(), &INHERITED.0.to_be_bytes()].concat();
            let record = StoredRequest { dot: Dot { stamp: *recorded_at, site: INHERITED }, increments: vec![] };
            txn.put(&self.space, &self.record_key(TransferItemKind::Request, &key), &encode(&record)?)?;
        }
        txn.commit().await.map(drop)
    }

    /// Locks the request ID and checks that no other transaction has executed the request at this site. Waits for a
    /// transaction that is still executing it.
    pub(super) async fn claim_request(&self, txn: &Txn, wait: LockWait, id: &str) -> Result<()> {
        let key = id_key(id)?;
        if !txn.lock(self.codec.lock_namespace(REQUEST_LOCK_INDEX), &key, LockMode::Exclusive, wait).await? {
            return Err(self.codec.lock_not_available());
        }
        // Check committed records only, because this transaction may already have written under the same ID.
        if scan_prefix(&self.view(), &self.record_key(TransferItemKind::Request, &key)).next().transpose()?.is_none() {
            return Ok(());
        }
        Err(Error::new(ErrorKind::UniqueViolation, format!("request \"{id}\" has already been executed"))
            .hint("Do not retry this request. Set a new atoll.request_id for the next request.")
            .constraint(REQUEST_CONSTRAINT)
            .table(&self.codec.table().name))
    }

    /// Adds a transaction's increments to the record of its request. Returns its key, which the caller must log.
    pub(super) fn record_request(&self, txn: &Txn, id: &str, dot: Dot, increments: Increments) -> Result<Vec<u8>> {
        let key = self.local_request_key(&id_key(id)?);
        let mut record = self.read_request(txn, &key)?.unwrap_or(StoredRequest { dot, increments: vec![] });
        record.increments.extend(increments);
        txn.put(&self.space, &self.record_key(TransferItemKind::Request, &key), &encode(&record)?)?;
        Ok(key)
    }

    /// Merges a request record from another site. Returns false if another transaction holds a required lock, or if
    /// further increments must be undone after a commit.
    pub(super) async fn merge_request(
        &self,
        txn: &Txn,
        wait: LockWait,
        role: ReplicaRole,
        key: &[u8],
        state: &[u8],
    ) -> Result<bool> {
        let id = key.split_last_chunk::<KEY_SUFFIX_LEN>().ok_or_else(|| corrupt("invalid request key"))?.0;
        if !txn.lock(self.codec.lock_namespace(REQUEST_LOCK_INDEX), id, LockMode::Exclusive, wait).await? {
            return Ok(false);
        }
        let remote = decode::<StoredRequest>(state)?;
        let local_key = self.local_request_key(id);
        if let Some(local) =
            self.read_request(txn, &local_key)?.filter(|local| local.dot > remote.dot && !local.increments.is_empty())
            && !self.undo_request(txn, wait, role, &local_key, local).await?
        {
            return Ok(false);
        }
        if self.read_request(txn, key)?.is_none() {
            // Store the record without increments, because only the site that made them can undo them.
            let received_record = StoredRequest { increments: vec![], ..remote };
            txn.put(&self.space, &self.record_key(TransferItemKind::Request, key), &encode(&received_record)?)?;
        }
        Ok(true)
    }

    /// Undoes the first increments of a local record. Returns true if none remains.
    async fn undo_request(
        &self,
        txn: &Txn,
        wait: LockWait,
        role: ReplicaRole,
        key: &[u8],
        mut record: StoredRequest,
    ) -> Result<bool> {
        let mut count = 0;
        let mut bytes = 0;
        while bytes < MAX_UNDONE_BYTES
            && let Some((row, _)) = record.increments.get(count)
        {
            // Writers lock the row before the request ID, so this can deadlock. The store then aborts one of the
            // transactions.
            if !self.lock_row(txn, row, wait).await? {
                return Ok(false);
            }
            let stored = txn.latest(&self.space, &self.key(ROWS, row))?;
            bytes += ROW_OVERHEAD_BYTES + row.len() + stored.map_or(0, |stored| stored.payload().len());
            count += 1;
        }
        // Skip the undo on a replica that is being rebuilt. The replica performed the undo before it lost its data,
        // so the rows that it receives already reflect it.
        if role != ReplicaRole::Invalid {
            for (row, increment) in &record.increments[..count] {
                self.undo_increment(txn, row, increment).await?;
            }
        }
        record.increments.drain(..count);
        txn.put(&self.space, &self.record_key(TransferItemKind::Request, key), &encode(&record)?)?;
        Ok(record.increments.is_empty())
    }

    async fn undo_increment(&self, txn: &Txn, key: &[u8], increment: &Increment) -> Result<()> {
        let rules = self.rules()?;
        let (mut version, old) = self.latest_version(txn, key)?;
        let prior_state = PriorRowState::of(&version, old.as_ref());
        if !version.undo(rules, self.writer(txn)?, increment)? {
            return Ok(());
        }
        let new = version.visible_row(rules);
        self.put_version(txn, key, prior_state, &version, new.is_some())?;
        self.replace_visible_row(txn, old, new).await?;
        self.log_local_change(txn, TransferItemKind::Row, key)
    }

    fn local_request_key(&self, id: &[u8]) -> Vec<u8> {
        [id, &self.fragment.to_be_bytes(), &self.site.0.to_be_bytes()].concat()
    }

    fn read_request(&self, txn: &Txn, key: &[u8]) -> Result<Option<StoredRequest>> {
        txn.latest(&self.space, &self.record_key(TransferItemKind::Request, key))?
            .map(|stored| decode(stored.payload()))
            .transpose()
    }
}
