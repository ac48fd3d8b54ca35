//! Inserts rows and locks their parent rows in one request, if all are at one site on another node.
//!
//! Invariant: the locks are those that the foreign key checks would take next. Those checks still run, and find the
//! parents in the transaction's cache.

use super::Writer;
use crate::rows::references;
use crate::sites::route;
use crate::transaction::constraints::PendingChecks;
use crate::transaction::placement::{MAX_CONCURRENT_LOOKUPS, PlacedChange, unique_columns};
use atoll_model::{Result, SiteId, Table, Value};
use atoll_ports::site::ParentLookup;
use std::sync::Arc;

impl Writer<'_> {
    /// Returns the lookups that can travel with a write. There are none unless all of them can.
    pub(super) fn parents_to_lock(
        &self,
        table: &Table,
        placed: &[PlacedChange],
        checks: &PendingChecks<'_>,
    ) -> Option<Vec<ParentLookup>> {
        let keys = checks.immediate_parents(MAX_CONCURRENT_LOOKUPS)?;
        let site = only_site(table)?;
        let is_remote = self.catalog.definitions().sites().is_stored_embedded(site)
            && self.node.sites.get(site).ok()?.site.pushdown().is_some();
        if !is_remote || self.skips_foreign_keys(table, table) || placed.iter().any(|own| own.from.is_some()) {
            return None;
        }
        let mut lookups = Vec::new();
        for (parent, index, values) in keys {
            if self.parent_cache.lock().get(parent.id, index, &values).is_none() {
                let replica = route::replica(parent, 0, only_site(parent).filter(|own| *own == site)?).ok()?;
                let values = references::convert_all(values, parent, unique_columns(parent, index).ok()?)?;
                lookups.push(ParentLookup { replica, index, values });
            }
        }
        (!lookups.is_empty()).then_some(lookups)
    }

    /// Writes changes for which [`Writer::parents_to_lock`] has returned `lookups`.
    pub(super) async fn insert_with_parents(
        &self,
        table: &Arc<Table>,
        placed: Vec<PlacedChange>,
        lookups: Vec<ParentLookup>,
    ) -> Result<()> {
        let replica = route::first_replica(table, 0)?;
        let changes: Vec<_> = placed.into_iter().map(|own| own.change).collect();
        self.node.meters.count_changes(table, 0, &changes);
        self.usage.record_write(&table.fragments[0]);
        self.node.sites.get(replica.site)?.write_metrics.count(&changes);
        let branch = self.branches.branch_at(replica.site).await?;
        let found = branch.apply_and_lock_parents(&replica, &changes, &lookups).await;
        for lookup in lookups.iter().take(self.branches.detect_site_failure(replica.site, found)?) {
            if !self.catalog.sees_newest_catalog() {
                self.catalog.check_searched(&lookup.replica.table)?;
            }
            let values: Vec<&Value> = lookup.values.iter().collect();
            self.parent_cache.lock().put(lookup.replica.table.id, lookup.index, &values, 0);
        }
        Ok(())
    }
}

/// Returns the site of a table that has one replica of one fragment.
fn only_site(table: &Table) -> Option<SiteId> {
    let is_plain = table.fragments.len() == 1 && table.leaderless().is_none();
    route::of_fragment(table, 0).ok().filter(|_| is_plain)?.single_write_site()
}
