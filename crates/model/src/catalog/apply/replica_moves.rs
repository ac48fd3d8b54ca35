//! Online changes to the replicas of a fragment: moves, and marking replicas stale while their site is down.
//!
//! Invariants:
//! - A fragment always has a serving replica. A site appears in at most one of `replicas`, `joining` and
//!   `stale_replicas`.
//! - Corresponding fragments of co-located tables always have their serving replicas on the same sites, so they are
//!   moved, marked stale and restored together.
//! - A table's definition cannot change while one of its replicas may be stale, so constraints are never built on stale
//!   rows.

use crate::catalog::{Catalog, Fragment, OnReplicaDown, PendingReplica, Table};
use crate::{CatalogVersion, Error, ErrorKind, Fragmentation, RelationId, RelationName, Result, SiteId};
use std::sync::Arc;

impl Catalog {
    /// Returns the tables that are co-located with `table`, including itself. The root, from which the others are
    /// derived, comes first.
    pub fn co_located(&self, table: RelationId) -> Vec<RelationId> {
        let mut root = table;
        while let Some(Fragmentation::Derived { parent, .. }) = self.tables.get(&root).map(|t| &t.fragmentation) {
            root = *parent;
        }
        let (mut group, mut next) = (vec![root], 0);
        while let Some(parent) = group.get(next).copied() {
            group.extend(self.derived_from(parent).iter().map(|t| t.id));
            next += 1;
        }
        group
    }

    /// Looks up a declared or implicit fragment by name and returns its table and position. A table with a single
    /// fragment can be given by its own name.
    ///
    /// # Errors
    /// `UndefinedTable` if there is no such fragment. `InvalidParameterValue` if several tables have a fragment with
    /// this name.
    pub fn fragment_named(&self, table: Option<&RelationName>, fragment: &str) -> Result<(&Arc<Table>, usize)> {
        if table.is_none()
            && let Some(matches) = self.fragment(RelationName::public(fragment))
        {
            return Ok(matches);
        }
        let is_candidate = |t: &Arc<Table>| table.is_none_or(|name| t.name == *name);
        let position_in = |t: &Table| t.fragments.iter().position(|f| f.name == fragment);
        let mut matches = self.tables.values().filter(|t| is_candidate(t)).filter_map(|t| Some((t, position_in(t)?)));
        match (matches.next(), matches.next()) {
            (Some(only), None) => Ok(only),
            (Some((one, _)), Some((other, _))) => Err(Error::new(
                ErrorKind::InvalidParameterValue,
                format!("tables \"{}\" and \"{}\" both have a fragment \"{fragment}\"", one.name, other.name),
            )
            .hint("Specify the table with FRAGMENT f OF t.")),
            (None, _) => {
                match self
                    .tables
                    .values()
                    .find(|t| is_candidate(t) && t.name.as_str() == fragment && t.fragments.len() == 1)
                {
                    Some(unfragmented) => Ok((unfragmented, 0)),
                    None => {
                        Err(Error::new(ErrorKind::UndefinedTable, format!("fragment \"{fragment}\" does not exist"))
                            .hint("Use SELECT table_name, name FROM atoll.fragments to list the fragments."))
                    }
                }
            }
        }
    }

    /// Applies `change` to the fragment at `position` in every table that is co-located with `table`.
    pub(super) fn update_co_located_fragments(
        &mut self,
        table: RelationId,
        position: usize,
        mut change: impl FnMut(&mut Fragment) -> Result<()>,
    ) -> Result<()> {
        for id in self.co_located(table) {
            if let Some(table) = self.tables.get_mut(&id)
                && let Some(fragment) = Arc::make_mut(table).fragments.get_mut(position)
            {
                change(fragment)?;
            }
        }
        Ok(())
    }

