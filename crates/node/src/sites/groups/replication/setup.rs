//! What a replica group's driver needs from its node and from the catalog.

use std::sync::{Arc, Weak};

use atoll_model::{Catalog, ClusterId, GroupOptions, Result, Site as Definition, SiteEngine, SiteId};
use atoll_ports::progress::RunningTasks;
use atoll_ports::site::{Branch, BranchOptions, Site};
use atoll_protocol::Incarnation;
use atoll_protocol::election::nomination::Policy;
use atoll_protocol::group::QuorumConfig;

use super::driver_state::{DriverState, MemberState};
use super::member::{Member, MemberSites};
use super::writer_pause::WriterPause;
use crate::cluster::term::Term;
use crate::sites::copy_limit::CopyLimiter;
use crate::sites::groups::errors::unavailable;
use crate::sites::member_segments::MemberSegments;

/// What the tasks of the members may know about the group's leader.
pub(crate) trait LeaderActivity: Send + Sync {
    /// Returns true if `member` is the leader, so that transactions may be running on it.
    fn is_led_by(&self, member: SiteId) -> bool;

    /// Returns the number of open branches, or 0 if no leader is serving.
    fn open_branch_count(&self) -> usize;
}

/// The parts of the node that a driver uses.
#[derive(Clone)]
pub(crate) struct DriverContext {
    pub(crate) sites: Weak<dyn MemberSites>,
    pub(crate) home: Arc<dyn Site>,
    pub(crate) term: Option<Arc<Term>>,
    pub(crate) cluster: ClusterId,
    pub(crate) me: Incarnation,
    pub(crate) writer_pause: Arc<WriterPause>,
    pub(crate) copy_limiter: Arc<CopyLimiter>,
    pub(crate) rebuilds: Arc<RunningTasks>,
    pub(crate) member_segments: Arc<MemberSegments>,
}

/// The immutable configuration of a driver.
pub(crate) struct DriverSetup {
    pub(crate) group: Arc<Definition>,
    pub(crate) options: GroupOptions,
    pub(crate) policy: Policy,
    /// The members, in the order of the definition.
    pub(crate) members: Vec<SiteId>,
    pub(crate) leader: Arc<dyn LeaderActivity>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) node: DriverContext,
}

impl DriverSetup {
    /// Builds the configuration for a group in `catalog`.
    pub(crate) fn new(
        node: DriverContext,
        catalog: Arc<Catalog>,
        group: SiteId,
        leader: Arc<dyn LeaderActivity>,
    ) -> Option<DriverSetup> {
        let members = catalog.sites().storage_sites(group);
        let group = catalog.sites().get(&group)?.clone();
        let options = group.group()?;
        Some(DriverSetup { policy: options.election.parse().ok()?, group, options, members, leader, catalog, node })
    }

    /// Returns true if a driver would behave the same with either configuration.
    pub(crate) fn is_equivalent(&self, other: &DriverSetup) -> bool {
        self.group == other.group
            && self.members.iter().all(|id| self.catalog.sites().get(id) == other.catalog.sites().get(id))
    }

    /// Returns true if a running driver can change to `next`, because at most the members and the quorum differ.
    pub(crate) fn can_change_to(&self, next: &DriverSetup) -> bool {
        let fixed = |setup: &DriverSetup| GroupOptions {
            members: vec![],
            default_for: None,
            quorum: next.options.quorum,
            ..setup.options.clone()
        };
        let mut kept = self.members.iter().filter(|id| next.members.contains(id));
        self.group.name == next.group.name
            && fixed(self) == fixed(next)
            && kept.all(|id| self.catalog.sites().get(id) == next.catalog.sites().get(id))
    }

    /// Opens dedicated connections to a member of a converted group.
    pub(crate) fn open_member(&self, member: SiteId) -> Result<Arc<Member>> {
        let uses_node_log = true;
        self.open_member_with_log(member, uses_node_log)
    }

    /// Like `open_member`, for a group that may still use the log table.
    pub(crate) fn open_member_with_log(&self, member: SiteId, uses_node_log: bool) -> Result<Arc<Member>> {
        let missing_site = || unavailable(&self.group.name, format!("its member {member} is no longer a site"));
        let definition = self.catalog.sites().get(&member).ok_or_else(missing_site)?;
        let sites = self.node.sites.upgrade().ok_or_else(missing_site)?;
        Member::open_with_log(self.node.cluster, &self.group, definition, uses_node_log, |definition| {
            sites.open_member(definition)
        })
    }

    /// Returns true if a member is in this process and therefore stops together with the driver.
    pub(crate) fn is_local(&self, member: SiteId) -> bool {
        let is_on_this_node = |site: &Arc<Definition>| site.node().is_none_or(|node| node == self.node.me.node);
        self.catalog
            .sites()
            .get(&member)
            .is_some_and(|site| site.engine == SiteEngine::Embedded && is_on_this_node(site))
    }

    /// Returns true if a member is in a store that is known to be damaged.
    pub(crate) fn is_damaged(&self, member: SiteId) -> bool {
        let owner = self.catalog.sites().get(&member).and_then(|site| site.node());
        self.node.term.as_ref().zip(owner).is_some_and(|(term, owner)| term.links().is_damaged(owner))
    }

    pub(crate) fn is_in_cluster(&self) -> bool {
        self.node.term.is_some()
    }

    /// Checks that this node has a lease, so that the group has not failed over. Waits briefly for a renewal.
    pub(crate) async fn confirm_lease(&self) -> Result<()> {
        match &self.node.term {
            Some(term) if term.check_lease().is_err() => Box::pin(term.confirm_lease()).await,
            _ => Ok(()),
        }
    }

    /// Returns the driver's members in the order of the definition, followed by those that are leaving.
    pub(crate) fn ordered_members<'a>(&self, state: &'a DriverState) -> Vec<&'a MemberState> {
        let mut members: Vec<&MemberState> = state.members_where(|_| true).collect();
        members.sort_by_key(|member_state| {
            self.members.iter().position(|member| *member == member_state.member.id()).unwrap_or(usize::MAX)
        });
        members
    }

    pub(crate) fn quorum_config(&self) -> QuorumConfig {
        QuorumConfig {
            members: self.members.iter().copied().collect(),
            failures: self.options.quorum.size(self.members.len()) - 1,
        }
    }

    pub(crate) async fn begin_home_branch(&self) -> Result<Arc<dyn Branch>> {
        if let Some(term) = &self.node.term {
            term.links().wait_until_caught_up().await?;
        }
        self.node.home.begin(BranchOptions::default()).await
    }
}
