//! Disconnected operation: what a node does that reaches no majority of the others.
//!
//! It is an island, and goes on with the fragments of which it has the only copy that serves: nobody else reads or writes them meanwhile. It goes on with its copies of leaderless tables too. The rest is refused: fragments that
//! it does not reach; those of which it has one copy among others, as these may go on without it; and what concerns all nodes, that is the catalog and the positions of sequences.
//!
//! Invariants: an island knows the catalog that was in force when its node's part in the last term ended, as it had a share in it to the end. It has its sites for itself, and
//! no other node has used them since then. What is in doubt there stays so, and fragments that it concerns are not shown.
//!
//! (For files: Kistler, Satyanarayanan, *Disconnected Operation in the Coda File System*, TOCS 10(1), 1992.)

use atoll_macros::dyn_async;
use atoll_model::{
    Catalog, ClusterId, Error, ErrorKind, Fragment, FragmentId, Result, Site as Definition, SiteEngine, SiteId, Table,
};
use atoll_ports::site::{Branch, BranchOptions, Finished, FragmentStatistics, ParticipantId, PreparedName, Site};
use atoll_protocol::Incarnation;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::time::Instant;

/// Where fragments are said to be that lie here, and that an island must not show all the same.
const WITHHELD: SiteId = SiteId(u32::MAX);

/// All that an island does not reach, as one participant.
const AWAY: ParticipantId = ParticipantId(u32::MAX);

/// What a node knows when its part in a term is over: enough to go on as an island.
#[derive(Clone, Debug)]
pub struct Remains {
    pub(crate) me: Incarnation,
    pub(crate) cluster: ClusterId,
    pub(crate) epoch: u64,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) row_ids: i64,
    pub(crate) since: Option<Instant>,
    pub(crate) unsettled: BTreeSet<FragmentId>,
}

impl Remains {
    /// The term.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// From when on others may have gone on in the term without this node; `None`: it has led the term, so they have not.
    pub fn since(&self) -> Option<Instant> {
        self.since
    }

    /// Fragments in which something is in doubt are not to be shown.
    pub fn without(self, unsettled: BTreeSet<FragmentId>) -> Remains {
        Remains { unsettled, ..self }
    }

    fn serves(&self, table: &Table, fragment: &Fragment) -> bool {
        let is_own = |site: &SiteId| self.catalog.sites.get(site).is_some_and(|s| s.node() == Some(self.me.node));
        let has = match table.leaderless() {
            Some(_) => fragment.replicas.iter().any(is_own),
            None => fragment.replicas.iter().all(is_own) && fragment.joining.is_empty(),
        };
        let has_heirs = table.splitting.succession.as_ref().is_some_and(|s| s.sources.contains(&fragment.id));
        has && !has_heirs && !self.unsettled.contains(&fragment.id)
    }

    /// How many fragments are served.
    pub fn served(&self) -> usize {
        self.catalog.tables.values().map(|t| t.fragments.iter().filter(|f| self.serves(t, f)).count()).sum()
    }

    /// The catalog, in which what is not served lies elsewhere.
    pub(crate) fn reduced(&self) -> Catalog {
        let mut catalog = (*self.catalog).clone();
        for table in catalog.tables.values_mut() {
            let whole = table.clone();
            if table.fragments.iter().all(|fragment| self.serves(&whole, fragment)) {
                continue;
            }
            for fragment in Arc::make_mut(table).fragments.iter_mut().filter(|fragment| !self.serves(&whole, fragment))
            {
                let is_away =
                    |site: &&SiteId| self.catalog.sites.get(site).is_some_and(|s| s.node() != Some(self.me.node));
                fragment.replicas = vec![fragment.replicas.iter().find(is_away).copied().unwrap_or(WITHHELD)];
                fragment.joining.clear();
            }
        }
        let withheld = Definition {
            id: WITHHELD,
            name: "(withheld)".to_owned(),
            engine: SiteEngine::Embedded,
            options: BTreeMap::new(),
        };
        catalog.sites.insert(WITHHELD, Arc::new(withheld));
        catalog
    }
}

pub(crate) fn without_majority() -> Error {
    Error::new(
        ErrorKind::CannotConnectNow,
        "this node reaches no majority of the cluster's nodes, without which neither the catalog nor sequences change",
    )
    .hint("\"atoll status\" shows who is there. Meanwhile rows can be read and written that lie at this node alone.")
}

/// A site that an island does not reach.
pub fn away(site: &Definition) -> Arc<dyn Site> {
    Arc::new(Away(Some(site.clone())))
}

/// Where an island would have what all nodes agree on.
pub fn home() -> Arc<dyn Site> {
    Arc::new(Away(None))
}

/// A site, or the home of what all nodes agree on.
#[derive(Debug)]
struct Away(Option<Definition>);

impl Away {
    fn error(&self) -> Error {
        let Some(site) = &self.0 else { return without_majority() };
        let (message, detail) = if site.id == WITHHELD {
            (
                "a fragment cannot be shown now".to_owned(),
                "A transaction that has changed it is in doubt, or it is being moved.",
            )
        } else {
            let message = format!("site \"{}\" cannot be reached", site.name);
            (message, "This node reaches no majority of the cluster's nodes, and serves only what lies at it alone.")
        };
        Error::new(ErrorKind::SiteUnavailable, message).detail(detail)
    }
}

#[dyn_async]
impl Site for Away {
    fn id(&self) -> SiteId {
        self.0.as_ref().map_or(SiteId(0), |site| site.id)
    }

    fn engine(&self) -> SiteEngine {
        self.0.as_ref().map_or(SiteEngine::Embedded, |site| site.engine)
    }

    fn participant(&self) -> ParticipantId {
        if self.0.is_some() { AWAY } else { ParticipantId(0) }
    }

    fn is_down(&self) -> bool {
        true
    }

    async fn begin(&self, _: BranchOptions) -> Result<Arc<dyn Branch>> {
        Err(self.error())
    }

    fn statistics(&self, _: FragmentId) -> FragmentStatistics {
        FragmentStatistics::default()
    }

    async fn purge(&self, _: FragmentId) -> Result<()> {
        Err(self.error())
    }

    async fn in_doubt(&self) -> Result<Vec<PreparedName>> {
        Err(self.error())
    }

    async fn finish(&self, _: &PreparedName, _: bool) -> Result<Finished> {
        Err(self.error())
    }
}
