//! Checks stored rows against the bounds of a new partition: those of an attached table must be inside, and those of
//! the default partition outside.
//!
//! Invariant: a result counts only if the table is locked exclusively, or the fragment has not changed until it is.
//! Checked in `check`, `check_committed`, `has_row_outside`.

use super::storage::StorageChange;
use super::visibility::check_sees_all_rows;
use crate::rows::scan_range;
use crate::sites::route;
use crate::transaction::default_partition::DefaultPartition;
use atoll_model::{
    Catalog, CatalogCommand, ColumnId, Error, ErrorKind, FragmentBounds, PartitionBounds, RangeBound, Result, Table,
    costly_invariant, probes,
};
use atoll_ports::cluster::TableLock;
use atoll_ports::site::{Branch, BranchOptions, Isolation, KeyRange, Replica};
use atoll_ports::task::delay_point;
use futures::TryStreamExt as _;
use std::ops::Bound;
use std::sync::Arc;

/// The rows that a scan looks for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    Inside,
    Outside,
}

impl DefaultPartition {
    /// Returns the default partition whose bounds a command narrows, if there is one.
    pub(super) fn narrowed_by(previous: &Catalog, next: &Catalog, command: &CatalogCommand) -> Option<Self> {
        let CatalogCommand::CreateFragment { table, fragment } = command else { return None };
        let (old, new) = previous.table(table).zip(next.table(table))?;
        let parent = fragment.parent.as_deref().and_then(|name| old.fragments.position_of(name));
        let position =
            old.fragments.children(parent).find(|at| *old.fragments[*at].bounds.own() == FragmentBounds::Default)?;
        let sibling = new.partition_bounds(Some(new.fragments.position_of(&fragment.name)?));
        Some(DefaultPartition { table: old.clone(), position, sibling, passed: vec![] })
    }

    /// Scans the partition while writes continue. The scan under the lock then skips what has not changed.
    pub(super) async fn check_early(&mut self, storage: &StorageChange<'_>) -> Result<()> {
        // A fixed snapshot cannot tell whether the rows are still the same.
        if storage.branches.options.isolation != Isolation::ReadCommitted {
            return Ok(());
        }
        for position in self.table.fragments.subtree(self.position) {
            let (branch, replica) = storage.latest_rows(&self.table, position).await?;
            if let Some(version) = branch.version(&replica).await? {
                self.scan(storage, &*branch, &replica).await?;
                self.passed.push((replica.fragment, version));
            }
        }
        delay_point("partition: between the scan of the default partition and the lock").await;
        Ok(())
    }

    /// Checks the partition under the table's exclusive lock.
    pub(super) async fn check(&self, storage: &StorageChange<'_>) -> Result<()> {
        costly_invariant!(
            storage.branches.lock_set.holds(self.table.id, TableLock::Exclusive)
                || storage.branches.lock_set.is_postponed(self.table.id),
            "a default partition is checked under the exclusive lock, unless that is postponed"
        );
        Box::pin(check_sees_all_rows(&storage.branches, &self.table)).await?;
        for position in self.table.fragments.subtree(self.position) {
            let (branch, replica) = storage.latest_rows(&self.table, position).await?;
            self.scan_if_changed(storage, &*branch, &replica).await?;
        }
        Ok(())
    }

    /// Checks the committed rows, under a lock that was [postponed](super::postponed_locks).
    pub(super) async fn check_committed(&self, storage: &StorageChange<'_>) -> Result<()> {
        let branches = &storage.branches;
        costly_invariant!(
            branches.lock_set.holds(self.table.id, TableLock::Exclusive),
            "a default partition is checked again under the postponed lock"
        );
        for position in self.table.fragments.subtree(self.position) {
            let replica = route::first_replica(&self.table, position)?;
            let site = branches.node.sites.get(replica.site)?.site;
            branches.wait_for_acknowledged_commits(site.participant()).await?;
            let options = BranchOptions { isolation: Isolation::ReadCommitted, read_only: true, ..*branches.options };
            let branch = site.begin(options).await?;
            self.scan_if_changed(storage, &*branch, &replica).await?;
        }
        Ok(())
    }

