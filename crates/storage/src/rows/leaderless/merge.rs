//! The receiving side of a transfer between replicas.
//!
//! Unlocked rows are merged immediately. Locked rows are merged afterwards, one at a time and with no other row lock
//! held, so a merge never takes part in a row lock deadlock.
//!
//! Invariant: the horizon advances with the first row of a transfer, and the clock with the last.

use super::{Before, Encoded, LeaderlessCopy, decode, encode, prefixed, wall_clock};
use crate::kv::{LockWait, Txn, TxnOptions};
use atoll_model::leaderless::{Asked, Head, Item, Kind, Loss, Piece, Role, Standing};
use atoll_model::{Error, ErrorKind, Result};
use std::time::Duration;

/// Maximum wait for a row lock. On timeout the transfer fails, and the next transfer also includes the changes made in
/// the meantime.
pub(super) const PATIENCE: Duration = Duration::from_secs(1);

impl LeaderlessCopy {
    /// Durably merges one chunk of a transfer. Chunks must arrive in order and without gaps. Unless the request was
    /// [`Asked::Since`], the replica must have been [cleared](Self::clear).
    ///
    /// # Errors
    /// Returns `SerializationFailure` if the transfer is out of date or uses a different table definition, and
    /// `LockTimeout` if a row stays locked. Also fails if the write fails.
    pub async fn merge(&self, asked: &Asked, head: &Head, piece: Piece) -> Result<()> {
        let view = self.view();
        self.check_shape(&view, head.shape)?;
        let mut standing = self.recorded_standing(&view)?;
        drop(view);
        // The comparison with `floor` prevents delayed transfers and old stand-ins from resurrecting a row whose
        // tombstone was purged.
        let needs_all = standing.role == Role::Void && matches!(asked, Asked::Since(_));
        if needs_all || !head.standing.clock.covers(&standing.floor) {
            let message = format!("replica transfer for table \"{}\" is out of date", self.codec.table().name);
            return Err(Error::new(ErrorKind::SerializationFailure, message));
        }
        standing.horizon.join(&head.standing.horizon);
        let (mut txn, mut held) = (self.store.begin(TxnOptions::default()), vec![]);
        for item in &piece.items {
            if !self.merge_item(&txn, LockWait::Never, standing.role, head, item).await? {
                held.push(item);
            }
        }
        for item in held {
            self.put_standing(&txn, &standing)?;
            txn.commit().await?;
            txn = self.store.begin(TxnOptions::default());
            self.merge_item(&txn, LockWait::Timeout(PATIENCE), standing.role, head, item).await?;
        }
        let logged_since = standing.logged_since.clone();
        if piece.is_last {
            self.complete(&mut standing, asked, head);
            if *asked == Asked::Everything {
                self.put_trust(&txn)?;
            }
        }
        self.put_standing(&txn, &standing)?;
        txn.commit().await?;
        // Truncate the log only after the commit, because transfers that start from the previous replica state still
        // need these entries.
        self.drop_log(&logged_since, &standing.logged_since).await
    }

    fn complete(&self, standing: &mut Standing, asked: &Asked, head: &Head) {
        let sender = &head.standing;
        if head.is_whole {
            // The changes in a full transfer are not added to the local log.
            standing.logged_since.join(&sender.clock);
        }
        if !matches!(asked, Asked::Since(_)) {
            standing.logged_since.join(&sender.logged_since);
            (standing.floor, standing.forgotten) = (sender.floor.clone(), sender.forgotten);
        }
        standing.clock.join(&sender.clock);
        standing.merged_at = self.store.timestamp();
        let stands_in = *asked == Asked::Log || standing.role == Role::StandIn;
        standing.role = if stands_in { Role::StandIn } else { Role::Whole };
    }

    /// Merges one item. Returns false, without changing anything, if another transaction holds a required lock.
    async fn merge_item(&self, txn: &Txn, wait: LockWait, role: Role, head: &Head, item: &Item) -> Result<bool> {
        let is_merged = match item.kind {
            Kind::Row => self.merge_row(txn, wait, role, item).await?,
            Kind::Request => self.merge_request(txn, wait, role, &item.key, &item.state).await?,
            Kind::Loss => self.put_loss(txn, &item.key, &item.state).map(|_| true)?,
        };
        // Log the item even if it changed nothing here, because this replica may be a third replica's only source for
        // it.
        for origin in item.origins.iter().filter(|_| is_merged) {
            let position = head.standing.clock.get(*origin).to_be_bytes();
            txn.put(
                &self.space,
                &[&self.log_head(*origin)[..], &position, &[item.kind as u8], &item.key].concat(),
                &[],
            )?;
        }
        Ok(is_merged)
    }

    async fn merge_row(&self, txn: &Txn, wait: LockWait, role: Role, item: &Item) -> Result<bool> {
        if !self.lock(txn, &item.key, wait).await? {
            return Ok(false);
        }
        let (rules, (mut version, old)) = (self.rules()?, self.version(txn, &item.key)?);
        let before = Before::of(&version, old.as_ref());
        if !version.join(self.decoded(&decode::<Encoded>(&item.state)?)?) {
            return Ok(true);
        }
        let new = version.shown(rules);
        self.put_version(txn, &item.key, before, &version, new.is_some())?;
        self.show(txn, old, new).await?;
        // Only serving replicas record lost updates. They also detect any that a stand-in or a new replica would
        // detect.
        for loss in version.losses(rules).iter().filter(|_| matches!(role, Role::Untouched | Role::Whole)) {
            if let Some(key) = self.note_loss(txn, &item.key, loss)? {
                self.log_own(txn, Kind::Loss, &key)?;
            }
        }
        Ok(true)
    }

    /// Records a lost update of a row. If the record is new, returns its key:
    /// `[stamp][site][hash of the row key and the columns]`. If the same write later loses more columns, it gets a
    /// separate record, so records are immutable.
    pub(super) fn note_loss(&self, txn: &Txn, row: &[u8], loss: &Loss) -> Result<Option<Vec<u8>>> {
        let columns: Vec<&String> = loss.lost.iter().flatten().map(|(column, _)| column).collect();
        let hash = xxhash_rust::xxh3::xxh3_64(&encode(&(row, columns))?).to_be_bytes();
        let key = [&loss.dot.stamp.to_be_bytes()[..], &loss.dot.site.0.to_be_bytes(), &hash].concat();
        Ok(self.put_loss(txn, &key, &encode(&(loss, wall_clock()))?)?.then_some(key))
    }

    fn put_loss(&self, txn: &Txn, key: &[u8], state: &[u8]) -> Result<bool> {
        let key = self.record_key(Kind::Loss, key);
        let is_new = txn.latest(&self.space, &key)?.is_none();
        if is_new {
            txn.put(&self.space, &key, state)?;
        }
        Ok(is_new)
    }

    /// Returns the table's lost updates recorded at this site, each with the time of its detection.
    ///
    /// # Errors
    /// Yields an error if the read fails.
    pub fn losses(&self) -> impl Iterator<Item = Result<(Loss, u64)>> + use<> {
        prefixed(&self.view(), &self.record_key(Kind::Loss, &[])).map(|entry| decode(entry?.1.payload()))
    }
}
