//! Replaces the replica group members that are on a node being drained or removed.
//!
//! Invariant: a group's roster (its stored list of members) keeps the node's sites as members until their replacements
//! are built and count towards the commit quorum. An interrupted replacement continues in the background, and repeating
//! the statement waits for it.

use crate::context::NodeContext;
use crate::groups::Roster;
use crate::serving::maintenance_options;
use crate::transaction::Txn;
use atoll_model::{
    Catalog, CatalogCommand, Error, ErrorKind, GroupOptions, NodeId, OptionChange, Result, Site, SiteEngine, SiteId,
};
use atoll_ports::cluster::{NodeInfo, Transaction as _};
use atoll_ports::group::Role;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How often the progress of a replacement is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum time that a replacement may stall before the statement fails.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Checks that every group with a member on `leaving` has a spare node on which to place a replacement member.
pub(super) fn check_spare_nodes(node: &Arc<NodeContext>, leaving: NodeId) -> Result<()> {
    let (catalog, alive) = (node.catalog.latest(), alive_nodes(node));
    catalog.groups().try_for_each(|group| members_after_replacement(&catalog, group, &alive, leaving).map(drop))
}

/// Replaces the members on `leaving` with sites on other nodes, one group at a time, and waits until the old members
/// have left.
///
/// # Errors
/// `NotInPrerequisiteState` if there is no spare node or a group has no quorum, or any error from changing the catalog.
pub(super) async fn replace_members(node: &Arc<NodeContext>, leaving: NodeId) -> Result<()> {
    let groups: Vec<SiteId> = node.catalog.latest().groups().map(|group| group.id).collect();
    for id in groups {
        let catalog = node.catalog.latest();
        let Some(group) = catalog.sites.get(&id) else { continue };
        if let Some(members) = members_after_replacement(&catalog, group, &alive_nodes(node), leaving)? {
            tracing::info!(group = group.name, %leaving, members, "replacing a node's member of a replica group");
            let changes = vec![OptionChange::Set(GroupOptions::MEMBERS.to_owned(), members)];
            let txn = Txn::begin(node, maintenance_options());
            txn.apply(CatalogCommand::AlterSite { name: group.name.clone(), changes }).await?;
            txn.commit().await?;
        }
        wait_until_left(node, group, leaving).await?;
    }
    Ok(())
}

fn alive_nodes(node: &Arc<NodeContext>) -> Vec<NodeId> {
    node.sites.nodes().iter().filter(|info| info.state == NodeInfo::ALIVE).map(|info| info.node).collect()
}

fn node_of(catalog: &Catalog, site: SiteId) -> Option<NodeId> {
    catalog.sites.get(&site)?.node()
}

/// Returns the group's new `members` option, or `None` if it has no member on `leaving`.
fn members_after_replacement(
    catalog: &Catalog,
    group: &Site,
    alive: &[NodeId],
    leaving: NodeId,
) -> Result<Option<String>> {
    let memberships = |node: NodeId| {
        let members = catalog.groups().flat_map(|other| catalog.storage_sites(other.id));
        members.filter(|member| node_of(catalog, *member) == Some(node)).count()
    };
    let (mut members, mut is_changed) = (catalog.storage_sites(group.id), false);
    while let Some(position) = members.iter().position(|member| node_of(catalog, *member) == Some(leaving)) {
        let spares = catalog.sites.values().filter(|site| site.engine == SiteEngine::Embedded).filter_map(|site| {
            let node = site.node().filter(|node| *node != leaving && alive.contains(node))?;
            let is_free = members.iter().all(|member| node_of(catalog, *member) != Some(node));
            is_free.then(|| (memberships(node), site.id))
        });
        let (_, spare) = spares.min().ok_or_else(|| no_spare_node_error(group, leaving))?;
        members[position] = spare;
        is_changed = true;
    }
    let names: Vec<String> = members.iter().map(|member| catalog.site_name(*member)).collect();
    Ok(is_changed.then(|| GroupOptions::format_members(names.iter().map(String::as_str))))
}

fn no_spare_node_error(group: &Site, leaving: NodeId) -> Error {
    let name = &group.name;
    let message = format!("no other node can replace node {leaving} in replica group \"{name}\"");
    Error::new(ErrorKind::NotInPrerequisiteState, message)
        .detail("Each member needs a node of its own, and every other running node already has one.")
        .hint(format!(
            "Add a node with a new --node-id first. Or remove the member with ALTER SITE {name} OPTIONS (SET members \
             '...') if three members remain, or drop the group's tables and then the group."
        ))
}

/// Waits until the group no longer needs the sites of `leaving`, and has removed its data from them if they are
/// reachable.
async fn wait_until_left(node: &Arc<NodeContext>, group: &Site, leaving: NodeId) -> Result<()> {
    let mut last_progress = Instant::now();
    loop {
        node.role.check_term()?;
        let catalog = node.catalog.latest();
        let roster = Roster::read(&*node.home.branch().await?, group.id)?;
        let Some(roster) = roster.filter(|_| catalog.is_group(group.id)) else { return Ok(()) };
        let is_leaving = |site: &SiteId| node_of(&catalog, *site) == Some(leaving);
        let is_being_emptied = alive_nodes(node).contains(&leaving) && roster.former_members.iter().any(is_leaving);
        if !is_being_emptied && !roster.quorum_config.members.iter().any(is_leaving) {
            return Ok(());
        }
        match stall_reason(node, &catalog, group.id, &roster) {
            Some(cause) if last_progress.elapsed() >= STALL_TIMEOUT => {
                let message = format!("node {leaving} could not be replaced in replica group \"{}\"", group.name);
                return Err(Error::new(ErrorKind::NotInPrerequisiteState, message)
                    .detail(cause)
                    .hint("Fix the problem that atoll.group_members reports, and repeat the statement."));
            }
            Some(_) => {}
            None => last_progress = Instant::now(),
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the reason why a group cannot change its members now, if there is one.
fn stall_reason(node: &Arc<NodeContext>, catalog: &Catalog, group: SiteId, roster: &Roster) -> Option<String> {
    let info = node.sites.group(group)?.info()?;
    if let Some(problem) = info.problem {
        return Some(format!("The group is unavailable: {problem}."));
    }
    let is_new = |name: &str| catalog.site(name).is_some_and(|site| !roster.quorum_config.members.contains(&site.id));
    let failing =
        info.members.iter().find(|member| is_new(&member.name) && (member.role == Role::Down || member.is_stuck()))?;
    Some(format!("The new member \"{}\" cannot be built.", failing.name))
}
