//! Writes to the target fragments of a split, a merge, a layout change or a rekey.
//!
//! Invariants:
//! - A transaction writes a row to a target fragment only while it holds that row's lock at the source fragment's first
//!   replica. Test: `random_scenarios_keep_all_guarantees`.
//! - Targets start empty and miss no write. A target's rows are therefore never out of date, and a target can lack only
//!   rows that have not been written since it was created.
//!   Test: `split_does_not_block_writers_yields_to_ddl_and_survives_crash`.

use super::backfill::BackfillWriter;
use crate::rows::{self, AfterImage};
use crate::shared::context::NodeContext;
use crate::sites::route;
use crate::transaction::branches::Branches;
use crate::transaction::catalog::CatalogView;
use crate::transaction::placement::PlacedChange;
use atoll_model::{
    Catalog, Error, ErrorKind, Fragment, ParticipantId, RekeyProjection, Result, Row, RowPlacement, SiteId, Table,
    Value, probes,
};
use atoll_ports::site::{Replica, RowChange};
use atoll_ports::task::delay_point;
use atoll_ports::work::join_all;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The rows to write to one replica of a target.
type ImageBatch = (Replica, Arc<[AfterImage]>);

/// The number of fragments at one participant that get a request at the same time, if the cluster spans regions.
const MAX_DISTANT_REQUESTS: usize = 16;

/// Returns for how many fragments a repartition sends its requests at once. Within a region, that would only add load.
pub(crate) fn concurrent_requests(node: &NodeContext) -> usize {
    if node.sites.regions().are_several() { MAX_DISTANT_REQUESTS } else { 1 }
}

/// Changes to the target fragments of one table.
#[derive(Default)]
pub(crate) struct TargetWrites {
    /// The positions of the source fragments that store the rows.
    sources: BTreeSet<usize>,
    /// The changes to each target fragment, by position.
    changes: BTreeMap<usize, Vec<RowChange>>,
}

impl TargetWrites {
    pub(crate) fn add(&mut self, source: usize, target: usize, change: RowChange) {
        self.sources.insert(source);
        self.changes.entry(target).or_default().push(change);
    }
}

/// Translates a table's changes to changes of its target fragments. Returns `None` if there are none.
pub(super) fn target_writes(
    catalog: &CatalogView<'_>,
    table: &Table,
    placed: &[PlacedChange],
) -> Result<Option<TargetWrites>> {
    if table.target_fragments().is_empty() || table.target_layout().is_some_and(|layout| layout.blocks_writers) {
        return Ok(None);
    }
    let mut writes = TargetWrites::default();
    let router = TargetRouter::new(&catalog.definitions(), table)?;
    let is_source = |position: &usize| table.repartition_of(*position).is_some();
    for PlacedChange { change, from, to } in placed {
        // An old row that no target accepts has not been copied.
        if let RowChange::Update { old, .. } | RowChange::Delete(old) = change
            && let Some(source) = from.filter(is_source)
            && let Ok(Some((target, row))) = router.route(source, Cow::Borrowed(old.as_slice()))
        {
            writes.add(source, target, RowChange::Delete(row));
        }
        if let RowChange::Update { new, .. } | RowChange::Insert(new) = change
            && let Some(source) = to.filter(is_source)
            && let Some((target, row)) = router.route(source, Cow::Borrowed(new.as_slice()))?
        {
            writes.add(source, target, RowChange::Insert(row));
        }
    }
    Ok((!writes.changes.is_empty()).then_some(writes))
}

/// Finds the targets of a table's rows.
pub(crate) struct TargetRouter<'a> {
    table: &'a Table,
    projection: Option<RekeyProjection<'a>>,
    /// For rows that follow their parent rows, the root table and the position of the co-location column.
    hashing_root: Option<(Arc<Table>, usize)>,
}

impl<'a> TargetRouter<'a> {
    pub(crate) fn new(catalog: &Catalog, table: &'a Table) -> Result<Self> {
        let root = catalog.placement().hashing_root(table).filter(|_| table.has_targets_of_parent());
        let hashing_root = root.cloned().zip(table.fragmentation_positions().pop());
        Ok(TargetRouter { table, projection: table.rekey_projection()?, hashing_root })
    }

    /// Returns the position of the target for a row of the fragment at `source`, and the row as it is stored there.
    /// Returns `None` if the row belongs in no target yet.
    pub(crate) fn route(&self, source: usize, row: Cow<'_, [Value]>) -> Result<Option<(usize, Row)>> {
        let Some(projection) = &self.projection else {
            let target = match &self.hashing_root {
                Some((root, column)) => {
                    root.target_by_hash(source, &row[*column]).ok_or_else(|| misplaced_row_error(self.table))?
                }
                None => target_for_row(self.table, source, &row)?,
            };
            return Ok(Some((target, row.into_owned())));
        };
        let Some(projected) = projection.project(&row)? else { return Ok(None) };
        match projection.target.place(&projected) {
            RowPlacement::Fragment(target) => Ok(Some((target, projected))),
            RowPlacement::WithParent => Ok(Some((source, projected))),
            RowPlacement::Nowhere => Err(misplaced_row_error(self.table)),
        }
    }
}

