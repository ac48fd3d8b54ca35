//! The change log: the committed changes of all logged tables, in one order.
//!
//! Invariants: a transaction's stamp is greater than that of every transaction that it has read or waited for, or that
//! was acknowledged before it began to commit. Changes are stored with `postcard`, so variants may only be appended.

use crate::site::RowChange;
use atoll_macros::dyn_async;
use atoll_model::{Catalog, Column, ColumnId, DatabaseId, RelationId, Result, Row, Table, Value};
use futures::stream::BoxStream;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

pub use atoll_model::{LogPosition, Stamp};

/// A message from `pg_logical_emit_message`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogicalMessage {
    /// The database in which it was emitted.
    pub database: DatabaseId,
    /// True if it is part of its transaction.
    pub is_transactional: bool,
    /// The prefix.
    pub prefix: String,
    /// The content.
    pub content: Vec<u8>,
}

/// An element of the log.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum LogEvent<C = LoggedChange> {
    /// The start of a transaction.
    Begin {
        /// The transaction's stamp.
        stamp: Stamp,
        /// The stamp of the last transaction, up to and including this one, that changed the catalog.
        catalog: Stamp,
    },
    /// A change by the transaction.
    Change(C),
    /// The end of the transaction.
    Commit,
}

/// A change to one table.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LoggedChange {
    /// The table.
    pub table: RelationId,
    /// The change.
    pub action: LoggedAction,
}

/// Who has run a transaction.
///
/// It is logged as a row of a table that no catalog has, so the readers of every release skip it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Author {
    /// The session's `current_user` at the transaction's first write.
    pub role: Arc<str>,
    /// The `session_user` at that time.
    pub session_role: Arc<str>,
    /// The value of `pg_current_xact_id()`, if the transaction had one.
    pub transaction_id: Option<u64>,
}

impl Author {
    /// An ID below those of the catalog's objects.
    const TABLE: RelationId = RelationId(3);

    /// Returns the entry for the log.
    pub fn to_change(&self) -> LoggedChange {
        let text = |role: &str| Value::Text(role.to_owned());
        let session_role = if self.session_role == self.role { Value::Null } else { text(&self.session_role) };
        let id = self.transaction_id.map_or(Value::Null, |id| Value::Int8(id.cast_signed()));
        let changes = vec![RowChange::Insert(vec![text(&self.role), session_role, id])];
        let rows = LoggedRows { columns: vec![], is_copy: false, changes };
        LoggedChange { table: Author::TABLE, action: LoggedAction::Rows(rows) }
    }

    /// Returns the author that an entry describes, or `None` for a change to a table.
    pub fn from_change(change: &LoggedChange) -> Option<Author> {
        let LoggedChange { table: Author::TABLE, action: LoggedAction::Rows(rows) } = change else { return None };
        let [RowChange::Insert(row)] = rows.changes.as_slice() else { return None };
        let [Value::Text(role), session_role, id, ..] = row.as_slice() else { return None };
        let session_role = if let Value::Text(own) = session_role { own } else { role };
        Some(Author {
            role: role.as_str().into(),
            session_role: session_role.as_str().into(),
            transaction_id: id.as_i64().map(i64::cast_unsigned),
        })
    }
}

/// The kinds of change to a table.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum LoggedAction {
    /// Rows were inserted, updated or deleted.
    Rows(LoggedRows),
    /// All rows were removed.
    Truncate,
    /// The table got a new key or new column types. It starts empty, and its converted rows follow as inserts.
    Rewrite,
    /// The table changed in a way that the log does not describe.
    Gap(GapCause),
    /// The rows of a partition, or all rows, were removed or became those of another table.
    Remove(Box<Removal>),
    /// The rows were replaced by their [projections](atoll_model::Table::rekey_projection). The text is the JSON of the
    /// table before that. Release 0.5.0 cannot read this record.
    Rekey(String),
    /// The JSON of the definition under which the transaction's next changes of the table were made. Only changefeeds
    /// need it. Release 0.5.0 cannot read this record.
    Definition(String),
    /// Columns became visible whose values were logged as updates of hidden ones. Only changefeeds need this record.
    /// Release 0.5.0 cannot read it.
    FilledColumns,
    /// Copies of unchanged rows for the [`StagedChange`] with this stamp. Release 0.5.0 cannot read this record.
    StagedRows(Stamp, LoggedRows),
    /// Gives changefeeds the rows of the [`Remove`](LoggedAction::Remove) or [`Rekey`](LoggedAction::Rekey) that comes
    /// next. Release 0.5.0 cannot read this record.
    StagedChange(Box<StagedChange>),
}

/// A schema change whose rows were *staged*: other transactions have logged them beforehand, while writes continued.
///
/// Each staged row was read after all commits up to `since`. The rows at this record are therefore the staged ones,
/// overlaid with the table's changes after that stamp.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StagedChange {
    /// The stamp before the first row was read.
    pub since: Stamp,
    /// The JSON of the table before the change, without its fragments.
    pub definition: String,
    /// The bounds of the rows that leave the table. `None` for a rekey.
    pub removed: Option<atoll_model::PartitionBounds>,
}

/// Rows that leave a table together. Release 0.5.0 cannot read this record.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Removal {
    /// The bounds of the rows.
    pub bounds: atoll_model::PartitionBounds,
    /// The table that has the rows from now on. It has the same key, and the same IDs for its columns.
    pub target: Option<RelationId>,
    /// The tables for which the log has the deletion or insertion of each row, because changefeeds publish them. These
    /// follow, unless a [`StagedChange`] precedes.
    pub itemized: Vec<RelationId>,
}

