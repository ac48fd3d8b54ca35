//! Minority mode: operation of a node that cannot reach a majority of the cluster.
//!
//! The node keeps serving the fragments of which it has the only serving replica, because no other node can read or
//! write them. It also serves its replicas of leaderless tables. It rejects access to everything else:
//!
//! - Fragments on unreachable nodes.
//! - Fragments that also have replicas on other nodes, which may continue without this one.
//! - Changes to cluster-wide state, that is, the catalog and sequence positions.
//!
//! Invariants:
//!
//! - The node has the catalog that was current when it left its last term, because it held a shared catalog lock until
//!   then.
//! - The node has exclusive use of its sites, and no other node has used them since. If nodes that were cut off
//!   together with it have, it serves only leaderless tables.
//! - In-doubt transactions stay in doubt, and the fragments that they affect are not served.
//!
//! See Kistler and Satyanarayanan, *Disconnected Operation in the Coda File System*, TOCS 10(1), 1992, for the same
//! idea applied to files.

use atoll_macros::dyn_async;
use atoll_model::{
    Catalog, ClusterId, CommitTime, Error, ErrorKind, Fragment, FragmentId, Result, Row, Site as Definition,
    SiteEngine, SiteId, Table, Value,
};
use atoll_ports::site::{
    Branch, BranchOptions, Capacity, EmbeddedStore, Estimation, ExternalDatabase, FenceTarget, FinishOutcome,
    FragmentStatistics, Introspection, LocalStore, ParticipantId, PreparedBranch, PreparedName, Pushdown, Replica,
    ReplicaGroup, Site,
};
use atoll_protocol::Incarnation;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Placeholder site for local fragments that must not be served in minority mode.
const WITHHELD_SITE: SiteId = SiteId(u32::MAX);

/// Placeholder participant for all unreachable sites.
const UNREACHABLE_PARTICIPANT: ParticipantId = ParticipantId(u32::MAX);

/// The state that a node retains when it leaves a term, so that it can continue in minority mode.
#[derive(Clone, Debug)]
pub struct MinorityState {
    pub(crate) me: Incarnation,
    pub(crate) cluster: ClusterId,
    pub(crate) epoch: u64,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) next_row_id: i64,
    pub(crate) lease_expiry: Instant,
    pub(crate) in_doubt: BTreeSet<FragmentId>,
}

impl MinorityState {
    /// Returns the epoch of the term.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns the time from which other nodes may have continued the term without this node.
    pub fn lease_expiry(&self) -> Instant {
        self.lease_expiry
    }

    /// Excludes fragments that have in-doubt transactions from being served.
    pub fn withhold_fragments(self, in_doubt: BTreeSet<FragmentId>) -> MinorityState {
        MinorityState { in_doubt, ..self }
    }

    /// Also excludes the fragments of all but leaderless tables.
    pub fn only_leaderless(mut self) -> MinorityState {
        for table in self.catalog.tables().values().filter(|table| table.leaderless().is_none()) {
            self.in_doubt.extend(table.fragments.iter().map(|fragment| fragment.id));
        }
        self
    }

    fn serves(&self, table: &Table, fragment: &Fragment) -> bool {
        let is_own = |site: &SiteId| self.catalog.sites().get(site).is_some_and(|s| s.node() == Some(self.me.node));
        let is_local = match table.leaderless() {
            Some(_) => fragment.replicas.iter().any(is_own),
            None => fragment.replicas.iter().all(is_own) && fragment.joining.is_empty(),
        };
        let is_repartitioning =
            table.repartitioning.in_progress.as_ref().is_some_and(|s| s.sources.contains(&fragment.id));
        is_local && !is_repartitioning && !self.in_doubt.contains(&fragment.id)
    }

    /// Returns the number of fragments served.
    pub fn served_fragments(&self) -> usize {
        self.catalog.tables().values().map(|t| t.fragments.iter().filter(|f| self.serves(t, f)).count()).sum()
    }

