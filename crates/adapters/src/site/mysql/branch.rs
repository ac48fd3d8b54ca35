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

use super::begin::BEGIN_SNAPSHOT;
use super::define::{self, Leftovers};
use super::layout::{Layout, literal};
use super::link::{Link, TransactionKind};
use super::query::Statement;
use super::read_set::ReadSet;
use super::site::SharedSite;
use super::{adopt, digest, lock, results, scan, write};
use crate::site::branch::{Phase, State, check_writable, lost_commit};
use crate::site::locks::ValueLocks;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, FragmentId, IndexId, Result, Row, Table, Timestamp, Value};
use atoll_ports::digest::Digest;
use atoll_ports::query::SiteQuery;
use atoll_ports::session::BatchStream;
use atoll_ports::site::{
    Branch, BranchOptions, Drift, Isolation, KeyRange, LockMode, LockWait, LockedRow, Meta, PlacementCheck,
    PreparedName, Replica, RowChange, ScanRequest,
};
use parking_lot::Mutex;
use std::collections::HashSet;
use std::sync::{Arc, Weak};

/// The MySQL-specific state of a branch's reads.
#[derive(Default)]
struct Reads {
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
    state: Mutex<State<Link, Reads>>,
    /// Held while a server transaction is started or ended, so that the branch has only one.
    transaction_lock: tokio::sync::Mutex<()>,
    /// The value locks held.
    pub(super) value_locks: ValueLocks,
    /// The rows that the current statement has read, under `ReadCommitted`.
    pub(super) seen: Mutex<ReadSet>,
    /// Scans that must finish before the next write.
    scans: Mutex<Vec<Weak<scan::Cursor>>>,
    /// Indexes to drop after commit or rollback.
    pub(super) leftovers: Mutex<Leftovers>,
    /// The fragments whose tables the main transaction has used.
    touched: Mutex<HashSet<FragmentId>>,
}

/// The owning handle of a branch. Dropping it rolls the transaction back.
pub(super) struct MysqlBranch(Arc<BranchInner>);

impl MysqlBranch {
    pub(super) fn new(site: Arc<SharedSite>, options: BranchOptions) -> Self {
        let state = State::new(site.clock());
        MysqlBranch(Arc::new(BranchInner {
            site,
            options,
            state: Mutex::new(state),
            transaction_lock: tokio::sync::Mutex::default(),
            value_locks: ValueLocks::default(),
            seen: Mutex::default(),
            scans: Mutex::default(),
            leftovers: Mutex::default(),
            touched: Mutex::default(),
        }))
    }
}

impl Drop for MysqlBranch {
    fn drop(&mut self) {
        self.0.end();
    }
}

impl BranchInner {
    /// Returns the transaction in which to read these replicas, and the scan strategy to use.
    pub(super) async fn reader(&self, layouts: &[&Layout]) -> Result<(Arc<Link>, ScanMode)> {
        let _guard = self.transaction_lock.lock().await;
        self.state.lock().check()?;
        let phase = self.state.lock().phase;
        if self.options.isolation != Isolation::ReadCommitted {
            let link = self.main_transaction().await?;
            self.state.lock().reads.has_snapshot = true;
            layouts.iter().for_each(|layout| self.touch(layout));
            let reading = if self.options.read_only { ScanMode::Paged } else { ScanMode::PagedUntilWrite };
            return Ok((link, reading));
        }
        if phase == Phase::Writing {
            let reading = if self.options.read_only { ScanMode::Paged } else { ScanMode::SingleStatement };
            layouts.iter().for_each(|layout| self.touch(layout));
            return Ok((self.main_transaction().await?, reading));
        }
        Ok((self.read_transaction().await?, ScanMode::Paged))
    }

    /// Returns the transaction in which to lock and write.
    pub(super) async fn writer(&self) -> Result<Arc<Link>> {
        let _guard = self.transaction_lock.lock().await;
        self.state.lock().check()?;
        self.site.ensure_system_tables().await?;
        self.state.lock().locked = true;
        self.main_transaction().await
    }

