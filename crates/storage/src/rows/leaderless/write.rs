//! What a transaction writes at a copy.
//!
//! Invariant: a row is stored as its new version shows it, which may differ from what was given: sets are in order, and there are no siblings.

use super::requests::Increments;
use super::{Before, Encoded, LOG, LeaderlessCopy, VERSIONS, decode, prefixed};
use crate::kv::{LockMode, LockWait, Txn};
use crate::rows::write::PREFIX;
use crate::rows::{Change, TableCodec};
use atoll_model::leaderless::{Dot, Kind, Role};
use atoll_model::{Error, ErrorKind, Result, Row, SqlType, Value};

/// Bytes of a row at most: its version, with as many siblings as there may be copies that are cut off, has to fit into a message.
const MAX_ROW: usize = 4 << 20;

/// Bytes of the values of a key, or of an index's entry, at most: those of an entry may come from different writes, so each column has its part.
const MAX_KEY: usize = 8 << 10;

impl TableCodec {
    /// Refuses a row of a leaderless table that could not be sent, or not be stored once it is merged with another: its fragment would wait for it for ever.
    pub(crate) fn check_mergeable(&self, row: &[Value]) -> Result<()> {
        let too_long = |what: String, most: usize| {
            let message = format!("{what} of leaderless table \"{}\" has more than {most} bytes", self.table.name);
            Err(Error::new(ErrorKind::ProgramLimit, message).table(&self.table.name))
        };
        let size = |(at, _): &(usize, SqlType)| row[*at].size() - size_of::<Value>();
        if row.iter().map(Value::size).sum::<usize>() > MAX_ROW {
            return too_long("a row".to_owned(), MAX_ROW);
        }
        if self.key.iter().map(size).sum::<usize>() > MAX_KEY {
            return too_long("a key".to_owned(), MAX_KEY);
        }
        for index in &self.indexes {
            let most = MAX_KEY / index.columns.len();
            if index.columns.iter().any(|column| size(column) > most) {
                return too_long(format!("a value in index \"{}\"", index.name), most);
            }
        }
        Ok(())
    }
}

impl LeaderlessCopy {
    /// As [`TableCodec::apply`](crate::rows::TableCodec::apply). `request`: the id under which it is to count once.
    ///
    /// # Errors
    /// The same; `UniqueViolation` if the request was done; `SiteUnavailable` while the copy is void.
    pub async fn write(&self, txn: &Txn, wait: LockWait, changes: Vec<Change>, request: Option<&str>) -> Result<()> {
        self.lock_copy(txn, LockMode::Shared, wait).await?;
        self.check_trusted(txn)?;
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
            if stays {
                self.codec.check_mergeable(&row)?;
            }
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

    /// Stores the rows again that show siblings, as these name the table's columns. A void copy will get all rows anew.
    pub(super) async fn renew_siblings(&self, txn: &Txn, wait: LockWait) -> Result<()> {
        self.lock_copy(txn, LockMode::Shared, wait).await?;
        if self.standing()?.0.role == Role::Void {
            return Ok(());
        }
        for entry in prefixed(&self.view(), &self.key(VERSIONS, &[])) {
            let (key, stored) = entry?;
            if !decode::<Encoded>(stored.payload())?.has_conflict() {
                continue;
            }
            if !self.lock(txn, &key[PREFIX..], wait).await? {
                return Err(self.codec.not_available());
            }
            let (version, old) = self.version(txn, &key[PREFIX..])?;
            self.show(txn, old, version.shown(self.rules()?)).await?;
        }
        Ok(())
    }

    /// Takes the lock that writers share, and that keeps the copy from being cleared under them.
    pub(super) async fn lock_copy(&self, txn: &Txn, mode: LockMode, wait: LockWait) -> Result<()> {
        let key = [self.fragment.to_be_bytes(), self.site.0.to_be_bytes()].concat();
        let is_locked = txn.lock(self.codec.locks(LOG), &key, mode, wait).await?;
        if is_locked { Ok(()) } else { Err(self.codec.not_available()) }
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
