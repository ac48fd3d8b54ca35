//! Finds the rows of a [`StagedChange`], by reading the log again from its stamp up to its record.
//!
//! Invariants:
//! - Memory is bounded, because the rows pass through temporary files.
//! - Every reader returns the rows in the same order, so a changefeed can resume among them.

use crate::blocking;
use crate::log::{LogArchive, LogEnd, LogEvent};
use crate::replay::{NetChanges, append_changes, column_ids, is_within};
use crate::restore::project;
use crate::restore::spool::{Spool, SpoolFile};
use atoll_model::{Error, ErrorKind, PartitionBounds, Result, Row, Table, Value, probes};
use atoll_ports::change_log::{LoggedAction, LoggedChange, LoggedRows, StagedChange, Stamp};
use atoll_ports::site::RowChange;
use std::path::PathBuf;
use std::sync::Arc;

/// The place of a record in the log.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct RecordPosition {
    /// The stamp of its transaction.
    pub(super) stamp: Stamp,
    /// Its number among the transaction's records, from 1.
    pub(super) number: u64,
}

/// Returns the deletions of a removed partition's rows, or the copies of a rekeyed table's.
pub(super) struct StagedReader {
    scope: Scope,
    /// The definition that a rekey gives to the rows.
    target: Option<Arc<Table>>,
    net: NetChanges,
}

/// The rows that a change affects.
struct Scope {
    /// The definition before the change.
    table: Arc<Table>,
    bounds: PartitionBounds,
    /// The partitions that its statement has already removed. They can lie within the bounds.
    removed: Vec<PartitionBounds>,
}

impl Scope {
    fn was_removed(&self, row: &Row) -> bool {
        self.removed.iter().any(|bounds| is_within(bounds, &self.table, row))
    }

    /// Returns what some changes do to the rows within the bounds, or `None` if the result would be incomplete.
    fn select(&self, rows: LoggedRows) -> Option<Vec<RowChange>> {
        let contains = |row: &Row| is_within(&self.bounds, &self.table, row);
        let mut selected = vec![];
        for change in rows.into_changes(&self.table) {
            match change {
                RowChange::Insert(new) | RowChange::Update { new, .. } if contains(&new) => {
                    if new.iter().any(Value::is_unread) || self.was_removed(&new) {
                        return None;
                    }
                    selected.push(RowChange::Insert(new));
                }
                RowChange::Delete(old) | RowChange::Update { old, .. } if contains(&old) => {
                    selected.push(RowChange::Delete(old));
                }
                _ => {}
            }
        }
        Some(selected)
    }
}

impl StagedReader {
    /// Reads the log up to the record `change`, which is at `end`. Returns `None` if the table has a gap in that range.
    pub(super) async fn open(
        archive: &LogArchive,
        spill_dir: PathBuf,
        change: &StagedChange,
        end: RecordPosition,
    ) -> Result<Option<StagedReader>> {
        let table = Arc::new(decode_table(&change.definition)?);
        let bounds = change.removed.clone().unwrap_or_default();
        let mut scope = Scope { table: table.clone(), bounds, removed: vec![] };
        let file = blocking(move || SpoolFile::create(spill_dir)).await?;
        let mut staged = Spool::new(&file);
        let mut written = Spool::new(&file);
        let mut log = archive.read(change.since, LogEnd::Stamp(end.stamp)).with_staged_rows();
        let mut position = RecordPosition { stamp: change.since, number: 0 };
        while position != end {
            tokio::task::consume_budget().await;
            let LoggedChange { table: id, action } = match log.next().await? {
                Some(LogEvent::Change(own)) => own,
                Some(LogEvent::Begin { stamp, .. }) => {
                    position = RecordPosition { stamp, number: 0 };
                    continue;
                }
                Some(LogEvent::Commit) => continue,
                None => return Err(damaged_error("it ends before their schema change")),
            };
            position.number += 1;
            match action {
                LoggedAction::Remove(removal) if removal.target == Some(table.id) => return Ok(None),
                _ if id != table.id => {}
                LoggedAction::StagedRows(since, rows) if since == change.since => {
                    let Some(selected) = scope.select(rows) else { return Ok(None) };
                    staged = append_changes(staged, &table, selected).await?;
                }
                LoggedAction::Rows(rows) => {
                    let Some(selected) = scope.select(rows) else { return Ok(None) };
                    if !selected.is_empty() {
                        probes::rare("changefeed: a row has changed while it was staged");
                    }
                    written = append_changes(written, &table, selected).await?;
                }
                LoggedAction::Remove(removal) => scope.removed.push(removal.bounds),
                LoggedAction::Truncate | LoggedAction::Rewrite | LoggedAction::Rekey(_) | LoggedAction::Gap(_) => {
                    return Ok(None);
                }
                LoggedAction::Definition(_)
                | LoggedAction::FilledColumns
                | LoggedAction::StagedRows(..)
                | LoggedAction::StagedChange(_) => {}
            }
        }
        let target = match (&change.removed, table.rekey()) {
            (Some(_), _) => None,
            (None, Some(rekey)) => Some(rekey.target.clone()),
            (None, None) => return Err(damaged_error("their rekey has no new definition")),
        };
        // A staged row can be older than a change that precedes it in the log, so the changes come last.
        let net = NetChanges::new(table, vec![staged, written]);
        Ok(Some(StagedReader { scope, target, net }))
    }

    /// Returns the definition of the rows after a rekey. It has an ID of its own.
    pub(super) fn target(&self) -> Option<&Table> {
        self.target.as_deref()
    }

    /// Returns some more changes with the reader for the others, or `None` at the end.
    pub(super) async fn next(mut self) -> Result<Option<(LoggedRows, StagedReader)>> {
        blocking(move || Ok(self.next_changes()?.map(|changes| (changes, self)))).await
    }

    fn next_changes(&mut self) -> Result<Option<LoggedRows>> {
        let Some(mut rows) = self.net.next_rows()? else { return Ok(None) };
        rows.retain(|row| !self.scope.was_removed(row));
        let table = &self.scope.table;
        Ok(Some(match &self.target {
            Some(target) => {
                let changes = project(table, rows, target)?.into_iter().map(RowChange::Insert).collect();
                LoggedRows { columns: column_ids(target), is_copy: true, changes }
            }
            None => {
                let changes = rows.into_iter().map(RowChange::Delete).collect();
                LoggedRows { columns: column_ids(table), is_copy: false, changes }
            }
        }))
    }
}

/// Decodes a definition in the log.
pub(super) fn decode_table(json: &str) -> Result<Table> {
    let damaged = |error| Error::new(ErrorKind::DataCorrupted, format!("could not decode a logged table: {error}"));
    Table::from_json(json).map_err(damaged)
}

fn damaged_error(cause: &str) -> Error {
    Error::new(ErrorKind::DataCorrupted, format!("could not read staged rows from the change log: {cause}"))
}
