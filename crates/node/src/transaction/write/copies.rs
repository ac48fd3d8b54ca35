//! Writes to the serving copies of a global table.
//!
//! Invariant: the first copy is written before the others. It orders the writers of a row or a unique value, so they
//! cannot deadlock at the others.

use super::Writer;
use crate::sites::route;
use crate::transaction::entrance::WritableTable;
use atoll_model::{Result, SiteId};
use atoll_ports::join::join_all;
use atoll_ports::site::RowChange;

/// The maximum number of rows in the concurrent requests to several copies. Each request has its own copy of them.
const MAX_CONCURRENT_ROWS: usize = 64 << 10;

impl Writer<'_> {
    pub(super) async fn apply_to_copies(
        &self,
        table: &WritableTable<'_>,
        copies: &[SiteId],
        changes: &[RowChange],
    ) -> Result<()> {
        self.branches.check_copies_reachable(table)?;
        let Some((first, others)) = copies.split_first() else { return Ok(()) };
        self.apply_to_copy(table, *first, changes).await?;
        for together in others.chunks((MAX_CONCURRENT_ROWS / changes.len().max(1)).max(1)) {
            let mut writes = Vec::with_capacity(together.len());
            for copy in together {
                writes.push(self.apply_to_copy(table, *copy, changes));
            }
            // All writes run to their end even if one fails, so that none is cancelled midway.
            join_all(writes).await.into_iter().collect::<Result<()>>()?;
        }
        Ok(())
    }

    async fn apply_to_copy(&self, table: &WritableTable<'_>, copy: SiteId, changes: &[RowChange]) -> Result<()> {
        let replica = route::replica(table, 0, copy)?;
        self.node.sites.write_metrics(copy)?.count(changes);
        let branch = self.branches.branch_at(copy).await?;
        self.branches.detect_site_failure(copy, branch.apply(&replica, changes.to_vec()).await)
    }
}
