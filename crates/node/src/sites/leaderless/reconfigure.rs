//! Applies a new catalog to the replicator, and starts the tasks that the new layout needs.

use std::sync::Arc;

use atoll_model::leaderless::ReplicaRole;
use atoll_model::{Catalog, Tag};
use atoll_ports::supervisor::supervise;
use atoll_protocol::leaderless::AllocationStatus;

use super::{Replicator, links, maintenance};

impl Replicator {
    /// Switches to `catalog` if it is newer than the current one.
    pub fn apply_catalog(&self, catalog: &Arc<Catalog>) {
        let _guard = self.layout_lock.lock();
        let previous = self.layout.load_full();
        let is_needed = previous.catalog.is_some() || catalog.tags().any(Tag::Leaderless);
        if !is_needed || previous.catalog.as_ref().is_some_and(|current| current.version() >= catalog.version()) {
            return;
        }
        let layout = Arc::new(previous.for_catalog(catalog, self.peers.as_ref().map(|peers| peers.me)));
        self.layout.store(layout.clone());
        self.remote_progress
            .write()
            .retain(|(fragment, site), _| layout.fragments.contains_key(fragment) && layout.has_site(*site));
        self.damaged.retain(&layout);
        if previous.catalog.is_none() {
            let this = self.this.clone();
            let local = self.changed.subscribe();
            let remote = self.remote_changed.subscribe();
            self.tasks.spawn(supervise("leaderless maintenance".into(), move |_| {
                maintenance::run(this.clone(), local.clone(), remote.clone())
            }));
            let this = self.this.clone();
            self.tasks.spawn(supervise("leaderless expiry".into(), move |job| maintenance::expire(this.clone(), job)));
        }
        for (node, link) in layout.links.iter().filter(|(node, _)| !previous.links.contains_key(node)) {
            let this = self.this.clone();
            let node = *node;
            let link = link.clone();
            let changed = self.changed.subscribe();
            self.tasks.spawn(supervise("leaderless reports".into(), move |_| {
                links::run(this.clone(), node, link.clone(), changed.clone())
            }));
        }
        for (id, local) in previous.local_replicas.iter().filter(|(id, _)| !layout.local_replicas.contains_key(id)) {
            // Discard stand-ins explicitly. Replicas are purged with their fragment, but the catalog does not list
            // stand-ins.
            if let Some(fragment_info) = previous
                .fragments
                .get(&id.0)
                .filter(|fragment_info| fragment_info.allocation_status(id.1) == AllocationStatus::Unallocated)
                && self.local_progress(fragment_info, local).is_ok_and(|progress| progress.role == ReplicaRole::StandIn)
            {
                let store = self.store.clone();
                let replica = fragment_info.replica(id.1);
                let lock = local.maintenance.clone();
                self.tasks.spawn(async move {
                    // A pull that is in progress would otherwise write its rows after the purge.
                    let _guard = lock.lock().await;
                    maintenance::log_failure(&replica, store.discard(&replica).await);
                });
            }
        }
        self.changed.send_replace(());
    }
}
