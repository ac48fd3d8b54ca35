//! Turns the records of commands that remove, transfer or rekey stored rows into row changes of a batch.
//!
//! Invariant: the stored rows that such a record affects are removed with their fragments. Those that survive enter
//! the batch as inserts, before the changes that the transaction has made to them.

use super::batch::{Batch, TableLog};
use super::net::{NetChange, NetChanges, column_ids};
use super::rows::{self, lock_table};
use super::writer::into_requests;
use crate::restore::project;
use crate::restore::spool::Spool;
use atoll_model::{
    Catalog, Column, ColumnId, Error, ErrorKind, Fragmentation, PartitionBounds, RelationId, Result, Row, SqlType,
    Table, Value,
};
use atoll_ports::change_log::{LoggedAction, LoggedChange, LoggedRows, Removal};
use atoll_ports::cluster::Transaction;
use atoll_ports::site::RowChange;
use futures::TryStreamExt as _;
use std::collections::BTreeSet;
use std::sync::Arc;

const UNKNOWN_DEFINITION: &str = "a partition was moved between tables whose definitions the log does not have";

/// Collects the changes of transactions that end with the catalog `next`.
pub(super) struct SchemaBatch<'a> {
    batch: Batch,
    txn: &'a dyn Transaction,
    next: &'a Catalog,
    /// Tables whose last key was assumed for an earlier time, each with a table whose changes depend on that.
    assumed_keys: Vec<(RelationId, RelationId)>,
}

impl<'a> SchemaBatch<'a> {
    pub(super) fn new(batch: Batch, txn: &'a dyn Transaction, next: &'a Catalog) -> Self {
        SchemaBatch { batch, txn, next, assumed_keys: vec![] }
    }

    pub(super) async fn add(&mut self, LoggedChange { table, action }: LoggedChange) -> Result<()> {
        if matches!(action, LoggedAction::Rewrite | LoggedAction::Rekey(_)) {
            self.check_assumed_key(table);
        }
        match action {
            LoggedAction::Rows(rows) => self.batch.add_rows(table, rows).await?,
            LoggedAction::Truncate | LoggedAction::Rewrite => self.batch.empty(table),
            LoggedAction::Gap(cause) => self.batch.lose(table, cause.to_string()),
            LoggedAction::Remove(removal) => Box::pin(self.remove(table, *removal)).await?,
            LoggedAction::Rekey(definition) => Box::pin(self.rekey(table, &definition)).await?,
            LoggedAction::Definition(_)
            | LoggedAction::FilledColumns
            | LoggedAction::StagedRows(..)
            | LoggedAction::StagedChange(_) => {}
        }
        Ok(())
    }

    /// Returns the batch, in which a co-located table is emptied or lost with its parent.
    pub(super) async fn finish(mut self) -> Result<Batch> {
        let next = self.next;
        self.batch.lost.retain(|id, _| next.tables().contains_key(id));
        let mut parents = Vec::from_iter(self.batch.removed.tables.iter().copied());
        while let Some(id) = parents.pop() {
            let is_child = |table: &&Arc<Table>| matches!(table.fragmentation, Fragmentation::Derived { parent, .. } if parent == id);
            let children: Vec<Arc<Table>> = next.tables().values().filter(is_child).cloned().collect();
            for child in children {
                if let Some(reason) = self.batch.lost.get(&id).cloned() {
                    self.batch.lose(child.id, reason);
                } else if !self.batch.removed.tables.contains(&child.id) {
                    self.carry(child.id, child.clone(), None).await?;
                }
                parents.push(child.id);
            }
        }
        Ok(self.batch)
    }

    /// Handles a possible change of a table's key.
    fn check_assumed_key(&mut self, table: RelationId) {
        for (_, affected) in self.assumed_keys.iter().filter(|(assumed, _)| *assumed == table) {
            self.batch.lose(*affected, UNKNOWN_DEFINITION.to_owned());
        }
    }

    async fn remove(&mut self, source: RelationId, Removal { bounds, target, .. }: Removal) -> Result<()> {
        if let Some(reason) = self.batch.lost.get(&source).cloned() {
            target.into_iter().for_each(|target| self.batch.lose(target, reason.clone()));
            return Ok(());
        }
        let stored = self.stored_table(source).await?;
        let log = self.batch.tables.remove(&source);
        let mut spools = vec![];
        if let Some(stored) = stored.as_ref().filter(|_| target.is_some()) {
            spools.push(self.read_stored(stored, &bounds).await?);
        }
        self.batch.removed.partitions.push((source, bounds.clone()));
        if spools.is_empty() && log.is_none() {
            return Ok(());
        }
        let mut columns = BTreeSet::new();
        if let Some(TableLog { spool, columns: logged }) = log {
            columns = logged;
            spools.push(spool);
        }
        let Some(table) = self.definition_at_removal(source, target, stored, &columns, &bounds) else {
            target.into_iter().for_each(|target| self.batch.lose(target, UNKNOWN_DEFINITION.to_owned()));
            return Ok(());
        };
        let logged = |changes: Vec<RowChange>| LoggedRows { columns: column_ids(&table), is_copy: false, changes };
        let mut net = NetChanges::new(table.clone(), spools);
        while let Some(changes) = net.next().await? {
            for request in into_requests(changes, |change: &NetChange| &change.row) {
                let mut remaining = vec![];
                let mut moved = vec![];
                for mut change in request {
                    if change.exists && is_within(&bounds, &table, &change.row) {
                        change.exists = false;
                        moved.push(RowChange::Insert(change.row.clone()));
                    }
                    remaining.extend(change.into_changes());
                }
                self.batch.add_rows(source, logged(remaining)).await?;
                if let Some(target) = target {
                    self.batch.add_rows(target, logged(moved)).await?;
                }
            }
        }
        Ok(())
    }

