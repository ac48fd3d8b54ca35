//! A session's transaction state: implicit or explicit, failed or not, and its savepoints.
//!
//! Invariant: a failed transaction never commits.

use crate::settings::Settings;
use atoll_model::{Error, ErrorKind, Result, clock};
use atoll_ports::cluster::Transaction;
use atoll_ports::session::TransactionStatus;
use atoll_query::row::RowTrackers;
use std::sync::Arc;

/// The session's open transaction, if any.
#[derive(Default)]
pub(super) struct CurrentTransaction(Option<OpenTransaction>);

struct OpenTransaction {
    txn: Arc<dyn Transaction>,
    /// The start time in microseconds since the Unix epoch.
    started_at: i64,
    explicit: bool,
    failed: bool,
    /// True once a statement has used the snapshot, after which the isolation level cannot change.
    used: bool,
    savepoints: Vec<Savepoint>,
    /// The number of savepoints at the time when the running transaction became read-only.
    read_only_depth: Option<usize>,
}

impl OpenTransaction {
    fn new(txn: Arc<dyn Transaction>, started_at: Option<i64>) -> Self {
        OpenTransaction {
            txn,
            started_at: started_at.unwrap_or_else(clock::now),
            explicit: false,
            failed: false,
            used: false,
            savepoints: vec![],
            read_only_depth: None,
        }
    }

    /// Undoes a READ ONLY that was set after the savepoint with this index. In PostgreSQL, even RELEASE does that.
    fn restore_access_mode(&mut self, savepoint: usize) {
        if self.read_only_depth.take_if(|depth| *depth > savepoint).is_some() {
            self.txn.set_read_only(false);
        }
    }
}

struct Savepoint {
    name: String,
    id: u64,
    /// The settings when the savepoint was created.
    settings: Arc<Settings>,
}

impl CurrentTransaction {
    /// Returns the open transaction, or starts an implicit one with `begin`. `started_at` defaults to now.
    ///
    /// # Errors
    /// `InFailedTransaction`.
    pub(super) fn get_or_begin(
        &mut self,
        started_at: Option<i64>,
        begin: impl FnOnce() -> Arc<dyn Transaction>,
    ) -> Result<&Arc<dyn Transaction>> {
        let open = self.0.get_or_insert_with(|| OpenTransaction::new(begin(), started_at));
        if open.failed {
            return Err(failed());
        }
        open.used = true;
        Ok(&open.txn)
    }

    /// Returns the open transaction.
    pub(super) fn txn(&self) -> Option<&Arc<dyn Transaction>> {
        self.0.as_ref().map(|o| &o.txn)
    }

    /// Returns the open transaction's start time in microseconds since the Unix epoch, or the current time if none is
    /// open.
    pub(super) fn start_time(&self) -> i64 {
        self.0.as_ref().map_or_else(clock::now, |o| o.started_at)
    }

    /// Returns true if a transaction block is open.
    pub(super) fn is_explicit(&self) -> bool {
        self.0.as_ref().is_some_and(|o| o.explicit)
    }

    /// Returns true if the transaction has failed and can only be rolled back.
    pub(super) fn is_failed(&self) -> bool {
        self.0.as_ref().is_some_and(|o| o.failed)
    }

    /// Returns true if a statement has run in the transaction.
    pub(super) fn is_used(&self) -> bool {
        self.0.as_ref().is_some_and(|o| o.used)
    }

    /// Returns the index of the latest savepoint with this name.
    pub(super) fn savepoint_index(&self, name: &str) -> Option<usize> {
        find(&self.0.as_ref()?.savepoints, name).ok()
    }

    /// Returns the number of savepoints.
    pub(super) fn savepoints(&self) -> usize {
        self.0.as_ref().map_or(0, |o| o.savepoints.len())
    }

    /// Rejects writes until the end of the current subtransaction.
    pub(super) fn make_read_only(&mut self) {
        if let Some(open) = &mut self.0 {
            open.read_only_depth = open.read_only_depth.or(Some(open.savepoints.len()));
            open.txn.set_read_only(true);
        }
    }

    /// Returns true while [`CurrentTransaction::make_read_only`] is in effect.
    pub(super) fn has_become_read_only(&self) -> bool {
        self.0.as_ref().is_some_and(|open| open.read_only_depth.is_some())
    }

    /// Opens a transaction block, or converts an implicit transaction into one.
    pub(super) fn begin_block(&mut self, started_at: Option<i64>, begin: impl FnOnce() -> Arc<dyn Transaction>) {
        self.0.get_or_insert_with(|| OpenTransaction::new(begin(), started_at)).explicit = true;
    }

