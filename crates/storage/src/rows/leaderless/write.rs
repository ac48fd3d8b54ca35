//! What a transaction writes at a copy.
//!
//! Invariant: a row is stored as its new version shows it, which may differ from what was given: sets are in order, and there are no siblings.

use super::requests::Increments;
use super::{Before, LeaderlessCopy};
use crate::kv::{LockMode, LockWait, Txn};
use crate::rows::Change;
use crate::rows::write::PREFIX;
use atoll_model::leaderless::{Dot, Kind};
use atoll_model::{Error, Result, Row};

impl LeaderlessCopy {
    /// As [`TableCodec::apply`](crate::rows::TableCodec::apply). `request`: the id under which it is to count once.
    ///
    /// # Errors
    /// The same; `UniqueViolation` if the request was done; `SiteUnavailable` while the copy is void.
    pub async fn write(&self, txn: &Txn, wait: LockWait, changes: Vec<Change>, request: Option<&str>) -> Result<()> {
        if let Some(request) = request {
            self.claim_request(txn, wait, request).await?;
        }
        let (mut last, mut increments) = (Dot::ZERO, Increments::new());
        for change in changes {
            let (row, is_insert, stays) = match change {
                Change::Insert(row) => (row, true, true),
                Change::Update { new, .. } => (new, false, true),
                Change::Delete(row) => (row, false, false),
            };
            let key = self.codec.key_of(self.fragment, &row)?.split_off(PREFIX);
            if is_insert && !self.lock(txn, &key, wait).await? {
                return Err(self.codec.not_available());
            }
            let (mut version, old) = self.version(txn, &key)?;
            match (&old, is_insert) {
                (Some(_), true) => return Err(self.codec.duplicate(None, &row)),
                (None, false) => return Err(Error::internal("a change of a row that is not there")),
                _ => {}
            }
            let (rules, before) = (self.rules()?, Before::of(&version, old.as_ref()));
            let (dot, added) = version.write(rules, self.writer(txn)?, stays.then_some(row))?;
            self.put_version(txn, &key, before, &version, stays)?;
            self.show(txn, old, version.shown(rules)).await?;
            self.log_own(txn, Kind::Row, &key)?;
            last = dot;
            increments.extend(added.into_iter().filter(|_| request.is_some()).map(|added| (key.clone(), added)));
        }
        request.map_or(Ok(()), |request| self.note_request(txn, request, last, increments))
    }

    /// Takes the lock of a row. `false`: another has it, and that was not to be waited for.
    pub(super) async fn lock(&self, txn: &Txn, key: &[u8], wait: LockWait) -> Result<bool> {
        txn.lock(self.codec.locks(0), key, LockMode::Exclusive, wait).await
    }

    /// Puts a row whose lock is held, and its index entries, in the place of another.
    pub(super) async fn show(&self, txn: &Txn, old: Option<Row>, new: Option<Row>) -> Result<()> {
        let change = match (old, new) {
            (None, None) => return Ok(()),
            (None, Some(new)) => Change::Insert(new),
            (Some(old), None) => Change::Delete(old),
            (Some(old), Some(new)) => Change::Update { old, new },
        };
        // No index is unique, so there is nothing else to lock.
        self.codec.apply(self.at(txn, LockWait::Never), &[change]).await
    }
}
