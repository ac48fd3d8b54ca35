//! Asks the other members of this node's replica groups for their [column segments](crate::sites::member_segments).
//! Groups without a large fragment cause no request.

use crate::shared::context::NodeContext;
use crate::sites::member_segments::large_replicas;
use atoll_model::SiteId;
use atoll_ports::join::join_all;
use atoll_ports::ticks;
use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;
use tokio::time::timeout;

const POLL_INTERVAL: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs on every node of a cluster until the node is dropped.
pub(crate) async fn run(weak_node: Weak<NodeContext>) {
    loop {
        let Some(node) = weak_node.upgrade() else { return };
        let members = other_members(&node);
        let known = node.sites.hosts.member_segments.clone();
        known.retain(&members);
        let catalog = node.catalog.latest();
        let mut requests = vec![];
        for id in members {
            let Ok(site) = node.sites.site(id) else { continue };
            let name = catalog.sites().name_of(id);
            let known = known.clone();
            requests.push(async move {
                // The last list of a member that is down must stay, because its successor needs it.
                if let Ok(Ok(replicas)) = timeout(REQUEST_TIMEOUT, site.segment_usage()).await
                    && known.replace(id, &replicas)
                {
                    tracing::debug!(site = name, fragments = replicas.len(), "noted the column segments of a member");
                }
            });
        }
        drop(catalog);
        drop(node);
        join_all(requests).await;
        ticks::pause(POLL_INTERVAL).await;
    }
}

/// Returns the other members of the groups in which this node stores a large fragment.
fn other_members(node: &NodeContext) -> BTreeSet<SiteId> {
    let catalog = node.catalog.latest();
    let local_site = |id: &SiteId| node.sites.site(*id).ok().filter(|site| site.local_store().is_some());
    let mut others = BTreeSet::new();
    for group in catalog.sites().groups() {
        let members = catalog.sites().storage_sites(group.id);
        if let Some(own) = members.iter().find_map(local_site)
            && !large_replicas(&catalog, group.id, &*own).is_empty()
        {
            others.extend(members.iter().copied().filter(|id| *id != own.id()));
        }
    }
    others
}
