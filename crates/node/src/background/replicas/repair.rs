//! Repairs: taking the replicas of a site that has lost data out of service, REBUILD FRAGMENT, and ACCEPT DATA LOSS.
//!
//! Invariant: only ACCEPT DATA LOSS puts a replica that may lack committed rows back into service.

use super::leaderless;
use super::{ReplicaManager, lost_region, moves, stale};
use crate::background::global_indexes;
use crate::cluster::term::NodeRequest;
use crate::rows::scan_columns;
use crate::shared::context::NodeContext;
use crate::shared::serving::maintenance_options;
use atoll_model::{Catalog, CatalogCommand, Error, ErrorKind, Result, SiteEngine, SiteId, Table};
use atoll_ports::digest::Digest;
use atoll_ports::repair::{LossScope, Repair};
use atoll_ports::scheduler;
use atoll_ports::site::{Branch, BranchOptions, KeyRange, Replica};
use futures::TryStreamExt as _;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Timeout for a repair that is forwarded to the coordinator. A repair may copy a whole fragment.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);

/// Records that a site has lost committed writes. Its replicas catch up from the others. From now on, access to a
/// fragment that has no other serving replica returns an error.
pub(crate) async fn report_lost_site(node: &Arc<NodeContext>, site: SiteId) -> Result<()> {
    let name = node.catalog.latest().sites().name_of(site);
    stale::apply_replica_change(node, CatalogCommand::MarkSiteDataLost { site: name.clone() }).await?;
    let lost =
        node.catalog.latest().placement().lost_fragments().filter(|(_, fragment)| fragment.replicas == [site]).count();
    if lost == 0 {
        tracing::warn!(site = name, "a site has lost data; its replicas are rebuilt from the others");
    } else {
        let hint = "atoll.replicas lists them. If you still have the site's original data directory or database, \
                    start the site with that first. ACCEPT DATA LOSS then puts them back into service.";
        tracing::error!(
            site = name,
            fragments = lost,
            hint,
            "a site has lost the only up-to-date replica of some fragments"
        );
    }
    Ok(())
}

/// Rebuilds the embedded replicas of fragments that also have a serving replica on `newer`, an external database whose
/// data is newer than the restored data directory.
pub(crate) async fn rebuild_embedded_replicas(manager: &ReplicaManager, newer: SiteId) -> Result<()> {
    let catalog = manager.node.catalog.latest();
    let is_embedded =
        |site: &&SiteId| catalog.sites().get(site).is_some_and(|site| site.engine == SiteEngine::Embedded);
    for table in catalog.tables().values().filter(|table| catalog.tables().root_of(table).id == table.id) {
        for (position, fragment) in table.fragments.iter().enumerate().filter(|(_, f)| f.replicas.contains(&newer)) {
            for site in fragment.replicas.iter().filter(is_embedded) {
                rebuild(manager, table, position, *site, false).await?;
            }
        }
    }
    Ok(())
}

/// Runs a repair, or forwards it to the coordinator.
pub(crate) async fn repair(manager: &ReplicaManager, repair: Repair) -> Result<Vec<String>> {
    if let Repair::AcceptLoss(LossScope::Region(region)) = &repair {
        lost_region::check_exists(&manager.node.catalog.latest(), region)?;
    }
    if let Some(term) = manager.node.role.follower_term() {
        return term.call_coordinator_with_timeout(&NodeRequest::Repair(repair), REPAIR_TIMEOUT).await;
    }
    manager.node.role.check_majority()?;
    let catalog = manager.node.catalog.latest();
    match repair {
        Repair::Rebuild { table, fragment, site, wait } => {
            let (table, position) = catalog.placement().fragment_named(table.as_ref(), &fragment)?;
            // Co-located replicas catch up together, but leaderless replicas are rebuilt individually.
            let table = if table.leaderless().is_some() { table } else { catalog.tables().root_of(table) };
            rebuild(manager, table, position, site_named(&catalog, &site)?, wait).await?;
            Ok(vec![])
        }
        Repair::Reopen { group, member, accepts_loss } => {
            let site =
                Some(site_named(&catalog, &group)?).filter(|id| catalog.sites().is_group(*id)).ok_or_else(|| {
                    Error::new(ErrorKind::WrongObjectType, format!("site \"{group}\" is not a replica group"))
                })?;
            let reopen = manager.node.sites.hosts.reopen(site, site_named(&catalog, &member)?, accepts_loss);
            if accepts_loss { with_loss_at(&manager.node, &BTreeSet::from([site]), reopen).await } else { reopen.await }
        }
        Repair::AcceptLoss(scope) => accept_losses(&manager.node, &catalog, &scope).await,
    }
}

/// Runs a repair after which `sites` may lack commits. Global indexes are invalidated before those sites serve again,
/// and afterwards, because a build may meanwhile have read the earlier rows.
async fn with_loss_at<T>(
    node: &Arc<NodeContext>,
    sites: &BTreeSet<SiteId>,
    repair: impl Future<Output = Result<T>>,
) -> Result<T> {
    global_indexes::invalidate(node, sites).await?;
    let outcome = repair.await;
    global_indexes::invalidate(node, sites).await.and(outcome)
}

