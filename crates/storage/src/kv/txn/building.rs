//! Builds the SSTables of a large transaction before it asks to commit, which then takes only a few syncs.
//!
//! The transaction may go on to write a few keys, which pass through the journal. More of them, or a rollback to a
//! savepoint, discard the files, and the commit builds them again.
//!
//! Invariant: a build does not change what a commit stores. Tests: `built_changes_are_invisible_until_they_commit`,
//! `load_that_is_ingested_early_commits_its_final_writes`.

use super::Txn;
use crate::kv::ingestion::Ingestion;
use crate::kv::request::Task;
use atoll_model::Result;
use std::sync::Arc;

impl Txn {
    /// Returns true if the writes so far are large, and have not been given to a build.
    pub fn needs_build(&self) -> bool {
        self.state.lock().writes.needs_ingestion(&self.shared.write_limits)
    }

    /// Builds the SSTables of a large transaction. All earlier commits of the keys that it inserts must be visible, and
    /// no other may write those keys until it ends. Dropping the future does not stop the build.
    ///
    /// # Errors
    /// As [`Txn::commit`]. The transaction stays open, and its commit builds again.
    pub async fn build(&self) -> Result<()> {
        let Some(ingestion) = self.plan_ingestion() else { return Ok(()) };
        let result = self.shared.execute_standalone(Task::Build(ingestion), self.options.epoch).await;
        result.map(drop).inspect_err(|_| self.state.lock().writes.discard_ingestion())
    }

    /// Like [`Txn::build`], but returns once the committer has seen the request. The commit reports a failed build.
    ///
    /// # Errors
    /// As [`Txn::commit`].
    pub async fn start_ingestion(&self) -> Result<()> {
        let Some(ingestion) = self.plan_ingestion() else { return Ok(()) };
        self.shared.submit_standalone(Task::Build(ingestion), self.options.epoch);
        self.shared.execute_standalone(Task::BeginEpoch, 0).await.map(drop)
    }

    /// Makes later calls of [`Txn::put`] store the timestamp of the commit, even if the transaction is large. Built
    /// values store an earlier one.
    pub(crate) fn require_commit_timestamp(&self) {
        self.state.lock().writes.journals_changes = true;
    }

    pub(crate) fn plan_ingestion(&self) -> Option<Arc<Ingestion>> {
        self.state.lock().writes.plan_ingestion(&self.shared.write_limits)
    }
}

#[cfg(test)]
mod tests {
    use crate::kv::{Store, StoreOptions, TxnOptions};

    #[tokio::test]
    async fn large_change_stores_the_commit_timestamp_on_request() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let store =
            Store::open(dir.path(), StoreOptions { bulk_keys: 10, disk_reserve: 0, ..StoreOptions::default() })?;
        store.allow_ingested_changes();
        let space = store.space("main")?;
        for is_required in [false, true] {
            let txn = store.begin(TxnOptions::default());
            if is_required {
                txn.require_commit_timestamp();
            }
            (1..=20_u8).try_for_each(|key| txn.put(&space, &[key], b"value"))?;
            let committed_at = txn.commit().await?;
            let stored = store.view(space.clone()).get(&[1])?.ok_or("the key should exist")?;
            assert_eq!(stored.timestamp() == Some(committed_at), is_required);
        }
        Ok(())
    }
}
