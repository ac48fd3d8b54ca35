//! Recognizes a default group that cannot serve, as after the loss of its region, without waiting for a timeout.

use super::context::NodeContext;
use atoll_model::{Catalog, NodeId, SiteId};

/// Returns true if `group` is a default group, and the term lacks the nodes of most of its members.
pub(crate) fn has_lost_quorum(node: &NodeContext, catalog: &Catalog, group: SiteId) -> bool {
    let Some(term) = node.role.term.as_ref().filter(|_| catalog.sites().is_default_group(group)) else { return false };
    let view = term.watch_view();
    let view = view.borrow();
    let members = catalog.sites().storage_sites(group);
    let is_present = |own: NodeId| view.members.iter().any(|member| member.node == own);
    let present =
        members.iter().filter_map(|member| catalog.sites().get(member)?.node()).filter(|own| is_present(*own));
    2 * present.count() < members.len()
}
