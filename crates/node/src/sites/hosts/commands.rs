//! Runs status queries, elections and repairs on a group's host, and handles the requests of other nodes.
//!
//! Invariant: a command that changes a group runs to completion, even if its caller is cancelled.

use super::context::HostView;
use super::hosted::{
    ASSIGNMENT_TIMEOUT, HostedGroup, Move, RETRY_DELAY, accepts_groups, available_nodes, move_to_host,
};
use super::router::{Destination, HOST_TIMEOUT};
use super::{GroupHosts, assigner, placement};
use crate::cluster::term::{NodeRequest, term_ended, wire};
use crate::sites::groups::{self, Urgency, cannot_lead, not_hosted};
use atoll_model::{Error, NodeId, Result, SiteId};
use atoll_ports::cluster::Release;
use atoll_ports::group::{GroupElection, GroupInfo};
use atoll_ports::join::join_all;
use atoll_ports::site::{Introspection as _, Site as _};
use atoll_ports::task;
use atoll_protocol::affinity::Affinity;
use atoll_protocol::hosts::{GroupCommand, HostRequest, LeaderChoice};
use bytes::Bytes;
use futures::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Timeout for a command that only reads the driver's state, and for its wait for a host.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for the other commands. A rebuild copies a whole member.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);

/// Time that a leaving host waits for a member on another node to catch up.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs a command on the group's host. [`GroupCommand`] documents the type of each result.
pub(super) async fn run<T: DeserializeOwned>(hosts: &Arc<GroupHosts>, id: SiteId, command: GroupCommand) -> Result<T> {
    let result = dispatch(hosts, id, &command).await?;
    postcard::from_bytes(&result).map_err(|error| Error::internal(format!("could not decode a result: {error}")))
}

fn encode(result: &impl Serialize) -> Result<Vec<u8>> {
    postcard::to_vec(result).map_err(|error| Error::internal(format!("could not encode a result: {error}")))
}

fn is_query(command: &GroupCommand) -> bool {
    matches!(command, GroupCommand::Status | GroupCommand::Waits)
}

/// The future is boxed because an election runs further commands.
fn dispatch<'a>(hosts: &'a Arc<GroupHosts>, id: SiteId, command: &'a GroupCommand) -> BoxFuture<'a, Result<Vec<u8>>> {
    Box::pin(async move {
        hosts.context()?.role.check_majority()?;
        let router = hosts.routers.read().get(&id).cloned();
        let Some(router) = router else { return execute(hosts, id, command.clone()).await };
        let limit = if is_query(command) { QUERY_TIMEOUT } else { HOST_TIMEOUT };
        router.call_within(limit, |destination| send(hosts, destination, id, command)).await
    })
}

async fn send(hosts: &Arc<GroupHosts>, to: Arc<Destination>, id: SiteId, command: &GroupCommand) -> Result<Vec<u8>> {
    let Some(term) = hosts.context()?.role.term.as_ref().filter(|_| !to.is_local()) else {
        return execute(hosts, id, command.clone()).await;
    };
    let limit = if is_query(command) { QUERY_TIMEOUT } else { CHANGE_TIMEOUT };
    term.call_with_timeout(to.node, &NodeRequest::Hosts(HostRequest::Command(id, command.clone())), limit).await
}

async fn execute(hosts: &Arc<GroupHosts>, id: SiteId, command: GroupCommand) -> Result<Vec<u8>> {
    let group = hosts.hosted.read().get(&id).cloned().ok_or_else(not_hosted)?;
    task::spawn(execute_on(hosts.clone(), group, command)).result().await
}

async fn execute_on(hosts: Arc<GroupHosts>, group: Arc<HostedGroup>, command: GroupCommand) -> Result<Vec<u8>> {
    let site = &*group.site;
    let _guard = match command {
        GroupCommand::Status | GroupCommand::Waits | GroupCommand::Elect(_) | GroupCommand::CommitWithout(_) => None,
        // A handover can be queued for the lock behind the rebuild.
        GroupCommand::CancelRebuild { .. } => None,
        _ => Some(group.handover_lock.read().await),
    };
    site.check_hosted()?;
    match command {
        GroupCommand::Status => encode(&site.settled_info().await?),
        GroupCommand::Waits => encode(&site.waits().await?),
        GroupCommand::Elect(policy) => encode(&Box::pin(group.elect(&hosts, policy.as_deref())).await?),
        GroupCommand::Rebuild(member) => encode(&Box::pin(groups::rebuild_member(site, member, true)).await?),
        GroupCommand::StartRebuild(member) => encode(&Box::pin(groups::rebuild_member(site, member, false)).await?),
        GroupCommand::CommitWithout(node) => encode(&Box::pin(groups::commit_without(site, node)).await?),
        GroupCommand::CancelRebuild { member, is_cancelled } => {
            encode(&Box::pin(groups::cancel_rebuild(site, member, is_cancelled)).await?)
        }
        GroupCommand::AcceptLoss => encode(&Box::pin(groups::accept_loss(site, site.id())).await?),
        GroupCommand::Reopen { survivor, accepts_loss } => {
            encode(&Box::pin(groups::reopen(site, survivor, accepts_loss)).await?)
        }
    }
}

