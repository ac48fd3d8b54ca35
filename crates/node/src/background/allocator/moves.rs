//! MOVE FRAGMENT: chooses between a change of a group's leader, a repartition, and a backfill.
//!
//! Invariant: a move between sites whose storage overlaps, now or after a change of members, gives the fragment a new
//! ID. No site therefore stores two replicas under the same ID.

use super::move_plan::{MoveStep, Trigger};
use super::{Allocator, change_catalog, node_of, set_members};
use crate::background::replicas;
use crate::shared::context::NodeContext;
use atoll_model::{
    Catalog, CatalogCommand, Error, ErrorKind, Fragment, LayoutStep, NodeId, RepartitionOp, RepartitionStep, Result,
    SiteId, Table, probes,
};
use atoll_ports::cluster::{MoveRequest, SiteInfo as _};
use std::sync::Arc;

/// The way in which a move is carried out.
enum MoveMethod {
    /// The target already stores the fragment as a member of its group, and becomes the group's preferred leader.
    Leader { group: SiteId, member: SiteId },
    /// The rows are copied to a new fragment on this site.
    Repartition(SiteId),
    /// The fragment gets a new replica.
    Backfill,
}

/// Starts a move, and waits for it to finish if requested.
pub(crate) async fn move_fragment(allocator: &Allocator, request: MoveRequest) -> Result<()> {
    let catalog = allocator.node.catalog.latest();
    match choose_method(&catalog, &request)? {
        MoveMethod::Leader { group, member } => move_leader(&allocator.node, group, member, request.wait).await,
        MoveMethod::Repartition(site) => {
            let (table, position) = catalog.placement().fragment_named(Some(&request.table), &request.fragment)?;
            let root = catalog.tables().root_of(table);
            let fragment = root.fragments[position].name.clone();
            let to = catalog.sites().name_of(site);
            Box::pin(allocator.splits.run(&root.name, RepartitionOp::Move { fragment, to }, request.wait)).await
        }
        MoveMethod::Backfill => Box::pin(replicas::move_fragment(&allocator.replicas, request)).await,
    }
}

/// Runs a planned move to its end.
pub(super) async fn run_step(allocator: &Allocator, catalog: &Catalog, step: &MoveStep) -> Result<()> {
    let table = step.unit.table.clone();
    let fragment = step.unit.fragment.clone();
    let from = catalog.sites().name_of(step.unit.replicas[&step.from]);
    let to = catalog.sites().name_of(step.to);
    tracing::info!(fragment, from, to, "moving a fragment to another node");
    let request = MoveRequest { table, fragment, from: Some(from), to, wait: true };
    let is_outdated = || allocator.node.catalog.latest().version() != catalog.version();
    match Box::pin(move_fragment(allocator, request)).await {
        // The fragment was dropped or renamed after the step was planned, and the caller plans again.
        Err(error) if error.kind() == ErrorKind::UndefinedTable && is_outdated() => Ok(()),
        outcome => outcome,
    }
}

/// Returns the command that starts a planned move.
pub(super) fn begin_command(catalog: &Catalog, step: &MoveStep) -> CatalogCommand {
    let table = step.unit.table.clone();
    let fragment = step.unit.fragment.clone();
    let to = catalog.sites().name_of(step.to);
    if catalog.sites().is_default_group(step.to) {
        let operation = RepartitionOp::Move { fragment, to };
        let step = RepartitionStep::Begin { operation, by_load: false, down_sites: vec![] };
        return CatalogCommand::Repartition { table, step };
    }
    CatalogCommand::BeginMove {
        table,
        fragment,
        from: Some(catalog.sites().name_of(step.unit.replicas[&step.from])),
        to,
    }
}

/// Returns the command that cancels a move, a replica change or a repartition that needs a lost node, and cannot end.
pub(super) fn cancel_command(catalog: &Catalog, is_lost: impl Fn(NodeId) -> bool) -> Option<CatalogCommand> {
    let is_site_lost = |site: &SiteId| node_of(catalog, *site).is_some_and(&is_lost);
    catalog.tables().values().find_map(|table| {
        if let Some(change) = &table.repartitioning.replica_change {
            let is_stuck = change.sites.iter().flatten().any(is_site_lost);
            return is_stuck.then(|| CatalogCommand::Layout { table: table.name.clone(), step: LayoutStep::Cancel });
        }
        let has_lost_source = |position: &usize| table.fragments[*position].replicas.iter().any(is_site_lost);
        // A rekey ends with its statement.
        if table.rekey().is_none() && table.source_positions().iter().any(has_lost_source) {
            return Some(CatalogCommand::Repartition { table: table.name.clone(), step: RepartitionStep::Abort });
        }
        if catalog.tables().root_of(table).change_id().is_some() {
            return None;
        }
        let is_stuck = |fragment: &&Fragment| {
            let mut pending = fragment.joining.iter().chain(&fragment.stale_replicas);
            !fragment.lost && pending.any(|(site, replica)| replica.replaces.is_some() && is_site_lost(site))
        };
        let fragment = table.fragments.iter().find(is_stuck)?;
        Some(CatalogCommand::CancelMove { table: table.name.clone(), fragment: fragment.name.clone() })
    })
}

