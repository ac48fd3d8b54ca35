//! Implements [`ReadPlacement`]: the choice of the replicas that a statement reads.

use crate::transaction::{Txn, local_replicas, views};
use atoll_macros::dyn_async;
use atoll_model::{NodeId, Result, SiteId};
use atoll_ports::cluster::{FragmentRef, LocalReplicas, ReadPlacement};

#[dyn_async]
impl ReadPlacement for Txn {
    fn set_reads_announced(&self, are_announced: bool) {
        self.snapshots().set_reads_announced(are_announced);
    }

    fn site_for_read(&self, fragment: &FragmentRef) -> SiteId {
        let site = self.reader().choose_replica(&fragment.table, fragment.position).unwrap_or(SiteId(0));
        self.snapshots().announce(site);
        site
    }

    fn is_remote(&self, site: SiteId) -> bool {
        local_replicas::is_remote(self, site)
    }

    fn local_replicas(&self, groups: &[SiteId]) -> LocalReplicas {
        local_replicas::state(self, groups)
    }

    async fn use_local_replicas(&self, groups: &[SiteId]) -> Result<bool> {
        local_replicas::open(self, groups).await
    }

    fn view_node(&self, fragment: &FragmentRef) -> Option<NodeId> {
        views::predict_node(&self.reader(), fragment, self.site_for_read(fragment))
    }
}