async fn rebuild(
    manager: &ReplicaManager,
    table: &Arc<Table>,
    position: usize,
    site: SiteId,
    wait: bool,
) -> Result<()> {
    let fragment = &table.fragments[position];
    let catalog = manager.node.catalog.latest();
    if table.leaderless().is_some() {
        return leaderless::rebuild_replica(&manager.node, table, position, site, wait).await;
    }
    let has_member = |replica_site: &&SiteId| {
        catalog.sites().is_group(**replica_site) && catalog.sites().storage_sites(**replica_site).contains(&site)
    };
    // A global table has a copy in each group of the member.
    let groups: Vec<SiteId> = fragment.replicas.iter().filter(has_member).copied().collect();
    if !groups.is_empty() {
        let mut outcome = Ok(());
        for group in groups {
            outcome = outcome.and(manager.node.sites.hosts.rebuild_member(group, site, wait).await);
        }
        return outcome;
    }
    if catalog.sites().is_group(site) {
        let message = format!("site \"{}\" is a replica group", catalog.sites().name_of(site));
        return Err(Error::new(ErrorKind::NotInPrerequisiteState, message)
            .hint("Name the member to rebuild. atoll.group_members lists them."));
    }
    let table = table.name.clone();
    let name = fragment.name.clone();
    stale::apply_replica_change(
        &manager.node,
        CatalogCommand::RebuildReplica { table, fragment: name, site: catalog.sites().name_of(site) },
    )
    .await?;
    if wait { moves::wait_for_backfill(manager, (fragment.id, site), &fragment.name).await } else { Ok(()) }
}

async fn accept_losses(node: &Arc<NodeContext>, catalog: &Catalog, scope: &LossScope) -> Result<Vec<String>> {
    let mut keep = None;
    let (fragments, not_lost_message): (Vec<(&Arc<Table>, usize)>, String) = match scope {
        LossScope::Fragment { table, fragment, keep: site } => {
            keep = site.as_ref().map(|site| site_named(catalog, site)).transpose()?;
            let table_and_position = catalog.placement().fragment_named(table.as_ref(), fragment)?;
            (vec![table_and_position], format!("fragment \"{fragment}\" is not lost"))
        }
        LossScope::Table(name) => {
            let missing = || Error::new(ErrorKind::UndefinedTable, format!("table \"{name}\" does not exist"));
            let table = catalog.table(name).ok_or_else(missing)?;
            (positions(table).collect(), format!("table \"{name}\" has no lost fragment"))
        }
        LossScope::Site(name) => {
            let site = site_named(catalog, name)?;
            let is_on_site = |replica_site: SiteId| {
                replica_site == site || catalog.sites().storage_sites(replica_site).contains(&site)
            };
            let all = catalog.tables().values().flat_map(positions);
            let on_site = all.filter(|(table, position)| table.fragments[*position].all_replicas().any(is_on_site));
            (on_site.collect(), format!("site \"{name}\" has no lost fragment"))
        }
        LossScope::Region(region) => return Box::pin(lost_region::accept(node, region)).await,
    };
    let sites: BTreeSet<SiteId> =
        fragments.iter().flat_map(|(table, position)| table.fragments[*position].all_replicas()).collect();
    let outcomes = with_loss_at(node, &sites, resume_all(node, catalog, &sites, fragments, keep)).await?;
    if outcomes.is_empty() {
        return Err(Error::new(ErrorKind::NotInPrerequisiteState, not_lost_message));
    }
    Ok(outcomes)
}

/// Returns the groups among `sites` and the lost ones among `fragments` to service, and describes what it has done.
async fn resume_all(
    node: &Arc<NodeContext>,
    catalog: &Catalog,
    sites: &BTreeSet<SiteId>,
    fragments: Vec<(&Arc<Table>, usize)>,
    keep: Option<SiteId>,
) -> Result<Vec<String>> {
    let mut outcomes = vec![];
    let groups: Vec<SiteId> = sites.iter().copied().filter(|site| catalog.sites().is_group(*site)).collect();
    for group in groups {
        if node.sites.hosts.accept_loss(group).await? {
            let name = catalog.sites().name_of(group);
            tracing::warn!(group = name, "accepted the loss of data in a replica group");
            outcomes.push(format!("replica group \"{name}\" resumes from its most advanced member"));
        }
    }
    for (table, position) in fragments {
        outcomes.extend(accept_loss(node, table, position, keep).await?);
    }
    Ok(outcomes)
}

