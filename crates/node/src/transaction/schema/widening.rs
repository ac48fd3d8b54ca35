//! Writes the rows again whose keys change when an integer column is widened: those that hold a limit of the narrow
//! type, as the last value of an exhausted sequence does.
//!
//! Invariant: the rows keep their values and fragments, so they go straight to the replicas. No trigger, foreign key or
//! change log sees them. Checked in `replace`.

use super::storage::StorageChange;
use super::visibility::check_sees_all_rows;
use crate::rows::{self, Chunks};
use crate::sites::route;
use atoll_model::{
    Catalog, CatalogCommand, Column, Error, IndexId, Result, Row, RowPlacement, SqlType, Table, TableChange, Value,
    costly_invariant, probes,
};
use atoll_ports::digest::whole_rows;
use atoll_ports::site::{Branch, KeyRange, Replica, RowChange, ScanRequest};
use futures::{StreamExt as _, TryStreamExt as _};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Returns true for a command that can widen an integer column.
pub(super) fn may_widen(command: &CatalogCommand) -> bool {
    let CatalogCommand::AlterTable { change: TableChange::SetType(column), .. } = command else { return false };
    column.ty.integer_limits().is_some()
}

/// The definitions of a table before and after a widening.
#[derive(Clone, Copy)]
struct Versions<'a> {
    old: &'a Arc<Table>,
    new: &'a Arc<Table>,
}

/// The widening of the column at `position`.
struct Widening<'a> {
    storage: &'a StorageChange<'a>,
    previous: &'a Catalog,
    next: &'a Catalog,
    table: Versions<'a>,
    position: usize,
}

/// Rewrites the rows and global index entries that the step from `previous` to `next` gives other keys. The tables must
/// be locked exclusively.
pub(super) async fn rewrite_changed_keys(
    storage: &StorageChange<'_>,
    previous: &Catalog,
    next: &Catalog,
) -> Result<()> {
    for (id, new) in next.tables().updated_since(previous.tables()) {
        let Some(old) = previous.tables().get(id).filter(|old| !old.is_entry_table()) else { continue };
        let changes_keys = |(before, after): (&Column, &Column)| {
            after.is_widened_version_of(before) && old.widening_changes_keys(before)
        };
        if let Some(position) = old.columns.iter().zip(&new.columns).position(changes_keys) {
            Widening { storage, previous, next, table: Versions { old, new }, position }.run().await?;
        }
    }
    Ok(())
}

