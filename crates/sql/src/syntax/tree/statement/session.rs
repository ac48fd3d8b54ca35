//! Statements about the state of a session: transactions, settings, prepared statements and cursors.
//!
//! Invariant: a configuration parameter has its ordinary name, also where SQL has keywords for it. `TIME ZONE` is
//! `timezone`, `NAMES` is `client_encoding`, `SCHEMA` is `search_path`, `XML OPTION` is `xmloption`,
//! `SESSION AUTHORIZATION` is `session_authorization`, and `TRANSACTION ISOLATION LEVEL` is `transaction_isolation`.

use crate::syntax::tree::{Dml, Expr, Name, OptionValue, Query, TypeName};
use smol_str::SmolStr;

#[derive(Clone, PartialEq, Debug)]
pub enum TransactionControl {
    Begin(Vec<TransactionMode>),
    /// START TRANSACTION, which differs from BEGIN only in its command tag.
    Start(Vec<TransactionMode>),
    Commit {
        chain: bool,
    },
    Rollback {
        chain: bool,
    },
    Savepoint(Name),
    Release(Name),
    RollbackTo(Name),
    Prepare(SmolStr),
    CommitPrepared(SmolStr),
    RollbackPrepared(SmolStr),
}

#[derive(Clone, PartialEq, Debug)]
pub enum TransactionMode {
    Isolation(IsolationLevel),
    ReadOnly(bool),
    Deferrable(bool),
    /// AS OF SYSTEM TIME
    SystemTime(Box<Expr>),
}

phrases! {
    IsolationLevel {
        ReadUncommitted = "READ UNCOMMITTED",
        ReadCommitted = "READ COMMITTED",
        RepeatableRead = "REPEATABLE READ",
        Serializable = "SERIALIZABLE",
    }
}

/// The part of a SET statement after `SET [LOCAL]`. The parts of a parameter's name are joined by dots.
#[derive(Clone, PartialEq, Debug)]
pub enum Setting {
    Value {
        name: Name,
        values: Vec<OptionValue>,
    },
    Default(Name),
    FromCurrent(Name),
    /// `TIME ZONE INTERVAL '…'`. The expression is a cast of a string to `interval`.
    TimeZoneInterval(Box<Expr>),
    Transaction(Vec<TransactionMode>),
    TransactionSnapshot(SmolStr),
    SessionCharacteristics(Vec<TransactionMode>),
}

/// A SET or RESET clause of a function, role or database.
#[derive(Clone, PartialEq, Debug)]
pub enum SettingChange {
    Set(Setting),
    /// `None` for RESET ALL.
    Reset(Option<Name>),
}

phrases! {
    DiscardTarget {
        All = "ALL",
        Plans = "PLANS",
        Sequences = "SEQUENCES",
        Temporary = "TEMP",
    }
}

#[derive(Clone, PartialEq, Debug)]
pub struct Prepare {
    pub name: Name,
    pub parameter_types: Vec<TypeName>,
    pub statement: Dml,
}

#[derive(Clone, PartialEq, Debug)]
pub struct Execute {
    pub name: Name,
    pub arguments: Vec<Expr>,
}

#[derive(Clone, PartialEq, Debug)]
pub struct DeclareCursor {
    pub name: Name,
    pub binary: bool,
    /// INSENSITIVE or ASENSITIVE.
    pub insensitive: Option<bool>,
    pub scroll: Option<bool>,
    pub hold: bool,
    pub query: Query,
}

/// NEXT is `Forward(1)`, PRIOR is `Backward(1)`, FIRST is `Absolute(1)` and LAST is `Absolute(-1)`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FetchDirection {
    Forward(i32),
    ForwardAll,
    Backward(i32),
    BackwardAll,
    Absolute(i32),
    Relative(i32),
}
