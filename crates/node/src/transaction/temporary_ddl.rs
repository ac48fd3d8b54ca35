//! The commands of a transaction that has changed only temporary objects. No other transaction depends on these objects,
//! so the commands can be applied again to a newer catalog, and need not keep the catalog locked.
//!
//! Invariant: a replay gives each object the same ID, and each table the same definition, or it fails.

use crate::indexed_catalog::IndexedCatalog;
use atoll_model::{Catalog, CatalogCommand, Error, ErrorKind, NamespaceCommand, Result, SiteEngine, Table};
use std::ops::Range;
use std::sync::Arc;

/// Maximum number of commands. A transaction with more keeps the lock.
const MAX_COMMANDS: usize = 256;

/// Commands, each with the IDs that it has allocated.
#[derive(Clone, Default)]
pub(super) struct TemporaryDdl(Vec<Arc<(CatalogCommand, Range<u32>)>>);

impl TemporaryDdl {
    /// Appends the command that has produced `next`. Returns `None` if it cannot be replayed.
    pub(super) fn with(mut self, command: CatalogCommand, first_id: u32, next: &Catalog) -> Option<Self> {
        (self.0.len() < MAX_COMMANDS && is_temporary(&command, next)).then(|| {
            self.0.push(Arc::new((command, first_id..next.next_id)));
            self
        })
    }

    /// Applies the commands to `latest`. They have turned `base` into `current` before.
    pub(super) fn replay(&self, base: &Catalog, current: &Catalog, latest: &Catalog) -> Result<Arc<IndexedCatalog>> {
        let mut next = latest.clone();
        for (command, ids) in self.0.iter().map(|entry| &**entry) {
            next.next_id = ids.start;
            next = next.apply(command).map_err(|error| concurrent_change_error().detail(error.message().to_owned()))?;
            if next.next_id != ids.end {
                return Err(concurrent_change_error());
            }
        }
        next.next_id = next.next_id.max(latest.next_id);
        let is_own = |table: &&Arc<Table>| base.tables.get(&table.id).is_none_or(|old| !Arc::ptr_eq(old, table));
        for table in current.tables.values().filter(is_own) {
            // Plans recognize a definition by its address.
            let replayed = next.tables.insert(table.id, table.clone());
            if replayed.as_ref() != Some(table) || has_altered_type(table, base, latest) {
                return Err(concurrent_change_error().table(&table.name));
            }
        }
        Ok(IndexedCatalog::new(Arc::new(next)))
    }
}

fn is_temporary(command: &CatalogCommand, next: &Catalog) -> bool {
    use CatalogCommand as Command;
    let names = match command {
        Command::Namespace(NamespaceCommand::CreateSchema { temporary, .. }) => return temporary.is_some(),
        // This concerns the objects of the previous command.
        Command::InitializeAccess { .. } => return true,
        Command::CreateTable(new) => std::slice::from_ref(&new.name),
        Command::CreateSequence(new) => std::slice::from_ref(&new.name),
        Command::Truncate { tables, .. } => tables.as_slice(),
        Command::AlterTable { table: name, .. }
        | Command::CreateIndex { table: name, .. }
        | Command::CreateView { name, .. }
        | Command::DropTable { name, .. }
        | Command::DropIndex { name }
        | Command::DropView { name, .. }
        | Command::DropSequence { name } => std::slice::from_ref(name),
        _ => return false,
    };
    let fragments = names.iter().filter_map(|name| next.table(name)).flat_map(|table| &table.fragments);
    let mut sites = fragments.flat_map(|fragment| &fragment.replicas).filter_map(|site| next.sites.get(site));
    names.iter().all(|name| next.is_temporary(name.schema())) && sites.all(|site| site.engine == SiteEngine::Embedded)
}

/// Returns true if a column's type has changed. That change could not convert or validate the uncommitted rows.
fn has_altered_type(table: &Table, base: &Catalog, latest: &Catalog) -> bool {
    table.columns.iter().filter_map(|column| column.declared).any(|declared| {
        let types = base.types.iter().filter(|(id, old)| latest.types.get(id) != Some(old)).map(|(id, _)| *id);
        let is_altered = |old: &&Arc<Table>| latest.tables.get(&old.id).is_none_or(|new| new.columns != old.columns);
        let row_types = base.tables.values().filter(is_altered).map(|old| old.id);
        types.chain(row_types).any(|altered| base.type_contains(declared.ty, altered))
    })
}

/// Returns the error for a transaction that cannot switch to the latest catalog.
pub(super) fn concurrent_change_error() -> Error {
    Error::new(ErrorKind::SerializationFailure, "could not serialize access due to a concurrent catalog change")
        .hint("The transaction might succeed if retried.")
}
