//! Base rows: the unversioned rows that a split or merge writes into a new fragment.
//!
//! Base rows appear in no log, so a clock that counts only commits cannot distinguish a replica that has them from a
//! blank one. A replica that finds base rows therefore records position 1 of [`Clock::BASE`] in its clock. No log
//! contains that position, so a replica that lacks it receives a full transfer.
//!
//! Invariant: a replica with at least one base row and no incomplete transfer has received all base rows, because they
//! arrive in one commit or one transfer.

use super::{BASE_CHECKED, Encoded, LeaderlessCopy, ROWS, VERSIONS, decode, prefixed};
use crate::kv::TxnOptions;
use crate::rows::write::PREFIX;
use atoll_model::Result;
use atoll_model::leaderless::{Clock, Kind, Role};

/// Number of rows to examine before yielding to other tasks.
const ROWS_PER_TURN: usize = 2000;

impl LeaderlessCopy {
    /// Checks for base rows and records them in the replica's clock. The check runs once per replica. Returns false if
    /// the result cannot be determined yet.
    ///
    /// # Errors
    /// Fails if the write fails.
    pub async fn register_base_rows(&self) -> Result<bool> {
        // Check this before taking the snapshot: the transaction that fills the fragment may be prepared but not yet
        // applied.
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
            // Log an empty entry to give this site a position. Other replicas use the position to detect a lost disk,
            // even if no client has written here.
            self.log_own(&txn, Kind::Loss, &[])?;
        }
        txn.commit().await.map(|_| true)
    }
}
