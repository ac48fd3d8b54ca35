//! The [`Branch`] interface of a MySQL site. It passes each request to the module that executes it.

use std::sync::Arc;

use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, IndexId, Result, Row, Table, Timestamp, Value};
use atoll_ports::digest::Digest;
use atoll_ports::query::SiteQuery;
use atoll_ports::session::BatchStream;
use atoll_ports::site::{
    Branch, BranchOptions, Drift, EmbeddedReads, EmbeddedWrites, ExternalTables, Isolation, KeyRange, LargeCommits,
    LockMode, LockTimeout, LockWait, LockedRow, Meta, PlacementCheck, PreparedName, QueryPushdown, Replica, RowChange,
    ScanRequest, Shipping, UpdatePushdown, Voting,
};
use atoll_ports::task;
use atoll_ports::work::fork;
use futures::future::BoxFuture;
use parking_lot::Mutex;

use super::branch::BranchInner;
use super::layout::literal;
use super::query::Statement;
use super::read_set::ReadSet;
use super::shared::SharedSite;
use super::site_connection::TransactionKind;
use super::{adopt, define, digest, lock, results, scan, write};
use crate::site::branch::{State, commit_outcome_unknown, common_branch_methods, external_table_methods};
use crate::site::locks::ValueLocks;

/// The owning handle of a branch. Dropping it rolls the transaction back.
pub(super) struct MysqlBranch(Arc<BranchInner>);

impl MysqlBranch {
    pub(super) fn new(site: Arc<SharedSite>, options: BranchOptions) -> Self {
        let state = State::new(site.clock());
        MysqlBranch(Arc::new(BranchInner {
            site,
            options,
            lock_timeout: LockTimeout::new(options.lock_timeout),
            state: Mutex::new(state),
            transaction_lock: tokio::sync::Mutex::default(),
            value_locks: ValueLocks::default(),
            read_set: Mutex::default(),
            scans: Mutex::default(),
            pending_index_drops: Mutex::default(),
            used_fragments: Mutex::default(),
        }))
    }
}

impl Drop for MysqlBranch {
    fn drop(&mut self) {
        self.0.end();
    }
}

#[dyn_async]
impl Branch for MysqlBranch {
    common_branch_methods!();

    fn begin_statement(&self) {
        if self.0.options.isolation != Isolation::ReadCommitted {
            return;
        }
        let mut state = self.0.state.lock();
        state.is_read_stale = true;
        state.snapshot = self.0.site.clock();
        drop(state);
        *self.0.read_set.lock() = ReadSet::default();
    }

    async fn take_snapshot(&self) -> Result<()> {
        let inner = self.0.clone();
        // The caller may drop the future if it no longer needs to read. A separate task still reads the response.
        task::spawn_unboxed(fork(async move { inner.take_snapshot().await })).result().await
    }

    fn lock_owner(&self) -> u64 {
        self.0.state.lock().write_connection().map_or(0, |conn| conn.id.into())
    }

    fn set_lock_timeout(&self, timeout: std::time::Duration) {
        let conn = self.0.state.lock().write_connection().cloned();
        if self.0.lock_timeout.set(timeout)
            && let Some(conn) = conn
        {
            conn.queue(&self.0.lock_timeout_command());
        }
    }

    fn rollback_to(&self, savepoint: u64) {
        if self.0.state.lock().rollback_to(savepoint).is_none() {
            return;
        }
        self.0.read_set.lock().invalidate();
        self.0.value_locks.clear_index_locks();
    }

    async fn commit(&self) -> Result<Timestamp> {
        let inner = &self.0;
        let Some(conn) = inner.take_for_commit(false).await? else { return Ok(inner.site.clock()) };
        match inner.end_with(&conn, |xid| format!("XA COMMIT '{xid}' ONE PHASE")).await {
            Ok(_) => {
                conn.mark_ended();
                let index_drops = std::mem::take(&mut *inner.pending_index_drops.lock());
                index_drops.drop_after_commit(&inner.site).await;
                Ok(inner.site.clock())
            }
            Err(error) if error.kind() == ErrorKind::SiteUnavailable => Err(commit_outcome_unknown(&inner.site.name)),
            Err(error) => Err(error),
        }
    }

    async fn prepare(&self, name: &PreparedName) -> Result<()> {
        let inner = &self.0;
        // Prepare even if the branch has only locked or read, because its locks must be held until the distributed
        // transaction ends.
        let Some(conn) = inner.take_for_commit(true).await? else { return Ok(()) };
        let TransactionKind::Xa(xid) = &conn.kind else {
            return Err(Error::internal("cannot prepare a transaction that is not an XA transaction"));
        };
        // Use a short lock timeout. A second transaction with the same name is an error and should not wait.
        let insert_sql = format!(
            "SET SESSION innodb_lock_wait_timeout = 1; \
             INSERT INTO {} (name, xid, session, made) VALUES ({}, {}, {}, UTC_TIMESTAMP()) \
             ON DUPLICATE KEY UPDATE xid = VALUES(xid), session = VALUES(session), made = VALUES(made)",
            inner.site.system.branches,
            literal(name.as_str()),
            literal(xid),
            conn.id
        );
        inner.site.ensure_system_tables().await?;
        if let Err(error) = conn.execute(&insert_sql).await {
            conn.rollback();
            std::mem::take(&mut *inner.pending_index_drops.lock()).spawn_drop_after_rollback(&inner.site, conn);
            return Err(match error.kind() {
                ErrorKind::LockTimeout => Error::new(
                    ErrorKind::DuplicateObject,
                    format!("prepared transaction {name} already exists at site \"{}\"", inner.site.name.0),
                ),
                _ => error,
            });
        }
        let xid = inner.end_with(&conn, |xid| format!("XA PREPARE '{xid}'")).await?;
        conn.mark_prepared();
        inner.site.hold_prepared(name.clone(), conn, xid, std::mem::take(&mut *inner.pending_index_drops.lock()));
        Ok(())
    }

    fn update_pushdown(&self) -> Option<&dyn UpdatePushdown> {
        None
    }
}

impl ExternalTables for MysqlBranch {
    external_table_methods!();
}

impl QueryPushdown for MysqlBranch {
    fn query(&self, query: SiteQuery) -> Result<BatchStream> {
        let statement = Statement::new(&query, |replica| self.0.site.layout(replica))?;
        Ok(results::stream_query(self.0.clone(), statement))
    }
}
