//! Chooses the backups that a standby needs, and inserts their rows.

use super::context::ReplayContext;
use super::rows::{lock_table, with_later_columns};
use super::writer::{NewRow, RowWriter, into_requests};
use crate::log::Forks;
use crate::manifest::time_of_id;
use crate::{BackupSummary, Manifest, RepositoryStore};
use atoll_model::{LogPosition, RelationId, Result};

/// Limits the choice of a backup to a period, in microseconds since the Unix epoch.
#[derive(Clone, Copy, Default)]
pub(super) struct Period {
    pub(super) from: Option<i64>,
    pub(super) to: Option<i64>,
}

/// Returns the newest backup of a period that `accepts`, with its position in a log that no promotion has abandoned.
pub(super) async fn newest(
    store: &RepositoryStore,
    forks: &Forks,
    period: Period,
    accepts: impl Fn(&BackupSummary, LogPosition) -> bool,
) -> Result<Option<(BackupSummary, LogPosition)>> {
    let is_late = |time: i64| period.to.is_some_and(|to| time > to);
    for (id, bytes) in store.summary_sizes().await?.into_iter().rev() {
        // A backup takes its snapshot after it has got its ID.
        if time_of_id(&id).is_some_and(|begun| is_late(begun.and_utc().timestamp_micros())) {
            continue;
        }
        let backup = store.summary(&id, bytes).await?;
        let position = backup.log.filter(|own| !forks.is_abandoned(*own));
        if let Some(position) = position.filter(|own| !is_late(own.stamp.time) && accepts(&backup, *own)) {
            return Ok(Some((backup, position)));
        }
        if period.from.is_some_and(|from| backup.taken_at < from) {
            break;
        }
    }
    Ok(None)
}

/// Inserts the rows that a backup has for a table, which must be empty.
pub(super) async fn load_table(
    cx: &ReplayContext,
    writer: &RowWriter<'_>,
    manifest: &Manifest,
    id: RelationId,
) -> Result<()> {
    let Some(chunks) = manifest.tables.get(&id) else { return Ok(()) };
    let Some(table) = lock_table(writer.txn, id).await? else { return Ok(()) };
    let stored = manifest.table(id)?;
    for chunk in chunks {
        let mut rows: Vec<NewRow> = vec![];
        for mut row in with_later_columns(cx.store.rows(stored, chunk).await?, stored, &table) {
            writer.copy_blob(&table, &mut row).await?;
            rows.push((None, row));
        }
        for request in into_requests(rows, |row: &NewRow| &row.1) {
            writer.insert(&table, request).await?;
            tokio::task::yield_now().await;
        }
    }
    Ok(())
}
