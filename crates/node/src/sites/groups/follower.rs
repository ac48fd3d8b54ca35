//! This node's member of a group that another node hosts, as a reader uses it.
//!
//! A member counts as complete only while it votes. It stops voting before a rebuild or its removal deletes
//! a row.

use super::replication::member::Member;
use super::replication::setup::DriverContext;
use atoll_model::{Catalog, CommitTime, Result, SiteId};
use atoll_ports::site::{Branch, BranchOptions, Isolation, Replica};
use atoll_protocol::group::{Index, MemberRole};
use std::sync::Arc;

/// An embedded member on this node.
#[derive(Clone)]
pub(crate) struct LocalMember(Arc<Member>);

impl LocalMember {
    /// Opens this node's member of a group, if it has one.
    pub(crate) fn open(node: &DriverContext, catalog: &Catalog, group: SiteId) -> Option<LocalMember> {
        let mut members = catalog.sites().storage_sites(group).into_iter().filter_map(|id| catalog.sites().get(&id));
        let member = members.find(|member| member.node() == Some(node.me.node))?;
        let group = catalog.sites().get(&group)?;
        let sites = node.sites.upgrade()?;
        Member::open(node.cluster, group, member, |site| sites.open_member(site)).ok().map(LocalMember)
    }

    /// Returns the last batch that the member has applied, or `None` if its rows may be incomplete.
    pub(crate) async fn applied(&self) -> Option<Index> {
        let found = self.0.log().inspect().await.ok()?;
        (found.log.role == MemberRole::Voter && !found.is_marked_stale).then_some(found.applied.index)
    }

    /// Begins a read-only branch at a timestamp, for [translated](LocalMember::replica) replicas.
    pub(crate) async fn begin_at(&self, at: CommitTime) -> Result<Arc<dyn Branch>> {
        let options = BranchOptions { isolation: Isolation::RepeatableRead, read_only: true, ..Default::default() };
        self.0.site.begin_at(options, at).await
    }

    /// Translates a replica of the group to the member's replica.
    pub(crate) fn replica(&self, replica: &Replica) -> Replica {
        self.0.replica(replica)
    }
}
