//! Ownership of PostgreSQL and MySQL sites. Detects a copied data directory, and a site that was emptied or restored.
//!
//! The standalone server or the cluster coordinator stores an *ownership marker* on each site: a record that identifies
//! the server that is using the site. It advances the marker every few seconds by compare-and-swap. The data directory
//! records the expected marker. The `marker` module compares the stored and expected markers, `guard` acts on the
//! result, and `site` wraps a site with its guard. The other nodes of a cluster compare markers but do not write them.
//!
//! A site that has lost data is first marked as such in the catalog. Its missing tables are then created, and finally
//! it gets a new marker. After a crash, all three steps are repeated.
//!
//! Each marker is recorded in the data directory first, so a crash is not mistaken for a replaced database. If the
//! marker has the identity of this directory, the directory's file lock proves that the previous owner has stopped.
//! Otherwise the guard watches the marker for changes. Session locks in the database would not work: they outlive a
//! power failure of their holder, and vanish when the database restarts.
//!
//! Invariant: a server does not use a site whose marker is renewed by another running server. A site whose marker has
//! reverted to an older value is not used until the catalog records the data loss.

mod context;
mod guard;
mod marker;
mod site;

use crate::cluster::term::Links;
use crate::metadata::persist;
use atoll_macros::dyn_async;
use atoll_model::{Catalog, ClusterId, ErrorKind, Result, Site as Definition, SiteEngine, SiteId, Tag, clock};
use atoll_ports::cluster::DataDirectory;
use atoll_ports::join::join_all;
use atoll_ports::site::{BranchOptions, ParticipantId, Site};
use atoll_ports::supervisor;
use context::{FORMAT, GuardContext};
use guard::{CheckPurpose, GuardStatus, OwnershipGuard, RENEWAL_INTERVAL, RETRY_INTERVAL, TAKEOVER_DELAY};
use parking_lot::RwLock;
use site::GuardedSite;
use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

/// The key of a standalone server's [`DataDirectory`].
const DIRECTORY_KEY: &[u8] = b"directory";

/// Time that a clean shutdown waits for the sites to store their final markers.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(500);

/// A handler that updates the catalog and the replicas when a site's marker does not match the data directory.
#[dyn_async]
pub(crate) trait DataLossHandler: Send + Sync {
    /// Returns true while the node is running and the site is in its catalog.
    fn uses_site(&self, site: SiteId) -> bool;

    /// Takes the replicas of a site that lost data out of service, and recreates its missing tables through `probe`.
    async fn handle_data_loss(&self, site: SiteId, probe: &dyn Site) -> Result<()>;

    /// Rebuilds the embedded replicas that are older than those at `site`.
    async fn handle_newer_site(&self, site: SiteId) -> Result<()>;
}

/// The guards of a node's open external database sites.
#[derive(Default)]
pub(crate) struct Ownership {
    /// Unset if the environment has no data directory. Sites are then used without markers.
    context: OnceLock<Arc<GuardContext>>,
    directory: OnceLock<DataDirectory>,
    guards: RwLock<HashMap<SiteId, Arc<OwnershipGuard>>>,
}

impl Ownership {
    /// Enables the ownership checks. Must be called before any external database is opened. `nodes` is the size of the
    /// cluster.
    ///
    /// Returns true if this is a standalone server that last ran in another directory, or before the machine was
    /// restarted.
    pub(crate) async fn start(
        &self,
        directory: u64,
        cluster: ClusterId,
        home: Arc<dyn Site>,
        links: Option<Arc<dyn Links>>,
        nodes: usize,
    ) -> Result<bool> {
        let mut current = DataDirectory { id: directory, relocated_at: None };
        let mut is_relocated = false;
        if links.is_none() {
            let branch = home.begin(BranchOptions::default()).await?;
            match persist::read::<DataDirectory>(&*branch, "data directory ID", DIRECTORY_KEY, FORMAT)? {
                Some(stored) if stored.id == directory => current = stored,
                stored => {
                    is_relocated = stored.is_some();
                    current.relocated_at = is_relocated.then(clock::now);
                    persist::write(&*branch, DIRECTORY_KEY, FORMAT, &current)?;
                }
            }
            branch.commit().await?;
        }
        let context =
            GuardContext { cluster, holder: rand::random(), directory, is_replicated: nodes > 1, home, links };
        self.context.get_or_init(|| Arc::new(context));
        self.directory.get_or_init(|| current);
        Ok(is_relocated)
    }

