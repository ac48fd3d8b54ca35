//! A group on its host, which hands it over when another member should lead or another node should host it.
//!
//! Invariants: the coordinator learns of a release only after the group has stopped here. Only a shutdown, a
//! degraded disk or an operator's election ends open transactions.

use super::context::HostView;
use super::{placement, regions};
use crate::cluster::term::NodeRequest;
use crate::sites::groups::{DriverContext, GroupSite, Handover, Leadership, Postponed, Urgency};
use atoll_model::{Catalog, NodeId, Result, Site as Definition, SiteId};
use atoll_ports::site::Site as _;
use atoll_ports::task::{self, delay_point};
use atoll_ports::ticks;
use atoll_protocol::Backoff;
use atoll_protocol::affinity::Affinity;
use atoll_protocol::hosts::{Assignment, Assignments, HostRequest, LeaderChoice, Release};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// Interval between checks for whether the group should move.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// An optional handover is not attempted while a transaction stays open for longer than this.
const SHORT_TRANSACTION: Duration = Duration::from_secs(3);
/// The shortest time that an optional handover waits for open transactions, and the longest if it follows clients.
const MIN_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The same time during a backoff. It is too short for the drain to delay the writers of other groups.
const IDLE_DRAIN_TIMEOUT: Duration = Duration::from_millis(20);
/// Time that open transactions have to finish on a leader whose disk is degraded.
const DEGRADED_DRAIN_TIMEOUT: Duration = Duration::from_millis(700);
/// Backoff after a drain has delayed transactions for nothing. Meanwhile the group moves only if it is idle.
const HANDOVER_BACKOFF: Backoff =
    Backoff { initial_delay: Duration::from_secs(1), max_delay: Duration::from_secs(300) };
/// Delay before a request to the coordinator is repeated, or a successor is looked for again.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Time that a handover waits for the next assignment. The release is reported for as long as necessary.
pub(super) const ASSIGNMENT_TIMEOUT: Duration = Duration::from_secs(3);

/// A group that runs on this node.
pub(super) struct HostedGroup {
    pub(super) site: Arc<GroupSite>,
    /// The generation of the assignment, or `None` if groups do not move between nodes.
    generation: Option<u32>,
    /// The result of an operator's election. It is never [`LeaderChoice::Clients`], which `affinity` records.
    pub(super) choice: Mutex<LeaderChoice>,
    pub(super) affinity: Mutex<Affinity>,
    /// Held exclusively during a handover, and shared by repairs, which a handover would interrupt.
    pub(super) handover_lock: tokio::sync::RwLock<()>,
}

/// A change that brings a group closer to where it should be.
#[derive(Clone, Copy)]
pub(super) enum Move {
    /// Another member leads under the same driver.
    Leader(SiteId),
    /// Another node hosts the group. Its own member leads, if it has one.
    Host(NodeId),
}

impl HostedGroup {
    pub(super) fn new(definition: &Definition, assignment: Option<Assignment>) -> Arc<HostedGroup> {
        let (choice, affinity) = match assignment {
            Some(Assignment { choice: LeaderChoice::Clients, host, .. }) => {
                (LeaderChoice::Preferred, Affinity::following(host.node))
            }
            Some(Assignment { choice, .. }) => (choice, Affinity::default()),
            None => (LeaderChoice::Preferred, Affinity::default()),
        };
        Arc::new(HostedGroup {
            site: GroupSite::new(definition),
            generation: assignment.map(|assignment| assignment.generation),
            choice: Mutex::new(choice),
            affinity: Mutex::new(affinity),
            handover_lock: tokio::sync::RwLock::default(),
        })
    }

    pub(super) fn apply_catalog(&self, node: &DriverContext, catalog: &Arc<Catalog>) {
        self.site.apply_catalog(node, self.generation.unwrap_or(node.me.number), catalog);
    }