/// Handles a request from another node of the term `epoch`.
pub(crate) async fn respond(hosts: &Arc<GroupHosts>, epoch: u64, request: HostRequest) -> Result<Bytes> {
    match request {
        HostRequest::Announce(assignments) => hosts.apply_assignments(assignments),
        HostRequest::PauseWriters => hosts.writer_pause.extend(),
        HostRequest::Offer => {
            let me = hosts.context()?.driver.me.node;
            return wire::encode(epoch, &accepts_groups(hosts, me).await);
        }
        HostRequest::Release(release) => {
            let coordinator_epoch = hosts.context()?.role.coordinator_epoch().ok_or_else(term_ended)?;
            return wire::encode(epoch, &assigner::update(hosts.clone(), coordinator_epoch, Some(release)).await?);
        }
        HostRequest::Command(id, command) => return wire::encode(epoch, &execute(hosts, id, command).await?),
        HostRequest::Demand(id) => return wire::encode(epoch, &hosts.take_demand(id)),
    }
    wire::encode(epoch, &())
}

impl HostedGroup {
    /// Runs an election, and waits until the winner leads.
    pub(super) async fn elect(&self, hosts: &Arc<GroupHosts>, policy: Option<&str>) -> Result<GroupElection> {
        let _guard = self.handover_lock.write().await;
        let (nominee, mut election) = self.site.nominate(policy).await?;
        let catalog = hosts.catalog()?;
        let is_by_name = election.policy.starts_with("member:");
        *self.choice.lock() = match catalog.sites().storage_sites(self.site.id()).first() {
            Some(first) if *first != nominee => LeaderChoice::Overruled(*first),
            _ if is_by_name => LeaderChoice::Confirmed,
            _ => LeaderChoice::Preferred,
        };
        *self.affinity.lock() = Affinity::default();
        if election.previous_leader.as_ref() == Some(&election.leader) {
            return Ok(election);
        }
        let state = self.site.handover().leadership().filter(|state| !state.is_rebuilding);
        let host = state.zip(placement::node_of(&catalog, nominee));
        let step = host.and_then(|(state, node)| move_to_host(hosts, &state, node)).unwrap_or(Move::Leader(nominee));
        // After a failure, the check below finds the previous leader.
        let _ = self.perform(hosts, step, Urgency::Forced).await;
        let leader = match step {
            Move::Leader(_) => Some(self.site.leader_name().await?),
            Move::Host(_) => wait_for_leader(hosts, self.site.id()).await,
        };
        match leader {
            Some(leader) if leader == election.leader || !is_by_name => {
                election.leader = leader;
                Ok(election)
            }
            _ => Err(cannot_lead(&election.leader)),
        }
    }
}

