//! A member of a group that another node hosts, as a reader uses it.
//!
//! A member counts as complete only while it votes. It stops voting before a rebuild or its removal deletes a row, and
//! its *revision* then changes. So its role needs to be read only once for each revision.

use super::replication::member::Member;
use super::replication::setup::DriverContext;
use atoll_model::{Catalog, CommitTime, NodeId, Result, SiteEngine, SiteId};
use atoll_ports::group::MemberWatch;
use atoll_ports::site::{Branch, BranchOptions, Isolation, Replica};
use atoll_protocol::group::{Index, MemberRole};
use parking_lot::Mutex;
use std::sync::Arc;

/// The rows of an embedded member on any node.
#[derive(Clone)]
pub(crate) struct FollowerReads(Arc<Member>);

impl FollowerReads {
    /// Opens a member of a group of embedded sites on the first node that `accepts`, and returns it with that node.
    pub(crate) fn open(
        node: &DriverContext,
        catalog: &Catalog,
        group: SiteId,
        accepts: &dyn Fn(NodeId) -> bool,
    ) -> Option<(NodeId, FollowerReads)> {
        let ids = catalog.sites().storage_sites(group);
        let members = || ids.iter().filter_map(|id| catalog.sites().get(id));
        if members().any(|member| member.engine != SiteEngine::Embedded) {
            return None;
        }
        let member = members().find(|member| member.node().is_some_and(accepts))?;
        let definition = catalog.sites().get(&group)?;
        let sites = node.sites.upgrade()?;
        let opened = Member::open(node.cluster, definition, member, |site| sites.open_member(site)).ok()?;
        Some((member.node()?, FollowerReads(opened)))
    }

    pub(crate) fn id(&self) -> SiteId {
        self.0.id()
    }

    /// Begins a read-only branch at a timestamp, for [translated](FollowerReads::replica) replicas.
    pub(crate) async fn begin_at(&self, at: CommitTime) -> Result<Arc<dyn Branch>> {
        let options = BranchOptions { isolation: Isolation::RepeatableRead, read_only: true, ..Default::default() };
        self.0.site.begin_at(options, at).await
    }

    /// Translates a replica of the group to the member's replica.
    pub(crate) fn replica(&self, replica: &Replica) -> Replica {
        self.0.replica(replica)
    }
}

/// An embedded member on this node.
pub(crate) struct LocalMember {
    pub(crate) reads: FollowerReads,
    pub(crate) watch: Arc<dyn MemberWatch>,
    /// The last revision in which the member was found to be complete.
    verified: Mutex<Option<u64>>,
}

impl LocalMember {
    /// Opens this node's member of a group of embedded sites, if it has one.
    pub(crate) fn open(node: &DriverContext, catalog: &Catalog, group: SiteId) -> Option<LocalMember> {
        let (_, reads) = FollowerReads::open(node, catalog, group, &|other| other == node.me.node)?;
        let watch = reads.0.site.local_store()?.watch_member(group).ok()?;
        Some(LocalMember { reads, watch, verified: Mutex::default() })
    }

    /// Returns the member's revision, or `None` if its rows may be incomplete.
    pub(crate) async fn complete_revision(&self) -> Option<u64> {
        let revision = self.watch.position()?.revision;
        let is_verified = *self.verified.lock() == Some(revision);
        if !is_verified {
            let found = self.reads.0.log().inspect().await.ok()?;
            if found.log.role != MemberRole::Voter || found.is_marked_stale {
                return None;
            }
            *self.verified.lock() = Some(revision);
        }
        Some(revision)
    }

    /// Returns true if the member still has this revision, and has applied a batch.
    pub(crate) fn has_applied(&self, revision: u64, index: Index) -> bool {
        self.watch.position().is_some_and(|position| position.revision == revision && position.applied >= index)
    }
}
