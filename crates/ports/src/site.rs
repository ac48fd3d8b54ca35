//! The port to the places where rows live.
//!
//! A [`Site`] is one place; sites that share a journal (all embedded sites of one process) form one *participant* of a transaction,
//! and a [`Branch`] is a transaction's part at one participant, so a transaction over several sites of a process commits with
//! one durable write. Contract of every implementation (checked by a conformance suite in `adapters`):
//!
//! * A branch reads one snapshot plus its own writes. In `ReadCommitted`, [`Branch::begin_statement`] takes a new snapshot; once such a
//!   branch has locked or written, an engine that has no snapshot per statement may take one per call instead.
//! * A commit is durable before [`Branch::commit`] returns, unless the branch was begun with `synchronous_commit` off; nobody
//!   sees a commit that a crash could still undo.
//! * An update or delete needs the row's exclusive lock, taken through [`Branch::lock`]; an insert takes its locks itself.
//! * After a call that locks or writes has failed, a branch is good for nothing but [`Branch::rollback_to`] a savepoint taken before, or
//!   [`Branch::rollback`]. Never is a part of a failed call committed: [`Branch::commit`] and [`Branch::prepare`] then roll back and fail,
//!   with that call's error or `InFailedTransaction`, unless the call had done nothing.
//! * When a site is lost, every call of a branch there fails with `SiteUnavailable`, not only the one that finds out: a statement makes several at
//!   once, and its client hears of any of them.
//! * Dropping a branch rolls it back, without blocking.
//! * A prepared branch survives crashes of both sides, with its locks, until [`Site::finish`].
//! * A site that cannot be reached answers `SiteUnavailable` at once, and goes on working when it is back; nobody has to be told.

mod branch;

pub use atoll_model::ParticipantId;
pub use branch::{
    Belonging, Branch, Drift, KeyRange, LockMode, LockWait, LockedRow, Meta, Misplaced, RowChange, ScanRequest,
};

use crate::query::SiteQuery;
use atoll_macros::dyn_async;
use atoll_model::{Error, FragmentId, NewSequence, Result, Row, SiteEngine, SiteId, SqlType, Table, Value};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// The name under which a participant keeps a prepared branch, until it is told how the transaction has ended.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PreparedName(String);

impl PreparedName {
    /// What every name begins with, so that a site tells Atoll's prepared transactions from those of others.
    pub const PREFIX: &'static str = "atoll_";

    /// Bytes of a name at most: what PostgreSQL takes.
    pub const MAX_LENGTH: usize = 199;

    /// A name: the prefix and letters, digits or any of `_.:-`. It stands in statements, so nothing else may be in it.
    ///
    /// # Errors
    /// `Internal` for any other text.
    pub fn new(name: impl Into<String>) -> Result<Self> {
        let name = name.into();
        let fits = |b: u8| b.is_ascii_alphanumeric() || b"_.:-".contains(&b);
        let sound = name.starts_with(Self::PREFIX) && name.len() <= Self::MAX_LENGTH && name.bytes().all(fits);
        if sound { Ok(PreparedName(name)) } else { Err(Error::internal(format!("no name of a transaction: {name:?}"))) }
    }

    /// The name.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for PreparedName {
    type Error = Error;

    fn try_from(name: String) -> Result<Self> {
        Self::new(name)
    }
}

impl From<PreparedName> for String {
    fn from(name: PreparedName) -> String {
        name.0
    }
}

impl fmt::Display for PreparedName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// How many branches a site takes at a time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Capacity {
    /// So many.
    pub branches: usize,
    /// How long one more waits for another's end.
    pub patience: Duration,
}

/// One place where rows live.
#[dyn_async]
pub trait Site: Send + Sync + fmt::Debug {
    /// Its id in the catalog.
    fn id(&self) -> SiteId;

    /// Its engine.
    fn engine(&self) -> SiteEngine;

    /// The participant that it belongs to.
    fn participant(&self) -> ParticipantId;

    /// Whether it is known that it cannot be reached now.
    fn is_down(&self) -> bool {
        false
    }

    /// How many branches can be open at a time; `None`: there is no limit.
    fn capacity(&self) -> Option<Capacity> {
        None
    }

    /// Begins a branch, which serves every site of the participant.
    ///
    /// # Errors
    /// `SiteUnavailable`.
    async fn begin(&self, options: BranchOptions) -> Result<Arc<dyn Branch>>;