    async fn take_snapshot(&self) -> Result<()> {
        let guard = self.transaction_lock.lock().await;
        self.state.lock().check()?;
        let phase = self.state.lock().phase;
        let link = match self.options.isolation {
            Isolation::ReadCommitted if phase == Phase::Writing && !self.options.read_only => return Ok(()),
            Isolation::ReadCommitted if phase != Phase::Writing => self.read_transaction().await?,
            _ => self.main_transaction().await?,
        };
        self.state.lock().reads.has_snapshot = true;
        drop(guard);
        if link.kind == TransactionKind::ReadOnly {
            return self.record_failure(link.flush().await);
        }
        // An XA transaction takes its snapshot at its first read.
        self.site.ensure_system_tables().await?;
        let sql = format!("SELECT 1 FROM {} LIMIT 1", self.site.system.locks);
        self.record_failure(link.query_text(&sql).await).map(|_| ())
    }

    async fn read_transaction(&self) -> Result<Arc<Link>> {
        let (link, stale) = self.state.lock().take_read_link();
        let link = match link {
            Some(link) if !stale => link,
            // Reuse the connection only if no scan of an earlier statement still needs its snapshot.
            Some(link) if Arc::strong_count(&link) == 1 => {
                link.queue(&format!("COMMIT; {BEGIN_SNAPSHOT}"));
                link
            }
            _ => self.link(TransactionKind::ReadOnly, BEGIN_SNAPSHOT).await?,
        };
        self.state.lock().set_read_link(link)
    }

    async fn link(&self, kind: TransactionKind, begin: &str) -> Result<Arc<Link>> {
        let lease = self.site.pool.get().await?;
        Ok(Arc::new(Link::begin(lease, self.site.name.clone(), self.site.control.clone(), kind, begin)))
    }

    async fn main_transaction(&self) -> Result<Arc<Link>> {
        let begun = self.state.lock().write_link().cloned();
        let link = match begun {
            Some(link) => link,
            None => {
                let link = self.begin_main_transaction().await?;
                self.state.lock().set_write_link(link)?
            }
        };
        let commands = self.state.lock().take_savepoint_commands();
        if let Some(commands) = commands {
            link.queue(&commands);
        }
        Ok(link)
    }

    async fn begin_main_transaction(&self) -> Result<Arc<Link>> {
        let (reading, stale) = {
            let mut state = self.state.lock();
            (state.link.take(), state.stale)
        };
        if let Some(reading) = reading.filter(|_| !stale) {
            // Retain the read transaction, whose snapshot shows which row versions the statement has read. If no second
            // connection is free for the main transaction, that snapshot is lost.
            let spare = self.site.pool.try_get().await;
            self.seen.lock().keep_view(spare.is_some().then(|| reading.clone()));
            if let Some(lease) = spare {
                let (kind, begin) = self.begin_command();
                let control = self.site.control.clone();
                return Ok(Arc::new(Link::begin(lease, self.site.name.clone(), control, kind, &begin)));
            }
        }
        let (kind, begin) = self.begin_command();
        self.link(kind, &begin).await
    }

    /// Records that the transaction has used the table. Until the transaction ends, its metadata lock blocks DDL on the
    /// table, including DDL for this branch.
    pub(super) fn touch(&self, layout: &Layout) {
        self.touched.lock().insert(layout.fragment);
    }

    /// Returns true if the transaction has used the table.
    pub(super) fn has_touched(&self, layout: &Layout) -> bool {
        self.touched.lock().contains(&layout.fragment)
    }

