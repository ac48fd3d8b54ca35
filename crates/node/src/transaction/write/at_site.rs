//! Updates one row of an external database with a single statement, which locks the row and computes the new values.
//!
//! Invariant: the update can violate only CHECK constraints, for which the caller gets the new row.
//! Test: `updates_at_a_site_obey_constraints`.

use super::Writer;
use crate::shared::context::NodeContext;
use crate::sites::route;
use crate::transaction::entrance::Changes;
use crate::transaction::placement::PlacedChange;
use atoll_model::{Result, SiteEngine, Table, Value};
use atoll_ports::cluster::{FragmentRef, SiteUpdate};
use atoll_ports::counters::{Event, Subject};
use atoll_ports::query::SiteExpr;
use atoll_ports::site::RowChange;

impl Writer<'_> {
    /// Updates a row with a single request to its site, if [`can_update_at_site`] has accepted that.
    pub(in crate::transaction) async fn update_at_site(
        &self,
        fragment: &FragmentRef,
        key: &[Value],
        set: &[(usize, SiteExpr)],
    ) -> Result<SiteUpdate> {
        let table = &fragment.table;
        let fragment_index = fragment.position;
        let replica = route::first_replica(table, fragment_index)?;
        let table = &self.entrance.enter(table, Changes::UpdateAtSite(fragment_index)).await?;
        self.entrance.locks.lock_partition(table, fragment_index).await?;
        self.usage.record_write(&table.fragments[fragment_index]);
        self.node.meters.count_key(table, fragment_index, key);
        let snapshots = &self.row_locks.snapshots;
        let branch = snapshots.branch_for_locking(replica.site, &[replica.site]).await?;
        let Some(pushdown) = branch.update_pushdown() else { return Ok(SiteUpdate::Declined) };
        let audience = self.capture.audience(table);
        let outcome = if audience.is_empty() && table.checks.is_empty() {
            let exists = pushdown.update_row(&replica, key, set).await;
            if self.branches.detect_site_failure(replica.site, exists)? {
                SiteUpdate::Updated(None)
            } else {
                SiteUpdate::NotFound
            }
        } else {
            let change = pushdown.update_returning(&replica, key, set).await;
            let change = self.branches.detect_site_failure(replica.site, change)?;
            let placed =
                change.map(|change| PlacedChange { change, from: Some(fragment_index), to: Some(fragment_index) });
            if !audience.is_empty() {
                Box::pin(self.capture.record(table, self.capture.encode(table, audience, placed.as_slice())?)).await?;
            }
            match placed {
                Some(PlacedChange { change: RowChange::Update { new, .. }, .. }) => SiteUpdate::Updated(Some(new)),
                _ => SiteUpdate::NotFound,
            }
        };
        if matches!(outcome, SiteUpdate::NotFound) {
            snapshots.confirm_absence(&[replica.site]).await?;
        } else {
            self.node.sites.write_metrics(replica.site)?.count_update();
            self.counters.add(Subject::Table(table.id), &[(Event::Update, 1)]);
        }
        Ok(outcome)
    }
}

/// Returns true if a fragment has one replica, its site is a PostgreSQL database, and the update needs no further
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
        && node.sites.site(site)?.engine() == SiteEngine::Postgres
        && !set.iter().any(|(position, value)| needs_constraint_checks(table, *position, value)))
}

/// Returns true if assigning a value to a column needs further work. It does if the column determines placement, is in
/// a global index, a unique index or a foreign key, or if the value may violate NOT NULL.
fn needs_constraint_checks(table: &Table, position: usize, value: &SiteExpr) -> bool {
    let column = &table.columns[position];
    let mut checked = table.indexes.iter().filter(|index| index.unique || table.global_index(Some(index.id)).is_some());
    let is_indexed = checked.any(|index| index.columns.contains(&column.id));
    let is_foreign_key = table.foreign_keys.iter().any(|key| key.columns.contains(&column.id));
    let affects_placement = table.fragmentation_positions().contains(&position) || table.key.contains(&column.id);
    is_indexed || is_foreign_key || affects_placement || (column.not_null && may_be_null(table, value))
}

fn may_be_null(table: &Table, expr: &SiteExpr) -> bool {
    match expr {
        SiteExpr::Column { position, .. } => !table.columns[*position].not_null,
        SiteExpr::Value(_, value) => value.is_null(),
        SiteExpr::Arithmetic(_, left, right, _) => may_be_null(table, left) || may_be_null(table, right),
        _ => true,
    }
}
