//! Makes the leaderless tables of a standby match a backup, because the log does not have their changes.
//!
//! Invariant: only rows that differ are written, in small transactions. A table is therefore never seen empty, and an
//! interrupted refresh can be repeated.

use super::context::{ReplayContext, begin, commit_at};
use super::net::{NetChange, NetChanges};
use super::rows::{self, lock_table};
use super::writer::RowWriter;
use crate::restore::changes::row_bytes;
use crate::restore::spool::{Spool, SpoolFile};
use crate::{BackupSummary, Manifest, blocking};
use atoll_model::{Catalog, FragmentId, RelationId, Result, Table};
use atoll_ports::site::RowChange;
use atoll_ports::standby::ReplayPosition;
use futures::TryStreamExt as _;
use std::sync::Arc;

/// Maximum size of the rows in one transaction, whose commit waits only briefly for the other replicas.
const TRANSACTION_BYTES: usize = 64 << 10;

pub(super) fn tables(catalog: &Catalog) -> Vec<Arc<Table>> {
    catalog.tables().values().filter(|table| table.leaderless().is_some()).cloned().collect()
}

/// Returns true if a change of definitions has replaced the fragments of a leaderless table.
pub(super) fn are_emptied(before: &Catalog, after: &Catalog) -> bool {
    let fragments = |table: &Table| table.fragments.iter().map(|fragment| fragment.id).collect::<Vec<FragmentId>>();
    let mut changed = after.tables().updated_since(before.tables()).filter(|(_, table)| table.leaderless().is_some());
    changed.any(|(id, table)| before.tables().get(id).is_some_and(|old| fragments(old) != fragments(table)))
}

/// Refreshes all leaderless tables, and returns the position that says so.
pub(super) async fn refresh(
    cx: &ReplayContext,
    applied: &ReplayPosition,
    backup: &BackupSummary,
    time: i64,
) -> Result<ReplayPosition> {
    let manifest = cx.store.manifest(backup).await?;
    for table in tables(&cx.cluster.catalog()) {
        refresh_table(cx, applied, &manifest, table.id).await?;
    }
    let refreshed = ReplayPosition { leaderless_as_of: Some(time), ..*applied };
    let txn = cx.begin_at(applied).await?;
    commit_at(&*txn, &refreshed).await.map(|()| refreshed)
}

async fn refresh_table(
    cx: &ReplayContext,
    applied: &ReplayPosition,
    manifest: &Manifest,
    id: RelationId,
) -> Result<()> {
    let Some(backed_up) = manifest.catalog.tables().get(&id) else { return Ok(()) };
    let directory = cx.spill_dir.clone();
    let mut spool = Spool::new(&blocking(move || SpoolFile::create(directory)).await?);
    let reader = begin(&*cx.cluster);
    let Some(table) = lock_table(&*reader, id).await? else { return Ok(()) };
    for position in 0..table.fragments.len() {
        let mut chunks = rows::scan(&*reader, &table, position)?;
        while let Some(chunk) = chunks.try_next().await? {
            spool = rows::append(spool, &table, chunk.into_iter().map(RowChange::Delete).collect()).await?;
        }
    }
    reader.rollback();
    for chunk in manifest.tables.get(&id).map_or(&[][..], Vec::as_slice) {
        let chunk = cx.store.rows(backed_up, chunk).await?;
        spool = rows::append(spool, backed_up, chunk.into_iter().map(RowChange::Insert).collect()).await?;
    }
    let mut net = NetChanges::new(table, vec![spool]);
    let mut pending = vec![];
    let mut bytes = 0;
    while let Some(mut changes) = net.next().await? {
        changes.retain(|change| !is_unchanged(change));
        for change in changes {
            bytes += row_bytes(&change.row);
            pending.push(change);
            if bytes >= TRANSACTION_BYTES {
                write(cx, applied, id, std::mem::take(&mut pending)).await?;
                bytes = 0;
            }
        }
    }
    if pending.is_empty() { Ok(()) } else { write(cx, applied, id, pending).await }
}

fn is_unchanged(NetChange { old, row, exists }: &NetChange) -> bool {
    *exists && old.as_ref().is_some_and(|old| old.iter().zip(row).all(|(old, new)| old.is_same_as(new)))
}

async fn write(cx: &ReplayContext, applied: &ReplayPosition, id: RelationId, changes: Vec<NetChange>) -> Result<()> {
    let txn = cx.begin_at(applied).await?;
    let Some(table) = lock_table(&*txn, id).await? else { return Ok(()) };
    let mut writer = RowWriter::new(cx, &*txn, applied.cluster);
    let new_rows = writer.remove_old(&table, None, changes).await?;
    writer.insert(&table, new_rows).await?;
    txn.commit().await.map(drop)
}