    /// The committed row with this key, as a transaction that does nothing else sees it. Of columns other than those `wanted` (positions
    /// in the table) it may show NULL.
    ///
    /// # Errors
    /// Those of [`Branch::get`].
    async fn read(&self, at: &Replica, key: &[Value], _wanted: &[usize]) -> Result<Option<Row>> {
        let options = BranchOptions { read_only: true, ..BranchOptions::default() };
        self.begin(options).await?.get(at, key).await
    }

    /// About how long a question to it and the answer take; `None`: that was not measured.
    fn round_trip(&self) -> Option<Duration> {
        None
    }

    /// Approximate size of a fragment's copy here, for the optimizer and the views.
    fn statistics(&self, fragment: FragmentId) -> FragmentStatistics;

    /// Removes a fragment's rows and index entries for good. Called when no transaction can need them any more; may take long,
    /// is idempotent, and is called again after a crash.
    ///
    /// # Errors
    /// `Io`.
    async fn purge(&self, fragment: FragmentId) -> Result<()>;

    /// Whether it answers queries, so that not all rows have to be brought to whoever asks.
    fn answers_queries(&self) -> bool {
        false
    }

    /// The statement that a query is here, in the site's dialect.
    ///
    /// # Errors
    /// `NotSupported` with the reason: the site cannot run it, or would not answer as the engine does.
    fn statement(&self, query: &SiteQuery) -> Result<String> {
        let _ = query;
        Err(Error::unsupported("a site that only scans is not supported"))
    }

    /// Whether its branches have [`Branch::update_row`].
    fn updates_rows(&self) -> bool {
        false
    }

    /// The tables of one of the site's own schemas.
    ///
    /// # Errors
    /// `NotSupported` by an engine without any; `InvalidSchema`; `SiteUnavailable`.
    async fn tables(&self, schema: &str) -> Result<Vec<SiteTable>> {
        Err(Error::unsupported(format!(
            "tables of schema \"{schema}\" of a site of the engine {} are not supported",
            self.engine().name()
        )))
    }

    /// Who waits for whose lock at this participant now, both as [`Branch::lock_owner`] has them: for participants that know it only when they are asked.
    /// The others tell by [`Branch::blocked_by`].
    ///
    /// # Errors
    /// `SiteUnavailable`; `InsufficientPrivilege` where the server does not tell everybody.
    async fn waits(&self) -> Result<Vec<(u64, u64)>> {
        Ok(vec![])
    }

    /// The prepared branches at this site's participant, prepared by whichever coordinator.
    ///
    /// # Errors
    /// `SiteUnavailable`.
    async fn in_doubt(&self) -> Result<Vec<PreparedName>>;

    /// As [`Site::in_doubt`], with what the engine knows of each.
    ///
    /// # Errors
    /// `SiteUnavailable`.
    async fn prepared(&self) -> Result<Vec<PreparedBranch>> {
        let names = self.in_doubt().await?;
        Ok(names.into_iter().map(|name| PreparedBranch { name, since: None }).collect())
    }

    /// Ends a prepared branch, durably. From then on every snapshot shows what it has committed.
    ///
    /// # Errors
    /// Whether it was ended is not known after any of them: ask again.
    async fn finish(&self, name: &PreparedName, commit: bool) -> Result<Finished>;

    /// Makes sure that it can be a member of a replica group: it takes writes, has them on disk when it says so, and gets none from a replication of its own.
    ///
    /// # Errors
    /// `NotInPrerequisiteState`, with what is wrong and the statements that mend it; `SiteUnavailable`.
    async fn check_member(&self) -> Result<()> {
        Ok(())
    }

    /// Reads the current size limit of a statement with its values, in bytes. `None` if there is no such setting.
    ///
    /// # Errors
    /// `SiteUnavailable`.
    async fn statement_limit(&self) -> Result<Option<usize>> {
        Ok(None)
    }

    /// Makes sure that an adopted table can be a member's copy: the server adds nothing to what is written there, and minds no order of writes.
    ///
    /// # Errors
    /// `NotInPrerequisiteState`: it has triggers or foreign keys, or is referred to by one; `SiteUnavailable`.
    async fn check_member_table(&self, _at: &Replica) -> Result<()> {
        Ok(())
    }

    /// Has a database, or another node, take nothing more from nodes' runs that are over and may not know it. What they had under way there is undone when this returns,
    /// unless it is prepared. Sites of this node refuse such runs anyway.
    ///
    /// # Errors
    /// `SiteUnavailable`: some may still be able to commit.
    async fn refuse(&self, _lost: Lost) -> Result<()> {
        Ok(())
    }

    /// Reads the ownership mark called `name`: a short text that a database stores next to Atoll's tables.
    ///
    /// # Errors
    /// `SiteUnavailable`.
    async fn read_mark(&self, _name: &str) -> Result<StoredMark> {
        Ok(StoredMark::Inaccessible)
    }

