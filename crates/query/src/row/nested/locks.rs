//! Locks the rows of a change before its routines and triggers run, so that a restart rarely repeats them.
//!
//! Invariant: a locked row equals the row that the statement has read. Values are compared, because a nested statement
//! may have renewed the snapshot against which a site reports changes.

use super::comparison::are_same_datums;
use super::frame::{Frame, modified_by_trigger};
use crate::row::bound::plan::RowPlan;
use crate::row::buffers::change::Change;
use crate::row::buffers::changes::TableChanges;
use crate::row::state::context::RunContext;
use crate::row::state::nesting::WaitingStatement;
use crate::row_spool::DatumRows;
use atoll_model::{Error, Result, Row};
use atoll_ports::spool::{Rows, SpillMap};
use atoll_sql::algebra::{self, Action, Modify};
use atoll_sql::eval::RowId;
use atoll_sql::types::Datum;

/// The rows that a statement has yet to change, by table and ID.
#[derive(Default)]
pub(crate) struct LockedRows {
    /// The rows to lock next, and the values with which the statement has read them.
    targets: Option<TableChanges>,
    read: SpillMap<RowId, DatumRows>,
    locked: SpillMap<RowId, Rows>,
}

impl LockedRows {
    pub fn add(&mut self, plan: &RowPlan, cx: &RunContext, modify: &Modify, id: RowId, read: Vec<Datum>) -> Result<()> {
        let key = (modify.table.oid, id);
        if self.read.take(&key)?.is_none() {
            let table = &plan.table(&modify.table)?.table;
            let targets = self.targets.get_or_insert_with(|| TableChanges::needing(table, plan.large_values.locked));
            targets.change(Change::new(key.1.clone(), None, (!deletes(modify)).then(Vec::new)), cx)?;
        }
        self.read.insert(key, read, cx)
    }

    /// Locks the rows that have been added. If another transaction has changed one, returns their latest versions.
    pub async fn lock(&mut self, frame: &Frame, plan: &RowPlan, modify: &Modify) -> Result<Option<TableChanges>> {
        let Some(mut changes) = self.targets.take() else { return Ok(None) };
        let cx = &frame.cx;
        let stored = plan.table(&modify.table)?;
        let mut read = std::mem::take(&mut self.read);
        read.compact(cx)?;
        changes.lock(cx).await?;
        let mut outdated = None;
        changes.for_each_change(cx, &mut |Change { id, old, .. }| {
            if outdated.is_some() {
                return Ok(());
            }
            let key = (modify.table.oid, id.clone());
            let values = read.take(&key)?.ok_or_else(|| Error::internal("a locked row has not been read"))?;
            match old {
                Some(row) if are_same_datums(&stored.to_datums(row.clone())?, &values, &plan.settings) => {}
                _ => outdated = Some(key.1),
            }
            Ok(())
        })?;
        drop(read);
        if let Some(id) = outdated {
            if let Some(originals) = frame.originals(&stored.table)?
                && originals.contains(&id, &stored.table, &*cx.txn).await?
            {
                return Err(modified_by_trigger(deletes(modify)));
            }
            return Ok(Some(changes));
        }
        for change in changes.into_parts(cx)?.0 {
            if let Change { id, old: Some(row), .. } = change? {
                self.locked.insert((modify.table.oid, id), row, cx)?;
            }
        }
        self.locked.compact(cx)?;
        Ok(None)
    }

    pub fn take(&mut self, table: &algebra::Table, id: &RowId) -> Result<Option<Row>> {
        self.locked.take(&(table.oid, id.clone()))
    }
}

fn deletes(modify: &Modify) -> bool {
    matches!(modify.actions.as_slice(), [(_, Action::Delete)])
}