/// Returns the name of a group's leader on its new host.
async fn wait_for_leader(hosts: &Arc<GroupHosts>, group: SiteId) -> Option<String> {
    let deadline = Instant::now() + ASSIGNMENT_TIMEOUT;
    loop {
        let leader = hosts.info(group).await?.leader;
        if leader.is_some() || Instant::now() >= deadline {
            return leader;
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Hands the group over because this node is shutting down, unless it cannot serve without this node.
async fn leave(hosts: Arc<GroupHosts>, group: Arc<HostedGroup>, limit: Duration) {
    let id = group.site.id();
    if !can_serve_elsewhere(&hosts, id) {
        return;
    }
    group.site.handover().wait_for_open_branches(limit).await;
    // Wait for another handover, but not for a long repair.
    let _guard = timeout(SUCCESSOR_TIMEOUT, group.handover_lock.write()).await;
    let deadline = Instant::now() + SUCCESSOR_TIMEOUT;
    while !group.site.is_stopped() && can_serve_elsewhere(&hosts, id) && Instant::now() < deadline {
        if let Some(step @ Move::Host(_)) = group.next_move(&hosts, Urgency::Forced).await
            && group.perform(&hosts, step, Urgency::Forced).await.is_ok()
        {
            break;
        }
        sleep(RETRY_DELAY).await;
    }
    if group.site.is_stopped() && can_serve_elsewhere(&hosts, id) {
        // The next driver may read the log from this node's member, so wait for its first leader.
        hosts.info(id).await;
    }
}

/// Returns true if a group has a commit quorum without the nodes that are down or leaving.
fn can_serve_elsewhere(hosts: &Arc<GroupHosts>, group: SiteId) -> bool {
    let (Ok(catalog), available) = (hosts.catalog(), available_nodes(hosts)) else { return false };
    let Some(options) = catalog.sites().get(&group).and_then(|site| site.group()) else { return false };
    let remains = |member: &SiteId| placement::node_of(&catalog, *member).is_none_or(|node| available.contains(&node));
    let remaining = catalog.sites().storage_sites(group).into_iter().filter(remains).count();
    !available.is_empty() && remaining >= options.quorum.size(options.members.len())
}

impl GroupHosts {
    /// Returns the status of all groups.
    pub(crate) async fn infos(self: &Arc<Self>) -> Vec<GroupInfo> {
        let Ok(catalog) = self.catalog() else { return vec![] };
        let groups: Vec<SiteId> = catalog.sites().groups().map(|group| group.id).collect();
        join_all(groups.into_iter().map(|group| self.info(group))).await.into_iter().flatten().collect()
    }

    /// Returns the status of a group, or `None` if it does not exist. An unreachable host is reported as its problem.
    pub(crate) async fn info(self: &Arc<Self>, group: SiteId) -> Option<GroupInfo> {
        match run(self, group, GroupCommand::Status).await {
            Ok(info) => info,
            Err(error) => groups::unavailable_group(self.catalog().ok()?.sites().get(&group)?, &error),
        }
    }

    /// Implements [`atoll_ports::cluster::Maintenance::elect`].
    pub(crate) async fn elect(self: &Arc<Self>, group: SiteId, policy: Option<&str>) -> Result<GroupElection> {
        run(self, group, GroupCommand::Elect(policy.map(str::to_owned))).await
    }

    /// Calls [`groups::rebuild_member`] on the group's host. It always waits while a node runs release 0.5.0.
    pub(crate) async fn rebuild_member(self: &Arc<Self>, group: SiteId, member: SiteId, wait: bool) -> Result<()> {
        let waits = wait || !self.context()?.role.all_nodes_run(Release::V0_6);
        let command = if waits { GroupCommand::Rebuild(member) } else { GroupCommand::StartRebuild(member) };
        run(self, group, command).await
    }

    /// Calls [`groups::cancel_rebuild`] on the group's host.
    pub(crate) async fn cancel_rebuild(
        self: &Arc<Self>,
        group: SiteId,
        member: SiteId,
        is_cancelled: bool,
    ) -> Result<bool> {
        run(self, group, GroupCommand::CancelRebuild { member, is_cancelled }).await
    }

    /// Calls [`groups::commit_without`] on the group's host.
    pub(crate) async fn commit_without(self: &Arc<Self>, group: SiteId, node: NodeId) -> Result<Vec<SiteId>> {
        run(self, group, GroupCommand::CommitWithout(node)).await
    }

    /// Calls [`groups::accept_loss`] on the group's host.
    pub(crate) async fn accept_loss(self: &Arc<Self>, group: SiteId) -> Result<bool> {
        run(self, group, GroupCommand::AcceptLoss).await
    }

    /// Calls [`groups::reopen()`] on the group's host.
    pub(crate) async fn reopen(
        self: &Arc<Self>,
        group: SiteId,
        survivor: SiteId,
        accepts_loss: bool,
    ) -> Result<Vec<String>> {
        run(self, group, GroupCommand::Reopen { survivor, accepts_loss }).await
    }

    /// Marks this node as leaving, and hands over every group that another node can take. Transactions that are open in
    /// a group have at least `limit` to finish. The handovers continue if the caller is cancelled.
    pub(crate) async fn hand_over(self: &Arc<Self>, limit: Duration) {
        let Some(term) = self.assigning_term() else { return };
        term.mark_leaving();
        // A group may be assigned to this node before the coordinator learns that it is leaving.
        for limit in [limit, Duration::ZERO] {
            let leave = |group| task::spawn(leave(self.clone(), group, limit));
            join_all(self.hosted_groups().into_iter().map(leave)).await;
        }
    }
}
