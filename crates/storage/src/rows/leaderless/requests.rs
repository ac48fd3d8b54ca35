//! Requests that count once.
//!
//! Each site that does a request at a fragment writes a record of it, `[length of the id: u8][id][fragment][site]`, which travels like a row. A site that has one for an id
//! refuses the id. Sites that did not know of each other meet in their records: the one with the later dot takes its own increments back.
//!
//! Invariant: a record is written, and its increments are taken back, under the lock of its id, and the latter in the commit that strikes them from it.

use super::forget::REQUESTS_KEPT;
use super::{Before, LeaderlessCopy, decode, encode, prefixed, wall_clock};
use crate::kv::{LockMode, LockWait, Txn, TxnOptions};
use crate::rows::key::after_prefix;
use crate::rows::row::corrupt;
use atoll_model::leaderless::{Dot, Increment, Kind, REQUEST_CONSTRAINT, RequestRecord, Role};
use atoll_model::{Error, ErrorKind, Result, SiteId};
use serde::{Deserialize, Serialize};
use std::ops::Bound;

/// The site in a record that a fragment has inherited in a split or a merge. No site has this id.
const INHERITED: SiteId = SiteId(0);

/// Records that are passed on at a time.
const PAGE: usize = 8192;

/// In the place of an index, for the locks on ids.
const LOCKS: u16 = 0xFFFF;

/// Bytes of a record's key behind the id.
const BEHIND_ID: usize = 8;

/// With the keys of their rows.
pub(super) type Increments = Vec<(Vec<u8>, Increment)>;

#[derive(Serialize, Deserialize)]
struct Record {
    dot: Dot,
    increments: Increments,
}

/// The fragment at which the request of a record was done.
pub(super) fn fragment_of(key: &[u8]) -> Option<u32> {
    key.last_chunk::<BEHIND_ID>()?.first_chunk().copied().map(u32::from_be_bytes)
}

fn id_key(id: &str) -> Result<Vec<u8>> {
    let too_long = || Error::new(ErrorKind::InvalidParameterValue, "a request id has at most 255 bytes");
    Ok([&[u8::try_from(id.len()).map_err(|_| too_long())?], id.as_bytes()].concat())
}

impl LeaderlessCopy {
    /// The next records of this fragment's requests after a key; none at the end. Expired records are left out, so
    /// that repeated splits do not keep them forever.
    ///
    /// # Errors
    /// Those of reading.
    pub fn requests(&self, after: &[u8]) -> Result<Vec<RequestRecord>> {
        let prefix = self.record_key(Kind::Request, &[]);
        let (start, end) = (self.record_key(Kind::Request, after), after_prefix(prefix.clone()));
        let (view, now) = (self.view(), wall_clock());
        let end = end.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let mut entries = view.scan(Bound::Excluded(start.as_slice()), end, false);
        let mut page = vec![];
        while page.len() < PAGE
            && let Some((key, stored)) = entries.next().transpose()?
        {
            if fragment_of(&key) != Some(self.fragment) {
                continue;
            }
            let dot = decode::<Record>(stored.payload())?.dot;
            let recorded_at = stored.timestamp().filter(|_| dot.site != INHERITED).unwrap_or(dot.stamp);
            if recorded_at + REQUESTS_KEPT >= now {
                page.push(RequestRecord { key: key[prefix.len()..].to_vec(), recorded_at });
            }
        }
        Ok(page)
    }

    /// Durably records requests of another fragment as this fragment's, so that they also follow it when it moves.
    ///
    /// # Errors
    /// Those of writing.
    pub async fn inherit_requests(&self, records: &[RequestRecord]) -> Result<()> {
        let txn = self.store.begin(TxnOptions::default());
        for RequestRecord { key, recorded_at } in records {
            let id = key.split_last_chunk::<BEHIND_ID>().ok_or_else(|| corrupt("key of a request"))?.0;
            let key = [id, &self.fragment.to_be_bytes(), &INHERITED.0.to_be_bytes()].concat();
            let record = Record { dot: Dot { stamp: *recorded_at, site: INHERITED }, increments: vec![] };
            txn.put(&self.space, &self.record_key(Kind::Request, &key), &encode(&record)?)?;
        }
        txn.commit().await.map(drop)
    }

