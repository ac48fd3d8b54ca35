//! Handles replicas that have lost committed writes, and lost fragments, which have no up-to-date replica left.
//!
//! These rules apply to `replication = 'all'`. Leaderless tables and replica groups track data loss themselves.
//!
//! Invariant: a lost fragment has exactly one entry in `replicas` and none in `joining`, so no replica is overwritten
//! before an operator has chosen the one to keep.

use super::replica_moves::{mark_stale, promote};
use super::{repartition_plan, replica_moves};
use crate::catalog::apply::errors::prerequisite_error;
use crate::{
    Catalog, CatalogCommand, CatalogVersion, Error, ErrorKind, Fragment, Fragmentation, RelationId, RelationName,
    Result, SiteId, Table,
};
use std::sync::Arc;

impl Table {
    /// Checks that a fragment of this table may be read or written.
    ///
    /// # Errors
    /// `DataCorrupted` if the fragment is lost.
    pub fn check_not_lost(&self, fragment: &Fragment) -> Result<()> {
        if !fragment.lost {
            return Ok(());
        }
        let fragment = &fragment.name;
        let table = &self.name;
        let message = format!("fragment \"{fragment}\" of table \"{table}\" has no up-to-date replica");
        Err(Error::new(ErrorKind::DataCorrupted, message)
            .detail("Its last serving replica is on a site whose data was erased or replaced with an older version.")
            .hint(format!(
                "If you still have the site's original data directory or database, start the site with that first. If \
statements still fail, run ACCEPT DATA LOSS FOR FRAGMENT \"{fragment}\" OF \"{table}\" to continue with the remaining \
rows. atoll.replicas lists all lost fragments."
            ))
            .table(table))
    }

    /// Checks that a fragment has a serving replica on `site`, and another serving replica to rebuild it from.
    ///
    /// # Errors
    /// `NotInPrerequisiteState` if either replica is missing. `DataCorrupted` if the fragment is lost.
    pub fn check_may_rebuild(&self, fragment: &Fragment, site: SiteId, site_name: &str) -> Result<()> {
        self.check_not_lost(fragment)?;
        let name = &fragment.name;
        if !fragment.replicas.contains(&site) {
            return Err(prerequisite_error(format!(
                "fragment \"{name}\" has no serving replica on site \"{site_name}\""
            ))
            .hint("atoll.replicas lists the replicas. A replica that is not serving is already being rebuilt."));
        }
        if fragment.replicas.len() == 1 {
            return Err(prerequisite_error(format!(
                "fragment \"{name}\" has no other serving replica to rebuild from"
            )));
        }
        Ok(())
    }
}

pub(crate) fn mark_site_data_lost(catalog: &mut Catalog, site: &str) -> Result<()> {
    let site = catalog.placement().site_named(site)?;
    let since = replica_moves::next_version(catalog);
    let has_target_on_site =
        |table: &&Arc<Table>| table.target_fragments().iter().any(|target| target.replicas.contains(&site));
    let splitting: Vec<RelationId> = catalog.tables.values().filter(has_target_on_site).map(|table| table.id).collect();
    repartition_plan::abort_repartition(catalog, &splitting);
    let is_on_site = |fragment: &Fragment| fragment.written_replicas().any(|replica| replica == site);
    for table in catalog.tables.values_mut() {
        if table.leaderless().is_none() && table.fragments.iter().any(is_on_site) {
            for fragment in Arc::make_mut(table).fragments.iter_mut().filter(|f| is_on_site(f)) {
                mark_replica_lost(fragment, site, since);
            }
        }
    }
    Ok(())
}

pub(crate) fn rebuild_replica(catalog: &mut Catalog, table: &RelationName, fragment: &str, site: &str) -> Result<()> {
    let (definition, position) = catalog.placement().fragment_named(Some(table), fragment)?;
    let id = definition.id;
    let damaged_site = catalog.placement().site_named(site)?;
    let since = replica_moves::next_version(catalog);
    definition.check_may_rebuild(&definition.fragments[position], damaged_site, site)?;
    replica_moves::update_co_located_fragments(catalog, id, position, |fragment| {
        mark_stale(fragment, damaged_site, since);
        Ok(())
    })
}

pub(crate) fn accept_loss(catalog: &mut Catalog, table: &RelationName, fragment: &str, site: &str) -> Result<()> {
    let (definition, position) = catalog.placement().fragment_named(Some(table), fragment)?;
    let id = definition.id;
    let chosen_site = catalog.placement().site_named(site)?;
    let since = replica_moves::next_version(catalog);
    if !catalog.placement().co_located_tables(id).iter().any(|table| table.fragments[position].lost) {
        return Err(prerequisite_error(format!("fragment \"{fragment}\" is not lost")));
    }
    if !definition.fragments[position].all_replicas().any(|replica| replica == chosen_site) {
        return Err(prerequisite_error(format!("fragment \"{fragment}\" has no replica on site \"{site}\"")));
    }
    replica_moves::update_co_located_fragments(catalog, id, position, |fragment| {
        fragment.lost = false;
        let Some(replica) = fragment.stale_replicas.remove(&chosen_site) else { return Ok(()) };
        fragment.replicas.clone().into_iter().for_each(|other| mark_stale(fragment, other, since));
        fragment.joining.insert(chosen_site, replica);
        promote(fragment, chosen_site)
    })
}

/// Rejects commands that would copy the rows of a lost fragment, or co-locate a new table with it.
pub(crate) fn check_lost_unchanged(catalog: &Catalog, before: &Catalog, command: &CatalogCommand) -> Result<()> {
    for (table, fragment) in catalog.placement().lost_fragments() {
        let is_new_child = |child: &Arc<Table>| {
            !before.tables.contains_key(&child.id)
                && matches!(child.fragmentation, Fragmentation::Derived { parent, .. } if parent == table.id)
        };
        let is_repartitioning =
            matches!(command, CatalogCommand::Repartition { .. }) && table.repartitioning.in_progress.is_some();
        if !fragment.joining.is_empty() || is_repartitioning || catalog.tables.values().any(is_new_child) {
            table.check_not_lost(fragment)?;
        }
    }
    Ok(())
}

fn mark_replica_lost(fragment: &mut Fragment, site: SiteId, since: CatalogVersion) {
    if fragment.replicas != [site] {
        return mark_stale(fragment, site, since);
    }
    fragment.lost = true;
    let joining: Vec<SiteId> = fragment.joining.keys().copied().collect();
    joining.into_iter().for_each(|other| mark_stale(fragment, other, since));
}