    /// Marks the read transaction as stale and discards the record of its reads.
    pub(super) fn forget_reads(&self) {
        *self.seen.lock() = ReadSet::default();
        self.state.lock().stale = true;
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
    pub(super) fn register(&self, scan: &Arc<scan::Cursor>) {
        let mut scans = self.scans.lock();
        scans.retain(|scan| scan.strong_count() > 0);
        scans.push(Arc::downgrade(scan));
    }

    /// Prepares for a write: checks that writing is allowed, finishes open scans, and marks the branch as having
    /// written.
    pub(super) async fn prepare_write(&self, table: &Table) -> Result<()> {
        check_writable(&self.options, table)?;
        let scans = std::mem::take(&mut *self.scans.lock());
        for scan in scans.iter().filter_map(Weak::upgrade) {
            scan.read_to_the_end().await?;
        }
        self.state.lock().wrote = true;
        Ok(())
    }

    /// Rolls back the transaction unless it has already ended.
    fn end(&self) {
        let link = self.state.lock().end();
        self.seen.lock().invalidate();
        if let Some(link) = link {
            link.rollback_tracked(&self.site.rollbacks);
            let leftovers = std::mem::take(&mut *self.leftovers.lock());
            leftovers.spawn_drop_after_rollback(&self.site, link);
        }
    }

    /// Ends the branch and returns its transaction for committing or preparing. Returns `None` if there is nothing to
    /// commit. If `even_without_writes` is true, a write transaction is returned even if it has not written.
    async fn take_for_commit(&self, always: bool) -> Result<Option<Arc<Link>>> {
        let _guard = self.transaction_lock.lock().await;
        let mut state = self.state.lock();
        let outcome = state.check();
        let link = state.end();
        self.seen.lock().invalidate();
        if let Err(error) = outcome {
            if let Some(link) = link {
                link.rollback_tracked(&self.site.rollbacks);
            }
            return Err(error);
        }
        let Some(link) = link else { return Ok(None) };
        let needs_commit = state.phase == Phase::Writing && !self.options.read_only && (always || state.wrote);
        if !needs_commit {
            // Nothing was written, so a rollback suffices to release the snapshot and locks.
            link.rollback_tracked(&self.site.rollbacks);
            return Ok(None);
        }
        // Pending savepoints no longer matter, but a pending rollback to one must be sent.
        let commands = state.take_savepoint_commands();
        drop(state);
        if let Some(commands) = commands {
            link.queue(&commands);
        }
        Ok(Some(link))
    }

    /// Runs `XA END` followed by the commands that `commands` builds from the XID. Returns the XID.
    async fn end_with(&self, link: &Arc<Link>, commands: impl Fn(&str) -> String) -> Result<String> {
        let TransactionKind::Xa(xid) = &link.kind else {
            return Err(Error::internal("cannot commit or prepare a transaction that is not an XA transaction"));
        };
        let outcome = link.execute(&format!("XA END '{xid}'; {}", commands(xid))).await;
        if let Err(error) = &outcome {
            link.rollback();
            // If the connection was lost, the transaction may have committed, so its DDL must not be undone.
            if error.kind() != ErrorKind::SiteUnavailable {
                let leftovers = std::mem::take(&mut *self.leftovers.lock());
                leftovers.spawn_drop_after_rollback(&self.site, link.clone());
            }
        }
        outcome.map(|()| xid.clone())
    }
}

#[dyn_async]
impl Branch for MysqlBranch {
    fn snapshot(&self) -> Timestamp {
        self.0.state.lock().snapshot
    }

    fn begin_statement(&self) {
        if self.0.options.isolation != Isolation::ReadCommitted {
            return;
        }
        let mut state = self.0.state.lock();
        state.stale = true;
        state.snapshot = self.0.site.clock();
        drop(state);
        *self.0.seen.lock() = ReadSet::default();
    }

    async fn take_snapshot(&self) -> Result<()> {
        let inner = self.0.clone();
        // Run to completion even if the caller drops the future, which it may do if it no longer needs to read.
        scan::run_to_completion(async move { inner.take_snapshot().await }).await
    }

    async fn get(&self, at: &Replica, key: &[Value]) -> Result<Option<Row>> {
        scan::get(&self.0, &*self.0.site.layout(at)?, key).await
    }

    fn scan(&self, at: &Replica, request: ScanRequest) -> Result<BatchStream> {
        scan::scan(self.0.clone(), self.0.site.layout(at)?, request)
    }

    fn query(&self, query: SiteQuery) -> Result<BatchStream> {
        let statement = Statement::new(&query, |replica| self.0.site.layout(replica))?;
        Ok(results::stream_query(self.0.clone(), statement))
    }

    async fn lock(&self, at: &Replica, keys: &[Vec<Value>], mode: LockMode, wait: LockWait) -> Result<Vec<LockedRow>> {
        lock::lock(&self.0, &*self.0.site.layout(at)?, keys, mode, wait).await
    }

    async fn find_unique(
        &self,
        at: &Replica,
        index: Option<IndexId>,
        values: &[Value],
        mode: LockMode,
    ) -> Result<Option<Row>> {
        lock::find_unique(&self.0, &*self.0.site.layout(at)?, index, values, mode).await
    }

    async fn apply(&self, at: &Replica, changes: Vec<RowChange>) -> Result<()> {
        write::apply(&self.0, &*self.0.site.layout(at)?, changes).await
    }