    /// Marks the transaction as failed. The work since its last savepoint cannot be recovered, so it is rolled back
    /// immediately. That releases its locks before the client sends ROLLBACK, and ends a deadlock.
    pub(super) fn fail(&mut self, trackers: &RowTrackers) {
        let Some(open) = &mut self.0 else { return };
        open.failed = true;
        match open.savepoints.last() {
            Some(savepoint) => trackers.rollback_to(&*open.txn, savepoint.id),
            None => open.txn.rollback(),
        }
    }

    /// Ends the open transaction if it has not failed and has nothing to commit. Returns true if it has ended.
    pub(super) fn end_if_read_only(&mut self) -> bool {
        self.0.take_if(|open| !open.failed && open.txn.end_if_read_only()).is_some()
    }

    /// Commits the open transaction. Returns false if it had failed and was rolled back instead.
    ///
    /// # Errors
    /// Returns commit errors.
    pub(super) async fn commit(&mut self) -> Result<bool> {
        match self.0.take() {
            Some(open) if open.failed => {
                open.txn.rollback();
                Ok(false)
            }
            Some(open) => open.txn.commit().await.map(|_| true),
            None => Ok(true),
        }
    }

    /// Rolls back the open transaction.
    pub(super) fn rollback(&mut self) {
        if let Some(open) = self.0.take() {
            open.txn.rollback();
        }
    }

    /// Executes SAVEPOINT.
    ///
    /// # Errors
    /// `NoActiveTransaction`, `InFailedTransaction`.
    pub(super) fn savepoint(&mut self, name: String, settings: Arc<Settings>, trackers: &RowTrackers) -> Result<()> {
        let open = self.require_block("SAVEPOINT")?;
        if open.failed {
            return Err(failed());
        }
        let id = trackers.savepoint(&*open.txn);
        open.savepoints.push(Savepoint { name, id, settings });
        Ok(())
    }

    /// Executes ROLLBACK TO SAVEPOINT. Keeps the savepoint, removes later ones, and clears the failed state. Returns
    /// the savepoint's index and saved settings.
    ///
    /// # Errors
    /// `NoActiveTransaction`, `InvalidSavepoint`.
    pub(super) fn rollback_to(&mut self, name: &str, trackers: &RowTrackers) -> Result<(usize, Arc<Settings>)> {
        let open = self.require_block("ROLLBACK TO SAVEPOINT")?;
        let index = find(&open.savepoints, name)?;
        trackers.rollback_to(&*open.txn, open.savepoints[index].id);
        open.savepoints.truncate(index + 1);
        open.restore_access_mode(index);
        open.failed = false;
        Ok((index, open.savepoints[index].settings.clone()))
    }

    /// Executes RELEASE SAVEPOINT.
    ///
    /// # Errors
    /// `NoActiveTransaction`, `InFailedTransaction`, `InvalidSavepoint`.
    pub(super) fn release(&mut self, name: &str) -> Result<()> {
        let open = self.require_block("RELEASE SAVEPOINT")?;
        if open.failed {
            return Err(failed());
        }
        let index = find(&open.savepoints, name)?;
        open.savepoints.truncate(index);
        open.restore_access_mode(index);
        Ok(())
    }

    fn require_block(&mut self, command: &str) -> Result<&mut OpenTransaction> {
        self.0.as_mut().filter(|o| o.explicit).ok_or_else(|| outside_block(command))
    }

    /// Returns the status that ReadyForQuery reports.
    pub(super) fn status(&self) -> TransactionStatus {
        match &self.0 {
            Some(OpenTransaction { explicit: true, failed: true, .. }) => TransactionStatus::Failed,
            Some(OpenTransaction { explicit: true, .. }) => TransactionStatus::InTransaction,
            _ => TransactionStatus::Idle,
        }
    }
}

fn find(savepoints: &[Savepoint], name: &str) -> Result<usize> {
    savepoints
        .iter()
        .rposition(|s| s.name == name)
        .ok_or_else(|| Error::new(ErrorKind::InvalidSavepoint, format!("savepoint \"{name}\" does not exist")))
}

/// Returns the error for any statement in a failed transaction.
pub(super) fn failed() -> Error {
    Error::new(
        ErrorKind::InFailedTransaction,
        "current transaction is aborted, commands ignored until end of transaction block",
    )
}

/// Returns the error for a command that needs a transaction block.
pub(super) fn outside_block(command: &str) -> Error {
    Error::new(ErrorKind::NoActiveTransaction, format!("{command} can only be used in transaction blocks"))
}