/// Returns the position of the target for a row of the fragment at `source`.
pub(crate) fn target_for_row(table: &Table, source: usize, row: &[Value]) -> Result<usize> {
    match table.target_layout() {
        Some(layout) if layout.keeps_bounds => Ok(source),
        _ => table.target_of(row).ok_or_else(|| misplaced_row_error(table)),
    }
}

/// Returns the error for a row that no target accepts. It omits the row, because every role can read it in a view.
pub(crate) fn misplaced_row_error(table: &Table) -> Error {
    if table
        .target_layout()
        .is_some_and(|layout| matches!(layout.fragmentation, atoll_model::Fragmentation::Regional(_)))
    {
        let message = format!("the new region column of table \"{}\" has a value that is not a region", table.name);
        return Error::new(ErrorKind::CheckViolation, message)
            .hint("Every row must have one of the regions in atoll.regions, and none may have NULL.")
            .table(&table.name);
    }
    if table.target_layout().is_some() {
        let message = format!("no partition of the new layout of relation \"{}\" found for row", table.name);
        return Error::new(ErrorKind::CheckViolation, message)
            .hint("A DEFAULT partition accepts all other rows, including those whose partition key is NULL.")
            .table(&table.name);
    }
    probes::rare("unexpected: repartition: a row is in the wrong fragment");
    Error::new(ErrorKind::DataCorrupted, format!("a row of table \"{}\" is stored in the wrong fragment", table.name))
        .hint("Run VERIFY to find it.")
        .table(&table.name)
}

pub(crate) fn replicas_of<'a>(table: &'a Arc<Table>, target: &'a Fragment) -> impl Iterator<Item = Replica> + 'a {
    target.replicas.iter().map(|site| Replica::new(*site, target.id, target_definition(table).clone()))
}

/// Returns the definition under which the targets of a table store their rows.
pub(crate) fn target_definition(table: &Arc<Table>) -> &Arc<Table> {
    table.rekey().map_or(table, |rekey| &rekey.target)
}

/// Repeats the writes to source fragments in their target fragments.
pub(crate) struct TargetWriter<'a> {
    pub(in crate::transaction) node: &'a NodeContext,
    pub(in crate::transaction) branches: Branches<'a>,
    pub(in crate::transaction) backfill: BackfillWriter<'a>,
}

impl TargetWriter<'_> {
    /// Applies changes to the target fragments. The caller must hold the row locks on the sources.
    pub(crate) async fn write_targets(&self, table: &Arc<Table>, writes: TargetWrites) -> Result<()> {
        let targets = table.target_fragments();
        let written: Vec<_> = writes.changes.into_iter().map(|(target, changes)| (&targets[target], changes)).collect();
        delay_point("repartition: between the writes to a source and to its targets").await;
        let mut sites: Vec<SiteId> = written.iter().flat_map(|(target, _)| target.replicas.clone()).collect();
        for fragment_index in writes.sources {
            sites.push(route::first_replica(table, fragment_index)?.site);
        }
        let participants =
            sites.into_iter().map(|site| self.node.sites.participant(site)).collect::<Result<BTreeSet<_>>>()?;
        if participants.len() > 1 {
            // The previous holder of a row lock may not have committed on the target yet.
            self.node.coordinator.wait_for_partial_commits(participants.into_iter().collect()).await?;
        }
        let mut batches: BTreeMap<ParticipantId, Vec<ImageBatch>> = BTreeMap::new();
        for (target, changes) in written {
            let images: Arc<[AfterImage]> = rows::after_images(target_definition(table), changes).into();
            for replica in replicas_of(table, target) {
                // Branches are opened one at a time, because that may wait for admission.
                self.branches.branch_at(replica.site).await?;
                batches.entry(self.node.sites.participant(replica.site)?).or_default().push((replica, images.clone()));
            }
        }
        // The locks on the sources order the writers of a row, so the order of the participants does not matter.
        let concurrent: Vec<_> = batches.into_values().map(|batches| self.write_batches(batches)).collect();
        join_all(concurrent).await.into_iter().collect()
    }

    async fn write_batches(&self, batches: Vec<ImageBatch>) -> Result<()> {
        for chunk in batches.chunks(concurrent_requests(self.node)) {
            let mut writes = Vec::with_capacity(chunk.len());
            for (replica, images) in chunk {
                writes.push(self.write_batch(replica, images));
            }
            join_all(writes).await.into_iter().collect::<Result<()>>()?;
        }
        Ok(())
    }

    async fn write_batch(&self, replica: &Replica, images: &[AfterImage]) -> Result<()> {
        let outcome = self.backfill.write_images(replica, false, images).await;
        self.branches.detect_site_failure(replica.site, outcome)
    }
}
