//! A transaction's writes to a replica of a leaderless table.
//!
//! Invariant: the stored row is derived from its new version and may differ from the input row. Its sets are sorted,
//! and it has no siblings (concurrent conflicting values). Tests: `set_behaves_as_sorted_array`,
//! `only_conflicts_create_siblings`.

use super::pending::PendingLog;
use super::requests::Increments;
use super::{EncodedVersion, LOG, LeaderlessReplica, PriorRowState, VERSIONS, decode, scan_prefix};
use crate::kv::{LockMode, LockWait, Txn};
use crate::rows::key_type::KeyType;
use crate::rows::write::KEY_PREFIX_LEN;
use crate::rows::{Change, TableCodec};
use atoll_model::leaderless::{Dot, ReplicaRole, TransferItemKind};
use atoll_model::{Error, ErrorKind, Result, Row, Value};

/// Maximum size of a row in bytes. The row's version must fit in one message, even if a network partition has produced
/// one sibling per replica.
const MAX_ROW_BYTES: usize = 4 << 20;

/// Maximum size in bytes of the values of a key or index entry. The values of an index entry may come from different
/// writes, so the limit is divided equally among its columns.
const MAX_KEY_BYTES: usize = 8 << 10;

/// Returns the size with which a value counts towards [`MAX_KEY_BYTES`]. Its key is at most about twice as long.
fn key_size(value: &Value) -> Result<usize> {
    let Value::Exact(exact) = value else { return Ok(value.size() - size_of::<Value>()) };
    let mut key = Vec::new();
    exact.append_key(&mut key)?;
    Ok(exact.text().len().max(key.len() / 2))
}

impl TableCodec {
    /// Rejects a row of a leaderless table that would be too large to send, or to store after a merge. Such a row would
    /// block replication of its fragment forever.
    pub(crate) fn check_mergeable(&self, row: &[Value]) -> Result<()> {
        let too_long = |object: String, limit: usize| {
            let message = format!(
                "{object} of leaderless table \"{}\" exceeds the maximum size of {limit} bytes",
                self.table.name
            );
            Err(Error::new(ErrorKind::ProgramLimit, message).table(&self.table.name))
        };
        let size = |(position, _): &(usize, KeyType)| key_size(&row[*position]);
        if row.iter().map(Value::size).sum::<usize>() > MAX_ROW_BYTES {
            return too_long("row".to_owned(), MAX_ROW_BYTES);
        }
        if self.key.iter().map(size).sum::<Result<usize>>()? > MAX_KEY_BYTES {
            return too_long("key".to_owned(), MAX_KEY_BYTES);
        }
        for index in &self.indexes {
            let limit = MAX_KEY_BYTES / index.columns.len().max(1);
            for column in &index.columns {
                if size(column)? > limit {
                    return too_long(format!("value in index \"{}\"", index.name), limit);
                }
            }
        }
        Ok(())
    }
}

