//! The times from which the current fragments and indexes of each table can be read, for AS OF SYSTEM TIME.
//!
//! DDL does not know its own timestamp before it commits. It therefore stores a provisional time far in the future,
//! and lowers that time afterwards. A new table needs no second step, because it had no rows before its commit.
//! Neither does an index whose commit writes no entries, because it is already complete.
//!
//! Invariant: the stored time of a changed table is not before the timestamp of the change. That of an index is not
//! before the timestamp of the entries that its build has written.

use super::layouts::{self, Cause, Replaced};
use crate::concurrency::snapshot_registry::{DefinitionTimes, Snapshot, TablePart};
use crate::metadata::persist;
use crate::shared::context::NodeContext;
use crate::shared::home::LazyHomeBranch;
use atoll_model::{
    Catalog, CatalogVersion, Column, CommitTime, Error, ErrorKind, Fragment, RelationId, Result, Table, probes,
};
use atoll_ports::site::{Branch, BranchOptions};
use atoll_ports::task::delay_point;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

const PREFIX: &[u8] = b"readable/";
const FORMAT: u32 = 1;
const DESCRIPTION: &str = "time of a table definition";

/// The lead of a provisional time, which exceeds the duration of any commit.
const PROVISIONAL_LEAD_MICROS: u64 = 3_600_000_000;

#[derive(Serialize, Deserialize)]
struct Record {
    table: RelationId,
    part: TablePart,
    since: CommitTime,
    is_provisional: bool,
}

impl Record {
    fn write(&self, home: &dyn Branch) -> Result<()> {
        persist::write(home, &key(self.table, self.part), FORMAT, self)
    }
}

fn key(table: RelationId, part: TablePart) -> Vec<u8> {
    let part = match part {
        TablePart::Rows => "rows",
        TablePart::Indexes => "indexes",
        TablePart::Layout => "layout",
    };
    [PREFIX, format!("{table}/{part}").as_bytes()].concat()
}

fn keeps_fragments(old: &Table, new: &Table) -> bool {
    let identity = |own: &Fragment| (own.id, own.lost);
    old.fragments.iter().map(identity).eq(new.fragments.iter().map(identity))
}

/// Returns true if all replicas of `new` were already serving in `old`.
pub(crate) fn keeps_replicas(old: &Table, new: &Table) -> bool {
    let is_kept = |(old, new): (&Fragment, &Fragment)| new.replicas.iter().all(|site| old.replicas.contains(site));
    keeps_fragments(old, new) && old.fragments.iter().zip(&new.fragments).all(is_kept)
}

/// Returns true if the rows that were written under `old` can be read with `new`, and satisfy its NOT NULL constraints.
pub(crate) fn keeps_columns(old: &Table, new: &Table) -> bool {
    let keeps_column = |column: &Column| match old.columns.iter().find(|earlier| earlier.id == column.id) {
        Some(earlier) => {
            let is_widened = column.is_widened_version_of(earlier) && !old.widening_changes_keys(earlier);
            (is_widened || earlier.ty.widens_to(&column.ty))
                && (earlier.not_null || !column.not_null)
                && (earlier.is_backfilled || !column.is_backfilled)
        }
        None if column.is_backfilled => false,
        None => column.hidden || !column.missing.is_null() || !(column.not_null || column.expression.is_some()),
    };
    old.name == new.name && old.key == new.key && new.columns.iter().all(keeps_column)
}

/// Returns true if the fragments of `new` hold other rows, as after TRUNCATE. A move or a repartition keeps the rows.
fn replaces_rows(old: &Table, new: &Table) -> bool {
    !keeps_fragments(old, new) && new.repartitioning.generation <= old.repartitioning.generation
}

/// A rewrite can renumber the hidden columns, and resets the values of added ones. A lost fragment has no history.
fn can_read_replaced_rows(old: &Table, new: &Table) -> bool {
    old.columns == new.columns && !old.fragments.iter().chain(&new.fragments).any(|fragment| fragment.lost)
}