    /// Returns the key and the columns that a table has at a removal. They are also those of its target, and the
    /// definitions before and after the batch together describe them.
    fn definition_at_removal(
        &mut self,
        source: RelationId,
        target: Option<RelationId>,
        stored: Option<Arc<Table>>,
        logged: &BTreeSet<ColumnId>,
        bounds: &PartitionBounds,
    ) -> Option<Arc<Table>> {
        let next = self.next;
        let later: Vec<&Arc<Table>> =
            [Some(source), target].into_iter().flatten().filter_map(|id| next.tables().get(&id)).collect();
        let mut table = match stored {
            Some(stored) => Table::clone(&stored),
            None => {
                let assumed = *later.first()?;
                self.assumed_keys.extend(target.map(|target| (assumed.id, target)));
                Table { key: assumed.key.clone(), ..Table::new(source, assumed.name.clone(), vec![]) }
            }
        };
        let needed = logged.iter().map(|id| (*id, Value::Null)).chain(bounds.columns().cloned());
        for (id, missing) in needed {
            if table.position(id).is_none() {
                let known = later.iter().find_map(|own| own.columns.iter().find(|column| column.id == id));
                // The values of a column that no table keeps are only compared with bounds, so its type does not matter.
                let unknown = || Column { missing, ..Column::new(id, "", SqlType::Bytea) };
                table.columns.push(known.cloned().unwrap_or_else(unknown));
            }
        }
        table.key.iter().all(|id| table.position(*id).is_some()).then(|| Arc::new(table))
    }

    async fn rekey(&mut self, id: RelationId, definition: &str) -> Result<()> {
        let sealed = Table::from_json(definition).map_err(|error| {
            Error::new(ErrorKind::DataCorrupted, format!("invalid definition of a table in the change log: {error}"))
        })?;
        let target = sealed.rekey_projection()?.map(|projection| Table::clone(projection.target));
        let missing = || Error::new(ErrorKind::DataCorrupted, "the change log has a rekey without a new definition");
        let target = target.ok_or_else(missing)?;
        self.carry(id, Arc::new(sealed), Some(&target)).await
    }

    /// Empties a table, and inserts the rows that it has under the definition `table`, or their projections.
    async fn carry(&mut self, id: RelationId, table: Arc<Table>, projected: Option<&Table>) -> Result<()> {
        let mut spools = vec![];
        if let Some(stored) = self.stored_table(id).await? {
            spools.push(self.read_stored(&stored, &PartitionBounds::default()).await?);
        }
        spools.extend(self.batch.tables.remove(&id).map(|log| log.spool));
        self.batch.empty(id);
        let mut net = NetChanges::new(table.clone(), spools);
        while let Some(changes) = net.next().await? {
            let mut rows: Vec<Row> = changes.into_iter().filter(|own| own.exists).map(|own| own.row).collect();
            if let Some(target) = projected {
                rows = project(&table, rows, target)?;
            }
            for request in into_requests(rows, |row: &Row| row) {
                let columns = column_ids(projected.unwrap_or(&table));
                let changes = request.into_iter().map(RowChange::Insert).collect();
                self.batch.add_rows(id, LoggedRows { columns, is_copy: true, changes }).await?;
            }
        }
        Ok(())
    }

    /// Locks a table whose stored rows still count.
    async fn stored_table(&self, id: RelationId) -> Result<Option<Arc<Table>>> {
        if self.batch.removed.tables.contains(&id) { Ok(None) } else { lock_table(self.txn, id).await }
    }

    /// Returns inserts of the stored rows within some bounds, apart from those that an earlier removal has taken.
    async fn read_stored(&self, table: &Arc<Table>, bounds: &PartitionBounds) -> Result<Spool> {
        let removals = self.batch.removed.partitions.iter().filter(|(id, _)| *id == table.id);
        let earlier: Vec<&PartitionBounds> = removals.map(|(_, bounds)| bounds).collect();
        let partition = (0..table.fragments.len()).find(|position| {
            table.fragments[*position].bounds.is_partition() && table.partition_bounds(Some(*position)) == *bounds
        });
        let mut spool = Spool::new(&self.batch.file);
        for position in table.positions_within(partition) {
            let mut chunks = rows::scan(self.txn, table, position)?;
            while let Some(mut chunk) = chunks.try_next().await? {
                chunk.retain(|row| {
                    is_within(bounds, table, row) && !earlier.iter().any(|own| is_within(own, table, row))
                });
                spool = rows::append(spool, table, chunk.into_iter().map(RowChange::Insert).collect()).await?;
            }
        }
        Ok(spool)
    }
}

/// Returns true if a row with the columns of `table` is within some bounds.
pub(crate) fn is_within(bounds: &PartitionBounds, table: &Table, row: &Row) -> bool {
    let missing = |id: ColumnId| bounds.columns().find(|(own, _)| *own == id).map_or(&Value::Null, |(_, value)| value);
    bounds.contains(|id| table.position(id).map_or_else(|| missing(id), |position| &row[position]))
}
