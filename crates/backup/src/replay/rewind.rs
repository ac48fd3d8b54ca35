//! Takes a former primary back to the fork at which a standby has replaced it, so that it can follow the new log.
//!
//! Invariant: one commit reverses all later transactions and makes the cluster a standby. Until then, nothing changes.

use super::batch::{Batch, parents_first};
use super::context::{ReplayContext, begin};
use super::net::{NetChange, NetChanges, column_ids};
use super::rows::SPOOL_BUFFER_BYTES;
use super::writer::RowWriter;
use crate::log::{EarlierRow, LogArchive, LogEnd, LogEvent, Tail, time_text, visit_earlier_rows};
use crate::reconcile::{RemovedRows, reconcile};
use crate::restore::changes::Key;
use atoll_model::{
    Catalog, CatalogCommand, Column, Error, ErrorKind, LogPosition, RelationId, Result, Row, Stamp, StandbyChange,
    StandbyOptions, Table, Value,
};
use atoll_ports::change_log::{LoggedAction, LoggedChange, LoggedRows};
use atoll_ports::site::RowChange;
use atoll_ports::task::delay_point;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum number of rows whose large values are looked up in a backup.
const MAX_INCOMPLETE_ROWS: usize = 200_000;

/// The keys of the rows whose large values the log lacks, each with a flag that is true once they have been found.
type IncompleteRows = BTreeMap<RelationId, BTreeMap<Key, bool>>;

/// Reverses the transactions from `fork` to `end`, which must include the cluster's last commit of rows, and begins to
/// follow. Returns the number of these transactions, without those that the server has made for its own purposes.
///
/// # Errors
/// `NotInPrerequisiteState` if the cluster needs a full copy, and any error from the repository or the sites.
pub async fn rewind(cx: &ReplayContext, fork: LogPosition, end: Stamp, options: StandbyOptions) -> Result<u64> {
    let archive = LogArchive::new(cx.store.objects().clone(), fork.log);
    let mut reached = fork.stamp;
    while reached < end {
        let Tail::Through(stamp) = archive.tail(reached, true).await? else {
            return Err(needs_copy(format!("Its change log has a gap after {}.", time_text(reached))));
        };
        reached = stamp;
    }
    let base = archive.catalog_at(fork.stamp).await?;
    let (missed, count) = read_missed(cx, &archive, fork.stamp, end, &base).await?;
    let inverse = invert(cx, missed, fork, &base).await?;

    let txn = begin(&*cx.cluster);
    txn.lock_definitions(&[]).await?;
    let own = txn.catalog();
    if own.standby().as_deref() != Some(&*cx.standby) {
        return Err(Error::new(ErrorKind::SerializationFailure, "the role of the cluster has changed concurrently"));
    }
    check_definitions(&base, &own)?;
    let mut writer = RowWriter::new(cx, &*txn, cx.cluster.backups().cluster());
    let mut new_rows = inverse.remove_old_rows(cx, &mut writer, None).await?;
    for id in parents_first(&own, new_rows.tables()) {
        new_rows.insert(&writer, id).await?;
    }
    txn.begin_statement().await?;
    Box::pin(reconcile(&*txn, &base, &RemovedRows::default(), &cx.sites()?, &cx.spill_dir)).await?;
    txn.apply(CatalogCommand::Standby(StandbyChange::Follow { options, origin: fork })).await?;
    delay_point("standby: before a rewind commits").await;
    txn.commit().await?;
    writer.remove_obsolete_blobs().await;
    Ok(count)
}

fn needs_copy(detail: String) -> Error {
    Error::new(ErrorKind::NotInPrerequisiteState, "this cluster needs a full copy to follow the new primary")
        .detail(detail)
        .hint("Save what you need from atoll.missed_transactions(). Then start a standby on an empty cluster.")
}

fn irreversible(catalog: &Catalog, table: &Table, event: &str) -> Error {
    let name = catalog.display_name(&table.name);
    needs_copy(format!("A commit that the new primary lacks has {event} table \"{name}\"."))
}

/// Checks that the logged tables of the fork still store their rows in the same way.
fn check_definitions(base: &Catalog, own: &Catalog) -> Result<()> {
    let stores_alike = |(old, new): (&Column, &Column)| {
        (old.id, &old.ty, old.declared, old.not_null) == (new.id, &new.ty, new.declared, new.not_null)
    };
    for old in base.tables().values().filter(|table| base.logging().is_logged(table)) {
        let new = own.tables().get(&old.id).ok_or_else(|| irreversible(base, old, "dropped"))?;
        // The new primary may give the same number to another column or index, whose values would then be mixed up.
        let is_same = (old.next_column, old.next_index, &old.skipped)
            == (new.next_column, new.next_index, &new.skipped)
            && old.key == new.key
            && old.columns.len() == new.columns.len()
            && old.columns.iter().zip(&new.columns).all(stores_alike)
            && old.indexes.iter().map(|index| index.id).eq(new.indexes.iter().map(|index| index.id));
        if !is_same {
            return Err(irreversible(base, old, "changed the columns or indexes of"));
        }
    }
    Ok(())
}