/// Returns the parts that a catalog change replaces or fills from existing rows.
fn replaced_parts(base: &Catalog, next: &Catalog) -> Vec<(RelationId, TablePart)> {
    let mut parts = vec![];
    for (id, new) in next.tables().updated_since(base.tables()) {
        let Some(old) = base.tables().get(id).or_else(|| base.table(&new.name)) else {
            // Unlike other new tables, a detached one has rows before its commit.
            if new.fragments.iter().any(|own| base.placement().fragment_by_id(own.id).is_some()) {
                parts.push((*id, TablePart::Rows));
            }
            continue;
        };
        let has_other_rows = replaces_rows(old, new);
        // The empty fragments of an unpopulated view are not a result of its query.
        let was_unpopulated = base.materialized().get(id).is_some_and(|view| view.as_of.is_none());
        if old.id != new.id
            || !keeps_columns(old, new)
            || (has_other_rows && (was_unpopulated || !can_read_replaced_rows(old, new)))
        {
            parts.push((*id, TablePart::Rows));
            continue;
        }
        if !keeps_replicas(old, new) {
            parts.push((*id, TablePart::Layout));
        }
        let has_new_index = new.valid_indexes().any(|index| old.index(index.id).is_none_or(|earlier| earlier.invalid));
        // The new owner of a fragment may drop an index, whose entries then have no history.
        let has_left =
            |own: &Fragment| next.placement().fragment_by_id(own.id).is_some_and(|(owner, _)| owner.id != *id);
        if has_new_index || (has_other_rows && (old.indexes != new.indexes || old.fragments.iter().any(has_left))) {
            parts.push((*id, TablePart::Indexes));
        }
    }
    parts
}

fn cause(base: &Catalog, next: &Catalog, table: RelationId) -> Cause {
    match base.tables().get(&table).zip(next.tables().get(&table)) {
        Some((old, new)) if replaces_rows(old, new) => Cause::NewRows,
        _ => Cause::NewPlacement,
    }
}

/// Writes the times of a catalog change to its committing branch. Returns true if they need [`confirm_change`].
/// `has_written` is true if the transaction has changed rows or index entries.
pub(crate) async fn record_change(
    node: &NodeContext,
    home: &dyn Branch,
    newest: &LazyHomeBranch<'_>,
    base: &Catalog,
    next: &Catalog,
    has_written: bool,
) -> Result<bool> {
    if !super::are_available(node) {
        return Ok(false);
    }
    for (id, _) in base.tables().added_since(next.tables()) {
        for part in [TablePart::Rows, TablePart::Indexes, TablePart::Layout] {
            persist::remove(home, &key(*id, part))?;
        }
    }
    let now = node.role.cluster_time();
    for (id, _) in next.tables().added_since(base.tables()) {
        Record { table: *id, part: TablePart::Rows, since: CommitTime::at(now), is_provisional: false }.write(home)?;
    }
    let parts = replaced_parts(base, next);
    if parts.is_empty() {
        return Ok(false);
    }
    // The commit succeeds only if the table locks have excluded writers from this time on.
    if !has_written
        && parts.iter().all(|(_, part)| *part == TablePart::Indexes)
        && let Ok(since) = super::now(node).await
    {
        probes::rare("snapshot: an index needs no provisional time");
        delay_point("snapshot: between the time of an index and its commit").await;
        for (table, part) in parts {
            Record { table, part, since, is_provisional: false }.write(home)?;
        }
        return Ok(false);
    }
    let mut replaced = Vec::new();
    for (table, part) in parts {
        if part == TablePart::Layout {
            let previous: Option<Record> =
                persist::read(&*newest.get().await?, DESCRIPTION, &key(table, part), FORMAT)?;
            let since = previous.map(|previous| previous.since).unwrap_or_default();
            replaced.push(Replaced { table, since, cause: cause(base, next, table) });
        }
        Record { table, part, since: CommitTime::at(now + PROVISIONAL_LEAD_MICROS), is_provisional: true }
            .write(home)?;
    }
    // The repair of a replica must not depend on the timestamp service.
    if let Err(error) = layouts::record(node, home, base, replaced).await {
        tracing::warn!(%error, "could not keep the earlier layout of a table for AS OF SYSTEM TIME");
    }
    Ok(true)
}