/// The reason why a table's changes are missing from the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GapCause {
    /// A partition was dropped with its rows, while a node ran release 0.5.0 or an earlier one.
    DroppedFragment,
    /// The table was adopted or restored, or it was altered while or until it was leaderless.
    Unlogged,
    /// A fragment has lost committed rows.
    DataLoss,
}

impl fmt::Display for GapCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            GapCause::DroppedFragment => "a partition was dropped",
            GapCause::Unlogged => "the table was adopted or restored, or altered as a leaderless table",
            GapCause::DataLoss => "a fragment lost data",
        })
    }
}

/// Row changes, to be applied one by one. An update never changes the key.
///
/// An [unread value](atoll_model::UnreadValue) stands for the one that the row had before. It occurs only in the
/// archive, and not for the tables of changefeeds.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LoggedRows {
    /// The columns of the rows.
    pub columns: Vec<ColumnId>,
    /// True if the rows are copied by a [rewrite](LoggedAction::Rewrite).
    pub is_copy: bool,
    /// The changes.
    pub changes: Vec<RowChange>,
}

impl LoggedRows {
    /// Returns the changes with the columns of a later definition of the table.
    pub fn into_changes(self, table: &Table) -> Vec<RowChange> {
        let LoggedRows { columns, changes, .. } = self;
        let is_unchanged = |(column, id): (&Column, &ColumnId)| column.id == *id && column.widened_from.is_none();
        if table.columns.len() == columns.len() && table.columns.iter().zip(&columns).all(is_unchanged) {
            return changes;
        }
        let sources: Vec<(&Column, Option<usize>)> =
            table.columns.iter().map(|column| (column, columns.iter().position(|id| *id == column.id))).collect();
        let convert = |mut row: Row| -> Row {
            let value = |(column, source): &(&Column, Option<usize>)| match source.and_then(|i| row.get_mut(i)) {
                Some(value) => std::mem::replace(value, Value::Null),
                None => column.missing.clone(),
            };
            let mut converted: Row = sources.iter().map(value).collect();
            table.widen_row(&mut converted);
            converted
        };
        let converted = changes.into_iter().map(|change| match change {
            RowChange::Insert(new) => RowChange::Insert(convert(new)),
            RowChange::Update { old, new } => RowChange::Update { old: convert(old), new: convert(new) },
            RowChange::Delete(old) => RowChange::Delete(convert(old)),
        });
        converted.collect()
    }
}

/// The `last_value` and `is_called` of each sequence.
pub type SequencePositions = BTreeMap<RelationId, (i64, bool)>;

/// The range of stamps that one segment of the archive covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Span {
    /// The end of the previous segment.
    pub after: Stamp,
    /// The last stamp that is included.
    pub through: Stamp,
    /// How much of the range the segment describes.
    pub kind: SpanKind,
}

/// The completeness of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SpanKind {
    /// The segment has all changes.
    Complete,
    /// The transaction with the span's last stamp has a [gap](LoggedAction::Gap) for some table.
    TableGap,
    /// The changes were lost or discarded.
    Lost,
}

/// The archiver's durable state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogStatus {
    /// The archive's ID in the catalog.
    pub id: RelationId,
    /// The end of the archive.
    pub archived: LogPosition,
    /// The next segment, if it may already be in the repository.
    pub pending: Option<Span>,
    /// The end of the last gap, or else the start of the log. Later times need a backup that was taken after it.
    pub last_gap: Stamp,
    /// The error that keeps the archiver from continuing.
    pub error: Option<String>,
}

/// The content of the next segment.
pub struct CapturedSegment {
    /// The range of stamps.
    pub span: Span,
    /// True if nothing has happened in that range.
    pub is_idle: bool,
    /// The stamps of the catalogs that the events refer to, in ascending order.
    pub catalogs: Vec<Stamp>,
    /// Positions that are not behind any row of the segment.
    pub sequences: SequencePositions,
    /// The transactions, with encoded [`LoggedChange`]s. They are complete only if the stream ends without an error.
    pub events: BoxStream<'static, Result<LogEvent<Vec<u8>>>>,
}

/// The changes that sites have captured. Only the coordinator may call the methods that take a status.
#[dyn_async]
pub trait ChangeCapture: Send + Sync {
    /// Returns the archiver's state, or `None` if the log is off.
    async fn status(&self) -> Result<Option<LogStatus>>;

    /// Returns a position after all commits that have been acknowledged, or `None` if the log is off.
    async fn position(&self) -> Result<Option<LogPosition>>;

    /// Durably replaces the archiver's state.
    async fn store(&self, status: &LogStatus) -> Result<()>;

    /// Reads the segment that follows the archive. It has the pending span, unless changes have been lost.
    ///
    /// # Errors
    /// `SiteUnavailable` if a site that may have the only record of a change cannot be read.
    async fn read(&self, status: &LogStatus) -> Result<CapturedSegment>;

    /// Returns one of the [catalogs of a segment](CapturedSegment::catalogs), without secrets.
    async fn catalog(&self, status: &LogStatus, stamp: Stamp) -> Result<Catalog>;

    /// Returns the stamp up to which changes must be discarded, if a site holds more than `limit` bytes of them.
    async fn overflow(&self, status: &LogStatus, limit: u64) -> Result<Option<Stamp>>;

    /// Deletes the captured changes up to a stamp. A site that cannot be reached is left for a later call.
    async fn trim(&self, status: &LogStatus, through: Stamp) -> Result<()>;
}
