//! Data for the system views of leaderless tables: the state of each replica as reported by its node, and the lost
//! updates (writes discarded by conflict resolution) recorded on any site.

use super::Replicator;
use super::layout::Layout;
use super::wire::LeaderlessRequest;
use atoll_model::leaderless::ReplicaRole;
use atoll_model::{RelationId, Result, SiteId};
use atoll_ports::join::join_all;
use atoll_ports::leaderless::{LeaderlessReplicaInfo, LostUpdate, ReplicaCounters};
use atoll_protocol::leaderless::AllocationStatus;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

const RPC_TIMEOUT: Duration = Duration::from_secs(5);

/// Size in bytes at which a page of lost updates is full.
const MAX_RESPONSE_BYTES: usize = 8 << 20;

impl Replicator {
    /// Returns all replicas and stand-ins (sites that store writes for an unavailable replica). For unreachable nodes,
    /// returns the last reported state.
    pub(crate) async fn all_replicas(&self) -> Vec<LeaderlessReplicaInfo> {
        let layout = self.layout.load_full();
        let reachable = layout.links.iter().filter(|(_, link)| link.is_up());
        let responses = join_all(reachable.map(|(node, _)| {
            self.call::<Vec<LeaderlessReplicaInfo>>(*node, &LeaderlessRequest::ListReplicas, RPC_TIMEOUT)
        }))
        .await;
        let reported = self.local_replicas(&layout).into_iter().chain(responses.into_iter().flatten().flatten());
        let mut all: BTreeMap<_, _> = reported.map(|replica| ((replica.fragment, replica.site), replica)).collect();
        for (fragment, site) in layout.fragments.values().flat_map(|fragment_info| {
            fragment_info.fragment().written_replicas().map(|site| (fragment_info.id(), site))
        }) {
            let progress = || self.cached_progress(&layout, (fragment, site)).unwrap_or_default();
            all.entry((fragment, site)).or_insert_with(|| LeaderlessReplicaInfo {
                fragment,
                site,
                progress: progress(),
                counts: None,
            });
        }
        all.into_values().collect()
    }

    pub(super) fn local_replicas(&self, layout: &Layout) -> Vec<LeaderlessReplicaInfo> {
        let info = |&(fragment, site): &_| {
            let (fragment_info, local) = layout.local((fragment, site)).ok()?;
            let progress = self.local_progress(fragment_info, local).ok()?;
            if fragment_info.allocation_status(site) == AllocationStatus::Unallocated
                && progress.role != ReplicaRole::StandIn
            {
                return None;
            }
            let counters = ReplicaCounters {
                tombstones: self.store.tombstones(&fragment_info.replica(site)).ok()?,
                received_rows: local.received_rows.load(Ordering::Relaxed),
                received_bytes: local.received_bytes.load(Ordering::Relaxed),
            };
            Some(LeaderlessReplicaInfo { fragment, site, progress, counts: Some(counters) })
        };
        layout.local_replicas.keys().filter_map(info).collect()
    }

    /// Returns a table's lost updates from all reachable sites, without duplicates. The records are replicated like
    /// rows, so only recent ones can be missing when a site is unreachable.
    pub(crate) async fn lost_updates(&self, table: RelationId) -> Vec<LostUpdate> {
        let layout = self.layout.load_full();
        let mut all = BTreeMap::new();
        for site in layout.sites().filter(|site| layout.is_up(*site)) {
            let mut skip = 0;
            loop {
                let page = match layout.node_of(site) {
                    Some(node) => {
                        self.call(node, &LeaderlessRequest::ListLostUpdates(table, site, skip), RPC_TIMEOUT).await
                    }
                    None => self.local_lost_updates(&layout, table, site, skip),
                };
                let Some(page) = page.ok().filter(|page| !page.is_empty()) else { break };
                skip += page.len();
                for lost in page {
                    let existing = all.entry((lost.loss.dot, lost.loss.key.clone())).or_insert_with(|| lost.clone());
                    // The latest record has the value that finally won the conflict.
                    let earlier =
                        if lost.detected_at > existing.detected_at { std::mem::replace(existing, lost) } else { lost };
                    existing.loss.join(earlier.loss);
                }
            }
        }
        all.into_values().collect()
    }

    pub(super) fn local_lost_updates(
        &self,
        layout: &Layout,
        table: RelationId,
        site: SiteId,
        skip: usize,
    ) -> Result<Vec<LostUpdate>> {
        let Some(fragment_info) = layout.fragments.values().find(|fragment_info| fragment_info.table.id == table)
        else {
            return Ok(vec![]);
        };
        layout.local((fragment_info.id(), site))?;
        let mut page = vec![];
        let mut bytes = 0;
        let mut losses = self.store.losses(&fragment_info.replica(site))?.skip(skip);
        while bytes < MAX_RESPONSE_BYTES
            && let Some((loss, detected_at)) = losses.next().transpose()?
        {
            let values = loss.lost.iter().flatten().flat_map(|(name, value)| [name, value]);
            bytes += values.chain([&loss.key]).chain(&loss.kept).map(String::len).sum::<usize>();
            page.push(LostUpdate { loss, detected_at });
        }
        Ok(page)
    }
}
