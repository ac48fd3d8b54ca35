//! Whether a replica can be trusted after its store was found blank or rolled back.
//!
//! Such a store does not know which replicas it should hold, so the rule is inverted: the store gets a new *stale
//! mark*, and a replica is trusted only if its trust record has that mark. The record is written when a replica is
//! created or has caught up.
//!
//! Invariant: an untrusted replica is [`Role::Void`] to everything outside the store. Its rows are kept until a good
//! replica replaces them.

use super::{LeaderlessCopy, STANDING, TRUST, decode, encode, stored_standing};
use crate::kv::{LockMode, LockWait, Stored, Txn, TxnOptions};
use atoll_model::leaderless::{Role, Standing};
use atoll_model::{Error, ErrorKind, Fragment, FragmentId, Result};

impl LeaderlessCopy {
    /// Checks that the newest rows, which locks and writes use, can be trusted.
    ///
    /// # Errors
    /// `SiteUnavailable` if the replica is stale.
    pub fn check_trusted(&self, txn: &Txn) -> Result<()> {
        if self.is_trusted(|key| txn.latest(&self.space, key))? { Ok(()) } else { Err(self.stale_error()) }
    }

    /// Checks that the rows in a transaction's snapshot can be trusted.
    ///
    /// # Errors
    /// `SiteUnavailable` if the replica is stale; `SerializationFailure` if it was stale when the snapshot was taken.
    pub fn check_snapshot_trusted(&self, txn: &Txn) -> Result<()> {
        if self.is_trusted(|key| txn.get(&self.space, key))? {
            return Ok(());
        }
        self.check_trusted(txn)?;
        let message = "could not serialize access: a replica was rebuilt after the snapshot was taken";
        Err(Error::new(ErrorKind::SerializationFailure, message).hint("The transaction might succeed if retried."))
    }

    /// Records, in the transaction that creates the replica, that it is newer than the stale mark.
    ///
    /// # Errors
    /// Those of writing.
    pub async fn create(&self, txn: &Txn, wait: LockWait) -> Result<()> {
        if self.stale_mark == 0 {
            return Ok(());
        }
        // The replica looks stale until the commit is applied here. The lock keeps it from being cleared meanwhile.
        self.lock_copy(txn, LockMode::Shared, wait).await?;
        // A restored store may still hold an earlier replica of a fragment that now moves back.
        match stored_standing(txn.latest(&self.space, &self.key(STANDING, &[]))?)?.role {
            Role::Untouched => self.put_trust(txn),
            Role::Whole | Role::StandIn | Role::Void => Ok(()),
        }
    }

    /// Whether a stale replica can keep writes that only it has, by catching up from a replica with this standing
    /// instead of being cleared. That is safe if it has lost none of its own commits and missed no forgotten deletion.
    ///
    /// # Errors
    /// Those of reading.
    pub fn can_resume(&self, source: &Standing) -> Result<bool> {
        let own = self.recorded_standing(&self.view())?;
        Ok(matches!(own.role, Role::Untouched | Role::Whole)
            && own.clock.get(self.site) > source.clock.get(self.site)
            && own.clock.covers(&source.floor)
            && !self.has_lost(&source.clock)?)
    }

    /// Lifts the stale mark from a replica that has caught up. A replica that is void for another reason stays void.
    ///
    /// # Errors
    /// Those of writing.
    pub async fn trust(&self) -> Result<()> {
        let txn = self.store.begin(TxnOptions::default());
        self.put_trust(&txn)?;
        txn.commit().await.map(drop)
    }

    /// Makes the replica whole with the rows that it has. Writes that it lacks up to its horizon are given up.
    ///
    /// # Errors
    /// Those of writing.
    pub async fn accept_loss(&self) -> Result<()> {
        let before = self.recorded_standing(&self.view())?;
        let standing = Standing {
            role: Role::Whole,
            clock: before.horizon.clone(),
            logged_since: before.horizon.clone(),
            merged_at: self.store.timestamp(),
            ..before.clone()
        };
        // The rows may come from a backup that is older than an index.
        let indexes: Vec<u16> = self.codec.indexes.iter().map(|index| index.id).collect();
        for index in indexes {
            self.store.purge(&self.space, &self.key(index, &[]), 0).await?;
            let txn = self.store.begin(TxnOptions::default());
            self.codec.build_index(self.at(&txn, LockWait::Never), index)?;
            txn.commit().await?;
        }
        let txn = self.store.begin(TxnOptions::default());
        self.forget_old_shape(&txn)?;
        self.put_standing(&txn, &standing)?;
        self.put_trust(&txn)?;
        txn.commit().await?;
        self.drop_log(&before.logged_since, &standing.logged_since).await
    }

    pub(super) fn is_trusted(&self, get: impl FnOnce(&[u8]) -> Result<Option<Stored>>) -> Result<bool> {
        if self.stale_mark == 0 {
            return Ok(true);
        }
        let mark = get(&self.key(TRUST, &[]))?.map(|stored| decode::<u64>(stored.payload())).transpose()?;
        Ok(mark == Some(self.stale_mark))
    }

    pub(super) fn put_trust(&self, txn: &Txn) -> Result<()> {
        if self.stale_mark == 0 {
            return Ok(());
        }
        // Invalidates cached standings.
        txn.count(&self.space, self.fragment, 0, 0);
        txn.put(&self.space, &self.key(TRUST, &[]), &encode(&self.stale_mark)?)
    }

    /// Whether the catalog gives this site no replica. At most it stands in, for which old data does no harm.
    pub(super) fn is_outside(&self) -> bool {
        self.definition().is_some_and(|fragment| fragment.written().all(|site| site != self.site))
    }

    pub(super) fn stale_error(&self) -> Error {
        let table = &self.codec.table().name;
        let fragment = self.definition().map_or_else(|| self.fragment.to_string(), |f| format!("\"{}\"", f.name));
        Error::new(
            ErrorKind::SiteUnavailable,
            format!("a replica of fragment {fragment} of table \"{table}\" is stale"),
        )
        .detail("It has lost writes, and serves again when it has been rebuilt from a good replica.")
        .table(table)
    }

    /// `None` also if another node sent the table's definition, which then lists no fragments.
    fn definition(&self) -> Option<&Fragment> {
        self.codec.table().fragments.iter().find(|fragment| fragment.id == FragmentId(self.fragment))
    }
}
