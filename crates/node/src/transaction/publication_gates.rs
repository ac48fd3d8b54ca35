//! Orders a change of a publication after the writers that it would find unprepared, without stopping the others.
//!
//! A transaction is decoded under the publications that exist at its commit. So it must have captured all its changes
//! to their tables. A writer may omit a change only after it has passed the [gates](crate::concurrency::reader_gates)
//! of the table and its database. The change of a publication closes these gates, and waits for the writers that have
//! passed. A writer that finds a gate closed captures its change instead of waiting.
//!
//! Only an update or deletion without a replica identity waits at a gate, because the publication may forbid it.
//!
//! A changefeed closes the gates of its new tables too, because their writers have left large values out of the log.
//!
//! Invariant: a writer reads the catalog after it has passed. The gates open only once all nodes have the new catalog.
//! Test: `new_publication_stops_no_writer_on_another_node`.

use super::lock_set::{self, LockSet};
use super::locks::Locker;
use crate::cluster::term::wire::Access;
use crate::concurrency::table_locks::publication_gate_id;
use crate::shared::context::NodeContext;
use atoll_model::{Catalog, PublishedAction, RelationId, Result, Table};
use atoll_ports::cluster::TableLock;
use std::collections::BTreeSet;

/// The number of gates beyond which a transaction closes that of the database instead. Every statement scans them.
const MAX_GATES: usize = 16;

/// Returns the accesses that the gates of a table's database and of the table itself stop. They are reads, so that a
/// prepared transaction keeps them.
fn accesses(catalog: &Catalog, table: &Table) -> [Access; 2] {
    let database = catalog.schemas().database_of(table.name.schema());
    [database.0, table.id.0].map(|id| Access::Read(publication_gate_id(id)))
}

/// Returns true if a table can become published without a lock on it, so that its writers need the gates.
pub(super) fn are_needed(catalog: &Catalog, table: &Table) -> bool {
    catalog.publishing().obstacle(table).is_none() || catalog.unlogged().contains(&table.id)
}

/// Passes the gates of a table, and returns true, unless one is closed.
pub(super) fn try_pass(node: &NodeContext, lock_set: &LockSet, catalog: &Catalog, table: &Table) -> bool {
    accesses(catalog, table).into_iter().all(|access| lock_set::try_lock(node, lock_set, access))
}

impl Locker<'_> {
    /// Passes the gates of a table, and waits if one is closed.
    pub(super) async fn pass_publication_gates(&self, catalog: &Catalog, table: &Table) -> Result<()> {
        // The caller of a guest has passed them.
        if self.branches.branch_set.guest().is_some() {
            return Ok(());
        }
        for access in accesses(catalog, table) {
            if !lock_set::try_lock(self.node, self.lock_set, access) {
                self.pass_gates(access).await?;
            }
        }
        Ok(())
    }

    /// Waits for the writers whose changes the slots or changefeeds could not send under `next`, and prevents new ones.
    pub(super) async fn close_publication_gates(&self, previous: &Catalog, next: &Catalog) -> Result<()> {
        let mut tables = affected_tables(previous, next);
        tables.extend(new_changefeed_tables(previous, next));
        tables.retain(|table| self.lock_set.mode(table.id) != Some(TableLock::Exclusive));
        let has_many = self.lock_set.accesses.lock().gates.len() + tables.len() > MAX_GATES;
        for table in tables {
            let [of_database, of_table] = accesses(next, table);
            self.exclude(if has_many { of_database } else { of_table }, false).await?;
        }
        Ok(())
    }
}

/// Returns the tables that `next` adds to the change stream, or in which it forbids more changes. A database without
/// slots has none, because a new slot waits for the earlier writers itself.
fn affected_tables<'a>(previous: &Catalog, next: &'a Catalog) -> Vec<&'a Table> {
    let mut candidates: BTreeSet<RelationId> = next.relations_with_changed_rules(previous).collect();
    candidates.extend(previous.unlogged().difference(next.unlogged()).copied());
    if next.publications() != previous.publications() {
        candidates.extend(next.tables().keys().copied());
    }
    let mut tables: Vec<&Table> = vec![];
    for id in candidates {
        if let Some((old, new)) = previous.tables().get(&id).zip(next.tables().get(&id))
            && next.logging().is_streamed(new)
            && (!previous.logging().is_streamed(old) || count_forbidden(next, new) > count_forbidden(previous, old))
        {
            tables.push(new);
        }
    }
    tables
}

/// Returns the tables that `next` adds to a changefeed, if they can have large values.
fn new_changefeed_tables<'a>(previous: &Catalog, next: &'a Catalog) -> Vec<&'a Table> {
    let mut tables: Vec<&Table> = vec![];
    for feed in next.changefeeds().values() {
        let known = previous.changefeeds().get(&feed.id).map_or(&[][..], |old| &old.tables[..]);
        if known == feed.tables.as_slice() {
            continue;
        }
        for id in &feed.tables {
            if let Some(table) = next.tables().get(id)
                && !known.contains(id)
                && table.columns.iter().any(|column| column.ty.may_be_large())
            {
                tables.push(table);
            }
        }
    }
    tables
}

/// Returns the number of a table's leaves that cannot be updated, plus those from which nothing can be deleted.
fn count_forbidden(catalog: &Catalog, table: &Table) -> usize {
    let mut count = 0;
    for leaf in catalog.publishing().leaves(table) {
        for action in [PublishedAction::Update, PublishedAction::Delete] {
            count += usize::from(catalog.publishing().check_change(table, leaf, action).is_err());
        }
    }
    count
}
