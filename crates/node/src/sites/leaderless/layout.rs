//! The layout derived from one catalog: the fragments of leaderless tables, the local sites and the other nodes.
//!
//! A *stand-in* is a site that stores a fragment's writes for an unavailable replica (hinted handoff).
//!
//! Invariant: the state objects of replicas and nodes are carried over from one layout to the next.

use atoll_model::leaderless::ReplicaProgress;
use atoll_model::{
    Catalog, Error, ErrorKind, Fragment, FragmentId, LeaderlessOptions, NodeId, Result, SiteEngine, SiteId, Table, Tag,
};
use atoll_ports::site::Replica;
use atoll_protocol::leaderless::{AllocationStatus, GcTracker};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use tokio::sync::watch;
use tokio::time::Instant;

/// The observed state of another node.
#[derive(Default)]
pub(super) struct PeerLink(pub(super) watch::Sender<LinkState>);

impl PeerLink {
    pub(super) fn is_up(&self) -> bool {
        self.0.borrow().is_up != Some(false)
    }

    /// Resolves the next time that the node is found to be down.
    pub(super) async fn wait_for_failure(&self) {
        let mut state = self.0.subscribe();
        while state.changed().await.is_ok() && self.is_up() {}
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct LinkState {
    /// `None` before the first request has completed.
    pub(super) is_up: Option<bool>,
    /// Microseconds by which the node's clock is ahead of this node's.
    pub(super) clock_offset: Option<i64>,
}

/// Identifies a replica or a stand-in by fragment and site.
pub(crate) type LeaderlessReplicaId = (FragmentId, SiteId);

#[derive(Default)]
pub(super) struct Layout {
    pub(super) catalog: Option<Arc<Catalog>>,
    pub(super) fragments: HashMap<FragmentId, LeaderlessFragment>,
    /// State for each pair of leaderless fragment and local site, whether or not the site has a replica.
    pub(super) local_replicas: HashMap<LeaderlessReplicaId, Arc<LocalReplica>>,
    /// Links to the nodes of remote sites. Empty while there are no leaderless fragments.
    pub(super) links: HashMap<NodeId, Arc<PeerLink>>,
    /// All embedded sites, each with its node, or `None` if it is local.
    nodes: BTreeMap<SiteId, Option<NodeId>>,
}

/// A leaderless fragment with its table.
#[derive(Clone)]
pub(super) struct LeaderlessFragment {
    pub(super) table: Arc<Table>,
    pub(super) options: Arc<LeaderlessOptions>,
    position: usize,
}

/// The state of a local site as a replica or potential stand-in for a fragment.
pub(super) struct LocalReplica {
    pub(super) site: SiteId,
    /// Held while the replica is changed, except by transactions.
    pub(super) maintenance: Arc<tokio::sync::Mutex<MaintenanceState>>,
    /// The cached progress and the store time at which it was read. The entry is valid only while the site has the
    /// allocation status cached with it, because that status determines whether the replica is stale.
    pub(super) cached_progress: Mutex<Option<(AllocationStatus, (ReplicaProgress, u64))>>,
    /// True once the replica's clock covers any rows that it received from a split or merge.
    pub(super) is_base_registered: AtomicBool,
    pub(super) received_rows: AtomicU64,
    pub(super) received_bytes: AtomicU64,
    /// The number of merged chunks of a log that another chunk has followed. A failed transfer resets it, because the
    /// next one begins again.
    pub(super) merged_chunks: AtomicU64,
}

/// State retained between maintenance steps of a replica.
#[derive(Default)]
pub(super) struct MaintenanceState {
    pub(super) gc_tracker: GcTracker,
    /// The replicas whose progress was used to compute the garbage collection floor, the clock up to which tombstones
    /// may be purged.
    pub(super) gc_replicas: Vec<SiteId>,
    /// Time of the last garbage collection check.
    pub(super) last_check: Option<Instant>,
    /// Time of the last failure.
    pub(super) last_failure: Option<Instant>,
}

impl Layout {
    /// Builds the layout for a newer catalog. `me` is `None` on a standalone server.
    pub(super) fn for_catalog(&self, catalog: &Arc<Catalog>, me: Option<NodeId>) -> Layout {
        let embedded = catalog.sites().values().filter(|site| site.engine == SiteEngine::Embedded);
        let nodes =
            embedded.map(|site| (site.id, site.node().filter(|node| me.is_some_and(|me| me != *node)))).collect();
        let mut next = Layout { catalog: Some(catalog.clone()), nodes, ..Layout::default() };
        for table in catalog.tags().tables(Tag::Leaderless) {
            let Some(options) = table.leaderless().cloned().map(Arc::new) else { continue };
            for (position, fragment) in table.fragments.iter().enumerate() {
                next.fragments.insert(
                    fragment.id,
                    LeaderlessFragment { table: table.clone(), options: options.clone(), position },
                );
            }
        }
        for (site, node) in next.nodes.iter().filter(|_| !next.fragments.is_empty()) {
            if let Some(node) = node {
                next.links.entry(*node).or_insert_with(|| self.links.get(node).cloned().unwrap_or_default());
                continue;
            }
            for id in next.fragments.keys().map(|fragment| (*fragment, *site)) {
                next.local_replicas
                    .insert(id, self.local_replicas.get(&id).cloned().unwrap_or_else(|| LocalReplica::new(*site)));
            }
        }
        next
    }

    pub(super) fn sites(&self) -> impl Iterator<Item = SiteId> {
        self.nodes.keys().copied()
    }

    pub(super) fn has_site(&self, site: SiteId) -> bool {
        self.nodes.contains_key(&site)
    }

    /// Returns the node of a site, or `None` if the site is local.
    pub(super) fn node_of(&self, site: SiteId) -> Option<NodeId> {
        self.nodes.get(&site).copied().flatten()
    }

    pub(super) fn link_to(&self, site: SiteId) -> Option<&Arc<PeerLink>> {
        self.links.get(&self.node_of(site)?)
    }

    /// Returns true if a site is local, or its node responded to the last request.
    pub(super) fn is_up(&self, site: SiteId) -> bool {
        self.link_to(site).is_none_or(|link| link.is_up())
    }

    pub(super) fn name_of(&self, site: SiteId) -> String {
        self.catalog.as_ref().map_or_else(String::new, |catalog| catalog.sites().name_of(site))
    }

    pub(super) fn site_names(&self, sites: impl IntoIterator<Item = SiteId>) -> String {
        sites.into_iter().map(|site| self.name_of(site)).collect::<Vec<_>>().join(", ")
    }

    /// Returns the fragment and the state of a local replica.
    ///
    /// # Errors
    /// `SiteUnavailable` if the replica is not in this layout, because the requester has a different catalog.
    pub(super) fn local(&self, id: LeaderlessReplicaId) -> Result<(&LeaderlessFragment, &Arc<LocalReplica>)> {
        let entry = self.fragments.get(&id.0).zip(self.local_replicas.get(&id));
        entry.ok_or_else(|| unavailable("leaderless table is not in the current catalog of the requested node"))
    }
}

impl LeaderlessFragment {
    pub(super) fn fragment(&self) -> &Fragment {
        &self.table.fragments[self.position]
    }

    pub(super) fn id(&self) -> FragmentId {
        self.fragment().id
    }

    pub(super) fn replica(&self, site: SiteId) -> Replica {
        Replica::new(site, self.id(), self.table.clone())
    }

    /// Returns a site's allocation status for this fragment. A stale replica counts as unallocated, because it must be
    /// rebuilt before it serves again.
    pub(super) fn allocation_status(&self, site: SiteId) -> AllocationStatus {
        match self.fragment() {
            fragment if fragment.replicas.contains(&site) => AllocationStatus::Serving,
            fragment if fragment.joining.contains_key(&site) => AllocationStatus::Joining,
            _ => AllocationStatus::Unallocated,
        }
    }

    /// Returns true if changes flow from `from` to `to`. The topology restricts only flows between serving replicas.
    pub(super) fn replicates(&self, from: SiteId, to: SiteId) -> bool {
        let serving = &self.fragment().replicas;
        !serving.contains(&from) || !serving.contains(&to) || self.options.topology.propagates(from, to, serving)
    }
}

impl LocalReplica {
    fn new(site: SiteId) -> Arc<LocalReplica> {
        let received_rows = AtomicU64::new(0);
        let received_bytes = AtomicU64::new(0);
        let merged_chunks = AtomicU64::new(0);
        let maintenance = Arc::default();
        let cached_progress = Mutex::default();
        let is_base_registered = AtomicBool::new(false);
        Arc::new(LocalReplica {
            site,
            maintenance,
            cached_progress,
            is_base_registered,
            received_rows,
            received_bytes,
            merged_chunks,
        })
    }
}

pub(super) fn unavailable(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::SiteUnavailable, message.into())
}