    async fn scan_if_changed(&self, storage: &StorageChange<'_>, branch: &dyn Branch, replica: &Replica) -> Result<()> {
        if let Some((_, passed)) = self.passed.iter().find(|(fragment, _)| *fragment == replica.fragment) {
            if branch.version(replica).await? == Some(*passed) {
                return Ok(());
            }
            probes::rare("partition: the default partition has changed since its scan");
        }
        self.scan(storage, branch, replica).await
    }

    async fn scan(&self, storage: &StorageChange<'_>, branch: &dyn Branch, replica: &Replica) -> Result<()> {
        if !storage.finds_row(branch, replica, &self.sibling, Side::Inside).await? {
            return Ok(());
        }
        let name = &self.table.fragments[self.position].name;
        let message =
            format!("updated partition constraint for default partition \"{name}\" would be violated by some row");
        Err(Error::new(ErrorKind::CheckViolation, message).table(name))
    }
}

impl StorageChange<'_> {
    /// See [`SchemaChanges::has_row_outside`](atoll_ports::cluster::SchemaChanges::has_row_outside).
    pub(in crate::transaction) async fn has_row_outside(
        &self,
        table: &Arc<Table>,
        bounds: &PartitionBounds,
    ) -> Result<bool> {
        costly_invariant!(
            self.branches.lock_set.holds(table.id, TableLock::Exclusive),
            "an attached table is checked under its exclusive lock"
        );
        // The steps that validate the other constraints rely on this too.
        for position in 0..table.fragments.len() {
            self.wait_for_commits_to(table, position).await?;
        }
        if bounds.columns().next().is_none() {
            return Ok(false);
        }
        for position in 0..table.fragments.len() {
            let (branch, replica) = self.latest_rows(table, position).await?;
            if self.finds_row(&*branch, &replica, bounds, Side::Outside).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns a replica and its branch, which has a new snapshot in `ReadCommitted`.
    async fn latest_rows(&self, table: &Arc<Table>, position: usize) -> Result<(Arc<dyn Branch>, Replica)> {
        let replica = route::first_replica(table, position)?;
        let branch = self.branches.branch_at(replica.site).await?;
        branch.begin_statement();
        Ok((branch, replica))
    }

    async fn finds_row(
        &self,
        branch: &dyn Branch,
        replica: &Replica,
        bounds: &PartitionBounds,
        side: Side,
    ) -> Result<bool> {
        let table = &replica.table;
        let columns: Vec<ColumnId> = bounds.columns().map(|(column, _)| *column).collect();
        let positions: Option<Vec<usize>> = columns.iter().map(|column| table.position(*column)).collect();
        let positions =
            positions.ok_or_else(|| Error::internal(format!("table \"{}\" lacks a partition key", table.name)))?;
        for range in key_ranges(table, bounds, side).unwrap_or_else(|| vec![KeyRange::ALL]) {
            let mut chunks = scan_range(branch, replica, None, range, &positions)?;
            while let Some(rows) = chunks.try_next().await? {
                for row in &rows {
                    let value = |id: ColumnId| &row[columns.iter().position(|own| *own == id).unwrap_or_default()];
                    if bounds.contains(value) == (side == Side::Inside) {
                        return Ok(true);
                    }
                }
            }
        }
        Ok(false)
    }
}

/// Returns the ranges of the primary key that have all rows on one side of the bounds, if that key starts with theirs.
fn key_ranges(table: &Table, bounds: &PartitionBounds, side: Side) -> Option<Vec<KeyRange>> {
    let (from, to) = bounds.key_range(table)?;
    let key = |bound: &RangeBound| match bound {
        RangeBound::Value(value) => Some(vec![value.clone()]),
        RangeBound::Min | RangeBound::Max => None,
    };
    if side == Side::Inside {
        let lower = key(from).map_or(Bound::Unbounded, Bound::Included);
        return Some(vec![KeyRange { lower, upper: key(to).map_or(Bound::Unbounded, Bound::Excluded) }]);
    }
    let below = key(from).map(|from| KeyRange { lower: Bound::Unbounded, upper: Bound::Excluded(from) });
    let above = key(to).map(|to| KeyRange { lower: Bound::Included(to), upper: Bound::Unbounded });
    Some(below.into_iter().chain(above).collect())
}
