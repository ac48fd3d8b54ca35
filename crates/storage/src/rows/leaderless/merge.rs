//! A transfer, at the copy that receives it.
//!
//! Rows that are free are merged at once. One that a transaction holds is waited for afterwards, while no other is held: so merges take no part in deadlocks over rows.
//!
//! Invariant: the horizon is raised with the first row of a transfer, the clock with the last.

use super::{Before, Encoded, LeaderlessCopy, decode, encode, prefixed, wall_clock};
use crate::kv::{LockWait, Txn, TxnOptions};
use atoll_model::leaderless::{Asked, Head, Item, Kind, Loss, Piece, Role, Standing};
use atoll_model::{Error, ErrorKind, Result};
use std::time::Duration;

/// How long a row's lock is waited for. Then the transfer fails, and the next one brings what has changed meanwhile too.
pub(super) const PATIENCE: Duration = Duration::from_secs(1);

impl LeaderlessCopy {
    /// Takes a piece of a transfer, durably. Pieces come in their order, and none is left out. Unless it was asked [`Asked::Since`], the copy was [cleared](Self::clear).
    ///
    /// # Errors
    /// `SerializationFailure`: the transfer is out of date, or by another definition; `LockTimeout`; those of writing.
    pub async fn merge(&self, asked: &Asked, head: &Head, piece: Piece) -> Result<()> {
        let view = self.view();
        self.check_shape(&view, head.shape)?;
        let mut standing = self.recorded_standing(&view)?;
        drop(view);
        // This one comparison makes late transfers and old stand-ins harmless: none brings a row back whose deletion is forgotten.
        let needs_all = standing.role == Role::Void && matches!(asked, Asked::Since(_));
        if needs_all || !head.standing.clock.covers(&standing.floor) {
            let message = format!("a transfer of table \"{}\" is out of date", self.codec.table().name);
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
        // Not before: whoever is sent something by the old standing needs the log as it was.
        self.drop_log(&logged_since, &standing.logged_since).await
    }

    fn complete(&self, standing: &mut Standing, asked: &Asked, head: &Head) {
        let sender = &head.standing;
        if head.is_whole {
            // What has come is in no log here.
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

    /// `false`: it needs a lock that another transaction has, and has done nothing.
    async fn merge_item(&self, txn: &Txn, wait: LockWait, role: Role, head: &Head, item: &Item) -> Result<bool> {
        let is_merged = match item.kind {
            Kind::Row => self.merge_row(txn, wait, role, item).await?,
            Kind::Request => self.merge_request(txn, wait, role, &item.key, &item.state).await?,
            Kind::Loss => self.put_loss(txn, &item.key, &item.state).map(|_| true)?,
        };
        // Also where nothing has changed here: a third copy may get it from this one alone.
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
        // What a stand-in or a new copy would find, a copy that serves finds as well.
        for loss in version.losses(rules).iter().filter(|_| matches!(role, Role::Untouched | Role::Whole)) {
            if let Some(key) = self.note_loss(txn, &item.key, loss)? {
                self.log_own(txn, Kind::Loss, &key)?;
            }
        }
        Ok(true)
    }

    /// Records a loss of a row. The answer is its key, if it is new: `[stamp][site][hash of the row's key and the columns]`. A write that loses
    /// more later has another record, so that records never change.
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

    /// The table's lost updates that are known at this copy's site, each with the time at which it was noticed.
    ///
    /// # Errors
    /// Those of reading.
    pub fn losses(&self) -> impl Iterator<Item = Result<(Loss, u64)>> + use<> {
        prefixed(&self.view(), &self.record_key(Kind::Loss, &[])).map(|entry| decode(entry?.1.payload()))
    }
}
