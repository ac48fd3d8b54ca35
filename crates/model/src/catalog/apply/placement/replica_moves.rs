//! Online changes to the replicas of a fragment: moves, and marking replicas stale while their site is down.
//!
//! Invariants:
//! - A fragment always has a serving replica. A site appears in at most one of `replicas`, `joining` and
//!   `stale_replicas`.
//! - Corresponding fragments of co-located tables always have their serving replicas on the same sites, so they are
//!   moved, marked stale and restored together.
//! - A table's definition cannot change while one of its replicas may be stale, so constraints are never built on stale
//!   rows.

use super::repartition_plan;
use crate::catalog::apply::errors::prerequisite_error;
use crate::catalog::objects::tables::layout::can_mark_stale;
use crate::{
    Catalog, CatalogVersion, Error, ErrorKind, Fragment, PendingReplica, RelationId, RelationName, Result, SiteId,
    Tables,
};
use std::sync::Arc;

/// Applies `change` to the fragment at `position` in every table that is co-located with `table`.
pub(super) fn update_co_located_fragments(
    catalog: &mut Catalog,
    table: RelationId,
    position: usize,
    mut change: impl FnMut(&mut Fragment) -> Result<()>,
) -> Result<()> {
    for id in catalog.placement().co_located(table) {
        if let Some(table) = catalog.tables.get_mut(&id)
            && let Some(fragment) = Arc::make_mut(table).fragments.get_mut(position)
        {
            change(fragment)?;
        }
    }
    Ok(())
}

pub(crate) fn begin_move(
    catalog: &mut Catalog,
    table: &RelationName,
    fragment: &str,
    from: Option<&str>,
    to: &str,
) -> Result<()> {
    let (table, position) = catalog.placement().fragment_named(Some(table), fragment)?;
    let id = table.id;
    let moved = &table.fragments[position];
    let target = catalog.placement().site_named(to)?;
    let source = match (from, moved.replicas.as_slice()) {
        (Some(name), _) => catalog.placement().site_named(name)?,
        (None, [only]) => *only,
        (None, _) => {
            return Err(Error::new(
                ErrorKind::InvalidParameterValue,
                format!(
                    "source site must be specified because fragment \"{fragment}\" has {} replicas",
                    moved.replicas.len()
                ),
            )
            .hint("Use MOVE FRAGMENT f FROM site TO site."));
        }
    };
    // A stale replica can be moved too, because the new replica is backfilled from the serving ones.
    if !moved.replicas.contains(&source) && !moved.stale_replicas.contains_key(&source) {
        return Err(prerequisite_error(format!(
            "fragment \"{fragment}\" has no serving replica on site \"{}\"",
            catalog.sites.name_of(source)
        )));
    }
    if moved.all_replicas().any(|site| site == target) {
        return Err(prerequisite_error(format!("fragment \"{fragment}\" already has a replica on site \"{to}\"")));
    }
    // Several stale replicas would otherwise keep each other from being replaced.
    let is_repair = moved.stale_replicas.contains_key(&source);
    let mut other_stale = moved.stale_replicas.iter().filter(|(site, _)| **site != source);
    if !moved.joining.is_empty() || other_stale.any(|(_, replica)| !is_repair || replica.replaces.is_some()) {
        return Err(prerequisite_error(format!(
            "a replica of fragment \"{fragment}\" is being backfilled or is stale"
        ))
        .hint("Check its progress in atoll.moves and wait for it to finish, or use CANCEL MOVE."));
    }
    let pending = PendingReplica { replaces: Some(source), stale: false, since: next_version(catalog) };
    update_co_located_fragments(catalog, id, position, |fragment| {
        fragment.joining.insert(target, pending);
        Ok(())
    })
}

pub(crate) fn cancel_move(catalog: &mut Catalog, table: &RelationName, fragment: &str) -> Result<()> {
    let (table, position) = catalog.placement().fragment_named(Some(table), fragment)?;
    let id = table.id;
    let moved = &table.fragments[position];
    if table.repartition_of(position).is_some() {
        repartition_plan::abort_repartition(catalog, &catalog.placement().co_located(id));
        return Ok(());
    }
    let is_move_target = |replica: &PendingReplica| replica.replaces.is_some();
    if !moved.joining.values().chain(moved.stale_replicas.values()).any(is_move_target) {
        return Err(prerequisite_error(format!("fragment \"{fragment}\" is not being moved")));
    }
    update_co_located_fragments(catalog, id, position, |fragment| {
        fragment.joining.retain(|_, replica| !is_move_target(replica));
        fragment.stale_replicas.retain(|_, replica| !is_move_target(replica));
        Ok(())
    })
}

