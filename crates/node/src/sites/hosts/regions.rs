//! Keeps the leader of a default group in one region: the group's own, or else the primary region.
//!
//! Invariant: a member of another region leads whenever none of that region can.

use super::context::HostView;
use atoll_model::{Catalog, NodeId, Regions, SiteId};
use std::sync::Arc;

/// Returns the regions of the nodes.
pub(super) fn known_to(hosts: &impl HostView) -> Arc<Regions> {
    let sites = hosts.context().ok().and_then(|context| context.sites.upgrade());
    sites.map(|sites| sites.regions()).unwrap_or_default()
}

/// Returns the region that should lead a group. An operator chooses the leader of any but a default group.
fn leader_region(catalog: &Catalog, group: SiteId) -> Option<&str> {
    let primary = catalog.cluster_settings().primary_region.as_deref();
    catalog.sites().region_of(group).or(primary.filter(|_| catalog.sites().is_default_group(group)))
}

/// Returns true if `node` is in the region that should lead a group.
pub(super) fn is_in_leader_region(catalog: &Catalog, regions: &Regions, group: SiteId, node: NodeId) -> bool {
    leader_region(catalog, group).is_some_and(|region| regions.of(node) == Some(region))
}
