//! Base rows: the rows without versions with which a split or a merge fills a new fragment.
//!
//! No log names them, so a clock of commits alone cannot tell a replica that has them from a blank one. A replica that
//! finds base rows therefore enters them in its clock, as position 1 of [`Clock::BASE`]. That position is in no log, so
//! a replica that lacks it is sent all rows.
//!
//! Invariant: a replica that has one base row and no unfinished transfer has had them all, since they arrive in one
//! commit or in one transfer.

use super::{BASE_CHECKED, Encoded, LeaderlessCopy, ROWS, VERSIONS, decode, prefixed};
use crate::kv::TxnOptions;
use crate::rows::write::PREFIX;
use atoll_model::Result;
use atoll_model::leaderless::{Clock, Kind, Role};

/// Rows that are examined before other tasks get a turn.
const ROWS_PER_TURN: usize = 2000;

impl LeaderlessCopy {
    /// Looks for base rows, once in the life of the replica, and enters them in its clock. Returns false if that
    /// cannot be decided yet.
    ///
    /// # Errors
    /// Those of writing.
    pub async fn register_base_rows(&self) -> Result<bool> {
        // Before the snapshot: the transaction that fills the fragment may be prepared, and not applied yet.
        let is_unsettled = self.store.unsettled().contains(&self.fragment);
        let view = self.view();
        if view.get(&self.key(BASE_CHECKED, &[]))?.is_some() {
            return Ok(true);
        }
        let mut standing = self.standing_in(&view)?;
        if standing.role == Role::Void || !standing.clock.covers(&standing.horizon) {
            return Ok(false);
        }
        let mut rows = prefixed(&view, &self.key(ROWS, &[]));
        let (mut examined, mut is_found) = (0_usize, false);
        while !is_found && let Some((key, _)) = rows.next().transpose()? {
            is_found = match view.get(&self.key(VERSIONS, &key[PREFIX..]))? {
                Some(stored) => decode::<Encoded>(stored.payload())?.stamp() == 0,
                None => true,
            };
            examined += 1;
            if examined.is_multiple_of(ROWS_PER_TURN) {
                tokio::task::yield_now().await;
            }
        }
        if examined == 0 && is_unsettled {
            return Ok(false);
        }
        let txn = self.store.begin(TxnOptions { synchronous_commit: false, ..TxnOptions::default() });
        txn.put(&self.space, &self.key(BASE_CHECKED, &[]), &[])?;
        if is_found {
            for clock in [&mut standing.clock, &mut standing.horizon, &mut standing.logged_since] {
                clock.raise(Clock::BASE, 1);
            }
            self.put_standing(&txn, &standing)?;
            // An entry that names nothing. It gives this site a position, by which the other replicas recognize a
            // lost disk even if no client has ever written here.
            self.log_own(&txn, Kind::Loss, &[])?;
        }
        txn.commit().await.map(|_| true)
    }
}