/// Returns the later changes to the tables of the fork, and the number of their transactions.
async fn read_missed(
    cx: &ReplayContext,
    archive: &LogArchive,
    after: Stamp,
    end: Stamp,
    base: &Catalog,
) -> Result<(Batch, u64)> {
    check_definitions(base, &cx.cluster.catalog())?;
    let mut batch = Batch::new(cx).await?;
    let mut count = 0;
    let mut has_changes = false;
    let mut reader = archive.read(after, LogEnd::Stamp(end));
    while let Some(event) = reader.next().await? {
        match event {
            LogEvent::Begin { .. } => has_changes = false,
            LogEvent::Change(change) => {
                has_changes = true;
                add_change(&mut batch, base, change).await?;
            }
            LogEvent::Commit => count += u64::from(has_changes || reader.author().is_some()),
        }
        tokio::task::consume_budget().await;
    }
    Ok((batch, count))
}

/// The changes of later tables are skipped, because those tables are dropped.
async fn add_change(batch: &mut Batch, base: &Catalog, LoggedChange { table, action }: LoggedChange) -> Result<()> {
    let (table, event) = match action {
        LoggedAction::Rows(rows) if base.tables().contains_key(&table) => return batch.add_rows(table, rows).await,
        LoggedAction::Rows(_)
        | LoggedAction::Definition(_)
        | LoggedAction::FilledColumns
        | LoggedAction::StagedRows(..)
        | LoggedAction::StagedChange(_) => return Ok(()),
        LoggedAction::Truncate => (table, "truncated or refreshed"),
        LoggedAction::Rewrite | LoggedAction::Rekey(_) => (table, "rewritten"),
        LoggedAction::Gap(_) => (table, "made unlogged changes to"),
        LoggedAction::Remove(removal) => {
            let target = removal.target.filter(|target| base.tables().contains_key(target));
            (target.unwrap_or(table), "removed or attached a partition of")
        }
    };
    base.tables().get(&table).map_or(Ok(()), |table| Err(irreversible(base, table, event)))
}

/// Returns changes that lead from the last version of each row to the one at the fork.
async fn invert(cx: &ReplayContext, missed: Batch, fork: LogPosition, base: &Catalog) -> Result<Batch> {
    let mut inverse = Batch::new(cx).await?;
    let mut incomplete = IncompleteRows::new();
    let mut incomplete_rows = 0;
    for (id, log) in missed.tables {
        let Some(table) = base.tables().get(&id) else { continue };
        let mut net = NetChanges::new(table.clone(), vec![log.spool]);
        while let Some(reduced) = net.next().await? {
            let mut changes = Vec::with_capacity(reduced.len());
            for NetChange { old, row, exists } in reduced {
                if old.as_ref().is_some_and(|old| lacks_values(old, exists.then_some(&row))) {
                    incomplete.entry(id).or_default().insert(Key(table.key_of(&row)), false);
                    incomplete_rows += 1;
                }
                changes.extend(match (old, exists) {
                    (Some(old), true) => Some(RowChange::Update { old: row, new: old }),
                    (Some(old), false) => Some(RowChange::Insert(old)),
                    (None, true) => Some(RowChange::Delete(row)),
                    (None, false) => None,
                });
            }
            if incomplete_rows > MAX_INCOMPLETE_ROWS {
                return Err(irreversible(base, table, "removed too many large values from"));
            }
            inverse.add_rows(id, LoggedRows { columns: column_ids(table), is_copy: false, changes }).await?;
        }
    }
    if !incomplete.is_empty() {
        add_earlier_rows(cx, &mut inverse, incomplete, fork, base).await?;
    }
    Ok(inverse)
}

/// Returns true if an old row has an unread value that the stored row no longer has.
fn lacks_values(old: &Row, stored: Option<&Row>) -> bool {
    old.iter().enumerate().any(|(at, value)| value.is_unread() && stored.is_none_or(|stored| stored[at] != *value))
}

/// Appends the history of some rows up to the fork, so that their last versions replace the incomplete ones.
async fn add_earlier_rows(
    cx: &ReplayContext,
    inverse: &mut Batch,
    mut incomplete: IncompleteRows,
    fork: LogPosition,
    base: &Catalog,
) -> Result<()> {
    let tables: Vec<Arc<Table>> = incomplete.keys().filter_map(|id| base.tables().get(id)).cloned().collect();
    let mut visit = |id: RelationId, step: EarlierRow| -> Result<()> {
        let (Some(table), Some(keys), Some(log)) =
            (base.tables().get(&id), incomplete.get_mut(&id), inverse.tables.get_mut(&id))
        else {
            return Ok(());
        };
        let EarlierRow::Written(row) = step else {
            keys.values_mut().for_each(|is_found| *is_found = false);
            return Ok(());
        };
        let Some(is_found) = keys.get_mut(&Key(table.key_of(&row))) else { return Ok(()) };
        *is_found |= !row.iter().any(Value::is_unread);
        // Only the first change of a key tells whether its row is stored.
        log.spool.push(&(column_ids(table), vec![RowChange::Insert(row)]))?;
        log.spool.flush_above(SPOOL_BUFFER_BYTES)
    };
    let after_fork = LogPosition { stamp: Stamp { time: fork.stamp.time + 1, ..fork.stamp }, ..fork };
    match visit_earlier_rows(&cx.store, after_fork, &tables, &mut visit).await {
        // There is no backup, or a gap follows it.
        Err(error) if error.kind() == ErrorKind::NotInPrerequisiteState => {
            return Err(needs_copy(format!(
                "A commit that the new primary lacks has removed large values, which could not be found: {}.",
                error.message()
            )));
        }
        visited => visited?,
    }
    let lacking = tables.iter().find(|table| incomplete[&table.id].values().any(|is_found| !is_found));
    lacking.map_or(Ok(()), |table| Err(irreversible(base, table, "removed large values from")))
}
