//! A transaction's branch at a MySQL or MariaDB site.
//!
//! `RepeatableRead` runs as one XA transaction at that level, or as an ordinary transaction if it is read-only.
//!
//! `Serializable` does the same and also locks the rows that it reads. The server's own SERIALIZABLE level reads the
//! latest rows, which may be inconsistent with reads at other sites. Every read therefore runs twice, with locks and in
//! the snapshot, and fails with 40001 if the results differ ([`super::scan`]).
//!
//! `ReadCommitted` starts as a *read* transaction with a consistent snapshot that each statement renews. One Atoll
//! statement can be several server statements, and this gives them all the same snapshot. At the first lock or write,
//! the branch switches permanently to a *write* transaction: an XA transaction at READ COMMITTED, in which each server
//! statement has its own snapshot. [`ReadSet`] then tracks what the Atoll statement has read.
//!
//! Invariants: a read transaction never locks or writes, so it can be abandoned at any time or left to unfinished
//! scans. A savepoint reaches the server no later than the next statement, so a rollback to it is always possible. A
//! scan does not see writes made after it started.

use super::layout::Layout;
use super::read_set::ReadSet;
use super::shared::{PendingIndexDrops, SharedSite};
use super::site_connection::{SiteConnection, TransactionKind};
use crate::site::branch::{Phase, State, check_writable};
use crate::site::locks::ValueLocks;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, FragmentId, Result, Table};
use atoll_ports::site::{BranchOptions, Isolation, LockTimeout};
use parking_lot::Mutex;
use std::collections::HashSet;
use std::sync::{Arc, Weak};

/// Begins a read-only transaction with a consistent snapshot.
pub(super) const BEGIN_SNAPSHOT: &str =
    "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; START TRANSACTION WITH CONSISTENT SNAPSHOT, READ ONLY";

/// A scan that must not see its branch's later writes.
#[dyn_async]
pub(super) trait OpenScan: Send + Sync {
    /// Reads the rest of the scan into memory.
    async fn buffer_remaining_rows(&self) -> Result<()>;
}

/// The MySQL-specific state of a branch's reads.
#[derive(Default)]
pub(super) struct ReadState {
    /// True if the transaction has taken its snapshot.
    has_snapshot: bool,
}

/// The strategy by which a scan fetches rows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ScanMode {
    /// Fetches pages, which all see the same snapshot.
    Paged,
    /// Fetches pages, but must read all remaining rows before the next write.
    PagedUntilWrite,
    /// Fetches everything in one statement, because the next statement would see another snapshot. The rows are
    /// recorded in [`ReadSet`].
    SingleStatement,
}

/// The state of a branch, shared with its scans.
pub(super) struct BranchInner {
    pub(super) site: Arc<SharedSite>,
    pub(super) options: BranchOptions,
    pub(super) lock_timeout: LockTimeout,
    pub(super) state: Mutex<State<SiteConnection, ReadState>>,
    /// Held while a server transaction is started or ended, so that the branch has only one.
    pub(super) transaction_lock: tokio::sync::Mutex<()>,
    /// The locks held on values of unique indexes that span fragments.
    pub(super) value_locks: ValueLocks<u64>,
    /// The rows that the current statement has read, under `ReadCommitted`.
    pub(super) read_set: Mutex<ReadSet>,
    /// Scans that must finish before the next write.
    pub(super) scans: Mutex<Vec<Weak<dyn OpenScan>>>,
    /// Indexes to drop after commit or rollback.
    pub(super) pending_index_drops: Mutex<PendingIndexDrops>,
    /// The fragments whose tables the main transaction has used.
    pub(super) used_fragments: Mutex<HashSet<FragmentId>>,
}

impl BranchInner {
    /// Returns the transaction in which to read these replicas, and the scan strategy to use.
    pub(super) async fn transaction_for_read(&self, layouts: &[&Layout]) -> Result<(Arc<SiteConnection>, ScanMode)> {
        let _guard = self.transaction_lock.lock().await;
        self.state.lock().check()?;
        let phase = self.state.lock().phase;
        if self.options.isolation != Isolation::ReadCommitted {
            let conn = self.main_transaction().await?;
            self.state.lock().reads.has_snapshot = true;
            layouts.iter().for_each(|layout| self.mark_table_used(layout));
            let scan_mode = if self.options.read_only { ScanMode::Paged } else { ScanMode::PagedUntilWrite };
            return Ok((conn, scan_mode));
        }
        if phase == Phase::Writing {
            let scan_mode = if self.options.read_only { ScanMode::Paged } else { ScanMode::SingleStatement };
            layouts.iter().for_each(|layout| self.mark_table_used(layout));
            return Ok((self.main_transaction().await?, scan_mode));
        }
        Ok((self.read_transaction().await?, ScanMode::Paged))
    }

