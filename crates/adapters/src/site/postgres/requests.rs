//! The [`Branch`] interface of a PostgreSQL site. It passes each request to the module that executes it.

use std::sync::Arc;
use std::time::Duration;

use atoll_macros::dyn_async;
use atoll_model::{ErrorKind, IndexId, Result, Row, Table, Timestamp, Value};
use atoll_ports::digest::Digest;
use atoll_ports::query::{SiteExpr, SiteQuery};
use atoll_ports::session::BatchStream;
use atoll_ports::site::{
    Branch, BranchOptions, Drift, EmbeddedReads, EmbeddedWrites, ExternalTables, Isolation, KeyRange, LargeCommits,
    LockMode, LockTimeout, LockWait, LockedRow, Meta, PlacementCheck, PreparedName, QueryPushdown, Replica, RowChange,
    ScanRequest, Shipping, UpdatePushdown, Voting,
};
use futures::future::BoxFuture;
use parking_lot::Mutex;

use super::branch::{BranchInner, ReadSnapshot};
use super::last_write::LastWriteCache;
use super::query::Statement;
use super::shared::SharedSite;
use super::{adopt, define, digest, lock, scan, write};
use crate::site::branch::{
    Phase, SavepointRollback, State, commit_outcome_unknown, common_branch_methods, external_table_methods,
};
use crate::site::locks::ValueLocks;

/// The owning handle of a branch. Dropping it rolls the transaction back.
pub(super) struct PostgresBranch(Arc<BranchInner>);

impl PostgresBranch {
    pub(super) fn new(site: Arc<SharedSite>, options: BranchOptions) -> Self {
        let state = State::new(site.clock());
        PostgresBranch(Arc::new(BranchInner {
            site,
            options,
            lock_timeout: LockTimeout::new(options.lock_timeout),
            sent_lock_timeout: Mutex::default(),
            state: Mutex::new(state),
            transaction_lock: tokio::sync::Mutex::default(),
            value_locks: ValueLocks::default(),
            ended_transactions: Mutex::default(),
            last_write: LastWriteCache::default(),
        }))
    }
}

impl Drop for PostgresBranch {
    fn drop(&mut self) {
        self.0.end();
    }
}

#[dyn_async]
impl Branch for PostgresBranch {
    common_branch_methods!();

    fn begin_statement(&self) {
        if self.0.options.isolation != Isolation::ReadCommitted {
            return;
        }
        let mut state = self.0.state.lock();
        state.is_read_stale = true;
        state.reads.read_snapshot = ReadSnapshot::NotRead;
        state.snapshot = self.0.site.clock();
        self.0.ended_transactions.lock().begin_statement();
    }

    async fn take_snapshot(&self) -> Result<()> {
        let inner = &self.0;
        let conn = inner.transaction_for_read().await?;
        let has_snapshot_per_statement =
            inner.options.isolation == Isolation::ReadCommitted && inner.state.lock().phase == Phase::Writing;
        // The server takes the snapshot at the first statement of any kind.
        if has_snapshot_per_statement { Ok(()) } else { inner.record_snapshot(&conn).await }
    }

    fn lock_owner(&self) -> u64 {
        // A transaction that only reads holds table locks too, which block DDL.
        self.0.state.lock().connection.as_ref().map_or(0, |conn| conn.backend_pid())
    }

    fn set_lock_timeout(&self, timeout: Duration) {
        self.0.lock_timeout.set(timeout);
    }

    fn rollback_to(&self, savepoint: u64) {
        let mut state = self.0.state.lock();
        let Some(effect) = state.rollback_to(savepoint) else { return };
        if effect == SavepointRollback::AtServer {
            // Any deferred insert was issued after the savepoint, because an earlier one would have been sent before
            // the savepoint.
            state.connection.iter().for_each(|conn| conn.discard_deferred());
            state.reads.savepoint_rollbacks += 1;
            // Other transactions may be waiting for the locks, so do not wait for the next statement.
            if state.has_locks()
                && let Some(conn) = state.connection.clone()
                && let Some(command) = state.take_rollback_command()
            {
                conn.send_savepoint_rollback(&command, &self.0.site.rollbacks);
            }
        }
        self.0.value_locks.clear_index_locks();
        self.0.last_write.clear();
    }

    async fn commit(&self) -> Result<Timestamp> {
        let serializable = self.0.options.isolation == Isolation::Serializable;
        let has_writes = self.has_writes();
        let Some(conn) = self.0.take_for_commit(serializable).await? else { return Ok(self.0.site.clock()) };
        match self.0.end_with(&conn, "COMMIT").await {
            Ok(()) => Ok(self.0.site.clock()),
            Err(error) if error.kind() == ErrorKind::SiteUnavailable && has_writes => {
                Err(commit_outcome_unknown(&self.0.site.name))
            }
            Err(error) => Err(error),
        }
    }

    async fn prepare(&self, name: &PreparedName) -> Result<()> {
        // Prepare even if the branch has only locked or read, because its locks must be held until the end.
        let Some(conn) = self.0.take_for_commit(true).await? else { return Ok(()) };
        match self.0.end_with(&conn, &format!("PREPARE TRANSACTION '{name}'")).await {
            Ok(()) => Ok(()),
            Err(error) if error.kind() != ErrorKind::NotInPrerequisiteState => Err(error),
            Err(error) => {
                let site = &self.0.site.name.0;
                Err(error
                    .reworded(format!("prepared transactions are disabled at site \"{site}\""))
                    .detail(error.message().to_owned())
                    .hint(
                        "Set max_prepared_transactions on that server to at least its max_connections and restart it, \
or write to only this site in a transaction.",
                    ))
            }
        }
    }

    fn update_pushdown(&self) -> Option<&dyn UpdatePushdown> {
        Some(self)
    }
}

impl ExternalTables for PostgresBranch {
    external_table_methods!();
}

impl QueryPushdown for PostgresBranch {
    fn query(&self, query: SiteQuery) -> Result<BatchStream> {
        let statement = Statement::new(&query, |replica| self.0.site.layout(replica))?;
        Ok(scan::query(self.0.clone(), &query, statement))
    }
}

#[dyn_async]
impl UpdatePushdown for PostgresBranch {
    async fn update_row(&self, replica: &Replica, key: &[Value], set: &[(usize, SiteExpr)]) -> Result<bool> {
        write::update_row(&self.0, &*self.0.site.layout(replica)?, key, set).await
    }

    async fn update_returning(
        &self,
        replica: &Replica,
        key: &[Value],
        set: &[(usize, SiteExpr)],
    ) -> Result<Option<RowChange>> {
        write::update_returning(&self.0, &*self.0.site.layout(replica)?, key, set).await
    }
}