    /// Makes sure that no other transaction has done a request at this site, and waits for one that is at it.
    pub(super) async fn claim_request(&self, txn: &Txn, wait: LockWait, id: &str) -> Result<()> {
        let key = id_key(id)?;
        if !txn.lock(self.codec.locks(LOCKS), &key, LockMode::Exclusive, wait).await? {
            return Err(self.codec.not_available());
        }
        // Committed ones alone: this transaction may have written under the id before.
        if prefixed(&self.view(), &self.record_key(Kind::Request, &key)).next().transpose()?.is_none() {
            return Ok(());
        }
        Err(Error::new(ErrorKind::UniqueViolation, format!("request \"{id}\" was done before"))
            .hint("There is nothing to try again. The next request needs another atoll.request_id.")
            .constraint(REQUEST_CONSTRAINT)
            .table(&self.codec.table().name))
    }

    /// Adds what a transaction has written to the record of its request.
    pub(super) fn note_request(&self, txn: &Txn, id: &str, dot: Dot, increments: Increments) -> Result<()> {
        let key = self.own_record(&id_key(id)?);
        let mut record = self.record(txn, &key)?.unwrap_or(Record { dot, increments: vec![] });
        record.increments.extend(increments);
        txn.put(&self.space, &self.record_key(Kind::Request, &key), &encode(&record)?)?;
        self.log_own(txn, Kind::Request, &key)
    }

    /// Takes another site's record. `false`: it needs a lock that another transaction has, and has done nothing.
    pub(super) async fn merge_request(
        &self,
        txn: &Txn,
        wait: LockWait,
        role: Role,
        key: &[u8],
        state: &[u8],
    ) -> Result<bool> {
        let id = key.split_last_chunk::<BEHIND_ID>().ok_or_else(|| corrupt("key of a request"))?.0;
        if !txn.lock(self.codec.locks(LOCKS), id, LockMode::Exclusive, wait).await? {
            return Ok(false);
        }
        let (theirs, own_key) = (decode::<Record>(state)?, self.own_record(id));
        if let Some(own) = self.record(txn, &own_key)?.filter(|own| own.dot > theirs.dot && !own.increments.is_empty())
        {
            for (row, _) in &own.increments {
                // Writers take the row's lock first, so the two could wait for each other; the store then ends one.
                if !self.lock(txn, row, wait).await? {
                    return Ok(false);
                }
            }
            // A copy that is filled anew gets what it has taken back before it lost that.
            for (row, increment) in own.increments.iter().filter(|_| role != Role::Void) {
                self.take_back(txn, row, increment).await?;
            }
            let struck = Record { increments: vec![], ..own };
            txn.put(&self.space, &self.record_key(Kind::Request, &own_key), &encode(&struck)?)?;
        }
        if self.record(txn, key)?.is_none() {
            // Only the site that made them can take them back.
            let known = Record { increments: vec![], ..theirs };
            txn.put(&self.space, &self.record_key(Kind::Request, key), &encode(&known)?)?;
        }
        Ok(true)
    }

    async fn take_back(&self, txn: &Txn, key: &[u8], increment: &Increment) -> Result<()> {
        let (rules, (mut version, old)) = (self.rules()?, self.version(txn, key)?);
        let before = Before::of(&version, old.as_ref());
        if !version.undo(rules, self.writer(txn)?, increment)? {
            return Ok(());
        }
        let new = version.shown(rules);
        self.put_version(txn, key, before, &version, new.is_some())?;
        self.show(txn, old, new).await?;
        self.log_own(txn, Kind::Row, key)
    }

    fn own_record(&self, id: &[u8]) -> Vec<u8> {
        [id, &self.fragment.to_be_bytes(), &self.site.0.to_be_bytes()].concat()
    }

    fn record(&self, txn: &Txn, key: &[u8]) -> Result<Option<Record>> {
        txn.latest(&self.space, &self.record_key(Kind::Request, key))?
            .map(|stored| decode(stored.payload()))
            .transpose()
    }
}
