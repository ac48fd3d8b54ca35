//! Base rows: the unversioned rows that a split or merge writes into a new fragment of a leaderless table.
//!
//! Base rows appear in no change log. A replica's clock (its log position for each site) only reflects logged commits,
//! so it cannot distinguish a replica that has the base rows from a blank one. A replica that finds base rows therefore
//! records position 1 for the pseudo-site [`Clock::BASE`] in its clock. No log contains that position, so a replica
//! that lacks it is sent all rows.
//!
//! Invariant: a replica with at least one base row and no incomplete transfer from another replica has received all
//! base rows, because they arrive in one commit or one transfer.

use super::{BASE_CHECKED, EncodedVersion, LeaderlessReplica, ROWS, VERSIONS, decode, scan_prefix};
use crate::kv::TxnOptions;
use crate::rows::write::KEY_PREFIX_LEN;
use atoll_model::Result;
use atoll_model::leaderless::{Clock, ReplicaRole, TransferItemKind};

/// Number of rows to examine before yielding to other tasks.
const ROWS_PER_YIELD: usize = 2000;

impl LeaderlessReplica {
    /// Checks for base rows and records them in the replica's clock. The check runs once per replica. Returns false if
    /// the result cannot be determined yet.
    ///
    /// # Errors
    /// Fails if the write fails.
    pub async fn register_base_rows(&self) -> Result<bool> {
        // Check this before taking the snapshot: the transaction that fills the fragment may be prepared but not yet
        // applied.
        let has_pending_commit = self.store.in_doubt_fragments().contains(&self.fragment);
        let view = self.view();
        if view.get(&self.key(BASE_CHECKED, &[]))?.is_some() {
            return Ok(true);
        }
        let mut state = self.replica_state_in(&view)?;
        if state.role == ReplicaRole::Invalid || !state.clock.covers(&state.horizon) {
            return Ok(false);
        }
        let mut rows = scan_prefix(&view, &self.key(ROWS, &[]));
        let mut examined = 0_usize;
        let mut has_base_rows = false;
        while !has_base_rows && let Some((key, _)) = rows.next().transpose()? {
            has_base_rows = match view.get(&self.key(VERSIONS, &key[KEY_PREFIX_LEN..]))? {
                Some(stored) => decode::<EncodedVersion>(stored.payload())?.stamp() == 0,
                None => true,
            };
            examined += 1;
            if examined.is_multiple_of(ROWS_PER_YIELD) {
                tokio::task::yield_now().await;
            }
        }
        if examined == 0 && has_pending_commit {
            return Ok(false);
        }
        let txn = self.store.begin(TxnOptions { synchronous_commit: false, ..TxnOptions::default() });
        txn.put(&self.space, &self.key(BASE_CHECKED, &[]), &[])?;
        if has_base_rows {
            for clock in [&mut state.clock, &mut state.horizon, &mut state.logged_since] {
                clock.raise(Clock::BASE, 1);
            }
            self.put_replica_state(&txn, &state)?;
            // Log an empty entry so that this site has a log position even if no client has written to it. Other
            // replicas use the position to detect that the site has lost its disk.
            self.log_local_change(&txn, TransferItemKind::Loss, &[])?;
        }
        txn.commit().await.map(|_| true)
    }
}