    pub(super) async fn next_move(&self, hosts: &Arc<impl HostView>, urgency: Urgency) -> Option<Move> {
        let state = self.site.handover().leadership()?;
        if state.is_rebuilding && urgency != Urgency::Forced {
            return None;
        }
        let catalog = hosts.catalog().ok()?;
        let available = available_nodes(hosts);
        let node_of = |member| placement::node_of(&catalog, member);
        if node_of(state.leader).is_none() {
            return move_to_host(hosts, &state, placement::external_host(&catalog, self.site.id(), &available)?);
        }
        let leader = self.choose_leader(hosts, &state).await?;
        move_to_host(hosts, &state, node_of(leader)?).or((leader != state.leader).then_some(Move::Leader(leader)))
    }

    /// Returns the embedded member that should lead, among those whose nodes accept groups.
    async fn choose_leader(&self, hosts: &Arc<impl HostView>, state: &Leadership) -> Option<SiteId> {
        let catalog = hosts.catalog().ok()?;
        let mut available = available_nodes(hosts);
        let choice = *self.choice.lock();
        let followed = self.affinity.lock().followed();
        let is_followed = |member: &SiteId| followed.is_some() && placement::node_of(&catalog, *member) == followed;
        let followed_member = state.members.iter().copied().find(is_followed);
        let regions = regions::known_to(&**hosts);
        // An operator's election overrules the region.
        let is_in_region = |id: SiteId| {
            let node = placement::node_of(&catalog, id).filter(|_| choice == LeaderChoice::Preferred);
            node.is_some_and(|node| regions::is_in_leader_region(&catalog, &regions, self.site.id(), node))
        };
        loop {
            let is_available = |id| placement::node_of(&catalog, id).is_some_and(|node| available.contains(&node));
            let is_regional = placement::can_lead_among(state, |id| is_available(id) && is_in_region(id));
            let is_suitable = |id| is_available(id) && (!is_regional || is_in_region(id));
            let leader = placement::choose_leader(state, choice, followed_member, is_suitable)?;
            let node = placement::node_of(&catalog, leader)?;
            if accepts_groups(hosts, node).await {
                return Some(leader);
            }
            available.retain(|other| *other != node);
        }
    }

    /// Replaces a leader on this node if its disk is degraded. The host follows later, because a release needs the disk.
    async fn leave_degraded_disk(&self, hosts: &Arc<impl HostView>) {
        let handover = self.site.handover();
        if let Some(term) = hosts.assigning_term().filter(|term| term.links().is_disk_degraded())
            && let (Some(state), Ok(catalog)) = (handover.leadership(), hosts.catalog())
            && placement::node_of(&catalog, state.leader) == Some(term.me().node)
            && let Some(successor) = self.choose_leader(hosts, &state).await.filter(|member| *member != state.leader)
        {
            handover.depose(successor, DEGRADED_DRAIN_TIMEOUT).await;
        }
    }

    pub(super) async fn perform(
        &self,
        hosts: &Arc<impl HostView>,
        step: Move,
        urgency: Urgency,
    ) -> Result<(), Postponed> {
        let handover = self.site.handover();
        let successor = match step {
            Move::Leader(id) => return handover.transfer(id, urgency).await.then_some(()).ok_or(Postponed::Busy),
            Move::Host(node) => node,
        };
        let generation = self.generation.ok_or(Postponed::Unprepared)?;
        if !accepts_groups(hosts, successor).await {
            return Err(Postponed::Unprepared);
        }
        handover.release(urgency).await?;
        let release = Release { group: self.site.id(), generation, successor, choice: self.choice_for(successor) };
        let _ = timeout(ASSIGNMENT_TIMEOUT, task::spawn(report(hosts.clone(), release))).await;
        Ok(())
    }

    /// Returns the reason with which the group moves to another host.
    fn choice_for(&self, successor: NodeId) -> LeaderChoice {
        let is_followed = self.affinity.lock().followed() == Some(successor);
        if is_followed { LeaderChoice::Clients } else { *self.choice.lock() }
    }
}