    pub(crate) fn directory(&self) -> Option<DataDirectory> {
        self.directory.get().copied()
    }

    /// Creates the guard of a site that is new or has new options. `open` opens the guard's own connection pool.
    pub(crate) fn register(&self, definition: &Definition, open: impl FnOnce() -> Result<Arc<dyn Site>>) -> Result<()> {
        let is_database = matches!(definition.engine, SiteEngine::Postgres | SiteEngine::Mysql);
        let Some(context) = self.context.get().filter(|_| is_database) else { return Ok(()) };
        let guard = Arc::new(OwnershipGuard::new(context.clone(), definition.clone(), open()?));
        if let Some(database) = guard.probe.external_database() {
            database.set_cluster(context.cluster);
        }
        let mut guards = self.guards.write();
        // Two tasks can open the same site at once.
        let is_registered =
            guards.get(&definition.id).is_some_and(|existing| existing.definition.options == definition.options);
        if !is_registered && let Some(old) = guards.insert(definition.id, guard) {
            old.retire();
        }
        Ok(())
    }

    /// Removes the guard of a site that is being closed.
    pub(crate) fn unregister(&self, site: SiteId) {
        if let Some(guard) = self.guards.write().remove(&site) {
            guard.retire();
        }
    }

    /// Wraps a site with its guard. A site opened with options from an uncommitted catalog change has no guard, and is
    /// returned as is.
    pub(crate) fn guarded(&self, definition: &Definition, site: Arc<dyn Site>) -> Arc<dyn Site> {
        if let Some(context) = self.context.get()
            && let Some(database) = site.external_database()
        {
            database.set_cluster(context.cluster);
        }
        match self.guard(definition.id).filter(|guard| guard.definition.options == definition.options) {
            Some(guard) => Arc::new(GuardedSite { site, guard }),
            None => site,
        }
    }

    fn guard(&self, site: SiteId) -> Option<Arc<OwnershipGuard>> {
        self.guards.read().get(&site).cloned()
    }

    fn guard_of_participant(&self, participant: ParticipantId) -> Option<Arc<OwnershipGuard>> {
        self.guards.read().values().find(|guard| guard.probe.participant() == participant).cloned()
    }

    fn all(&self) -> Vec<Arc<OwnershipGuard>> {
        self.guards.read().values().cloned().collect()
    }

    /// Ensures that a site gets a marker, because a transaction is being prepared there.
    pub(crate) fn require_marker(&self, participant: ParticipantId) {
        if let Some(guard) = self.guard_of_participant(participant) {
            guard.require_marker();
        }
    }

    /// Returns true if a site has prepared transactions that are newer than the decision log.
    pub(crate) fn is_unresolved(&self, participant: ParticipantId) -> bool {
        self.guard_of_participant(participant).is_some_and(|guard| matches!(guard.status(), GuardStatus::Unresolved(_)))
    }

    /// Checks now that a site has not lost data and belongs to this server.
    pub(crate) async fn verify(&self, site: SiteId) -> Result<()> {
        let Some(guard) = self.guard(site) else { return Ok(()) };
        guard.verify(&*guard.probe, CheckPurpose::Confirm).await
    }

    /// Waits for a limited time until this server has taken ownership of each site, rejected it or found it to be down.
    /// Only a server whose directory was relocated must wait for the previous owner's marker to expire.
    pub(crate) async fn await_takeover(&self, is_relocated: bool) {
        let guards = self.all();
        let checks = join_all(guards.iter().map(|guard| guard.admit(&*guard.probe)));
        // The guards log their results and continue in the background.
        let limit = RENEWAL_INTERVAL + if is_relocated { TAKEOVER_DELAY } else { Duration::ZERO };
        let _ = tokio::time::timeout(limit, checks).await;
    }

    /// Writes the final markers, so that a server can start from this directory at another location without a takeover
    /// delay.
    pub(crate) async fn release(&self) {
        let guards = self.all();
        guards.iter().for_each(|guard| guard.retire());
        let open = guards.iter().filter(|guard| matches!(guard.status(), GuardStatus::Usable));
        let writes = join_all(open.map(|guard| guard.check(&*guard.probe, CheckPurpose::Release)));
        // Without a final marker, the shutdown is treated as a crash.
        let _ = tokio::time::timeout(RELEASE_TIMEOUT, writes).await;
    }

