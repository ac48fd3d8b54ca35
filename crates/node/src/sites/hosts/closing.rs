//! Chooses the member that serves this node's follower reads of a group, and closes timestamps for it.

use super::GroupHosts;
use super::closed::{CATCH_UP_TIMEOUT, Closed, Follower};
use super::context::HostView as _;
use super::router::Router;
use crate::cluster::term::NodeRequest;
use crate::cluster::term::wire::{self, ClosedPosition, MemberRequest};
use crate::sites::groups::{FollowerReads, LocalMember};
use atoll_model::{CommitTime, NodeId, Result, SiteId};
use atoll_ports::group::{ResolveRequest, ResolveResponse};
use atoll_ports::join::join_all;
use bytes::Bytes;
use std::sync::Arc;
use tokio::time::timeout;

impl Router {
    /// Returns this node's member, unless the group has none here or this node's store is damaged.
    pub(super) fn own_member(&self) -> Option<Arc<LocalMember>> {
        let hosts = self.hosts().ok()?;
        let context = hosts.context().ok()?;
        let catalog = hosts.catalog().ok()?;
        if context.role.is_damaged(context.driver.me.node) {
            return None;
        }
        let known = self.follower.read();
        if known.catalog == Some(catalog.version()) {
            return known.own.clone();
        }
        drop(known);
        let member = LocalMember::open(&context.driver, &catalog, self.id).map(Arc::new);
        let mut state = self.follower.write();
        state.catalog = Some(catalog.version());
        state.own.clone_from(&member);
        state.nearby = None;
        member
    }

    /// Returns the member that serves follower reads, unless the leader is no farther away.
    fn choose_follower(&self) -> Option<Follower> {
        let host = self.current();
        if host.as_ref().is_some_and(|host| host.is_local()) {
            return None;
        }
        if let Some(member) = self.own_member() {
            return Some(Follower::Own(member));
        }
        let hosts = self.hosts().ok()?;
        let context = hosts.context().ok()?;
        let regions = self.sites().ok()?.regions();
        if regions.is_near(host?.node) {
            return None;
        }
        let term = context.driver.term.clone()?;
        let members = term.other_members();
        let can_serve = |node: NodeId| {
            regions.is_near(node) && !context.role.is_damaged(node) && members.iter().any(|own| own.node == node)
        };
        let known = self.follower.read().nearby.clone().filter(|(node, _)| can_serve(*node));
        let (node, reads) = match known {
            Some(known) => known,
            None => FollowerReads::open(&context.driver, &*hosts.catalog().ok()?, self.id, &can_serve)?,
        };
        self.follower.write().nearby = Some((node, reads.clone()));
        Some(Follower::Nearby { node, reads, term })
    }

    /// Returns the closed timestamp if it is not below `at`.
    pub(super) fn closed_through(&self, at: CommitTime) -> Option<Closed> {
        let is_undamaged =
            |closed: &Closed| matches!(closed.follower, Follower::Nearby { .. }) || self.own_member().is_some();
        let known = self.follower.read().closed.clone();
        known.filter(|closed| closed.position.time >= at && closed.may_hold() && is_undamaged(closed))
    }

    /// Returns true if a member other than the leader can serve this node.
    pub(super) fn has_follower(&self) -> bool {
        self.choose_follower().is_some()
    }

    /// Closes a timestamp. Returns `None` if this node has no complete follower.
    pub(super) async fn close(&self, time: CommitTime) -> Option<Closed> {
        let follower = self.choose_follower()?;
        let position = match &follower {
            Follower::Own(member) => self.close_at(member, time).await?,
            Follower::Nearby { node, reads, term } => {
                let request = NodeRequest::Member(self.id, MemberRequest::Close(reads.id(), time));
                let position: Option<ClosedPosition> = term.call(*node, &request).await.ok()?;
                position?
            }
        };
        let closed = Some(Closed { follower, position }).filter(Closed::may_hold)?;
        let mut state = self.follower.write();
        if state.closed.as_ref().is_none_or(|known| known.position.time < position.time || !known.may_hold()) {
            state.closed = Some(closed.clone());
        }
        Some(closed)
    }

    /// Has the leader close a timestamp, and waits until this node's member has applied its batch.
    async fn close_at(&self, member: &LocalMember, time: CommitTime) -> Option<ClosedPosition> {
        let holder = self.hosts().ok()?.context().ok()?.driver.me;
        let revision = member.complete_revision().await?;
        let id = member.reads.id();
        let request = ResolveRequest::CloseFor(time, id);
        let response = self.call(|host| async move { host.site.resolve(request).await }).await;
        let Ok(ResolveResponse::Closed(index)) = response else { return None };
        if !member.has_applied(revision, index) {
            member.watch.wait_until_applied(index).await;
        }
        member.has_applied(revision, index).then_some(ClosedPosition { holder, member: id, revision, time, index })
    }
}

impl GroupHosts {
    /// Returns true if a member on this node or in its region can serve reads in place of a group's leader.
    pub(crate) fn has_follower(&self, group: SiteId) -> bool {
        let router = self.routers.read().get(&group).cloned();
        router.is_some_and(|router| router.has_follower())
    }

    /// Closes a timestamp in each group in which a follower serves this node. A group that is slow is left behind.
    pub(crate) async fn close_for_followers(&self, at: CommitTime) {
        let routers: Vec<Arc<Router>> = self.routers.read().values().cloned().collect();
        let served = routers.iter().filter(|router| router.current().is_some());
        join_all(served.map(|router| timeout(CATCH_UP_TIMEOUT, router.close(at)))).await;
    }

    /// Answers a node that reads this node's member of a group.
    pub(crate) async fn respond_as_member(&self, epoch: u64, group: SiteId, request: MemberRequest) -> Result<Bytes> {
        let router = self.routers.read().get(&group).cloned();
        let member = router.as_ref().and_then(|router| router.own_member());
        match request {
            MemberRequest::Close(id, time) => {
                let position = match router.zip(member.filter(|member| member.reads.id() == id)) {
                    Some((router, member)) => timeout(CATCH_UP_TIMEOUT, router.close_at(&member, time)).await.ok(),
                    None => None,
                };
                wire::encode(epoch, &position.flatten())
            }
            MemberRequest::Holds(position) => {
                // Revisions are comparable only within one run of the node.
                let is_same = position.holder == self.context()?.driver.me;
                let holds = |member: Arc<LocalMember>| {
                    member.reads.id() == position.member && member.has_applied(position.revision, position.index)
                };
                wire::encode(epoch, &(is_same && member.is_some_and(holds)))
            }
        }
    }
}
