//! The entrance that every change of rows passes. It applies the [rules], locks the table and checks its definition.
//!
//! Invariant: only this module makes a [`WritableTable`], and the write path accepts no other table.
//! Test: `all_ways_obey_the_rules_on_each_node`.

mod replica_identity;
mod rules;
pub(super) mod standby;

use super::capture::CaptureState;
use super::catalog::CatalogView;
use super::locks::Locker;
use super::placement::PlacedChange;
use atoll_model::{Catalog, CatalogCommand, EntryTable, Error, ObjectCommand, Result, Table, TableChange};
use atoll_ports::cluster::TableLock;
use atoll_ports::site::RowChange;
use parking_lot::Mutex;
use std::ops::Deref;
use std::sync::Arc;

/// What is about to happen to the rows of a table.
#[derive(Clone, Copy)]
pub(super) enum Changes<'a> {
    /// A statement has yet to find its rows. Those that it finds pass the entrance again.
    Expected,
    /// The rows of a statement, COPY, a subscription, a consumer, a restore or a service.
    Rows(&'a [RowChange]),
    /// The site updates one row of the fragment at this position.
    UpdateAtSite(usize),
    /// The rows of a foreign key action, or the queue entries for new events.
    Cascade(&'a [PlacedChange]),
    /// Rows follow their parent to another fragment, get the values of a new index, or repeat the changes of a log.
    Physical,
    /// A command such as TRUNCATE removes or rewrites whole fragments.
    Command,
}

impl<'a> Changes<'a> {
    /// Returns the changes to visible values, as far as they are known.
    fn rows(self) -> impl Iterator<Item = &'a RowChange> {
        let (given, cascaded) = match self {
            Changes::Rows(changes) => (changes, &[][..]),
            Changes::Cascade(placed) => (&[][..], placed),
            Changes::Expected | Changes::UpdateAtSite(_) | Changes::Physical | Changes::Command => (&[][..], &[][..]),
        };
        given.iter().chain(cascaded.iter().map(|placed| &placed.change))
    }
}

/// A table that has passed the entrance. It is locked, so until the transaction ends its definition can change only by
/// the TRUNCATE of a [partition that the transaction has not locked](super::partition_locks).
pub(super) struct WritableTable<'t>(&'t Arc<Table>);

impl Deref for WritableTable<'_> {
    type Target = Arc<Table>;

    fn deref(&self) -> &Arc<Table> {
        self.0
    }
}

/// Decides whether a transaction may change the rows of a table.
pub(super) struct Entrance<'a> {
    pub(super) is_read_only: bool,
    /// True if the session has set `atoll.request_id`.
    pub(super) has_request_id: bool,
    pub(super) capture_state: &'a Mutex<CaptureState>,
    pub(super) locks: Locker<'a>,
}

impl<'a> Entrance<'a> {
    fn catalog(&self) -> &CatalogView<'a> {
        &self.locks.branches.catalog
    }

    /// Lets changes into the write path.
    pub(super) async fn enter<'t>(&self, table: &'t Arc<Table>, changes: Changes<'_>) -> Result<WritableTable<'t>> {
        self.check_rules(table, changes)?;
        self.record_write(table);
        self.locks.acquire_table_lock(table.id, TableLock::Write).await?;
        self.catalog().check_writable(table, self.locks.options.isolation).map_err(|error| match changes {
            // That update is the whole statement, which can therefore start again.
            Changes::UpdateAtSite(_) => error.before_any_effect(),
            _ => error,
        })?;
        self.check_replica_identity(table, changes).await?;
        // A commit's rows are visible before its catalog, and their readers would find NULL in the dropped column.
        if self.catalog().has_dropped_shared_column(table) {
            Box::pin(self.locks.exclude_readers(table.id, false)).await?;
        }
        Ok(WritableTable(table))
    }

    /// Lets the entries of a global index into the write path. They only repeat rows, so no rule applies to them.
    pub(super) async fn enter_entries<'t>(&self, entries: &'t EntryTable) -> Result<WritableTable<'t>> {
        self.locks.acquire_table_lock(entries.stored.id, TableLock::Write).await?;
        self.catalog().check_current(&entries.stored)?;
        Ok(WritableTable(&entries.stored))
    }

    /// Locks the entry tables of a table at the start of a statement, which can still start again if one has moved.
    /// A guest has only the locks that were predicted, and needs these only if it changes an entry.
    pub(super) async fn lock_entry_tables(&self, table: &Table) -> Result<()> {
        if self.locks.branches.branch_set.guest().is_some() {
            return Ok(());
        }
        let definitions = self.catalog().definitions();
        for global in &table.global_indexes {
            let Some(stored) = definitions.tables().get(&global.entries) else { continue };
            self.locks.acquire_table_lock(stored.id, TableLock::Write).await?;
            self.catalog().check_current(stored).map_err(Error::before_any_effect)?;
        }
        Ok(())
    }

    /// Applies the rules to the tables whose rows a command removes or rewrites. The command takes its own locks.
    pub(super) fn check_command(&self, catalog: &Catalog, command: &CatalogCommand) -> Result<()> {
        let names = match command {
            CatalogCommand::Truncate { tables, .. } => tables.as_slice(),
            CatalogCommand::Refresh { name, .. }
            | CatalogCommand::DropFragment { name }
            | CatalogCommand::AlterTable { table: name, change: TableChange::DetachFragment(_) }
            | CatalogCommand::Object(ObjectCommand::BeginRebuild { table: name, .. }) => std::slice::from_ref(name),
            CatalogCommand::Transfer(transfer) => std::slice::from_ref(&transfer.target),
            _ => return Ok(()),
        };
        let mut tables = names.iter().filter_map(|name| catalog.tables().get(&catalog.names().secured_relation(name)?));
        tables.try_for_each(|table| self.check_rules(table, Changes::Command))
    }
}