    /// Updates each guard with whether its site has replicas and needs a marker under a new catalog.
    pub(crate) fn apply_catalog(&self, catalog: &Catalog) {
        let guards = self.all();
        if guards.is_empty() {
            return;
        }
        let members: BTreeSet<SiteId> =
            catalog.sites().groups().flat_map(|group| catalog.sites().storage_sites(group.id)).collect();
        for guard in guards {
            let id = guard.definition.id;
            let needs_marker = members.contains(&id) || catalog.tags().any(Tag::CreatedAt(id));
            guard.has_replicas.store(catalog.tags().any(Tag::StoredAt(id)), Ordering::Relaxed);
            guard.has_tables.store(needs_marker, Ordering::Relaxed);
            if needs_marker {
                guard.require_marker();
            }
        }
    }

    /// Starts a monitor for each site in `catalog` that has none yet.
    pub(crate) fn start_monitors(&self, handler: &Weak<dyn DataLossHandler>, catalog: &Catalog) {
        for guard in self.all() {
            if catalog.sites().contains_key(&guard.definition.id) && !guard.is_monitored.swap(true, Ordering::Relaxed) {
                let handler = handler.clone();
                supervisor::spawn("site ownership", move |_| monitor(handler.clone(), guard.clone()));
            }
        }
    }
}

/// Renews a site's marker and handles any data loss on the site. Runs until the site is dropped or altered, or the node
/// stops.
async fn monitor(handler: Weak<dyn DataLossHandler>, guard: Arc<OwnershipGuard>) {
    let site = guard.definition.id;
    let mut has_warned = false;
    let mut has_claimed = false;
    while !guard.is_retired() && handler.upgrade().is_some_and(|handler| handler.uses_site(site)) {
        let delay = match guard.check(&*guard.probe, CheckPurpose::Renew).await {
            GuardStatus::OwnedByOther => return,
            GuardStatus::Usable => {
                has_claimed = has_claimed || claim_existing_tables(&guard).await;
                RENEWAL_INTERVAL
            }
            status @ (GuardStatus::DataLost | GuardStatus::Newer) => {
                let Some(handler) = handler.upgrade() else { return };
                let result = match status {
                    GuardStatus::DataLost => record_loss(&*handler, &guard).await,
                    _ => take_over(&*handler, &guard).await,
                };
                if let Err(error) = result
                    && !std::mem::replace(&mut has_warned, true)
                {
                    tracing::warn!(site = guard.definition.name, %error, "could not mark outdated replicas; retrying");
                }
                RETRY_INTERVAL
            }
            GuardStatus::Pending | GuardStatus::Failed(_) | GuardStatus::Unresolved(_) => RETRY_INTERVAL,
        };
        let _ = tokio::time::timeout(delay, guard.wake.notified()).await;
    }
}

/// Claims the schema for tables that were created without a claim. Returns false if the caller should try again later.
async fn claim_existing_tables(guard: &OwnershipGuard) -> bool {
    if !guard.has_tables.load(Ordering::Relaxed) {
        return false;
    }
    match guard.probe.claim_schema().await {
        Err(error) if error.kind() == ErrorKind::ObjectInUse => {
            tracing::error!(%error, "two clusters share a schema; move this cluster's tables to another site");
            true
        }
        claimed => claimed.is_ok(),
    }
}

/// Takes a site's replicas out of service, and then reopens the site. After a crash, all steps are repeated.
async fn record_loss(handler: &dyn DataLossHandler, guard: &OwnershipGuard) -> Result<()> {
    handler.handle_data_loss(guard.definition.id, &*guard.probe).await?;
    guard.check(&*guard.probe, CheckPurpose::AcceptLoss).await;
    Ok(())
}

/// Handles a site that is newer than this server's restored data directory: rebuilds the embedded replicas of the
/// fragments that also have a replica on that site, and then makes the site usable.
async fn take_over(handler: &dyn DataLossHandler, guard: &OwnershipGuard) -> Result<()> {
    handler.handle_newer_site(guard.definition.id).await?;
    guard.check(&*guard.probe, CheckPurpose::TakeOver).await;
    Ok(())
}
