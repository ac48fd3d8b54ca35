//! The changes of consecutive transactions, which the standby applies in one of its own.
//!
//! The log has only the definitions that a transaction ends with. The changed rows are therefore deleted under the old
//! definitions, and inserted under the new ones. The rows that remain in between are valid under both.
//!
//! Invariant: memory is bounded, because all changes pass through temporary files.

use super::context::ReplayContext;
use super::net::{NetChange, NetChanges};
use super::rows::{self, SPOOL_BUFFER_BYTES, lock_table};
use super::writer::{NewRow, RowWriter, into_requests};
use crate::blocking;
use crate::reconcile::{RemovedRows, reconcile};
use crate::restore::ancestors;
use crate::restore::spool::{Spool, SpoolFile};
use atoll_model::{Catalog, ColumnId, Error, ErrorKind, RelationId, Result, Row, Table};
use atoll_ports::change_log::LoggedRows;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Maximum size of the changes that wait to be written to a file.
const BUFFER_BYTES: usize = 8 << 20;

/// The changes of one table.
pub(super) struct TableLog {
    /// Pairs of column IDs and row changes.
    pub(super) spool: Spool,
    /// The columns that any of them has.
    pub(super) columns: BTreeSet<ColumnId>,
}

/// The changes of some transactions.
pub(super) struct Batch {
    pub(super) file: Arc<SpoolFile>,
    pub(super) tables: BTreeMap<RelationId, TableLog>,
    /// The stored rows that the transactions have removed together.
    pub(super) removed: RemovedRows,
    /// The tables whose rows only a backup has, each with the reason.
    pub(super) lost: BTreeMap<RelationId, String>,
    /// The size of all changes.
    pub(super) bytes: usize,
    buffered: usize,
}

impl Batch {
    pub(super) async fn new(cx: &ReplayContext) -> Result<Batch> {
        let directory = cx.spill_dir.clone();
        let file = blocking(move || SpoolFile::create(directory)).await?;
        let removed = RemovedRows::default();
        Ok(Batch { file, tables: BTreeMap::new(), removed, lost: BTreeMap::new(), bytes: 0, buffered: 0 })
    }

    pub(super) async fn add_rows(&mut self, table: RelationId, rows: LoggedRows) -> Result<()> {
        if self.lost.contains_key(&table) {
            return Ok(());
        }
        let new_log = || TableLog { spool: Spool::new(&self.file), columns: BTreeSet::new() };
        let log = self.tables.entry(table).or_insert_with(new_log);
        log.columns.extend(&rows.columns);
        let bytes = log.spool.push(&(rows.columns, rows.changes))?;
        self.bytes += bytes;
        self.buffered += bytes;
        if self.buffered > BUFFER_BYTES {
            self.buffered = 0;
            let mut tables = std::mem::take(&mut self.tables);
            let flush = move || tables.values_mut().try_for_each(|log| log.spool.flush_above(0)).map(|()| tables);
            self.tables = blocking(flush).await?;
        }
        Ok(())
    }

    /// Discards the stored rows of a table, and its changes so far.
    pub(super) fn empty(&mut self, table: RelationId) {
        self.tables.remove(&table);
        self.removed.tables.insert(table);
    }

    /// Records that the log does not describe a table's rows.
    pub(super) fn lose(&mut self, table: RelationId, reason: String) {
        self.empty(table);
        self.lost.entry(table).or_insert(reason);
    }

    /// Deletes the old rows, and installs the primary's definitions if they have changed to `next`. Returns the rows
    /// that remain to be inserted.
    pub(super) async fn remove_old_rows(
        mut self,
        cx: &ReplayContext,
        writer: &mut RowWriter<'_>,
        next: Option<&Catalog>,
    ) -> Result<NewRows> {
        let txn = writer.txn;
        let own = txn.catalog();
        let mut logs = Vec::from_iter(std::mem::take(&mut self.tables));
        logs.sort_by_key(|(id, _)| Reverse(own.tables().get(id).map_or(0, |table| ancestors(&own, table))));
        let mut new_rows = BTreeMap::new();
        let mut buffered = 0;
        for (id, log) in logs {
            let later = next.and_then(|next| next.tables().get(&id));
            if next.is_some() && later.is_none() {
                continue;
            }
            let stored = if self.removed.tables.contains(&id) { None } else { lock_table(txn, id).await? };
            let shape = later.or(stored.as_ref()).ok_or_else(|| missing_table_error(id))?.clone();
            let mut spool = Spool::new(&self.file);
            let mut net = NetChanges::new(shape.clone(), vec![log.spool]);
            while let Some(mut changes) = net.next().await? {
                if stored.is_none() {
                    changes.iter_mut().for_each(|change| change.old = None);
                }
                for request in into_requests(changes, |change: &NetChange| &change.row) {
                    let table = stored.as_ref().unwrap_or(&shape);
                    for row in writer.remove_old(table, later.map(|later| &**later), request).await? {
                        spool.push(&row)?;
                    }
                    spool = rows::flushed(spool, SPOOL_BUFFER_BYTES).await?;
                    tokio::task::yield_now().await;
                }
            }
            buffered += spool.buffered();
            if buffered > BUFFER_BYTES {
                spool = rows::flushed(spool, 0).await?;
            }
            new_rows.insert(id, (shape, spool));
        }
        if let Some(next) = next {
            txn.begin_statement().await?;
            Box::pin(reconcile(txn, next, &self.removed, &cx.sites()?, &cx.spill_dir)).await?;
        }
        Ok(NewRows(new_rows))
    }
}

/// The rows for the second pass, each table's with the definition whose columns they have.
pub(super) struct NewRows(BTreeMap<RelationId, (Arc<Table>, Spool)>);

impl NewRows {
    pub(super) fn tables(&self) -> Vec<RelationId> {
        self.0.keys().copied().collect()
    }

    /// Inserts the rows of one table.
    pub(super) async fn insert(&mut self, writer: &RowWriter<'_>, id: RelationId) -> Result<()> {
        let Some((shape, mut spool)) = self.0.remove(&id).filter(|(_, spool)| !spool.is_empty()) else { return Ok(()) };
        let table = lock_table(writer.txn, id).await?.ok_or_else(|| missing_table_error(id))?;
        while !spool.is_empty() {
            let (block, rest) = blocking(move || Ok((spool.take_block::<NewRow>()?, spool))).await?;
            spool = rest;
            let (origins, rows): (Vec<_>, Vec<Row>) = block.into_iter().unzip();
            let rows = rows::with_later_columns(rows, &shape, &table);
            for request in into_requests(origins.into_iter().zip(rows).collect(), |row: &NewRow| &row.1) {
                writer.insert(&table, request).await?;
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }
}

/// Orders tables so that co-located ones follow their parents.
pub(super) fn parents_first(catalog: &Catalog, mut tables: Vec<RelationId>) -> Vec<RelationId> {
    tables.sort_by_key(|id| catalog.tables().get(id).map_or(0, |table| ancestors(catalog, table)));
    tables
}

fn missing_table_error(id: RelationId) -> Error {
    Error::new(ErrorKind::DataCorrupted, format!("the standby lacks the table with OID {id}, which the change log has"))
}