    async fn build_index(&self, at: &Replica, index: IndexId) -> Result<()> {
        define::build_index(&self.0, &*self.0.site.layout(at)?, index).await
    }

    async fn define(&self, at: &Replica, before: Option<&Table>) -> Result<()> {
        define::define(&self.0, &*self.0.site.layout(at)?, before).await
    }

    async fn misplaced(&self, at: &Replica) -> Result<PlacementCheck> {
        adopt::misplaced(&self.0, &*self.0.site.layout(at)?).await
    }

    async fn native_digest(&self, at: &Replica, range: &KeyRange) -> Result<Option<Digest>> {
        digest::range_digest(&self.0, &*self.0.site.layout(at)?, range).await
    }

    async fn drift(&self, at: &Replica) -> Result<Vec<Drift>> {
        adopt::drift(&self.0, &*self.0.site.layout(at)?).await
    }

    async fn clear(&self, at: &Replica) -> Result<()> {
        adopt::clear(&self.0, &*self.0.site.layout(at)?).await
    }

    fn meta(&self) -> Option<&dyn Meta> {
        None
    }

    fn lock_owner(&self) -> u64 {
        self.0.state.lock().write_link().map_or(0, |link| link.id.into())
    }

    fn blocked_by(&self) -> Vec<u64> {
        vec![]
    }

    fn savepoint(&self) -> u64 {
        self.0.state.lock().savepoint()
    }

    fn rollback_to(&self, savepoint: u64) {
        if self.0.state.lock().rollback_to(savepoint).is_none() {
            return;
        }
        self.0.seen.lock().invalidate();
        self.0.value_locks.clear_index_locks();
    }

    fn has_writes(&self) -> bool {
        self.0.state.lock().wrote
    }

    fn has_locks(&self) -> bool {
        self.0.state.lock().has_locks()
    }

    async fn commit(&self) -> Result<Timestamp> {
        let inner = &self.0;
        let Some(link) = inner.take_for_commit(false).await? else { return Ok(inner.site.clock()) };
        match inner.end_with(&link, |xid| format!("XA COMMIT '{xid}' ONE PHASE")).await {
            Ok(_) => {
                link.mark_ended();
                let leftovers = std::mem::take(&mut *inner.leftovers.lock());
                leftovers.drop_after_commit(&inner.site).await;
                Ok(inner.site.clock())
            }
            Err(error) if error.kind() == ErrorKind::SiteUnavailable => Err(lost_commit(&inner.site.name)),
            Err(error) => Err(error),
        }
    }

    async fn prepare(&self, name: &PreparedName) -> Result<()> {
        let inner = &self.0;
        // Prepare even if the branch has only locked or read, because its locks must be held until the end.
        let Some(link) = inner.take_for_commit(true).await? else { return Ok(()) };
        let TransactionKind::Xa(xid) = &link.kind else {
            return Err(Error::internal("cannot prepare a transaction that is not an XA transaction"));
        };
        // Use a short lock timeout. A second transaction with the same name is an error and should not wait.
        let entry = format!(
            "SET SESSION innodb_lock_wait_timeout = 1; \
             INSERT INTO {} (name, xid, session, made) VALUES ({}, {}, {}, UTC_TIMESTAMP()) \
             ON DUPLICATE KEY UPDATE xid = VALUES(xid), session = VALUES(session), made = VALUES(made)",
            inner.site.system.branches,
            literal(name.as_str()),
            literal(xid),
            link.id
        );
        inner.site.ensure_system_tables().await?;
        if let Err(error) = link.execute(&entry).await {
            link.rollback();
            std::mem::take(&mut *inner.leftovers.lock()).spawn_drop_after_rollback(&inner.site, link);
            return Err(match error.kind() {
                ErrorKind::LockTimeout => Error::new(
                    ErrorKind::DuplicateObject,
                    format!("prepared transaction {name} already exists at site \"{}\"", inner.site.name.0),
                ),
                _ => error,
            });
        }
        let xid = inner.end_with(&link, |xid| format!("XA PREPARE '{xid}'")).await?;
        link.mark_prepared();
        inner.site.park(name.clone(), link, xid, std::mem::take(&mut *inner.leftovers.lock()));
        Ok(())
    }

    fn rollback(&self) {
        self.0.end();
    }
}
