//! Writes rows after a wait for the TRUNCATE of one of their partitions.
//!
//! Invariant: only rows that are new to a partition go to its new fragment. The others were read from the old one.
//! Checked in `write_after_wait`.

use super::Writer;
use super::batches::written_positions;
use super::cascade::Cascades;
use crate::transaction::entrance::Changes;
use crate::transaction::partition_locks::truncated_error;
use crate::transaction::placement::PlacedChange;
use crate::transaction::truncation::has_only_truncated;
use atoll_model::{Result, Table, costly_invariant, probes};
use atoll_ports::site::Isolation;
use std::sync::Arc;

impl Writer<'_> {
    /// Locks the partitions of changes, and writes them. COPY cannot start again, so it follows a new fragment.
    pub(super) async fn write_after_wait(&self, original: &Arc<Table>, mut placed: Vec<PlacedChange>) -> Result<()> {
        let mut table = Arc::clone(original);
        loop {
            let positions: Vec<usize> = written_positions(&placed).collect();
            if self.entrance.locks.wait_for_partitions(&table, positions).await? {
                break;
            }
            table = self.successor(&table, &placed).ok_or_else(|| truncated_error(&table))?;
            probes::rare("partition lock: new rows follow a truncated partition");
            let changes = placed.into_iter().map(|own| own.change).collect();
            placed = self.place(&table, changes).await?;
            let is_original = |position: usize| original.fragment_position(table.fragments[position].id).is_some();
            costly_invariant!(
                placed.iter().filter_map(|own| own.from).all(is_original),
                "an old row is changed in the fragment from which it was read"
            );
        }
        let table = self.entrance.enter(&table, Changes::Expected).await?;
        match self.write_placed(&table, placed).await? {
            Some(changed) => Cascades::run(self, changed).await,
            None => Ok(()),
        }
    }

    /// Returns the latest definition of a table, if changes can be written under it.
    fn successor(&self, table: &Table, placed: &[PlacedChange]) -> Option<Arc<Table>> {
        let latest = self.catalog.latest().tables().get(&table.id).cloned()?;
        let is_kept = |position: usize| latest.fragment_position(table.fragments[position].id).is_some();
        // At the other levels, the transaction would go on to read the old fragment.
        let can_follow = self.branches.options.isolation == Isolation::ReadCommitted
            && placed.iter().filter_map(|own| own.from).all(is_kept)
            && has_only_truncated(table, &latest);
        can_follow.then_some(latest)
    }
}
