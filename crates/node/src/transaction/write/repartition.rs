//! Writes to the target fragments of a split or merge.
//!
//! Invariants: a transaction writes a row to a target fragment only while it holds that row's lock at the source
//! fragment's first replica. Targets start empty and miss no write. A target's rows are therefore never out of date,
//! and a target can lack only rows that have not been written since it was created.

use super::PlacedChange;
use super::backfill::BackfillWriter;
use crate::context::NodeContext;
use crate::route;
use crate::rows;
use crate::transaction::branches::Branches;
use atoll_model::{Error, ErrorKind, Fragment, Result, SiteId, Table, Value};
use atoll_ports::site::{Replica, RowChange};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The changes to each target fragment, by position.
pub(crate) type TargetWrites = Vec<Vec<RowChange>>;

/// Translates a table's changes to changes of its target fragments. Returns `None` if there are none.
pub(super) fn target_writes(table: &Table, placed: &[PlacedChange]) -> Result<Option<TargetWrites>> {
    if table.target_fragments().is_empty() {
        return Ok(None);
    }
    let mut changes = vec![vec![]; table.target_fragments().len()];
    let is_source = |fragment_index: Option<usize>| {
        fragment_index.is_some_and(|fragment_index| table.repartition_of(fragment_index).is_some())
    };
    for PlacedChange { change, from, to } in placed {
        if let RowChange::Update { old, .. } | RowChange::Delete(old) = change
            && is_source(*from)
        {
            changes[target_for_row(table, old)?].push(RowChange::Delete(old.clone()));
        }
        if let RowChange::Update { new, .. } | RowChange::Insert(new) = change
            && is_source(*to)
        {
            changes[target_for_row(table, new)?].push(RowChange::Insert(new.clone()));
        }
    }
    Ok(changes.iter().any(|target_changes| !target_changes.is_empty()).then_some(changes))
}

pub(crate) fn target_for_row(table: &Table, row: &[Value]) -> Result<usize> {
    table.target_of(row).ok_or_else(|| misplaced_row_error(table))
}

pub(crate) fn misplaced_row_error(table: &Table) -> Error {
    Error::new(ErrorKind::DataCorrupted, format!("a row of table \"{}\" is stored in the wrong fragment", table.name))
        .hint("Run VERIFY to find it.")
        .table(&table.name)
}

pub(crate) fn replicas_of<'a>(table: &'a Arc<Table>, target: &'a Fragment) -> impl Iterator<Item = Replica> + 'a {
    target.replicas.iter().map(|site| Replica { site: *site, fragment: target.id, table: table.clone() })
}

/// Repeats the writes to source fragments in their target fragments.
pub(crate) struct TargetWriter<'a> {
    pub(in crate::transaction) node: &'a NodeContext,
    pub(in crate::transaction) branches: Branches<'a>,
    pub(in crate::transaction) backfill: BackfillWriter<'a>,
}

impl TargetWriter<'_> {
    /// Applies changes to the target fragments. The caller must hold the row locks on the sources.
    pub(crate) async fn write_targets(&self, table: &Arc<Table>, changes: TargetWrites) -> Result<()> {
        let written: Vec<_> =
            table.target_fragments().iter().zip(changes).filter(|(_, changes)| !changes.is_empty()).collect();
        let mut sites: Vec<SiteId> = written.iter().flat_map(|(target, _)| target.replicas.clone()).collect();
        for fragment_index in table.source_positions() {
            sites.push(route::first_replica(table, fragment_index)?.site);
        }
        let participants =
            sites.into_iter().map(|site| self.node.sites.participant(site)).collect::<Result<BTreeSet<_>>>()?;
        if participants.len() > 1 {
            // The previous holder of a row lock may not have committed on the target yet.
            self.node.coordinator.open_snapshots(participants.into_iter().collect(), |_| async { Ok(()) }).await?;
        }
        for (target, changes) in written {
            let images = rows::after_images(table, changes);
            for replica in replicas_of(table, target) {
                let outcome = self.backfill.write_images(&replica, false, &images).await;
                self.branches.detect_site_failure(replica.site, outcome)?;
            }
        }
        Ok(())
    }
}