impl LeaderlessReplica {
    /// Applies changes like [`TableCodec::apply`](crate::rows::TableCodec::apply), and updates the row versions and the
    /// log. `request` is the request ID for deduplication. Without `pending`, the log is written at once, and the
    /// transaction must fit in memory.
    ///
    /// # Errors
    /// Returns the errors of `apply`, `UniqueViolation` if the request was already executed, and `SiteUnavailable` if
    /// the replica is invalid.
    pub async fn write(
        &self,
        txn: &Txn,
        wait: LockWait,
        changes: Vec<Change>,
        request: Option<&str>,
        pending: Option<&PendingLog>,
    ) -> Result<()> {
        let log = |kind: TransferItemKind, key: &[u8]| match pending {
            Some(pending) => pending.add(self, txn, kind, key),
            None => self.log_local_change(txn, kind, key),
        };
        self.lock_replica(txn, LockMode::Shared, wait).await?;
        self.check_trusted(txn)?;
        if let Some(request) = request {
            self.claim_request(txn, wait, request).await?;
        }
        let mut last_dot = Dot::ZERO;
        let mut increments = Increments::new();
        for change in changes {
            let (row, is_insert, is_live) = match change {
                Change::Insert(row) => (row, true, true),
                Change::Update { new, .. } => (new, false, true),
                Change::Delete(row) => (row, false, false),
            };
            let key = self.codec.key_of(self.fragment, &row)?.split_off(KEY_PREFIX_LEN);
            if is_live {
                self.codec.check_mergeable(&row)?;
            }
            if is_insert && !self.lock_row(txn, &key, wait).await? {
                return Err(self.codec.lock_not_available());
            }
            let (mut version, old) = self.latest_version(txn, &key)?;
            match (&old, is_insert) {
                (Some(_), true) => return Err(self.codec.unique_violation(None, &row)),
                (None, false) => return Err(Error::internal("row to update or delete does not exist")),
                _ => {}
            }
            let rules = self.rules()?;
            let prior_state = PriorRowState::of(&version, old.as_ref());
            let (dot, added) = version.write(rules, self.writer(txn)?, is_live.then_some(row))?;
            if pending.is_some() {
                self.put_pending_version(txn, &key, prior_state, &version, is_live)?;
            } else {
                self.put_version(txn, &key, prior_state, &version, is_live)?;
            }
            self.replace_visible_row(txn, old, version.visible_row(rules)).await?;
            log(TransferItemKind::Row, &key)?;
            last_dot = dot;
            increments.extend(added.into_iter().filter(|_| request.is_some()).map(|added| (key.clone(), added)));
        }
        let Some(request) = request else { return Ok(()) };
        log(TransferItemKind::Request, &self.record_request(txn, request, last_dot, increments)?)
    }

    /// Rewrites the rows that expose siblings, because the sibling data contains column names. Skips an invalid
    /// replica, which will receive all rows again.
    pub(super) async fn rewrite_sibling_rows(&self, txn: &Txn, wait: LockWait) -> Result<()> {
        self.lock_replica(txn, LockMode::Shared, wait).await?;
        if self.replica_state()?.0.role == ReplicaRole::Invalid {
            return Ok(());
        }
        for entry in scan_prefix(&self.view(), &self.key(VERSIONS, &[])) {
            let (key, stored) = entry?;
            if !decode::<EncodedVersion>(stored.payload())?.has_conflict() {
                continue;
            }
            if !self.lock_row(txn, &key[KEY_PREFIX_LEN..], wait).await? {
                return Err(self.codec.lock_not_available());
            }
            let (version, old) = self.latest_version(txn, &key[KEY_PREFIX_LEN..])?;
            self.replace_visible_row(txn, old, version.visible_row(self.rules()?)).await?;
        }
        Ok(())
    }

    /// Acquires the replica lock. Writers hold it in shared mode, which prevents the replica from being cleared while
    /// they are active.
    pub(super) async fn lock_replica(&self, txn: &Txn, mode: LockMode, wait: LockWait) -> Result<()> {
        let key = [self.fragment.to_be_bytes(), self.site.0.to_be_bytes()].concat();
        let is_locked = txn.lock(self.codec.lock_namespace(LOG), &key, mode, wait).await?;
        if is_locked { Ok(()) } else { Err(self.codec.lock_not_available()) }
    }

    /// Locks a row. Returns false if another transaction holds the lock and `wait` does not allow waiting.
    pub(super) async fn lock_row(&self, txn: &Txn, key: &[u8], wait: LockWait) -> Result<bool> {
        txn.lock(self.codec.lock_namespace(0), key, LockMode::Exclusive, wait).await
    }

    /// Replaces the visible row `old` and its index entries with `new`. The caller must hold the row lock.
    pub(super) async fn replace_visible_row(&self, txn: &Txn, old: Option<Row>, new: Option<Row>) -> Result<()> {
        let change = match (old, new) {
            (None, None) => return Ok(()),
            (None, Some(new)) => Change::Insert(new),
            (Some(old), None) => Change::Delete(old),
            (Some(old), Some(new)) => Change::Update { old, new },
        };
        // Leaderless tables have no unique indexes, so no further locks are needed.
        self.codec.apply(self.write_context(txn, LockWait::Never), &[change]).await
    }
}
