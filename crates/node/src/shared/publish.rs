//! Publishes a committed catalog: makes it current on this node and updates every component that depends on it.
//!
//! Invariant: catalogs are published in the order of their versions, before the catalog lock is released.

use super::catalog::PendingPurge;
use super::catalog_checks;
use super::context::NodeContext;
use super::vector_graphs;
use crate::metadata::indexed_catalog::IndexedCatalog;
use crate::metadata::persist::{self, Purge};
use crate::sites::groups::{DriverContext, MemberSites};
use crate::sites::hosts::{HostContext, HostSites};
use atoll_model::{Catalog, Result, Tag, probes, runs_costly_checks};
use atoll_ports::task::delay_point;
use std::sync::{Arc, Weak};

/// Applies the catalog that the node opened with.
pub(crate) fn apply_initial(node: &NodeContext) {
    start_hosting(node);
    let definitions = node.catalog.current.load_full();
    node.coordinator.apply_catalog(&definitions);
    node.sites.ownership.apply_catalog(&definitions.catalog);
    update_group_drivers(node, &definitions.catalog);
    update_replicator(node, &definitions.catalog);
    resize_admission(node, &definitions);
    vector_graphs::declare(node, &definitions.catalog);
}

/// Makes a committed catalog the current one.
pub(crate) fn apply_committed(node: &NodeContext, definitions: Arc<IndexedCatalog>, dropped: Vec<Purge>) {
    if runs_costly_checks() {
        catalog_checks::check_change(&node.catalog.latest(), &definitions, &dropped);
    }
    update_replicator(node, &definitions.catalog);
    node.sites.record_timestamped(&definitions);
    let previous = node.catalog.current.swap(definitions.clone());
    node.sequence_ranges.discard_altered(&previous, &definitions);
    for site in definitions.sites().values() {
        if let Err(error) = node.sites.reopen_if_altered(site) {
            tracing::error!(site = site.name, %error, "could not open an altered site; keeping its previous connection options");
        }
    }
    node.sites.ownership.apply_catalog(&definitions.catalog);
    update_group_drivers(node, &definitions.catalog);
    resize_admission(node, &definitions);
    if vector_graphs::may_differ(&previous.catalog, &definitions.catalog) {
        vector_graphs::declare(node, &definitions.catalog);
    }
    node.coordinator.apply_catalog(&definitions);
    node.table_locks.remove_unused(previous.tables().added_since(definitions.tables()).map(|(id, _)| *id));
    node.table_locks.remove_unused(previous.sequences().added_since(definitions.sequences()).map(|(id, _)| *id));
    if !dropped.is_empty() {
        let boundary = node.active.boundary();
        let version = definitions.version();
        node.catalog.purges.lock().extend(dropped.into_iter().map(|purge| PendingPurge { purge, boundary, version }));
    }
    node.serving.wake.notify_one();
    notify_observers(node);
}

/// Applies a catalog change made by another node.
pub(crate) fn apply_received(node: &NodeContext, catalog: Catalog, dropped: Vec<Purge>) {
    let _receiving = node.catalog.receiving.lock();
    let previous = node.catalog.current.load_full();
    if catalog.version() <= previous.version() {
        return;
    }
    for (dropped_id, _) in previous.sequences().added_since(catalog.sequences()) {
        node.sequences.remove_counter(*dropped_id);
    }
    for site in catalog.sites().values() {
        if let Err(error) = node.sites.ensure_open(site) {
            tracing::error!(site = site.name, %error, "could not open a site created by another node");
        }
    }
    apply_committed(node, IndexedCatalog::updated_from(&previous, catalog), dropped);
}

/// Like [`apply_received`], for a delta. A node that has missed an earlier change reads the stored catalog instead.
///
/// # Errors
/// Any error from decoding the delta or reading the metadata.
pub(crate) async fn apply_received_delta(node: &NodeContext, delta: &[u8], dropped: Vec<Purge>) -> Result<()> {
    let delta = persist::decode_catalog_delta(delta)?;
    delay_point("catalog: before a received change is applied").await;
    let latest = {
        let _receiving = node.catalog.receiving.lock();
        node.catalog.latest()
    };
    if delta.version() <= latest.version() {
        probes::rare("catalog: a change arrives twice");
        return Ok(());
    }
    let mut next = delta.apply(Catalog::clone(&latest));
    if next.is_none() {
        probes::rare("catalog: a node has missed a change");
        next = persist::catalog(&*node.home.branch().await?)?;
    }
    if let Some(next) = next {
        apply_received(node, next, dropped);
    }
    Ok(())
}

pub(crate) fn notify_observers(node: &NodeContext) {
    for observer in node.observers.get().into_iter().flatten().filter_map(Weak::upgrade) {
        observer.catalog_changed();
    }
}

/// Passes the catalog to the replicator of leaderless tables, unless the node is running without a majority (minority
/// mode). The catalog used in that mode hides the fragments that are not served, and replication needs the real one.
fn update_replicator(node: &NodeContext, catalog: &Arc<Catalog>) {
    if let Some(replicator) = node.replicator.as_ref().filter(|_| node.role.minority.is_none()) {
        replicator.apply_catalog(catalog);
    }
}

fn resize_admission(node: &NodeContext, definitions: &IndexedCatalog) {
    let used = definitions.sites().keys().copied().filter(|site| definitions.tags().any(Tag::ServedBy(*site)));
    node.admission.resize(used.filter_map(|id| node.sites.get(id).ok().map(|open| open.site)));
}

/// Starts or updates the group drivers to match a committed catalog.
fn update_group_drivers(node: &NodeContext, catalog: &Arc<Catalog>) {
    if !node.coordinator.has_ended() {
        node.sites.hosts.apply_catalog(catalog);
    }
}

fn start_hosting(node: &NodeContext) {
    let driver = DriverContext {
        sites: Arc::downgrade(&node.sites) as Weak<dyn MemberSites>,
        home: node.home.site.clone(),
        term: node.role.term.clone(),
        cluster: node.coordinator.cluster(),
        me: node.coordinator.me(),
        writer_pause: node.sites.hosts.writer_pause.clone(),
        copy_limiter: node.sites.hosts.copy_limiter.clone(),
        rebuilds: node.sites.hosts.rebuilds.clone(),
        member_segments: node.sites.hosts.member_segments.clone(),
    };
    let sites = Arc::downgrade(&node.sites) as Weak<dyn HostSites>;
    node.sites.hosts.start(HostContext { driver, role: node.role.clone(), sites });
}