/// Returns the command that takes a lost replica out of service if a backfill reads it, so that it reads another one.
pub(super) fn replace_source_command(catalog: &Catalog, is_lost: impl Fn(NodeId) -> bool) -> Option<CatalogCommand> {
    let is_site_lost = |site: &SiteId| node_of(catalog, *site).is_some_and(&is_lost);
    let is_stuck = |fragment: &&Fragment| {
        let has_lost_source = !fragment.joining.is_empty() && fragment.replicas.first().is_some_and(is_site_lost);
        has_lost_source && !fragment.replicas.iter().all(is_site_lost)
    };
    catalog.tables().values().filter(|table| table.leaderless().is_none()).find_map(|table| {
        let fragment = table.fragments.iter().find(is_stuck)?;
        let site = catalog.sites().name_of(fragment.replicas[0]);
        Some(CatalogCommand::RebuildReplica { table: table.name.clone(), fragment: fragment.name.clone(), site })
    })
}

/// Applies [`cancel_command`], unless the copy has ended meanwhile.
pub(super) async fn cancel_copy(
    node: &Arc<NodeContext>,
    trigger: Trigger,
    is_lost: impl Fn(NodeId) -> bool + Send + Sync,
) -> Result<()> {
    probes::rare("healing: a copy to a lost node is cancelled");
    change_catalog(node, trigger, |latest| Ok(Vec::from_iter(cancel_command(latest, &is_lost)))).await
}

/// Returns true if a repartition is moving one of the table's fragments, and its source is available.
pub(super) fn is_repartition_running(node: &NodeContext, table: &Table) -> bool {
    let is_available =
        |position: &usize| table.fragments[*position].all_replicas().all(|site| !node.sites.is_down(site));
    table.is_moving_by_repartition() && table.source_positions().iter().all(is_available)
}

/// Chooses the method. An invalid request becomes a backfill, whose catalog command reports the error.
fn choose_method(catalog: &Catalog, request: &MoveRequest) -> Result<MoveMethod> {
    let (table, position) = catalog.placement().fragment_named(Some(&request.table), &request.fragment)?;
    let fragment = &table.fragments[position];
    let (&[source], Some(target)) = (fragment.replicas.as_slice(), catalog.sites().named(&request.to)) else {
        return Ok(MoveMethod::Backfill);
    };
    let stores = catalog.sites().storage_sites(source);
    let is_source =
        |name: &String| catalog.sites().named(name).is_some_and(|from| from.id == source || stores.contains(&from.id));
    if source == target.id || table.leaderless().is_some() || !request.from.as_ref().is_none_or(is_source) {
        return Ok(MoveMethod::Backfill);
    }
    if stores.contains(&target.id) {
        return Ok(MoveMethod::Leader { group: source, member: target.id });
    }
    let is_default = catalog.sites().is_default_group(source);
    if let Some(node) = target.node().filter(|_| is_default) {
        if let Some(member) = stores.iter().find(|member| node_of(catalog, **member) == Some(node)) {
            return Ok(MoveMethod::Leader { group: source, member: *member });
        }
        let is_on_node = |member: &SiteId| node_of(catalog, *member) == Some(node);
        let group = catalog
            .sites()
            .group_of(node, catalog.sites().locality_of(source).as_ref())
            .filter(|own| catalog.sites().storage_sites(own.id).iter().any(is_on_node));
        return group.map(|group| MoveMethod::Repartition(group.id)).ok_or_else(|| {
            if let Some(region) = catalog.sites().region_of(source) {
                let message = format!("node {node} does not lead a replica group of region \"{region}\"");
                return Error::new(ErrorKind::NotInPrerequisiteState, message)
                    .hint("Use ALTER TABLE … SET (region = …) to move a table or partition to another region.");
            }
            Error::new(ErrorKind::NotInPrerequisiteState, format!("node {node} does not lead a default replica group"))
                .detail("The node is new, or was drained or replaced.")
                .hint("Run REBALANCE, or move the fragment to one of the groups in atoll.groups.")
        });
    }
    let overlaps = catalog.sites().storage_sites(target.id).iter().any(|site| stores.contains(site));
    let may_overlap = (is_default || catalog.sites().is_default_group(target.id))
        && catalog.sites().is_stored_embedded(source)
        && catalog.sites().is_stored_embedded(target.id);
    let needs_new_id = (overlaps || may_overlap) && fragment.adopted.is_empty();
    Ok(if needs_new_id { MoveMethod::Repartition(target.id) } else { MoveMethod::Backfill })
}

/// Makes `member` the first member of its group, and lets it take over.
async fn move_leader(node: &Arc<NodeContext>, group: SiteId, member: SiteId, wait: bool) -> Result<()> {
    change_catalog(node, Trigger::Statement, |catalog| {
        let mut members = catalog.sites().storage_sites(group);
        let Some(position) = members.iter().position(|site| *site == member) else {
            let message = format!("the members of replica group \"{}\" have changed", catalog.sites().name_of(group));
            return Err(Error::new(ErrorKind::SerializationFailure, message).hint("Retry the statement."));
        };
        members[..=position].rotate_right(1);
        Ok(Vec::from_iter((position > 0).then(|| set_members(catalog, group, &members))))
    })
    .await?;
    let catalog = node.catalog.latest();
    // Only a group of nodes' embedded sites returns to its preferred leader by itself.
    if wait || node_of(&catalog, member).is_none() {
        let policy = format!("member:{}", catalog.sites().name_of(member));
        node.sites.hosts.elect(group, Some(&policy)).await?;
    }
    Ok(())
}