    /// Returns the transaction in which to lock and write.
    pub(super) async fn transaction_for_write(&self) -> Result<Arc<SiteConnection>> {
        let _guard = self.transaction_lock.lock().await;
        self.state.lock().check()?;
        self.site.ensure_system_tables().await?;
        self.state.lock().has_requested_locks = true;
        self.main_transaction().await
    }

    pub(super) async fn take_snapshot(&self) -> Result<()> {
        let guard = self.transaction_lock.lock().await;
        self.state.lock().check()?;
        let phase = self.state.lock().phase;
        let conn = match self.options.isolation {
            Isolation::ReadCommitted if phase == Phase::Writing && !self.options.read_only => return Ok(()),
            Isolation::ReadCommitted if phase != Phase::Writing => self.read_transaction().await?,
            _ => self.main_transaction().await?,
        };
        self.state.lock().reads.has_snapshot = true;
        drop(guard);
        if conn.kind == TransactionKind::ReadOnly {
            return self.record_failure(conn.flush().await);
        }
        // An XA transaction takes its snapshot at its first read.
        self.site.ensure_system_tables().await?;
        let sql = format!("SELECT 1 FROM {} LIMIT 1", self.site.system.locks);
        self.record_failure(conn.query_text(&sql).await).map(|_| ())
    }

    async fn read_transaction(&self) -> Result<Arc<SiteConnection>> {
        let (conn, is_stale) = self.state.lock().take_read_connection();
        let conn = match conn {
            Some(conn) if !is_stale => conn,
            // Reuse the connection only if no scan of an earlier statement still needs its snapshot.
            Some(conn) if Arc::strong_count(&conn) == 1 => {
                conn.queue(&format!("COMMIT; {BEGIN_SNAPSHOT}"));
                conn
            }
            _ => self.open_transaction(TransactionKind::ReadOnly, BEGIN_SNAPSHOT).await?,
        };
        self.state.lock().set_read_connection(conn)
    }

    async fn open_transaction(&self, kind: TransactionKind, begin: &str) -> Result<Arc<SiteConnection>> {
        let lease = self.site.pool.get().await?;
        Ok(Arc::new(SiteConnection::begin(lease, self.site.name.clone(), self.site.control.clone(), kind, begin)))
    }

    async fn main_transaction(&self) -> Result<Arc<SiteConnection>> {
        let existing = self.state.lock().write_connection().cloned();
        let conn = match existing {
            Some(conn) => conn,
            None => {
                let conn = self.begin_main_transaction().await?;
                self.state.lock().set_write_connection(conn)?
            }
        };
        let commands = self.state.lock().take_savepoint_commands();
        if let Some(commands) = commands {
            conn.queue(&commands);
        }
        Ok(conn)
    }

    async fn begin_main_transaction(&self) -> Result<Arc<SiteConnection>> {
        let (read_conn, is_stale) = {
            let mut state = self.state.lock();
            (state.connection.take(), state.is_read_stale)
        };
        if let Some(read_conn) = read_conn.filter(|_| !is_stale) {
            // Retain the read transaction, whose snapshot shows which row versions the statement has read. If no second
            // connection is free for the main transaction, that snapshot is lost.
            let spare = self.site.pool.try_get().await;
            self.read_set.lock().retain_snapshot(spare.is_some().then(|| read_conn.clone()));
            if let Some(lease) = spare {
                let (kind, begin) = self.begin_command();
                let control = self.site.control.clone();
                return Ok(Arc::new(SiteConnection::begin(lease, self.site.name.clone(), control, kind, &begin)));
            }
        }
        let (kind, begin) = self.begin_command();
        self.open_transaction(kind, &begin).await
    }

    /// Records that the transaction has used the table. Until the transaction ends, its metadata lock blocks DDL on the
    /// table, including DDL for this branch.
    pub(super) fn mark_table_used(&self, layout: &Layout) {
        self.used_fragments.lock().insert(layout.fragment);
    }

    /// Returns true if the transaction has used the table.
    pub(super) fn has_used_table(&self, layout: &Layout) -> bool {
        self.used_fragments.lock().contains(&layout.fragment)
    }

