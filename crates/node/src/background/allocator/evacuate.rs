//! Changes the members of replica groups for a statement that drains or balances nodes, and waits for the changes.
//!
//! Invariant: a group's roster (its stored list of members) keeps a node's sites as members until their replacements
//! are built and count towards the commit quorum. An interrupted replacement continues in the background, and repeating
//! the statement waits for it.

use super::default_groups::{ClusterSnapshot, Snapshots};
use super::move_plan::Trigger;
use super::topology::Topology;
use super::{Allocator, POLL_INTERVAL, change_catalog, node_of, set_members};
use crate::shared::context::NodeContext;
use crate::sites::groups::Roster;
use atoll_model::{Catalog, CatalogCommand, Error, ErrorKind, NodeId, Result, SiteId};
use atoll_ports::group::{MemberInfo, Role};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Maximum time that a change of members may stall before the statement fails.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Checks that every group can give up its member on `leaving`. Only a default group can do so without a replacement.
/// The groups of the region `closing` will be dropped.
pub(super) async fn check_spare_nodes(allocator: &Allocator, leaving: NodeId, closing: Option<&str>) -> Result<()> {
    let mut snapshots = Snapshots::take(allocator, false).await?;
    for snapshot in snapshots.iter_mut() {
        snapshot.topology.nodes.entry(leaving).and_modify(|state| state.is_drained = true);
    }
    let ClusterSnapshot { catalog, topology, .. } = &snapshots.ordinary;
    for group in catalog.sites().groups().filter(|group| group.default_for().is_none()) {
        replacement(catalog, topology, group.id, leaving)?;
    }
    let stays = |own: &&ClusterSnapshot| own.locality.as_ref().is_none_or(|own| Some(own.region.as_str()) != closing);
    let group = snapshots.iter().filter(stays).find_map(|own| own.group_of(own.planner().group_that_needs(leaving)?));
    let Some(group) = group else { return Ok(()) };
    Err(no_replacement_error(&group.name, leaving)
        .detail("Too few of the other nodes are running and not drained.")
        .hint("Start or remove the nodes that are down, or add a node."))
}

/// Replaces the members on `leaving` with sites on other nodes, and waits until the old members have left. If there are
/// default groups, the node must be recorded as drained.
///
/// # Errors
/// `NotInPrerequisiteState` if there is no spare node or a group has no quorum, or any error from changing the catalog.
pub(super) async fn replace_members(allocator: &Allocator, epoch: u64, leaving: NodeId) -> Result<()> {
    let catalog = settle_default_groups(allocator, epoch, false).await?.ordinary.catalog;
    let mut groups: Vec<SiteId> = catalog.sites().groups().map(|group| group.id).collect();
    groups.sort_by_key(|group| !catalog.sites().is_default_group(*group));
    for group in groups {
        change_catalog(&allocator.node, Trigger::Statement, |latest| {
            replacement(latest, &allocator.topology(latest), group, leaving).map(Vec::from_iter)
        })
        .await?;
        wait_until_left(allocator, epoch, group, leaving).await?;
    }
    Ok(())
}

/// Changes the members of the default groups until nothing more can be done, and returns the resulting state.
pub(super) async fn settle_default_groups(allocator: &Allocator, epoch: u64, balances: bool) -> Result<Snapshots> {
    let node = &allocator.node;
    let mut last_progress = Instant::now();
    loop {
        node.role.confirm_coordinator(epoch).await?;
        let snapshots = Snapshots::take(allocator, balances).await?;
        let running = snapshots.changing_group();
        let changed = snapshots.change_members(node).await;
        let progress = match (changed, running) {
            (Ok(false), None) => return Ok(snapshots),
            (Ok(false) | Err(_), Some(group)) => check_progress(node, group).await,
            (changed, _) => changed.map(drop),
        };
        pause(progress, &mut last_progress).await?;
    }
}

