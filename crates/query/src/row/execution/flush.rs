//! Writes a statement's buffered changes to the transaction.

use super::{chunked_write, computed};
use crate::row::bound::plan::RowPlan;
use crate::row::buffers::change::{CHUNK_ROWS, Change, max_chunk_bytes, row_bytes};
use crate::row::buffers::changes::{TableChanges, assign_hidden_keys};
use crate::row::state::context::RunContext;
use atoll_model::{ColumnMask, Result};
use atoll_ports::cluster::RowRules;
use atoll_ports::scheduler;
use atoll_ports::site::RowChange;

/// Writes locked changes. Foreign keys are checked for each table in turn, so a referenced table comes first, unless
/// the statement deletes from it.
pub(crate) async fn write(
    mut pending: Vec<TableChanges>,
    plan: &RowPlan,
    cx: &RunContext,
    rules: Option<&dyn RowRules>,
) -> Result<()> {
    let must_precede = |a: &TableChanges, b: &TableChanges| {
        a.table.id != b.table.id && ((b.references(a) && !a.deletes()) || (a.references(b) && b.deletes()))
    };
    for index in 0..pending.len() {
        let table = &pending[index];
        if table.deletes() && pending.iter().any(|other| other.table.id != table.table.id && other.references(table)) {
            let early = pending[index].take_independent_inserts(cx)?;
            pending.push(early);
        }
    }
    let mut has_written = false;
    while !pending.is_empty() {
        let next = pending.iter().position(|table| !pending.iter().any(|other| must_precede(other, table)));
        let mut table = pending.remove(next.unwrap_or(0));
        // A cascade from an earlier table may have changed or deleted these rows.
        let may_be_outdated =
            std::mem::replace(&mut has_written, true) && (rules.is_some() || !table.table.foreign_keys.is_empty());
        let is_kept = table.needed != ColumnMask::ALL && cx.nesting.keeps_old_rows(&table.table);
        if may_be_outdated || (is_kept && table.has_unread_values()) {
            if is_kept {
                table.needed = ColumnMask::ALL;
            }
            table.read_again(cx).await?;
        }
        if table.has_spilled() {
            Box::pin(chunked_write::write(table, plan, cx, rules)).await?;
        } else {
            table.write(plan, cx, rules).await?;
        }
    }
    Ok(())
}

impl TableChanges {
    async fn write(mut self, plan: &RowPlan, cx: &RunContext, rules: Option<&dyn RowRules>) -> Result<()> {
        assign_hidden_keys(&self.table, &mut self.inserted, &*cx.cluster, &*cx.txn);
        let sizes = self.changed.iter().map(Change::bytes).chain(self.inserted.iter().map(|row| row_bytes(row)));
        let bytes: usize = sizes.sum();
        let has_many_bytes = bytes > 2 * max_chunk_bytes();
        let is_divided = (has_many_bytes || self.inserted.len() > CHUNK_ROWS) && self.is_divisible(plan);
        let max_bytes = if is_divided && has_many_bytes { max_chunk_bytes() } else { usize::MAX };
        let max_rows = if is_divided { CHUNK_ROWS } else { usize::MAX };
        let mut changed = std::mem::take(&mut self.changed).into_iter();
        let mut inserted = std::mem::take(&mut self.inserted).into_iter();
        let table = &self.table;
        // Even an empty call checks that the transaction may write.
        loop {
            let mut chunk = Vec::new();
            let mut chunk_bytes = 0;
            while chunk_bytes < max_bytes && chunk.len() < max_rows {
                if let Some(change) = changed.next() {
                    chunk_bytes += change.bytes();
                    chunk.extend(change.into_row_change(table));
                } else if let Some(row) = inserted.next() {
                    chunk_bytes += row_bytes(&row);
                    chunk.push(RowChange::Insert(row));
                } else {
                    break;
                }
            }
            cx.nesting.record(table, chunk.iter())?;
            computed::write(plan, cx, table, chunk, rules).await?;
            if changed.len() + inserted.len() == 0 {
                return Ok(());
            }
            scheduler::yield_now().await;
        }
    }
}
