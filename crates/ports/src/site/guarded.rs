//! A conditional insert that is a transaction of its own, so that a site can execute it in one round trip.

use super::{BranchOptions, LockMode, LockWait, Replica, RowChange, Site};
use atoll_model::{Result, Row, Value};
use serde::{Deserialize, Serialize};

/// Rows that are inserted only if another row of the replica is unchanged. Replica groups append to their logs with it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GuardedInsert {
    /// A row that must exist with exactly these values. It stays locked until the commit.
    pub guard: Row,
    /// The key of a further row that must exist.
    pub predecessor: Option<Vec<Value>>,
    /// The rows to insert.
    pub rows: Vec<Row>,
}

impl GuardedInsert {
    /// Executes the insert through a branch. See [`Site::insert_guarded`].
    ///
    /// # Errors
    /// Any error of the branch.
    pub async fn execute(self, site: &(impl Site + ?Sized), replica: &Replica) -> Result<bool> {
        let branch = site.begin(BranchOptions::default()).await?;
        let keys = [replica.table.key_of(&self.guard)];
        let mut locked = branch.lock(replica, &keys, LockMode::Exclusive, LockWait::Wait).await?;
        if locked.pop().and_then(|locked| locked.row) != Some(self.guard) {
            return Ok(false);
        }
        if let Some(key) = &self.predecessor
            && branch.get(replica, key).await?.is_none()
        {
            return Ok(false);
        }
        branch.apply(replica, self.rows.into_iter().map(RowChange::Insert).collect()).await?;
        branch.commit().await.map(|_| true)
    }
}
