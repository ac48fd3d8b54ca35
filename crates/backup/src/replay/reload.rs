//! Takes a standby across a gap in the log, to the state of a later backup.
//!
//! Invariant: that is one transaction, so readers see the state before the gap until it commits. The log still
//! supplies the changes of the tables that it describes.

use super::backups::load_table;
use super::batch::{Batch, parents_first};
use super::context::{ReplayContext, commit_at};
use super::leaderless;
use super::removals::SchemaBatch;
use super::sequences::SequenceCopier;
use super::writer::RowWriter;
use crate::BackupSummary;
use crate::log::{LogArchive, LogEnd, LogEvent, Tail};
use atoll_model::{LogPosition, RelationId, Result, clock};
use atoll_ports::backup::has_backed_up_rows;
use atoll_ports::standby::ReplayPosition;

/// How long after a backup the archiver may still reach it, in microseconds.
const ARCHIVE_WAIT_MICROS: i64 = 30_000_000;

/// Moves the standby to `end`, which is the position of `backup`. Returns `None` if it should wait for the archiver.
pub(super) async fn run(
    cx: &ReplayContext,
    applied: &ReplayPosition,
    backup: &BackupSummary,
    end: LogPosition,
) -> Result<Option<ReplayPosition>> {
    let archive = LogArchive::new(cx.store.objects().clone(), applied.position.log);
    let mut has_log = end.log == applied.position.log;
    let mut reached = applied.position.stamp;
    while has_log && reached < end.stamp {
        match archive.tail(reached, true).await? {
            Tail::Through(stamp) => reached = stamp,
            Tail::End if (0..ARCHIVE_WAIT_MICROS).contains(&(clock::now() - backup.finished_at)) => return Ok(None),
            Tail::End | Tail::Broken(_) => has_log = false,
        }
    }
    let manifest = cx.store.manifest(backup).await?;
    let next = &manifest.catalog;
    let txn = cx.begin_at(applied).await?;
    txn.lock_definitions(&[]).await?;
    let before = txn.catalog();
    let mut batch = Batch::new(cx).await?;
    if has_log {
        let mut changes = SchemaBatch::new(batch, &*txn, next);
        let mut reader = archive.read(applied.position.stamp, LogEnd::Stamp(end.stamp));
        while let Some(event) = reader.next().await? {
            match event {
                LogEvent::Change(change) => changes.add(change).await?,
                _ => tokio::task::consume_budget().await,
            }
        }
        batch = changes.finish().await?;
    } else {
        for table in next.tables().values().filter(|table| has_backed_up_rows(next, table)) {
            batch.lose(table.id, String::new());
        }
    }
    let is_logged = |id: &RelationId| next.tables().get(id).is_some_and(|table| table.leaderless().is_none());
    let lost: Vec<RelationId> = batch.lost.keys().copied().filter(is_logged).collect();
    let has_lost_leaderless = lost.len() < batch.lost.len();
    tracing::warn!(backup = backup.id, tables = batch.lost.len(), "reloading tables after a gap in the change log");
    let mut writer = RowWriter::new(cx, &*txn, backup.cluster);
    let mut new_rows = batch.remove_old_rows(cx, &mut writer, Some(next)).await?;
    let after = txn.catalog();
    for id in parents_first(&after, [new_rows.tables(), lost.clone()].concat()) {
        if lost.contains(&id) {
            load_table(cx, &writer, &manifest, id).await?;
        } else {
            new_rows.insert(&writer, id).await?;
        }
    }
    SequenceCopier::default().copy(&*cx.cluster, &after, &manifest.sequences).await?;
    let keeps_leaderless = !has_lost_leaderless && !leaderless::are_emptied(&before, &after);
    let position = ReplayPosition {
        cluster: backup.cluster,
        position: end,
        catalog: None,
        last_commit: Some(end.stamp.time),
        leaderless_as_of: applied.leaderless_as_of.filter(|_| keeps_leaderless),
        ..*applied
    };
    commit_at(&*txn, &position).await?;
    writer.remove_obsolete_blobs().await;
    Ok(Some(position))
}
