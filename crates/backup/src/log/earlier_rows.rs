//! Finds the rows that tables had before a transaction, from a backup and the log that follows it. The log lacks the
//! large values that a transaction has removed without reading them.

use super::{LogArchive, LogEnd, LogEvent};
use crate::store::RepositoryStore;
use atoll_model::{Error, ErrorKind, RelationId, Result, Row, Table};
use atoll_ports::change_log::{LogPosition, LoggedAction, LoggedChange, LoggedRows, Stamp};
use atoll_ports::site::RowChange;
use std::sync::Arc;

/// A step in the history of a table.
pub enum EarlierRow {
    /// A row was written. Its unread values are those of the previous row with its key.
    Written(Row),
    /// The rows so far say nothing about the later ones.
    Reset,
}

/// Passes the history of `tables` to `visit`, up to but excluding the transaction at `position`. The rows have the
/// columns of `tables`. Deletions are omitted, and so are the rows that have arrived without being logged.
///
/// # Errors
/// `NotInPrerequisiteState` if no backup precedes the transaction, and any error from the store or from `visit`.
pub async fn visit_earlier_rows(
    store: &RepositoryStore,
    position: LogPosition,
    tables: &[Arc<Table>],
    visit: &mut (dyn FnMut(RelationId, EarlierRow) -> Result<()> + Send),
) -> Result<()> {
    let mut latest = None;
    for (_, summary) in store.summaries().await? {
        let Ok(summary) = summary else { continue };
        if let Some(own) = summary.log.filter(|own| own.log == position.log && own.stamp < position.stamp) {
            latest = Some((own.stamp, summary));
        }
    }
    let Some((start, backup)) = latest else {
        let message = "the large values that the transaction has removed are not available";
        return Err(Error::new(ErrorKind::NotInPrerequisiteState, message)
            .detail("The repository has no backup that precedes the transaction."));
    };
    let manifest = store.manifest(&backup).await?;
    for table in tables {
        let Some(stored) = manifest.catalog.tables().get(&table.id) else { continue };
        for chunk in manifest.tables.get(&table.id).into_iter().flatten() {
            let columns = stored.columns.iter().map(|column| column.id).collect();
            let changes = store.rows(stored, chunk).await?.into_iter().map(RowChange::Insert).collect();
            visit_rows(table, LoggedRows { columns, is_copy: false, changes }, visit)?;
        }
    }
    let end = LogEnd::Stamp(Stamp { time: position.stamp.time.saturating_sub(1), ..position.stamp });
    let mut reader = LogArchive::new(store.objects().clone(), position.log).read(start, end);
    let find = |id: RelationId| tables.iter().find(|table| table.id == id);
    while let Some(event) = reader.next().await? {
        tokio::task::consume_budget().await;
        let LogEvent::Change(LoggedChange { table: id, action }) = event else { continue };
        match (find(id), action) {
            (Some(table), LoggedAction::Rows(rows)) => visit_rows(table, rows, visit)?,
            // A row that joins a table can have the key of an earlier one.
            (_, LoggedAction::Remove(removal)) => {
                if let Some(target) = removal.target.and_then(find) {
                    visit(target.id, EarlierRow::Reset)?;
                }
            }
            (
                _,
                LoggedAction::Definition(_)
                | LoggedAction::FilledColumns
                | LoggedAction::StagedRows(..)
                | LoggedAction::StagedChange(_),
            )
            | (None, _) => {}
            (Some(_), _) => visit(id, EarlierRow::Reset)?,
        }
    }
    Ok(())
}

fn visit_rows(
    table: &Table,
    rows: LoggedRows,
    visit: &mut (dyn FnMut(RelationId, EarlierRow) -> Result<()> + Send),
) -> Result<()> {
    for change in rows.into_changes(table) {
        if let RowChange::Insert(row) | RowChange::Update { new: row, .. } = change {
            visit(table.id, EarlierRow::Written(row))?;
        }
    }
    Ok(())
}
