//! Locks the rows of a change before its routines and triggers run, so that a restart rarely repeats them.
//!
//! Invariant: a locked row equals the row that the statement has read. Values are compared, because a nested statement
//! may have renewed the snapshot against which a site reports changes.

use super::comparison::are_same_datums;
use super::frame::{Frame, modified_by_trigger};
use crate::row::bound::plan::RowPlan;
use crate::row::buffers::changes::{Change, TableChanges};
use crate::row::state::nesting::WaitingStatement;
use atoll_model::{Result, Row};
use atoll_sql::algebra::{self, Action, Modify};
use atoll_sql::eval::RowId;
use atoll_sql::types::Datum;
use std::collections::BTreeMap;

/// The locked rows that a statement has yet to change, by table and ID.
#[derive(Default)]
pub(crate) struct LockedRows(BTreeMap<(u32, RowId), Row>);

impl LockedRows {
    /// Locks rows. If another transaction has changed one of them, returns their latest versions.
    pub async fn lock(
        &mut self,
        frame: &Frame,
        plan: &RowPlan,
        modify: &Modify,
        rows: Vec<(RowId, Vec<Datum>)>,
    ) -> Result<Option<TableChanges>> {
        let stored = plan.table(&modify.table)?;
        let txn = &*frame.cx.txn;
        let deletes = matches!(modify.actions.as_slice(), [(_, Action::Delete)]);
        let rows: BTreeMap<RowId, Vec<Datum>> = rows.into_iter().collect();
        let changed = rows.keys().map(|id| Change { id: id.clone(), old: None, assigned: (!deletes).then(Vec::new) });
        let mut changes = TableChanges::needing(&stored.table, plan.large_values.locked);
        changes.changed.extend(changed);
        changes.lock(txn).await?;
        for (Change { id, old, .. }, read) in changes.changed.iter().zip(rows.into_values()) {
            if let Some(row) = old
                && are_same_datums(&stored.to_datums(row.clone())?, &read, &plan.settings)
            {
                continue;
            }
            if let Some(originals) = frame.originals(&stored.table)?
                && originals.contains(id, &stored.table, txn).await?
            {
                return Err(modified_by_trigger(deletes));
            }
            return Ok(Some(changes));
        }
        self.0.extend(changes.changed.into_iter().filter_map(|row| Some(((modify.table.oid, row.id), row.old?))));
        Ok(None)
    }

    pub fn take(&mut self, table: &algebra::Table, id: &RowId) -> Option<Row> {
        self.0.remove(&(table.oid, id.clone()))
    }
}