    /// Atomically and durably replaces the mark `old` (`None`: no mark) with `new`. Returns false if the site holds
    /// a different mark.
    ///
    /// # Errors
    /// `InsufficientPrivilege`; `SiteUnavailable`, after which the mark may have been replaced.
    async fn swap_mark(&self, _name: &str, _old: Option<&str>, _new: &str) -> Result<bool> {
        Err(Error::unsupported("ownership marks are not supported by this site engine"))
    }
}

/// The result of [`Site::read_mark`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StoredMark {
    /// The site holds this mark.
    Present(String),
    /// The site holds no mark of that name.
    Absent,
    /// The server is read-only, the role may not read marks, or the engine has none.
    Inaccessible,
}

/// Nodes' runs that are over.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lost {
    /// This one.
    Run(u32),
    /// All but the one that asks.
    AllOthers,
}

/// A branch that is prepared at a site.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PreparedBranch {
    /// Its name.
    pub name: PreparedName,
    /// When it was prepared, in microseconds since 1970, where the engine tells.
    pub since: Option<i64>,
}

/// A table of a site's own, as its catalog describes it.
#[derive(Clone, Debug)]
pub struct SiteTable {
    /// Its name within its schema.
    pub name: String,
    /// Its columns, in order.
    pub columns: Vec<SiteColumn>,
    /// The columns of its primary key.
    pub key: Option<Vec<String>>,
    /// The columns of its other unique indexes over whole columns and all rows.
    pub unique: Vec<Vec<String>>,
}

/// A column of a [`SiteTable`].
#[derive(Clone, Debug)]
pub struct SiteColumn {
    /// Its name.
    pub name: String,
    /// Its type, if Atoll carries its values.
    pub ty: Option<SqlType>,
    /// Its type, as the site calls it.
    pub declared: String,
    /// NOT NULL.
    pub not_null: bool,
    /// Its default, in the site's SQL.
    pub default: Option<String>,
    /// The sequence that its values come from, with `start` at the next one; it has no name.
    pub sequence: Option<NewSequence>,
    /// Why Atoll cannot write or compare its values.
    pub problem: Option<&'static str>,
}

/// What became of the wish to end a prepared branch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Finished {
    /// It was there, and is ended as asked.
    Now,
    /// There is none of that name: it was ended before, or never prepared.
    Missing,
}

/// Isolation levels. `READ UNCOMMITTED` is `ReadCommitted`, as in PostgreSQL.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Isolation {
    /// A new snapshot for every statement.
    #[default]
    ReadCommitted,
    /// One snapshot; first updater wins (snapshot isolation).
    RepeatableRead,
    /// As if one transaction ran after the other.
    Serializable,
}

/// How much a read over several sites promises.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum ReadConsistency {
    /// Of a commit over several participants it sees everything or nothing.
    #[default]
    Cluster,
    /// Each site answers for itself, and need not show yet what was committed over several.
    Site,
    /// As `Cluster`; and at a replica group, a transaction that only reads, in one snapshot, does so at a follower that has caught up. Other sites are not told of it.
    Follower,
}

/// How a branch behaves.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct BranchOptions {
    /// Its isolation.
    pub isolation: Isolation,
    /// Refuses writes.
    pub read_only: bool,
    /// How long to wait for a lock; zero: for ever.
    pub lock_timeout: Duration,
    /// Whether commit waits for the disk.
    pub synchronous_commit: bool,
    /// What the transaction's reads over several participants promise; nothing to a single one.
    pub read_consistency: ReadConsistency,
}

impl BranchOptions {
    /// How long to wait for a lock, unless somebody says otherwise.
    pub const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
}

impl Default for BranchOptions {
    fn default() -> Self {
        BranchOptions {
            isolation: Isolation::default(),
            read_only: false,
            lock_timeout: Self::LOCK_TIMEOUT,
            synchronous_commit: true,
            read_consistency: ReadConsistency::default(),
        }
    }
}

/// One copy of one fragment, with the definition by which its rows are read.
#[derive(Clone, Debug)]
pub struct Replica {
    /// Where it is.
    pub site: SiteId,
    /// Which fragment.
    pub fragment: FragmentId,
    /// The table, as of the transaction's catalog.
    pub table: Arc<Table>,
}

/// Approximate size of a fragment's copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FragmentStatistics {
    /// Rows.
    pub rows: u64,
    /// Bytes of rows (without index entries).
    pub bytes: u64,
    /// Grows with every commit that wrote to the fragment: equal numbers mean equal content.
    pub modifications: u64,
}
