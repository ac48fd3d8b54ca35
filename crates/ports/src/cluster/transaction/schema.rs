//! Transactional DDL.

use crate::cluster::TableLock;
use crate::replica::Replica;
use crate::site::{IndexStep, IndexStepResult, KeyRange, LockWait};
use atoll_macros::dyn_async;
use atoll_model::{
    Catalog, CatalogCommand, Footprint, FragmentId, IndexId, RelationId, Result, SiteId, Stamp, Table, Value,
};
use std::sync::Arc;

/// The outcome of [`SchemaChanges::copy_to_targets`] or [`SchemaChanges::stage_rows`].
#[derive(Default)]
pub struct CopiedRows {
    /// The number of rows that were read.
    pub count: u64,
    /// The keys of the rows that other transactions have locked.
    pub skipped: Vec<Vec<Value>>,
    /// The part of the range that remains.
    pub rest: Option<KeyRange>,
}

/// A statement that attaches the rows of another table as a partition.
#[derive(Clone, Copy, Debug)]
pub struct Attaching {
    /// The partitioned table.
    pub table: RelationId,
    /// True if the statement will make its transaction large, by logging the rows for a changefeed.
    pub logs_many_rows: bool,
}

/// Changes the catalog within a transaction.
#[dyn_async]
pub trait SchemaChanges: Send + Sync {
    /// Returns the catalog that a statement's commands would produce, or `None` if only running them can tell. First
    /// creates the replica groups that they need.
    ///
    /// # Errors
    /// Any error from [`Catalog::apply`] for the first command.
    async fn preview(&self, commands: Vec<CatalogCommand>) -> Result<Option<Catalog>>;

    /// Locks the footprint of a DDL statement until the transaction ends. Returns true if the transaction has switched
    /// to a newer catalog, against which the caller must bind and lock the statement again.
    ///
    /// # Errors
    /// As [`lock_definitions`](Self::lock_definitions).
    async fn lock_footprint(&self, footprint: &Footprint) -> Result<bool>;

    /// Locks the tables that a statement's commands will change, if there are several. None of them then stays locked
    /// while a later command waits for the writers of another.
    ///
    /// # Errors
    /// As [`lock_definitions`](Self::lock_definitions).
    async fn lock_changed_tables(&self, commands: Vec<CatalogCommand>) -> Result<()>;

    /// Declares that the next commands attach a partition, or that they have ended. A large transaction then locks the
    /// partitioned table only during its commit, which can therefore wait or fail as the commands would.
    fn set_attaching(&self, attaching: Option<Attaching>);

    /// Applies DDL within the transaction and builds any new indexes. Locks the affected tables exclusively until the
    /// transaction ends. Unless the transaction has [locked a footprint](Self::lock_footprint), it also excludes
    /// all other DDL. The change becomes visible at commit, atomically with the data.
    ///
    /// # Errors
    /// Any error from [`Catalog::apply`], `LockTimeout`, or `UniqueViolation` from a new index.
    async fn apply(&self, command: CatalogCommand) -> Result<()>;

    /// Like [`apply`](Self::apply), and gives the new objects an owner and that role's default privileges.
    ///
    /// # Errors
    /// As `apply`.
    async fn apply_as(&self, command: CatalogCommand, owner: Option<String>) -> Result<()>;

    /// Acquires the locks that [`apply`](Self::apply) would need to alter these tables, so that their rows
    /// cannot change between validation and the DDL. In `ReadCommitted`, subsequent reads see everything committed up
    /// to this point.
    ///
    /// # Errors
    /// `LockTimeout`, `Deadlock`, or `SerializationFailure` if the catalog has changed since the start of a transaction
    /// with a stricter isolation level.
    async fn lock_definitions(&self, tables: &[Arc<Table>]) -> Result<()>;

