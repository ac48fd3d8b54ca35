//! What routers and hosted groups may use of their node.

use std::sync::{Arc, Weak};
use std::time::Duration;

use atoll_model::{Catalog, NodeId, Regions, Result, SiteId};
use atoll_ports::cpu::CpuCounters;
use atoll_ports::query::SiteQuery;
use atoll_ports::session::BatchStream;
use atoll_ports::site::{Branch, Site};
use atoll_protocol::hosts::{Assignment, Assignments};
use serde::{Deserialize, Serialize};

use crate::cluster::role::ClusterRole;
use crate::cluster::term::Term;
use crate::sites::groups::DriverContext;

/// The node's sites, as needed to route requests.
pub(crate) trait HostSites: Send + Sync {
    /// Returns the regions of the nodes.
    fn regions(&self) -> Arc<Regions>;

    /// Returns a client for a group on another node.
    fn open_remote_group(&self, group: SiteId, host: NodeId) -> Result<Arc<dyn Site>>;

    /// Returns an open site.
    fn open_site(&self, site: SiteId) -> Result<Arc<dyn Site>>;

    /// Runs a pushed-down query in this process, over the scans of `branch`.
    fn execute_query(&self, branch: Arc<dyn Branch>, query: SiteQuery) -> Result<BatchStream>;
}

/// The parts of the node that hosting and routing use.
pub(crate) struct HostContext {
    pub(crate) driver: DriverContext,
    pub(crate) role: Arc<ClusterRole>,
    pub(crate) sites: Weak<dyn HostSites>,
}

/// A node's use of a group, and its capacity to lead it.
#[derive(Serialize, Deserialize)]
pub(super) struct Demand {
    /// The node's requests to the group since its previous report.
    pub(super) requests: u64,
    pub(super) cpu: Option<CpuCounters>,
    /// The time since [`HostView::record_saturation`].
    pub(super) saturated_ago: Option<Duration>,
}

/// A node's knowledge of the groups and their hosts.
pub(super) trait HostView: Send + Sync + 'static {
    fn context(&self) -> Result<&HostContext>;

    fn catalog(&self) -> Result<Arc<Catalog>>;

    /// Returns the term if its coordinator assigns groups to hosts.
    fn assigning_term(&self) -> Option<&Arc<Term>>;

    fn assignment(&self, group: SiteId) -> Option<Assignment>;

    /// Adopts stored assignments, unless newer ones are known.
    fn apply_assignments(self: &Arc<Self>, stored: Assignments)
    where
        Self: Sized;

    /// Returns true once this node has stopped hosting groups.
    fn is_closed(&self) -> bool;

    /// Reports this node's use of a group, and restarts the count of its requests.
    fn take_demand(&self, group: SiteId) -> Demand;

    /// Records that this node is saturated now.
    fn record_saturation(&self);
}
