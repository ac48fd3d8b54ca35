//! Recognizes a default group that cannot serve, as after the loss of its region, without waiting for a timeout.

use crate::cluster::term::Term;
use atoll_model::{Catalog, NodeId, SiteId};
use std::sync::Arc;

/// Returns true if `group` is a default group, and the term has none of the nodes of its members. With fewer losses,
/// only the group knows whether it has a quorum.
pub(crate) fn has_lost_all_members(term: Option<&Arc<Term>>, catalog: &Catalog, group: SiteId) -> bool {
    let Some(term) = term.filter(|_| catalog.sites().is_default_group(group)) else { return false };
    let present: Vec<NodeId> = term.watch_view().borrow().members.iter().map(|member| member.node).collect();
    let mut nodes =
        catalog.sites().storage_sites(group).into_iter().filter_map(|own| catalog.sites().get(&own)?.node());
    !nodes.any(|node| present.contains(&node))
}
