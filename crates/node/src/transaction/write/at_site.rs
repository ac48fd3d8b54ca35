//! Updates one row with a single request, in which its site locks the row and computes the new values.

use super::Writer;
use crate::shared::context::NodeContext;
use crate::sites::route;
use crate::transaction::entrance::Changes;
use crate::transaction::placement::PlacedChange;
use atoll_model::{ColumnMask, Error, ErrorKind, Result, Table, Value};
use atoll_ports::cluster::FragmentRef;
use atoll_ports::counters::{Event, Subject};
use atoll_ports::query::SiteExpr;

impl Writer<'_> {
    /// Updates a row with a single request to its site, if [`can_update_at_site`] has accepted that. Returns `None` if
    /// the caller must lock and write the row instead.
    pub(in crate::transaction) async fn update_at_site(
        &self,
        fragment: &FragmentRef,
        key: &[Value],
        set: &[(usize, SiteExpr)],
    ) -> Result<Option<bool>> {
        let table = &fragment.table;
        let fragment_index = fragment.position;
        let mut replica = route::first_replica(table, fragment_index)?;
        // The update of a row that is already locked can be buffered instead.
        let open_branch = self.branches.existing_branch(self.node.sites.participant(replica.site)?)?;
        if open_branch.is_some_and(|branch| branch.has_cached_lock(&replica, key)) {
            return Ok(None);
        }
        let table = &self.entrance.enter(table, Changes::UpdateAtSite(fragment_index)).await?;
        self.usage.record_write(&table.fragments[fragment_index]);
        self.node.meters.count_key(table, fragment_index, key);
        let snapshots = &self.row_locks.snapshots;
        let branch = snapshots.branch_for_locking(replica.site, &[replica.site]).await?;
        // A replica group may have moved to this node since the check above.
        let has_become_local = |error: &Error| error.kind() == ErrorKind::NotSupported;
        let audience = self.capture.audience(table);
        // Arithmetic uses no large value.
        if set.iter().all(|(_, expr)| matches!(expr, SiteExpr::Arithmetic(..) | SiteExpr::Value(..)))
            && !self.capture.needs_whole_rows(table, audience)
        {
            replica.needed = ColumnMask::NONE;
        }
        let outcome = if !audience.is_empty() {
            let change = match branch.update_returning(&replica, key, set).await {
                Err(error) if has_become_local(&error) => return Ok(None),
                change => self.branches.detect_site_failure(replica.site, change)?,
            };
            let placed =
                change.map(|change| PlacedChange { change, from: Some(fragment_index), to: Some(fragment_index) });
            Box::pin(self.capture.record(table, self.capture.encode(table, audience, placed.as_slice())?)).await?;
            Ok(placed.is_some())
        } else {
            branch.update_row(&replica, key, set).await
        };
        if outcome.as_ref().is_err_and(has_become_local) {
            return Ok(None);
        }
        let exists = self.branches.detect_site_failure(replica.site, outcome)?;
        if exists {
            self.node.sites.write_metrics(replica.site)?.count_update();
            self.counters.add(Subject::Table(table.id), &[(Event::Update, 1)]);
        } else {
            snapshots.confirm_absence(&[replica.site]).await?;
        }
        Ok(Some(exists))
    }
}

/// Returns true if a fragment has one replica, its site can update a row in one request, and the update needs no further
/// checks.
pub(in crate::transaction) fn can_update_at_site(
    node: &NodeContext,
    fragment: &FragmentRef,
    set: &[(usize, SiteExpr)],
) -> Result<bool> {
    let FragmentRef { table, position } = fragment;
    let site = route::first_replica(table, *position)?.site;
    Ok(route::of_fragment(table, *position)?.single_write_site().is_some()
        && table.repartition_of(*position).is_none()
        && table.leaderless().is_none()
        && table.row_version_position().is_none()
        && node.sites.site(site)?.supports_update_row()
        && !set.iter().any(|(column, _)| needs_constraint_checks(table, *column)))
}

/// Returns true if updating a column needs further work, because it determines placement, is in a global index, or is
/// subject to a unique, foreign key, NOT NULL or CHECK constraint.
fn needs_constraint_checks(table: &Table, position: usize) -> bool {
    let column = &table.columns[position];
    let mut checked = table.indexes.iter().filter(|index| index.unique || table.global_index(Some(index.id)).is_some());
    let is_indexed = checked.any(|index| index.columns.contains(&column.id));
    let is_foreign_key = table.foreign_keys.iter().any(|key| key.columns.contains(&column.id));
    let affects_placement = table.fragmentation_positions().contains(&position) || table.key.contains(&column.id);
    is_indexed || is_foreign_key || affects_placement || column.not_null || !table.checks.is_empty()
}