/// Returns the command that replaces a group's members on `leaving`, or `None` if it has none.
fn replacement(
    catalog: &Catalog,
    topology: &Topology,
    group: SiteId,
    leaving: NodeId,
) -> Result<Option<CatalogCommand>> {
    let memberships = |node: NodeId| {
        let members = catalog.sites().groups().flat_map(|other| catalog.sites().storage_sites(other.id));
        members.filter(|member| node_of(catalog, *member) == Some(node)).count()
    };
    let mut members = catalog.sites().storage_sites(group);
    let mut is_changed = false;
    while let Some(position) = members.iter().position(|member| node_of(catalog, *member) == Some(leaving)) {
        let nodes = members.iter().filter_map(|member| node_of(catalog, *member));
        let others: Vec<NodeId> = nodes.filter(|node| *node != leaving).collect();
        let spares = topology.eligible_nodes().filter(|node| *node != leaving && !others.contains(node));
        let region = catalog.sites().region_of(group).filter(|_| catalog.sites().is_confined(group));
        let spares = spares.filter(|node| region.is_none() || topology.region_of(*node) == region);
        let spare = spares.min_by_key(|node| (topology.crowding(*node, &others), memberships(*node)));
        let spare = spare.ok_or_else(|| no_spare_node_error(&catalog.sites().name_of(group), leaving))?;
        members[position] = topology.nodes[&spare].site;
        is_changed = true;
    }
    Ok(is_changed.then(|| set_members(catalog, group, &members)))
}

fn no_replacement_error(group: &str, leaving: NodeId) -> Error {
    let message = format!("no other node can replace node {leaving} in replica group \"{group}\"");
    Error::new(ErrorKind::NotInPrerequisiteState, message)
}

fn no_spare_node_error(group: &str, leaving: NodeId) -> Error {
    no_replacement_error(group, leaving)
        .detail("Each member needs a node of its own, and every other running node already has one or is drained.")
        .hint(format!(
            "Add a node with a new --node-id first. Or remove the member with ALTER SITE {group} OPTIONS (SET members \
             '...') if three members remain, or drop the group's tables and then the group."
        ))
}

/// Waits until the group no longer needs the sites of `leaving`, and has removed its data from them if they are
/// reachable.
async fn wait_until_left(allocator: &Allocator, epoch: u64, group: SiteId, leaving: NodeId) -> Result<()> {
    let node = &allocator.node;
    let mut last_progress = Instant::now();
    loop {
        node.role.confirm_coordinator(epoch).await?;
        let catalog = node.catalog.latest();
        let roster = Roster::read(&*node.home.branch().await?, group)?;
        let Some(roster) = roster.filter(|_| catalog.sites().is_group(group)) else { return Ok(()) };
        let is_leaving = |site: &SiteId| node_of(&catalog, *site) == Some(leaving);
        let is_being_emptied =
            allocator.topology(&catalog).is_up(leaving) && roster.former_members.iter().any(is_leaving);
        if !is_being_emptied && !roster.quorum_config.members.iter().any(is_leaving) {
            return Ok(());
        }
        pause(check_progress(node, group).await, &mut last_progress).await?;
    }
}

/// Waits for the next check. Returns the error in `progress` instead if there has been no progress for too long.
async fn pause(progress: Result<()>, last_progress: &mut Instant) -> Result<()> {
    match progress {
        Ok(()) => *last_progress = Instant::now(),
        Err(error) if last_progress.elapsed() >= STALL_TIMEOUT => return Err(error),
        Err(_) => {}
    }
    sleep(POLL_INTERVAL).await;
    Ok(())
}

/// Checks that a group is able to build its new members.
async fn check_progress(node: &NodeContext, group: SiteId) -> Result<()> {
    let Some(info) = node.sites.hosts.info(group).await else { return Ok(()) };
    let roster = Roster::read(&*node.home.branch().await?, group)?;
    let catalog = node.catalog.latest();
    let voters = roster.map(|roster| roster.quorum_config.members).unwrap_or_default();
    let is_failing = |member: &&MemberInfo| {
        let is_new = catalog.sites().named(&member.name).is_some_and(|site| !voters.contains(&site.id));
        is_new && (member.role == Role::Down || member.is_stuck())
    };
    let cause = match (&info.problem, info.members.iter().find(is_failing)) {
        (Some(problem), _) => format!("The group is unavailable: {problem}."),
        (None, Some(member)) => format!("The new member \"{}\" cannot be built.", member.name),
        (None, None) => return Ok(()),
    };
    let message = format!("could not change the members of replica group \"{}\"", info.name);
    Err(Error::new(ErrorKind::NotInPrerequisiteState, message)
        .detail(cause)
        .hint("Fix the problem that atoll.group_members reports, and repeat the statement."))
}