/// Lowers the provisional times of a committed change. The caller must still hold its locks. `may_have_written` is true
/// if the transaction may have changed rows in a new layout, which the replaced one then lacks.
pub(crate) async fn confirm_change(
    node: &NodeContext,
    base: &Catalog,
    next: &Catalog,
    may_have_written: bool,
) -> Result<()> {
    delay_point("snapshot: before confirming the time of a definition").await;
    let since = super::now(node).await?;
    // Without a lease, the locks may no longer have excluded writers at that time.
    node.role.confirm_term().await?;
    let home = node.home.site.begin(BranchOptions { synchronous_commit: false, ..BranchOptions::default() }).await?;
    for (table, part) in replaced_parts(base, next) {
        Record { table, part, since, is_provisional: false }.write(&*home)?;
        if part == TablePart::Layout && !may_have_written && cause(base, next, table) == Cause::NewPlacement {
            layouts::extend(&*home, base, table, since)?;
        }
    }
    home.commit().await.map(drop)
}

/// Returns the times for a version of the catalog, or those for a later one.
pub(super) async fn load(node: &NodeContext, version: CatalogVersion) -> Result<Arc<DefinitionTimes>> {
    let cached = node.snapshots.definition_times.lock().clone();
    if let Some((_, times)) = cached.filter(|(own, _)| *own == version) {
        return Ok(times);
    }
    let home = node.home.branch().await?;
    let records: Vec<Record> = persist::list(&*home, DESCRIPTION, PREFIX, FORMAT)?;
    let times: Arc<DefinitionTimes> = Arc::new(records.iter().map(|own| ((own.table, own.part), own.since)).collect());
    let now = node.role.cluster_time();
    if !records.iter().any(|record| record.is_provisional && record.since.micros > now) {
        *node.snapshots.definition_times.lock() = Some((version, times.clone()));
    }
    Ok(times)
}

/// Returns a table with the layout that it had in a snapshot at a past time, if `table` has another one.
pub(crate) fn with_layout_of(snapshot: &Snapshot, table: &Arc<Table>) -> Option<Arc<Table>> {
    let committed = || snapshot.later_catalog.tables().get(&table.id).filter(|own| !keeps_replicas(own, table));
    let own = snapshot.earlier_tables.get(&table.id).or_else(committed)?;
    (own.columns == table.columns && own.key == table.key).then(|| own.clone())
}

/// Checks that a snapshot at a past time has the rows of a table. The definition may come from another transaction.
pub(crate) fn check_readable(snapshot: &Snapshot, table: &Arc<Table>) -> Result<()> {
    if table.leaderless().is_some() {
        return Err(Error::unsupported(format!(
            "AS OF SYSTEM TIME cannot be applied to leaderless table \"{}\"",
            table.name
        )));
    }
    let committed = snapshot.later_catalog.tables().get(&table.id);
    let is_current = committed
        .is_some_and(|own| Arc::ptr_eq(own, table) || (keeps_columns(own, table) && keeps_replicas(own, table)));
    let is_earlier = snapshot.is_earlier(table);
    let detail = if snapshot.predates(table.id, TablePart::Rows) || !(is_current || is_earlier) {
        "The table was created or altered after that time."
    } else if !is_earlier && snapshot.predates(table.id, TablePart::Layout) {
        "The table was moved, split, truncated or refreshed after that time, and its earlier fragments are not available."
    } else {
        return Ok(());
    };
    Err(Error::new(ErrorKind::SnapshotTooOld, format!("snapshot too old for table \"{}\"", table.name))
        .detail(detail)
        .hint("Use a later time, or restore a backup.")
        .table(&table.name))
}