pub(crate) fn promote_replica(catalog: &mut Catalog, table: &RelationName, fragment: &str, site: &str) -> Result<()> {
    let (table, position) = catalog.placement().fragment_named(Some(table), fragment)?;
    let id = table.id;
    let site = catalog.placement().site_named(site)?;
    update_co_located_fragments(catalog, id, position, |fragment| promote(fragment, site))
}

pub(crate) fn mark_site_stale(catalog: &mut Catalog, site: &str, lost: bool) -> Result<()> {
    let site = catalog.placement().site_named(site)?;
    let since = next_version(catalog);
    let mut changed = false;
    for table in catalog.tables.values_mut() {
        if !table.fragments.iter().any(|f| can_mark_stale(table, f, site, lost)) {
            continue;
        }
        changed = true;
        let table = Arc::make_mut(table);
        let affected: Vec<bool> = table.fragments.iter().map(|f| can_mark_stale(table, f, site, lost)).collect();
        for (fragment, _) in table.fragments.iter_mut().zip(affected).filter(|(_, is_affected)| *is_affected) {
            mark_stale(fragment, site, since);
        }
    }
    let no_replica_error =
        || prerequisite_error(format!("no replica on site \"{}\" can be marked stale", catalog.sites.name_of(site)));
    if changed { Ok(()) } else { Err(no_replica_error()) }
}

pub(crate) fn rejoin(catalog: &mut Catalog, site: &str) -> Result<()> {
    let site = catalog.placement().site_named(site)?;
    let since = next_version(catalog);
    let mut changed = false;
    for table in catalog.tables.values_mut() {
        if !table.fragments.iter().any(|f| !f.lost && f.stale_replicas.contains_key(&site)) {
            continue;
        }
        changed = true;
        for fragment in Arc::make_mut(table).fragments.iter_mut().filter(|f| !f.lost) {
            if let Some(replica) = fragment.stale_replicas.remove(&site) {
                fragment.joining.insert(site, PendingReplica { since, ..replica });
            }
        }
    }
    let no_replica_error =
        || prerequisite_error(format!("no replica on site \"{}\" is marked stale", catalog.sites.name_of(site)));
    if changed { Ok(()) } else { Err(no_replica_error()) }
}

/// Rejects changes to the definition of a table that has stale replicas, or an adopted fragment that is being
/// moved.
pub(crate) fn check_replicas_up_to_date(tables: &Tables, before: &Catalog) -> Result<()> {
    for (_, old, new) in tables.changes_since(&before.tables) {
        let (Some(old), Some(table)) = (old, new) else { continue };
        let is_moving_adopted = |f: &Fragment| !f.adopted.is_empty() && !f.joining.is_empty();
        if old.fragments.iter().any(Fragment::has_stale_replicas) && !old.eq_ignoring_replicas(table) {
            return Err(prerequisite_error(format!("a replica of table \"{}\" is not up to date", table.name))
                .hint("Retry when all replicas are serving again. Their progress is shown in atoll.moves."));
        }
        if table.fragments.iter().any(is_moving_adopted) && !old.eq_ignoring_replicas(table) {
            return Err(prerequisite_error(format!("a fragment of table \"{}\" is being moved", table.name))
                .hint("Wait for the move to finish, or use CANCEL MOVE."));
        }
    }
    Ok(())
}

/// Returns the version that the catalog will have after the current command.
pub(super) fn next_version(catalog: &Catalog) -> CatalogVersion {
    CatalogVersion(catalog.version.0 + 1)
}

/// Takes a serving or joining replica out of service until it has caught up.
pub(super) fn mark_stale(fragment: &mut Fragment, site: SiteId, since: CatalogVersion) {
    let replaces = fragment.joining.remove(&site).and_then(|replica| replica.replaces);
    fragment.replicas.retain(|s| *s != site);
    fragment.stale_replicas.insert(site, PendingReplica { replaces, stale: true, since });
}

/// Promotes the joining replica on `site` to a serving replica and removes the replica that it replaces, if any.
pub(super) fn promote(fragment: &mut Fragment, site: SiteId) -> Result<()> {
    let Some(replica) = fragment.joining.remove(&site) else {
        return Err(prerequisite_error(format!(
            "no replica of fragment \"{}\" is being backfilled on that site",
            fragment.name
        )));
    };
    let Some(source) = replica.replaces else {
        fragment.replicas.push(site);
        return Ok(());
    };
    fragment.adopted.remove(&source);
    match fragment.replicas.iter().position(|s| *s == source) {
        Some(position) => fragment.replicas[position] = site,
        // The source replica was marked stale during the move.
        None => {
            fragment.stale_replicas.remove(&source);
            fragment.joining.remove(&source);
            fragment.replicas.push(site);
        }
    }
    Ok(())
}