impl Widening<'_> {
    async fn run(&self) -> Result<()> {
        let old = self.table.old;
        check_sees_all_rows(&self.storage.branches, old).await?;
        for fragment in 0..old.fragments.len() {
            if old.fragments[fragment].replicas.is_empty() {
                continue;
            }
            let replica = route::first_replica(old, fragment)?;
            let branch = self.storage.branches.branch_at(replica.site).await?;
            // In `ReadCommitted`, take a new snapshot.
            branch.begin_statement();
            match old.index_starting_with(old.columns[self.position].id) {
                Some(index) => self.rewrite_by_seeks(&*branch, &replica, fragment, index).await?,
                None => self.rewrite_by_scan(&*branch, &replica, fragment).await?,
            }
        }
        Ok(())
    }

    fn limits(&self) -> [Value; 2] {
        match self.table.old.columns[self.position].ty {
            SqlType::Int2 => [i16::MIN, i16::MAX].map(Value::Int2),
            _ => [i32::MIN, i32::MAX].map(Value::Int4),
        }
    }

    async fn rewrite_by_seeks(
        &self,
        branch: &dyn Branch,
        replica: &Replica,
        fragment: usize,
        index: Option<IndexId>,
    ) -> Result<()> {
        for limit in self.limits() {
            let request = ScanRequest { index, ..whole_rows(replica, &KeyRange::prefix(vec![limit])) };
            // A scan does not see the writes that follow its start.
            let mut chunks = scan(branch, replica, request)?;
            while let Some(found) = chunks.try_next().await? {
                self.rewrite(fragment, found).await?;
            }
        }
        Ok(())
    }

    async fn rewrite_by_scan(&self, branch: &dyn Branch, replica: &Replica, fragment: usize) -> Result<()> {
        let limits = self.limits();
        let mut positions = self.table.old.key_positions();
        let key_columns = positions.len();
        let own = positions.iter().position(|position| *position == self.position).unwrap_or(key_columns);
        positions.extend((own == key_columns).then_some(self.position));
        let mut chunks = rows::scan_columns(branch, replica, None, &positions)?;
        while let Some(chunk) = chunks.try_next().await? {
            for mut values in chunk {
                if !limits.contains(&values[own]) {
                    continue;
                }
                values.truncate(key_columns);
                let request = whole_rows(replica, &KeyRange::prefix(values));
                let found: Vec<Row> = scan(branch, replica, request)?.try_concat().await?;
                self.rewrite(fragment, found).await?;
            }
        }
        Ok(())
    }

    /// Rewrites rows of a fragment, and their entries in the global indexes that store the column.
    async fn rewrite(&self, fragment: usize, found: Vec<Row>) -> Result<()> {
        if found.is_empty() {
            return Ok(());
        }
        probes::rare("widening: a row holds a limit of the narrow type");
        let Versions { old, new } = self.table;
        for global in &new.global_indexes {
            let before = self.previous.global_indexes().complete_entry_table(old, global.index);
            let before =
                before.filter(|own| own.stored.id == global.entries && own.positions().contains(&self.position));
            let Some((before, after)) = before.zip(self.next.tables().get(&global.entries)) else { continue };
            let mut by_fragment: BTreeMap<usize, Vec<Row>> = BTreeMap::new();
            for entry in found.iter().filter_map(|row| before.entry_of(row)) {
                if let RowPlacement::Fragment(target) = before.stored.place(&entry) {
                    by_fragment.entry(target).or_default().push(entry);
                }
            }
            for (target, entries) in by_fragment {
                self.replace(Versions { old: &before.stored, new: after }, target, entries).await?;
            }
        }
        self.replace(self.table, fragment, found).await
    }

    /// Deletes rows under the old definition, and inserts them under the new one.
    async fn replace(&self, table: Versions<'_>, fragment: usize, found: Vec<Row>) -> Result<()> {
        let widened = |mut row: Row| {
            let placement = table.old.place(&row);
            table.new.widen_row(&mut row);
            costly_invariant!(table.new.place(&row) == placement, "a widened row belongs to the same fragment");
            RowChange::Insert(row)
        };
        let insertions: Vec<RowChange> = found.iter().cloned().map(widened).collect();
        let deletions: Vec<RowChange> = found.into_iter().map(RowChange::Delete).collect();
        let sites: Vec<_> = table.new.fragments[fragment].written_replicas().collect();
        for site in sites {
            // Any other log has rows instead of keys, which its members would encode with the new definition.
            if self.next.sites().is_group(site) && !self.storage.defines_on_first_write(self.next, site).await? {
                return Err(self.needs_rewrite_error());
            }
            let branch = self.storage.branches.branch_at(site).await?;
            branch.apply(&route::replica(table.old, fragment, site)?, deletions.clone()).await?;
            branch.apply(&route::replica(table.new, fragment, site)?, insertions.clone()).await?;
        }
        Ok(())
    }

    fn needs_rewrite_error(&self) -> Error {
        let name = &self.table.old.columns[self.position].name;
        Error::unsupported(format!("cannot widen column \"{name}\" in place in this replica group"))
            .hint(format!("Add USING {name} + 0, which rewrites the table."))
    }
}

fn scan(branch: &dyn Branch, replica: &Replica, request: ScanRequest) -> Result<Chunks> {
    let table = replica.table.clone();
    let chunks = branch.scan(replica, request)?.map(move |batch| {
        let types: Vec<&SqlType> = table.columns.iter().map(|column| &column.ty).collect();
        rows::from_batch(&batch?, &types)
    });
    Ok(chunks.boxed())
}