    /// Marks the read transaction as stale and discards the record of its reads.
    pub(super) fn discard_reads(&self) {
        *self.read_set.lock() = ReadSet::default();
        self.state.lock().is_read_stale = true;
    }

    /// Records a failure, after which only a rollback is allowed. `InFailedTransaction` is replaced by the branch's
    /// first error.
    pub(super) fn record_failure<T>(&self, outcome: Result<T>) -> Result<T> {
        outcome.map_err(|error| self.state.lock().fail(error))
    }

    /// Returns true if reads must lock their rows.
    pub(super) fn locks_reads(&self) -> bool {
        self.options.isolation == Isolation::Serializable
    }

    /// Returns true if the transaction has taken a snapshot that lasts until it ends.
    pub(super) fn has_transaction_snapshot(&self) -> bool {
        self.state.lock().reads.has_snapshot && self.options.isolation != Isolation::ReadCommitted
    }

    /// Registers a scan that must not see later writes.
    pub(super) fn register_scan(&self, scan: Weak<dyn OpenScan>) {
        let mut scans = self.scans.lock();
        scans.retain(|scan| scan.strong_count() > 0);
        scans.push(scan);
    }

    /// Prepares for a write: checks that writing is allowed, finishes open scans, and marks the branch as having
    /// written.
    pub(super) async fn prepare_write(&self, table: &Table) -> Result<()> {
        check_writable(&self.options, table)?;
        let scans = std::mem::take(&mut *self.scans.lock());
        for scan in scans.iter().filter_map(Weak::upgrade) {
            scan.buffer_remaining_rows().await?;
        }
        self.state.lock().has_writes = true;
        Ok(())
    }

    /// Rolls back the transaction unless it has already ended.
    pub(super) fn end(&self) {
        let conn = self.state.lock().end();
        self.read_set.lock().invalidate();
        if let Some(conn) = conn {
            conn.rollback_tracked(&self.site.rollbacks);
            let index_drops = std::mem::take(&mut *self.pending_index_drops.lock());
            index_drops.spawn_drop_after_rollback(&self.site, conn);
        }
    }

    /// Ends the branch and returns its transaction for committing or preparing. Returns `None` if there is nothing to
    /// commit. If `even_without_writes` is true, a write transaction is returned even if it has not written.
    pub(super) async fn take_for_commit(&self, even_without_writes: bool) -> Result<Option<Arc<SiteConnection>>> {
        let _guard = self.transaction_lock.lock().await;
        let mut state = self.state.lock();
        let outcome = state.check();
        let conn = state.end();
        self.read_set.lock().invalidate();
        if let Err(error) = outcome {
            if let Some(conn) = conn {
                conn.rollback_tracked(&self.site.rollbacks);
            }
            return Err(error);
        }
        let Some(conn) = conn else { return Ok(None) };
        let needs_commit =
            state.phase == Phase::Writing && !self.options.read_only && (even_without_writes || state.has_writes);
        if !needs_commit {
            // Nothing was written, so a rollback suffices to release the snapshot and locks.
            conn.rollback_tracked(&self.site.rollbacks);
            return Ok(None);
        }
        // Pending savepoints no longer matter, but a pending rollback to one must be sent.
        let commands = state.take_savepoint_commands();
        drop(state);
        if let Some(commands) = commands {
            conn.queue(&commands);
        }
        Ok(Some(conn))
    }

    /// Runs `XA END` followed by the commands that `commands` builds from the XID. Returns the XID.
    pub(super) async fn end_with(
        &self,
        conn: &Arc<SiteConnection>,
        commands: impl Fn(&str) -> String,
    ) -> Result<String> {
        let TransactionKind::Xa(xid) = &conn.kind else {
            return Err(Error::internal("cannot commit or prepare a transaction that is not an XA transaction"));
        };
        let outcome = conn.execute(&format!("XA END '{xid}'; {}", commands(xid))).await;
        if let Err(error) = &outcome {
            conn.rollback();
            // If the connection was lost, the transaction may have committed, so its DDL must not be undone.
            if error.kind() != ErrorKind::SiteUnavailable {
                let index_drops = std::mem::take(&mut *self.pending_index_drops.lock());
                index_drops.spawn_drop_after_rollback(&self.site, conn.clone());
            }
        }
        outcome.map(|()| xid.clone())
    }
}
