//! Writes changes from a change log. The log also has their effects on other rows, except those that depend on the
//! layout: the entries of global indexes, and the moves of co-located rows.

use super::Writer;
use super::batches::written_positions;
use super::cascade::Cascades;
use crate::transaction::entrance::WritableTable;
use atoll_model::Result;
use atoll_ports::cluster::ParentChange;
use atoll_ports::site::RowChange;
use std::collections::BTreeSet;
use std::sync::Arc;

impl Writer<'_> {
    /// Implements [`WriteMode::Replay`](atoll_ports::cluster::WriteMode::Replay). The inserted rows were deleted from
    /// the fragment at `origin`.
    pub(super) async fn replay(
        &self,
        table: &WritableTable<'_>,
        changes: Vec<RowChange>,
        origin: Option<usize>,
    ) -> Result<()> {
        let placed = self.place(table, changes).await?;
        let positions: BTreeSet<usize> = written_positions(&placed).collect();
        for position in positions {
            self.entrance.locks.lock_partition(table, position).await?;
        }
        let definitions = self.catalog.definitions();
        let mut moved = vec![];
        if definitions.children(table).is_some_and(|children| !children.derived.is_empty()) {
            for own in &placed {
                if let RowChange::Insert(row) | RowChange::Update { new: row, .. } = &own.change
                    && let Some(from) = own.from.or(origin).filter(|from| Some(*from) != own.to)
                {
                    // Equal values cause no referential action.
                    moved.push(ParentChange { old: row.clone(), new: Some(row.clone()), from, to: own.to });
                }
            }
        }
        self.parent_cache.if_used(|parents| parents.evict_table(table.id));
        self.store(table, &definitions, self.capture.audience(table), placed, None).await?;
        if moved.is_empty() {
            return Ok(());
        }
        Cascades::run(self, (Arc::clone(table), moved)).await
    }
}
