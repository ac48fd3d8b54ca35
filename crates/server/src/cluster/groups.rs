//! Serves the replica groups that this node hosts to other nodes.
//!
//! Invariant: a group is served only to the nodes of this node's current term.

use std::sync::{Arc, Weak};

use atoll_adapters::site::embedded::EmbeddedEngine;
use atoll_adapters::site::remote::SiteHost;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, Result, SiteId};
use atoll_node::Node;
use atoll_ports::calls::{CallOutcome, ShippedCall};
use atoll_ports::query::SiteQuery;
use atoll_ports::session::{BatchStream, Database};
use atoll_ports::site::{Branch, Site};
use atoll_query::Workspace;
use parking_lot::RwLock;

/// The host of this node's replica groups.
pub struct GroupHost {
    /// The epoch of the last term that this node joined, and its `Node` in that term.
    term: RwLock<(u64, Weak<Node>)>,
    workspace: Workspace,
    database: RwLock<Option<Weak<dyn Database>>>,
}

impl GroupHost {
    pub fn new(workspace: Workspace) -> Arc<GroupHost> {
        Arc::new(GroupHost { term: RwLock::default(), workspace, database: RwLock::default() })
    }

    /// Sets the engine that runs shipped calls.
    pub fn set_database(&self, database: &Arc<dyn Database>) {
        *self.database.write() = Some(Arc::downgrade(database));
    }

    fn database(&self) -> Option<Arc<dyn Database>> {
        self.database.read().as_ref().and_then(Weak::upgrade)
    }

    /// Records that a new term has begun.
    pub fn set_term(&self, epoch: u64, node: &Arc<Node>) {
        *self.term.write() = (epoch, Arc::downgrade(node));
    }
}

fn term_ended() -> Error {
    Error::new(ErrorKind::CoordinatorChanged, "replica groups are now served by another node")
}

#[dyn_async]
impl SiteHost for GroupHost {
    /// Does nothing, because a group stops when its host leaves the term, and fencing happens at the group's
    /// members.
    async fn admit(&self, _: u64) -> Result<()> {
        Ok(())
    }

    fn commits_locally(&self) -> bool {
        false
    }

    fn site(&self, id: SiteId, epoch: u64) -> Result<Arc<dyn Site>> {
        let (current_epoch, node) = &*self.term.read();
        node.upgrade().filter(|_| *current_epoch == epoch).ok_or_else(term_ended)?.group(id)
    }

    async fn run_call(&self, branch: &Arc<dyn Branch>, call: &ShippedCall, is_alone: bool) -> CallOutcome {
        let node = self.term.read().1.upgrade();
        match node.zip(self.database()) {
            Some((node, database)) => node.host_call(branch, call, is_alone, &*database).await,
            None => CallOutcome::default(),
        }
    }

    fn is_short_call(&self, call: &ShippedCall) -> bool {
        self.database().is_some_and(|database| database.is_short_call(&call.statement))
    }

    async fn admit_commit(&self) -> Result<()> {
        let node = self.term.read().1.upgrade().ok_or_else(term_ended)?;
        node.admit_commit().await
    }

    fn embedded_engine(&self) -> Option<Arc<EmbeddedEngine>> {
        None
    }

    async fn query(&self, branch: &Arc<dyn Branch>, query: SiteQuery) -> Result<BatchStream> {
        let epoch = self.term.read().0;
        // Let an external leader run the query if it can, so that its rows need not be transferred to this node.
        let group = query.sources.first().and_then(|source| self.site(source.replica.site, epoch).ok());
        let pushdown = group.as_ref().and_then(|group| group.pushdown());
        if pushdown.is_some_and(|pushdown| pushdown.statement(&query).is_ok()) {
            return branch.query(query);
        }
        self.workspace.execute_site_query(branch, &query, group.as_deref())
    }
}