    /// Locks the [preparation](atoll_model::Preparation) of a table until the transaction ends. The statement that
    /// prepares holds this lock exclusively, so a preparation that another holder finds has been abandoned.
    ///
    /// # Errors
    /// `LockTimeout` or `Deadlock`.
    async fn lock_preparation(&self, table: RelationId, lock: TableLock) -> Result<()>;

    /// Returns true if other transactions can make changes with this footprint while this one waits for them, and if
    /// it can then use their results. It must hold no conflicting lock, and no snapshot that outlasts its statement.
    fn can_delegate(&self, footprint: &Footprint) -> bool;

    /// Makes the external databases build an [invalid](atoll_model::Index::invalid) index while writes continue.
    ///
    /// # Errors
    /// As `lock_table`, and `UniqueViolation`.
    async fn build_external_index(&self, table: &Arc<Table>, index: IndexId) -> Result<()>;

    /// Performs a step in filling an invalid index at an embedded replica. A merge first locks the table for writing.
    ///
    /// # Errors
    /// As `lock_table`, and those of [`IndexSteps::index_step`](crate::site::IndexSteps::index_step).
    async fn index_step(&self, replica: &Replica, index: IndexId, step: &IndexStep) -> Result<IndexStepResult>;

    /// Checks that no two fragments have the same values in a unique index, which is invalid but has all its entries.
    /// Reads the statement's snapshot.
    ///
    /// # Errors
    /// `UniqueViolation`, and those of a scan.
    async fn check_unique_index(&self, table: &Arc<Table>, index: IndexId) -> Result<()>;

    /// Locks the table for writing, and copies the first rows in a range of the fragment at `position` to the targets of
    /// its [rekey](atoll_model::Rekey).
    ///
    /// # Errors
    /// As `lock_table`, and `NotNullViolation`.
    async fn copy_to_targets(
        &self,
        table: &Arc<Table>,
        position: usize,
        range: KeyRange,
        wait: LockWait,
    ) -> Result<CopiedRows>;

    /// Checks that the targets of a table have all its rows, in a new snapshot.
    ///
    /// # Errors
    /// `DataCorrupted` if they do not, and those of a scan.
    async fn verify_targets(&self, table: RelationId) -> Result<()>;

    /// Returns true if other transactions can [stage](crate::change_log::StagedChange) the rows of a table while this
    /// one waits for them. It must not block the table's writers, and have no snapshot that outlasts its statement.
    fn can_stage(&self, table: RelationId) -> bool;

    /// Returns a stamp such that later statements see all commits up to it at these sites.
    ///
    /// # Errors
    /// `LockTimeout` or `SiteUnavailable` if such a commit does not end.
    async fn begin_staging(&self, sites: &[SiteId]) -> Result<Stamp>;

    /// Locks the table for writing, and logs the first rows in a range of the fragment at `position`. The statement
    /// must have begun after [`begin_staging`](Self::begin_staging) returned `since`. It locks no rows.
    ///
    /// # Errors
    /// As `lock_table`, and those of a scan.
    async fn stage_rows(
        &self,
        table: &Arc<Table>,
        position: usize,
        range: KeyRange,
        since: Stamp,
    ) -> Result<CopiedRows>;

    /// Declares that committed transactions have staged all rows of these fragments. The command that removes or rekeys
    /// them then refers changefeeds to those rows.
    fn use_staged_rows(&self, fragments: &[FragmentId], since: Stamp);

    /// Returns true if a row is outside the bounds of a partition. The transaction must have locked the table
    /// exclusively, and [see all its rows](Self::check_sees_all_rows).
    ///
    /// # Errors
    /// Any error from the sites.
    async fn has_row_outside(&self, table: &Arc<Table>, bounds: &atoll_model::PartitionBounds) -> Result<bool>;

    /// Checks that the snapshot has all committed rows of a table, which the transaction has locked exclusively.
    ///
    /// # Errors
    /// `SerializationFailure` if it does not.
    async fn check_sees_all_rows(&self, table: &Arc<Table>) -> Result<()>;
}