/// Accepts the loss of one fragment, and describes the result. Returns `None` if the fragment is not lost.
async fn accept_loss(
    node: &Arc<NodeContext>,
    table: &Arc<Table>,
    position: usize,
    keep: Option<SiteId>,
) -> Result<Option<String>> {
    let fragment = &table.fragments[position];
    let subject = format!("fragment \"{}\" of table \"{}\"", fragment.name, table.name);
    if leaderless::accept_loss(node, table, fragment.id).await? {
        return Ok(Some(format!("{subject} serves again with the rows of all its replicas")));
    }
    // The loss may just have been accepted together with that of a co-located fragment.
    let catalog = node.catalog.latest();
    let Some((table, position)) =
        catalog.placement().fragment_by_id(fragment.id).filter(|(table, position)| table.fragments[*position].lost)
    else {
        return Ok(None);
    };
    let (rows, site) = match keep {
        Some(site) => (None, site),
        None => replica_with_most_rows(node, &catalog, table, position).await.map(|(rows, site)| (Some(rows), site))?,
    };
    let site = catalog.sites().name_of(site);
    let table = table.name.clone();
    let fragment = fragment.name.clone();
    stale::apply_replica_change(node, CatalogCommand::AcceptLoss { table, fragment, site: site.clone() }).await?;
    tracing::warn!(site, rows, "accepted the loss of data in {subject}");
    let rows = rows.map_or_else(|| "rows".to_owned(), |rows| format!("{rows} rows"));
    Ok(Some(format!("{subject} serves again with the {rows} on site \"{site}\"")))
}

/// Returns the row count and site of the replica with the most rows, taking co-located tables into account.
async fn replica_with_most_rows(
    node: &Arc<NodeContext>,
    catalog: &Catalog,
    table: &Arc<Table>,
    position: usize,
) -> Result<(usize, SiteId)> {
    let fragment = &table.fragments[position];
    let mut counts: Vec<(usize, usize, SiteId)> = vec![];
    for site in fragment.all_replicas() {
        let mut total = 0;
        let mut table_rows = 0;
        for related in catalog.placement().co_located_tables(table.id) {
            let replica = Replica::new(site, related.fragments[position].id, related.clone());
            let rows = count_rows(node, &replica).await.map_err(|error| {
                let fragment = &fragment.name;
                let site = catalog.sites().name_of(site);
                error
                    .reworded(format!("could not read the replica of \"{fragment}\" on site \"{site}\""))
                    .detail(error.message().to_owned())
                    .hint("Start that site, or name the replica to keep: ACCEPT DATA LOSS FOR FRAGMENT … USING site.")
            })?;
            total += rows;
            table_rows = if related.id == table.id { rows } else { table_rows };
        }
        counts.push((total, table_rows, site));
    }
    let max_total = counts.iter().map(|(total, ..)| *total).max();
    counts.retain(|(total, ..)| Some(*total) == max_total);
    let [(total, rows, site), ref tied @ ..] = counts[..] else {
        return Err(Error::internal("fragment has no replicas"));
    };
    // If replicas with equal row counts differ, either may be the newer one, because a backup can be older or newer
    // than the writes that a replica has missed.
    for (.., other) in tied.iter().filter(|_| total > 0) {
        if !have_same_rows(node, catalog, table, position, [site, *other]).await.unwrap_or(false) {
            let name = &fragment.name;
            let site = catalog.sites().name_of(site);
            let other = catalog.sites().name_of(*other);
            return Err(Error::new(
                ErrorKind::NotInPrerequisiteState,
                format!("cannot choose a replica of \"{name}\""),
            )
            .detail(format!("Sites \"{site}\" and \"{other}\" have the same number of rows, but the rows differ."))
            .hint(format!("Name the newer one: ACCEPT DATA LOSS FOR FRAGMENT \"{name}\" USING site.")));
        }
    }
    Ok((rows, site))
}

async fn have_same_rows(
    node: &Arc<NodeContext>,
    catalog: &Catalog,
    table: &Table,
    position: usize,
    sites: [SiteId; 2],
) -> Result<bool> {
    for related in catalog.placement().co_located_tables(table.id) {
        let [first, second] = sites.map(|site| Replica::new(site, related.fragments[position].id, related.clone()));
        if digest(node, &first).await? != digest(node, &second).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

async fn read_only_branch(node: &Arc<NodeContext>, replica: &Replica) -> Result<Arc<dyn Branch>> {
    node.sites.get(replica.site)?.site.begin(BranchOptions { read_only: true, ..maintenance_options() }).await
}

async fn digest(node: &Arc<NodeContext>, replica: &Replica) -> Result<Digest> {
    let branch = read_only_branch(node, replica).await?;
    let digest = branch.digest(replica, &KeyRange::ALL).await;
    branch.rollback();
    digest
}

async fn count_rows(node: &Arc<NodeContext>, replica: &Replica) -> Result<usize> {
    let branch = read_only_branch(node, replica).await?;
    let keys = scheduler::paced(scan_columns(&*branch, replica, None, &replica.table.key_positions())?);
    let rows = keys.try_fold(0, async |rows, chunk| Ok(rows + chunk.len())).await;
    branch.rollback();
    rows
}

fn positions(table: &Arc<Table>) -> impl Iterator<Item = (&Arc<Table>, usize)> {
    (0..table.fragments.len()).map(move |position| (table, position))
}

fn site_named(catalog: &Catalog, name: &str) -> Result<SiteId> {
    let missing = || Error::new(ErrorKind::UndefinedObject, format!("site \"{name}\" does not exist"));
    catalog.sites().named(name).map(|site| site.id).ok_or_else(missing)
}