/// Asks a node whether it accepts groups. A node in the view may be starting or shutting down, or have a degraded disk.
pub(super) async fn accepts_groups(hosts: &Arc<impl HostView>, node: NodeId) -> bool {
    let Some(term) = hosts.assigning_term() else { return false };
    if node == term.me().node {
        return available_nodes(hosts).contains(&node) && !term.links().is_disk_degraded();
    }
    term.call(node, &NodeRequest::Hosts(HostRequest::Offer)).await.unwrap_or(false)
}

/// Returns the nodes in the view that are not leaving.
pub(super) fn available_nodes(hosts: &Arc<impl HostView>) -> Vec<NodeId> {
    let view = hosts.assigning_term().map(|term| term.watch_view().borrow().clone());
    view.map(|view| placement::nodes(&view).available()).unwrap_or_default()
}

/// Returns the move to `node`, if that is another node and can take the group.
pub(super) fn move_to_host(hosts: &Arc<impl HostView>, state: &Leadership, node: NodeId) -> Option<Move> {
    let is_other = hosts.assigning_term()?.me().node != node;
    (is_other && state.can_reopen && available_nodes(hosts).contains(&node)).then_some(Move::Host(node))
}

/// Reports a release to the coordinator until the group is reassigned.
async fn report(hosts: Arc<impl HostView>, release: Release) {
    delay_point("hosts: before a release is reported").await;
    let Some(term) = hosts.assigning_term() else { return };
    let request = NodeRequest::Hosts(HostRequest::Release(release));
    let is_pending = || {
        let is_assigned = hosts.assignment(release.group).is_some_and(|known| known.generation == release.generation);
        is_assigned && !hosts.is_closed()
    };
    while is_pending() {
        match term.call_coordinator::<Assignments>(&request).await {
            Ok(assignments) => hosts.apply_assignments(assignments),
            Err(error) => tracing::debug!(%error, "could not report the release of a replica group; retrying"),
        }
        if is_pending() {
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Moves the group to the member that should lead when that fails no transaction. Runs until the group stops.
pub(super) async fn run(hosts: Arc<impl HostView>, group: Arc<HostedGroup>) {
    let handover = group.site.handover();
    let mut failures = 0_u32;
    let mut backoff_end = Instant::now();
    while timeout_at(ticks::end_of_pause(Instant::now(), CHECK_INTERVAL), group.site.stopped()).await.is_err() {
        group.leave_degraded_disk(&hosts).await;
        if group.next_move(&hosts, Urgency::Optional(MIN_DRAIN_TIMEOUT)).await.is_none() {
            continue;
        }
        let is_in_backoff = Instant::now() < backoff_end;
        let limit = if is_in_backoff {
            handover.is_idle().then_some(IDLE_DRAIN_TIMEOUT)
        } else {
            estimate_drain_time(handover).await.map(|time| time.saturating_mul(failures.saturating_add(1)))
        };
        // A long job can begin after the estimate. Saving the clients a round trip is not worth stalling them for it.
        let follows_clients = group.affinity.lock().followed().is_some();
        let limit = limit.map(|limit| if follows_clients { limit.min(MIN_DRAIN_TIMEOUT) } else { limit });
        if let Some(limit) = limit
            && let Ok(_guard) = group.handover_lock.try_write()
            && let Some(step) = group.next_move(&hosts, Urgency::Optional(limit)).await
            && group.perform(&hosts, step, Urgency::Optional(limit)).await == Err(Postponed::Busy)
            && !is_in_backoff
        {
            let name = hosts.catalog().map(|catalog| catalog.sites().name_of(group.site.id())).unwrap_or_default();
            tracing::info!(group = name, "postponed the handover of a busy replica group");
            failures = failures.saturating_add(1);
            backoff_end = Instant::now() + HANDOVER_BACKOFF.after(failures);
        }
    }
}

/// Estimates the duration of a drain from that of the open transactions. Returns `None` if one of them is long.
async fn estimate_drain_time(handover: Handover<'_>) -> Option<Duration> {
    let started_at = Instant::now();
    handover.wait_for_open_branches(SHORT_TRANSACTION).await.then(|| MIN_DRAIN_TIMEOUT + 3 * started_at.elapsed())
}
