//! What follows from one catalog: the fragments of leaderless tables, the sites here, the other nodes.
//!
//! Invariant: what is kept of a copy or a node is the same object in one layout and the next.

use super::links::Link;
use super::{CopyId, unavailable};
use atoll_model::leaderless::Standing;
use atoll_model::{Catalog, Fragment, FragmentId, Leaderless, NodeId, Result, SiteEngine, SiteId, Table};
use atoll_ports::site::Replica;
use atoll_protocol::leaderless::{Floor, Place};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use tokio::time::Instant;

#[derive(Default)]
pub(super) struct Layout {
    pub(super) catalog: Option<Arc<Catalog>>,
    pub(super) fragments: HashMap<FragmentId, Placed>,
    /// For each of those and each site here, whether it has a copy or not.
    pub(super) locals: HashMap<CopyId, Arc<Local>>,
    /// The nodes of the other sites; none while there is no such fragment.
    pub(super) links: HashMap<NodeId, Arc<Link>>,
    /// All embedded sites, with their nodes unless they are here.
    nodes: BTreeMap<SiteId, Option<NodeId>>,
}

/// A fragment with its table.
#[derive(Clone)]
pub(super) struct Placed {
    pub(super) table: Arc<Table>,
    pub(super) options: Arc<Leaderless>,
    at: usize,
}

/// A site here, as one that has a copy of a fragment or may stand in.
pub(super) struct Local {
    pub(super) site: SiteId,
    /// Held by whoever changes it, but for transactions.
    pub(super) work: Arc<tokio::sync::Mutex<Work>>,
    /// How far it was at a time of the store. Whether it is stale depends on its place.
    pub(super) known: Mutex<Option<(Place, (Standing, u64))>>,
    /// Its clock shows the rows that a split or a merge gave it, if there are any.
    pub(super) is_base_registered: AtomicBool,
    pub(super) received_rows: AtomicU64,
    pub(super) received_bytes: AtomicU64,
}

/// What is kept between one piece of a copy's upkeep and the next.
#[derive(Default)]
pub(super) struct Work {
    pub(super) floor: Floor,
    /// The copies that the floor has gone by.
    pub(super) copies: Vec<SiteId>,
    /// When it was last looked at.
    pub(super) looked: Option<Instant>,
    /// When something has last failed.
    pub(super) failed: Option<Instant>,
}

impl Layout {
    /// That of the next catalog, at a node of a cluster or in a process by itself.
    pub(super) fn next(&self, catalog: &Arc<Catalog>, me: Option<NodeId>) -> Layout {
        let embedded = catalog.sites.values().filter(|site| site.engine == SiteEngine::Embedded);
        let nodes =
            embedded.map(|site| (site.id, site.node().filter(|node| me.is_some_and(|me| me != *node)))).collect();
        let mut next = Layout { catalog: Some(catalog.clone()), nodes, ..Layout::default() };
        for table in catalog.tables.values() {
            let Some(options) = table.leaderless().cloned().map(Arc::new) else { continue };
            for (at, fragment) in table.fragments.iter().enumerate() {
                next.fragments.insert(fragment.id, Placed { table: table.clone(), options: options.clone(), at });
            }
        }
        for (site, node) in next.nodes.iter().filter(|_| !next.fragments.is_empty()) {
            if let Some(node) = node {
                next.links.entry(*node).or_insert_with(|| self.links.get(node).cloned().unwrap_or_default());
                continue;
            }
            for id in next.fragments.keys().map(|fragment| (*fragment, *site)) {
                next.locals.insert(id, self.locals.get(&id).cloned().unwrap_or_else(|| Local::new(*site)));
            }
        }
        next
    }

    pub(super) fn sites(&self) -> impl Iterator<Item = SiteId> {
        self.nodes.keys().copied()
    }

    pub(super) fn has(&self, site: SiteId) -> bool {
        self.nodes.contains_key(&site)
    }

    /// The node of a site, unless that is this one.
    pub(super) fn node_of(&self, site: SiteId) -> Option<NodeId> {
        self.nodes.get(&site).copied().flatten()
    }

    pub(super) fn link_to(&self, site: SiteId) -> Option<&Arc<Link>> {
        self.links.get(&self.node_of(site)?)
    }

    /// Whether a site is here, or its node has answered the last time.
    pub(super) fn is_up(&self, site: SiteId) -> bool {
        self.link_to(site).is_none_or(|link| link.is_up())
    }

    pub(super) fn name_of(&self, site: SiteId) -> String {
        self.catalog.as_ref().map_or_else(String::new, |catalog| catalog.site_name(site))
    }

    pub(super) fn names(&self, sites: impl IntoIterator<Item = SiteId>) -> String {
        sites.into_iter().map(|site| self.name_of(site)).collect::<Vec<_>>().join(", ")
    }

    /// # Errors
    /// `SiteUnavailable`: whoever asks has another catalog.
    pub(super) fn local(&self, id: CopyId) -> Result<(&Placed, &Arc<Local>)> {
        let found = self.fragments.get(&id.0).zip(self.locals.get(&id));
        found.ok_or_else(|| unavailable("a node does not know of a leaderless table yet, or not any more"))
    }
}

impl Placed {
    pub(super) fn fragment(&self) -> &Fragment {
        &self.table.fragments[self.at]
    }

    pub(super) fn id(&self) -> FragmentId {
        self.fragment().id
    }

    pub(super) fn replica(&self, site: SiteId) -> Replica {
        Replica { site, fragment: self.id(), table: self.table.clone() }
    }

    /// A copy that is set aside is not waited for: it will not come back as it is.
    pub(super) fn place(&self, site: SiteId) -> Place {
        match self.fragment() {
            fragment if fragment.replicas.contains(&site) => Place::Serving,
            fragment if fragment.joining.contains_key(&site) => Place::Joining,
            _ => Place::Outside,
        }
    }

    /// Whether changes travel from one site to another. The topology is for copies that serve.
    pub(super) fn leads(&self, from: SiteId, to: SiteId) -> bool {
        let serving = &self.fragment().replicas;
        !serving.contains(&from) || !serving.contains(&to) || self.options.topology.leads(from, to, serving)
    }
}

impl Local {
    fn new(site: SiteId) -> Arc<Local> {
        let (received_rows, received_bytes) = (AtomicU64::new(0), AtomicU64::new(0));
        let (work, known, is_base_registered) = (Arc::default(), Mutex::default(), AtomicBool::new(false));
        Arc::new(Local { site, work, known, is_base_registered, received_rows, received_bytes })
    }
}
