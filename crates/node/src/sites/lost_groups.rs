//! Recognizes a default group that cannot serve, as after the loss of its region, without waiting for a timeout.

use crate::cluster::term::Term;
use atoll_model::{Catalog, NodeId, SiteId};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// The time within which the running nodes normally join a new term.
const JOIN_TIME: Duration = Duration::from_secs(3);

/// Returns true if `group` is a default group, and the term has none of the nodes of its members. With fewer losses,
/// only the group knows whether it has a quorum.
pub(crate) fn has_lost_all_members(term: Option<&Arc<Term>>, catalog: &Catalog, group: SiteId) -> bool {
    count_members(term, catalog, group).is_some_and(|count| count.present == 0)
}

/// Returns true if `group` is a default group, and the term has at most half of the nodes of its members. Its leader may
/// still answer. The result is only a hint, because the group's log can have other members than its definition.
pub(crate) fn has_lost_majority(term: Option<&Arc<Term>>, catalog: &Catalog, group: SiteId) -> bool {
    count_members(term, catalog, group).is_some_and(|count| count.present * 2 <= count.all)
}

/// Waits while `group` may lack a majority only because the term is new. A term begins with its coordinator alone.
pub(crate) async fn await_joining_members(term: Option<&Arc<Term>>, catalog: &Catalog, group: SiteId) {
    let Some(term) = term else { return };
    let deadline = Instant::now() + JOIN_TIME.saturating_sub(term.serving_time());
    let mut view = term.watch_view();
    while has_lost_majority(Some(term), catalog, group) {
        let Ok(Ok(())) = timeout_at(deadline, view.changed()).await else { return };
    }
}

struct MemberCount {
    all: usize,
    /// The members whose nodes are in the term.
    present: usize,
}

/// Returns `None` unless `group` is a default group of a cluster.
fn count_members(term: Option<&Arc<Term>>, catalog: &Catalog, group: SiteId) -> Option<MemberCount> {
    let term = term.filter(|_| catalog.sites().is_default_group(group))?;
    let in_term: Vec<NodeId> = term.watch_view().borrow().members.iter().map(|member| member.node).collect();
    let members = catalog.sites().storage_sites(group).into_iter();
    let nodes: Vec<NodeId> = members.filter_map(|own| catalog.sites().get(&own)?.node()).collect();
    let present = nodes.iter().filter(|node| in_term.contains(node)).count();
    Some(MemberCount { all: nodes.len(), present })
}