    /// Returns the catalog with all unserved fragments assigned to unreachable sites.
    pub(crate) fn minority_catalog(&self) -> Catalog {
        let mut tables = self.catalog.tables().clone();
        let mut sites = self.catalog.sites().clone();
        for table in tables.values_mut() {
            let original = table.clone();
            if table.fragments.iter().all(|fragment| self.serves(&original, fragment)) {
                continue;
            }
            for fragment in
                Arc::make_mut(table).fragments.iter_mut().filter(|fragment| !self.serves(&original, fragment))
            {
                let is_remote =
                    |site: &&SiteId| self.catalog.sites().get(site).is_some_and(|s| s.node() != Some(self.me.node));
                fragment.replicas = vec![fragment.replicas.iter().find(is_remote).copied().unwrap_or(WITHHELD_SITE)];
                fragment.joining.clear();
            }
        }
        let withheld = Definition {
            id: WITHHELD_SITE,
            name: "(withheld)".to_owned(),
            engine: SiteEngine::Embedded,
            options: BTreeMap::new(),
        };
        sites.insert(WITHHELD_SITE, Arc::new(withheld));
        (*self.catalog).clone().with_tables(tables).with_sites(sites)
    }
}

pub(crate) fn no_majority_error() -> Error {
    needs_majority_error("change the catalog or sequences")
}

pub(super) fn needs_majority_error(action: &str) -> Error {
    Error::new(
        ErrorKind::CannotConnectNow,
        format!("cannot {action} while this node reaches no majority of the cluster"),
    )
    .hint(
        "Run \"atoll status\" to see which nodes are reachable. Rows that are stored only on this node can still be \
read and written.",
    )
}

/// Returns a placeholder for a site that is unreachable in minority mode.
pub fn unreachable_site(site: &Definition) -> Arc<dyn Site> {
    Arc::new(UnreachableSite(Some(site.clone())))
}

/// Returns a placeholder for the home site, which is unavailable in minority mode.
pub fn unreachable_home() -> Arc<dyn Site> {
    Arc::new(UnreachableSite(None))
}

/// A placeholder for an unreachable site, or for the home site (`None`). All operations fail.
#[derive(Debug)]
struct UnreachableSite(Option<Definition>);

impl UnreachableSite {
    fn error(&self) -> Error {
        let Some(site) = &self.0 else { return no_majority_error() };
        if site.id == WITHHELD_SITE {
            return Error::new(ErrorKind::SiteUnavailable, "fragment is temporarily unavailable")
                .detail("A transaction that changed the fragment is in doubt, or the fragment is being moved.");
        }
        Error::site_outage(&site.name, "cannot be reached").detail(
            "This node reaches no majority of the cluster, so it serves only data that is stored solely on this node.",
        )
    }
}

#[dyn_async]
impl Site for UnreachableSite {
    fn id(&self) -> SiteId {
        self.0.as_ref().map_or(SiteId(0), |site| site.id)
    }

    fn engine(&self) -> SiteEngine {
        self.0.as_ref().map_or(SiteEngine::Embedded, |site| site.engine)
    }

    fn participant(&self) -> ParticipantId {
        if self.0.is_some() { UNREACHABLE_PARTICIPANT } else { ParticipantId(0) }
    }

    fn is_down(&self) -> bool {
        true
    }

    fn capacity(&self) -> Option<Capacity> {
        None
    }

    fn round_trip(&self) -> Option<Duration> {
        None
    }

    async fn begin(&self, _: BranchOptions) -> Result<Arc<dyn Branch>> {
        Err(self.error())
    }

    async fn read(&self, _: &Replica, _: &[Value], _: &[usize]) -> Result<Option<Row>> {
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

    async fn prepared(&self) -> Result<Vec<PreparedBranch>> {
        Err(self.error())
    }

    async fn finish(&self, _: &PreparedName, _: bool) -> Result<FinishOutcome> {
        Err(self.error())
    }

    async fn finish_at(&self, _: &PreparedName, _: CommitTime) -> Result<FinishOutcome> {
        Err(self.error())
    }

    /// Does nothing, because this node never uses the site.
    async fn fence_incarnations(&self, _: FenceTarget) -> Result<()> {
        Ok(())
    }

    fn estimation(&self) -> Option<&dyn Estimation> {
        None
    }

    fn pushdown(&self) -> Option<&dyn Pushdown> {
        None
    }

    fn introspection(&self) -> Option<&dyn Introspection> {
        None
    }

    fn external_database(&self) -> Option<&dyn ExternalDatabase> {
        None
    }

    fn embedded_store(&self) -> Option<&dyn EmbeddedStore> {
        None
    }

    fn local_store(&self) -> Option<&dyn LocalStore> {
        None
    }

    fn replica_group(&self) -> Option<&dyn ReplicaGroup> {
        None
    }
}