    pub(super) fn begin_move(
        &mut self,
        table: &RelationName,
        fragment: &str,
        from: Option<&str>,
        to: &str,
    ) -> Result<()> {
        let (table, position) = self.fragment_named(Some(table), fragment)?;
        let (id, moved) = (table.id, &table.fragments[position]);
        let target = self.site_named(to)?;
        let source = match (from, moved.replicas.as_slice()) {
            (Some(name), _) => self.site_named(name)?,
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
                self.name_of(source)
            )));
        }
        if moved.all_replicas().any(|site| site == target) {
            return Err(prerequisite_error(format!("fragment \"{fragment}\" already has a replica on site \"{to}\"")));
        }
        if !moved.joining.is_empty() || moved.stale_replicas.keys().any(|site| *site != source) {
            return Err(prerequisite_error(format!(
                "a replica of fragment \"{fragment}\" is being backfilled or is stale"
            ))
            .hint("Check its progress in atoll.moves and wait for it to finish, or use CANCEL MOVE."));
        }
        let pending = PendingReplica { replaces: Some(source), stale: false, since: self.next_version() };
        self.update_co_located_fragments(id, position, |fragment| {
            fragment.joining.insert(target, pending);
            Ok(())
        })
    }

    pub(super) fn cancel_move(&mut self, table: &RelationName, fragment: &str) -> Result<()> {
        let (table, position) = self.fragment_named(Some(table), fragment)?;
        let (id, moved) = (table.id, &table.fragments[position]);
        if table.repartition_of(position).is_some() {
            self.abort_repartition(&self.co_located(id));
            return Ok(());
        }
        let is_move_target = |replica: &PendingReplica| replica.replaces.is_some();
        if !moved.joining.values().chain(moved.stale_replicas.values()).any(is_move_target) {
            return Err(prerequisite_error(format!("fragment \"{fragment}\" is not being moved")));
        }
        self.update_co_located_fragments(id, position, |fragment| {
            fragment.joining.retain(|_, replica| !is_move_target(replica));
            fragment.stale_replicas.retain(|_, replica| !is_move_target(replica));
            Ok(())
        })
    }

    pub(super) fn promote_replica(&mut self, table: &RelationName, fragment: &str, site: &str) -> Result<()> {
        let (table, position) = self.fragment_named(Some(table), fragment)?;
        let (id, site) = (table.id, self.site_named(site)?);
        self.update_co_located_fragments(id, position, |fragment| promote(fragment, site))
    }

    pub(super) fn mark_site_stale(&mut self, site: &str, lost: bool) -> Result<()> {
        let (site, since) = (self.site_named(site)?, self.next_version());
        let mut changed = false;
        for table in self.tables.values_mut() {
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
            || prerequisite_error(format!("no replica on site \"{}\" can be marked stale", self.name_of(site)));
        if changed { Ok(()) } else { Err(no_replica_error()) }
    }

    pub(super) fn rejoin(&mut self, site: &str) -> Result<()> {
        let (site, since) = (self.site_named(site)?, self.next_version());
        let mut changed = false;
        for table in self.tables.values_mut() {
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
            || prerequisite_error(format!("no replica on site \"{}\" is marked stale", self.name_of(site)));
        if changed { Ok(()) } else { Err(no_replica_error()) }
    }

    pub(super) fn set_on_replica_down(&mut self, table: &Table, policy: OnReplicaDown) -> Result<()> {
        if let Fragmentation::Derived { parent, .. } = &table.fragmentation {
            let parent = self.tables.get(parent).map_or("", |t| t.name.as_str());
            return Err(Error::unsupported(format!(
                "setting on_replica_down on table \"{}\" is not supported because it is co-located with \"{parent}\"",
                table.name
            ))
            .hint(format!(
                "Use ALTER TABLE {parent} SET (on_replica_down = …), which applies to all co-located tables."
            )));
        }
        for id in self.co_located(table.id) {
            if let Some(table) = self.tables.get_mut(&id) {
                Arc::make_mut(table).on_replica_down = policy;
            }
        }
        Ok(())
    }

    /// Rejects changes to the definition of a table that has stale replicas, or an adopted fragment that is being
    /// moved.
    pub(super) fn check_replicas_up_to_date(&self, before: &Catalog) -> Result<()> {
        for (_, old, new) in self.tables.changes_since(&before.tables) {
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
    pub(super) fn next_version(&self) -> CatalogVersion {
        CatalogVersion(self.version.0 + 1)
    }

    /// Returns true if [`CatalogCommand::MarkSiteStale`](crate::CatalogCommand::MarkSiteStale) would mark a replica on
    /// `site` stale. `lost` means that the site has failed permanently.
    pub fn can_mark_site_stale(&self, site: SiteId, lost: bool) -> bool {
        self.tables.values().any(|t| t.fragments.iter().any(|f| can_mark_stale(t, f, site, lost)))
    }

    fn name_of(&self, site: SiteId) -> &str {
        self.sites.get(&site).map_or("?", |s| s.name.as_str())
    }
}

/// Returns true if the fragment can remain in service without its replica on `site`, either temporarily or, if `lost`,
/// permanently.
fn can_mark_stale(table: &Table, fragment: &Fragment, site: SiteId, lost: bool) -> bool {
    let is_dispensable = (lost || table.on_replica_down == OnReplicaDown::CatchUp) && fragment.replicas.len() > 1;
    fragment.joining.contains_key(&site) || (is_dispensable && fragment.replicas.contains(&site))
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

pub(super) fn prerequisite_error(message: String) -> Error {
    Error::new(ErrorKind::NotInPrerequisiteState, message)
}
