//! Writes to replicas that are being backfilled.
//!
//! Invariant: writers and the backfill task both lock a row at the first serving replica before they write it to the
//! new replica, so their writes to that row are serialized. Tests: `large_move_keeps_concurrent_writes`,
//! `random_scenarios_keep_all_guarantees`.

use crate::rows::{self, AfterImage};
use crate::shared::context::NodeContext;
use crate::sites::route;
use crate::transaction::branches::Branches;
use atoll_model::{Error, ErrorKind, Result, Row, SiteId, Table, Value, invariant, probes};
use atoll_ports::site::{Branch, BranchOptions, Isolation, LockMode, LockWait, Replica, RowChange};
use atoll_ports::task::delay_point;
use std::sync::Arc;

/// Writes row images to a replica that does not serve reads yet.
pub(crate) struct BackfillWriter<'a> {
    pub(in crate::transaction) node: &'a NodeContext,
    pub(in crate::transaction) options: &'a BranchOptions,
    pub(in crate::transaction) branches: Branches<'a>,
}

impl BackfillWriter<'_> {
    /// Writes row images to a replica under backfill. The caller must have just written them to the serving replicas.
    pub(super) async fn write_backfill_images(
        &self,
        table: &Arc<Table>,
        fragment_index: usize,
        (site, stale): (SiteId, bool),
        images: &[AfterImage],
    ) -> Result<()> {
        let replica = route::replica(table, fragment_index, site)?;
        delay_point("backfill: between the writes to a serving and to a joining replica").await;
        self.wait_for_partial_commits(&replica).await?;
        self.write_images(&replica, stale, images).await
    }

    /// Writes row images to a replica that has no partially applied commit affecting these rows.
    pub(super) async fn write_images(&self, replica: &Replica, stale: bool, images: &[AfterImage]) -> Result<()> {
        let table = &replica.table;
        let branch = self.branches.branch_at(replica.site).await?;
        let keys: Vec<Vec<Value>> = images.iter().map(|image| image.key.clone()).collect();
        let current = self.lock_newest(replica, &*branch, &keys).await?;
        let changes = images.iter().zip(current).filter_map(|(image, row)| rows::row_change(row, image.row.clone()));
        self.apply_image(replica, &*branch, stale, changes.collect()).await.map_err(|error| match error.kind() {
            // The serving replicas accepted the row, so the conflict is with a row that this transaction's snapshot
            // does not show.
            ErrorKind::UniqueViolation => Error::new(
                ErrorKind::SerializationFailure,
                format!("could not serialize access due to a concurrent backfill of table \"{}\"", table.name),
            )
            .hint("Retry the transaction."),
            _ => error,
        })
    }

    /// Locks and returns the latest rows of a replica under backfill. The caller must hold their locks on the first
    /// serving replica.
    pub(crate) async fn lock_backfill_rows(
        &self,
        replica: &Replica,
        branch: &dyn Branch,
        keys: &[Vec<Value>],
    ) -> Result<Vec<Option<Row>>> {
        self.wait_for_partial_commits(replica).await?;
        self.lock_newest(replica, branch, keys).await
    }

    async fn lock_newest(
        &self,
        replica: &Replica,
        branch: &dyn Branch,
        keys: &[Vec<Value>],
    ) -> Result<Vec<Option<Row>>> {
        let locked = branch.lock(replica, keys, LockMode::NoKeyExclusive, LockWait::Wait).await?;
        invariant!(locked.len() == keys.len(), "a lock request has a result for each key");
        let mut rows = Vec::with_capacity(keys.len());
        for (locked, key) in locked.into_iter().zip(keys) {
            rows.push(match locked.row {
                // Look the key up again in the latest data, because the transaction's snapshot does not show rows that
                // were inserted after it was taken.
                None if self.options.isolation != Isolation::ReadCommitted => {
                    branch.find_unique(replica, None, key, LockMode::Exclusive).await?
                }
                row => row,
            });
        }
        Ok(rows)
    }

    /// Waits for partially applied commits that span a replica under backfill and the first serving replica.
    ///
    /// The previous holder of a row lock may have committed on one of the two replicas but not yet on the other. On
    /// that other replica its new rows are still invisible, so trying to lock them would not wait for the commit.
    pub(crate) async fn wait_for_partial_commits(&self, replica: &Replica) -> Result<()> {
        let fragment_index = replica.table.fragment_position(replica.fragment);
        let first = route::first_replica(&replica.table, fragment_index.unwrap_or_default())?;
        let serving = self.node.sites.participant(first.site)?;
        let backfilling = self.node.sites.participant(replica.site)?;
        if serving == backfilling {
            return Ok(());
        }
        self.node.coordinator.wait_for_partial_commits(vec![serving, backfilling]).await
    }

    /// Applies changes to a replica under backfill.
    pub(crate) async fn apply_image(
        &self,
        replica: &Replica,
        branch: &dyn Branch,
        stale: bool,
        mut changes: Vec<RowChange>,
    ) -> Result<()> {
        if changes.is_empty() {
            return Ok(());
        }
        if stale {
            let outdated = self.conflicting_stale_rows(replica, branch, &changes).await?;
            changes.splice(0..0, outdated.into_iter().map(RowChange::Delete));
        }
        branch.apply(replica, changes).await
    }

    /// Returns the rows of a stale replica whose unique values conflict with `changes`.
    ///
    /// The serving replicas accepted the changes, so these rows were updated or deleted there. If they still exist, the
    /// backfill restores their current version.
    async fn conflicting_stale_rows(
        &self,
        replica: &Replica,
        branch: &dyn Branch,
        changes: &[RowChange],
    ) -> Result<Vec<Row>> {
        let table = &replica.table;
        let mut touched: Vec<Vec<Value>> = changes
            .iter()
            .map(|change| match change {
                RowChange::Insert(row) | RowChange::Delete(row) | RowChange::Update { new: row, .. } => {
                    table.key_of(row)
                }
            })
            .collect();
        let mut outdated = vec![];
        for index in table.indexes.iter().filter(|index| index.unique) {
            let positions: Vec<usize> = index.columns.iter().filter_map(|c| table.position(*c)).collect();
            for change in changes {
                let (RowChange::Insert(new) | RowChange::Update { new, .. }) = change else { continue };
                let values: Vec<Value> = positions.iter().map(|p| new[*p].clone()).collect();
                if values.iter().any(Value::is_null) || index.is_pending(table, new) {
                    continue;
                }
                let conflicting_row = branch.find_unique(replica, Some(index.id), &values, LockMode::Exclusive).await?;
                let Some(key) = conflicting_row.map(|row| table.key_of(&row)) else { continue };
                if touched.iter().any(|touched_key| rows::same_values(touched_key, &key)) {
                    continue;
                }
                probes::rare("backfill: a stale row has the unique values of another row");
                let keys = std::slice::from_ref(&key);
                let locked = branch.lock(replica, keys, LockMode::Exclusive, LockWait::Wait).await?;
                outdated.extend(locked.into_iter().filter_map(|locked| locked.row));
                touched.push(key);
            }
        }
        Ok(outdated)
    }
}
