//! Transactions and savepoints, as snapshots of the whole state.
//!
//! Invariant: there is only one session, so all isolation levels behave alike.

use atoll_model::{Error, ErrorKind, Result};
use atoll_sql::syntax::tree::{Name, Statement, TransactionControl, TransactionMode};
use atoll_sql::types::TimestampTz;

use super::rejection::{reject, unsupported};
use super::session::State;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Status {
    Idle,
    /// A transaction outside a block, which ends with the client's request.
    Implicit,
    InBlock,
    Failed,
}

/// The current state, and the earlier states that a rollback can restore.
pub(super) struct Transaction {
    pub state: State,
    pub start_time: TimestampTz,
    committed: State,
    savepoints: Vec<(Name, State)>,
    status: Status,
}

impl Transaction {
    pub fn new(start_time: TimestampTz) -> Self {
        let state = State::default();
        Transaction { committed: state.clone(), state, start_time, savepoints: Vec::new(), status: Status::Idle }
    }

    /// Starts an implicit transaction, unless a transaction is in progress.
    pub fn begin(&mut self, now: TimestampTz) {
        if self.status == Status::Idle {
            self.status = Status::Implicit;
            self.start_time = now;
        }
    }

    pub fn commit(&mut self) {
        self.state.configuration = self.state.session_configuration.clone();
        self.committed = self.state.clone();
        self.savepoints.clear();
        self.status = Status::Idle;
    }

    pub fn roll_back(&mut self) {
        self.state = self.committed.clone();
        self.savepoints.clear();
        self.status = Status::Idle;
    }

    pub fn sync(&mut self) {
        if self.status == Status::Implicit {
            self.commit();
        }
    }

    pub fn fail(&mut self) {
        if self.is_in_block() { self.status = Status::Failed } else { self.roll_back() }
    }

    pub fn status_code(&self) -> u8 {
        match self.status {
            Status::Idle | Status::Implicit => b'I',
            Status::InBlock => b'T',
            Status::Failed => b'E',
        }
    }

    /// Checks that the statement may run. A failed transaction accepts only statements that end the failure.
    pub fn admit(&self, statement: &Statement) -> Result<()> {
        use TransactionControl::{Commit, Rollback, RollbackTo};
        let ends_failure = matches!(statement, Statement::Transaction(Commit { .. } | Rollback { .. } | RollbackTo(_)));
        if self.status == Status::Failed && !ends_failure {
            let message = "current transaction is aborted, commands ignored until end of transaction block";
            return Err(Error::new(ErrorKind::InFailedTransaction, message));
        }
        Ok(())
    }

    /// Runs a transaction control statement, and returns its command tag.
    pub fn control(&mut self, control: &TransactionControl, now: TimestampTz) -> Result<&'static str> {
        match control {
            TransactionControl::Begin(modes) => self.begin_block(modes).map(|()| "BEGIN"),
            TransactionControl::Start(modes) => self.begin_block(modes).map(|()| "START TRANSACTION"),
            TransactionControl::Commit { chain } => self.end_block(self.status != Status::Failed, *chain, now),
            TransactionControl::Rollback { chain } => self.end_block(false, *chain, now),
            TransactionControl::Savepoint(name) => {
                self.require_block("SAVEPOINT")?;
                self.savepoints.push((name.clone(), self.state.clone()));
                Ok("SAVEPOINT")
            }
            TransactionControl::Release(name) => {
                let index = self.find_savepoint("RELEASE SAVEPOINT", name)?;
                self.savepoints.truncate(index);
                Ok("RELEASE")
            }
            TransactionControl::RollbackTo(name) => {
                let index = self.find_savepoint("ROLLBACK TO SAVEPOINT", name)?;
                self.savepoints.truncate(index + 1);
                self.state = self.savepoints[index].1.clone();
                self.status = Status::InBlock;
                Ok("ROLLBACK")
            }
            _ => Err(unsupported("two-phase commit")),
        }
    }

    fn begin_block(&mut self, modes: &[TransactionMode]) -> Result<()> {
        reject(&[(modes.contains(&TransactionMode::ReadOnly(true)), "a read-only transaction")])?;
        self.status = Status::InBlock;
        Ok(())
    }

    fn end_block(&mut self, commit: bool, chain: bool, now: TimestampTz) -> Result<&'static str> {
        let tag = if commit { "COMMIT" } else { "ROLLBACK" };
        if chain {
            self.require_block(&format!("{tag} AND CHAIN"))?;
        }
        if commit {
            self.commit();
        } else {
            self.roll_back();
        }
        if chain {
            self.start_time = now;
            self.status = Status::InBlock;
        }
        Ok(tag)
    }

    fn is_in_block(&self) -> bool {
        matches!(self.status, Status::InBlock | Status::Failed)
    }

    fn require_block(&self, command: &str) -> Result<()> {
        if self.is_in_block() {
            return Ok(());
        }
        Err(Error::new(ErrorKind::NoActiveTransaction, format!("{command} can only be used in transaction blocks")))
    }

    fn find_savepoint(&self, command: &str, name: &Name) -> Result<usize> {
        self.require_block(command)?;
        let index = self.savepoints.iter().rposition(|(candidate, _)| candidate == name);
        index.ok_or_else(|| Error::new(ErrorKind::InvalidSavepoint, format!("savepoint \"{name}\" does not exist")))
    }
}
