//! The coordinator's part in hosting: stores the assignments on the home site, and announces them to all nodes.
//!
//! Invariants: only stored assignments are announced. Each change is based on the stored assignments, and a deposed
//! coordinator cannot store one.

use super::context::{HostContext, HostView};
use super::{GroupHosts, placement, regions};
use crate::cluster::term::{NodeRequest, Term, View, term_ended};
use crate::metadata::persist;
use atoll_model::{Catalog, Regions, Result, costly_invariant};
use atoll_ports::site::BranchOptions;
use atoll_ports::task::{self, delay_point};
use atoll_protocol::hosts::{Assignments, HostRequest, Release};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::sleep;

const KEY: &[u8] = b"hosts";
const FORMAT: u32 = 1;
/// Delay before a failed change is retried.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Keeps every group assigned while this node is the coordinator of `epoch`.
async fn run(hosts: Weak<GroupHosts>, epoch: u64) {
    let Some(hosts) = hosts.upgrade() else { return };
    let Some(term) = hosts.assigning_term() else { return };
    tokio::join!(assign(&hosts, term, epoch), announce(&hosts, term));
}

async fn assign(hosts: &Arc<GroupHosts>, term: &Term, epoch: u64) {
    let mut views = term.watch_view();
    let mut catalogs = hosts.catalog.subscribe();
    let mut is_current = false;
    loop {
        let view = views.borrow_and_update().clone();
        let catalog = catalogs.borrow_and_update().clone();
        let known = hosts.assignments.borrow().clone();
        let regions = regions::known_to(&**hosts);
        if catalog.is_some_and(|catalog| !is_current || plan(&known, &catalog, &regions, &view, None) != known) {
            let stored = update(hosts.clone(), epoch, None).await;
            is_current = stored.is_ok();
            if let Err(error) = stored {
                tracing::debug!(%error, "could not assign the hosts of replica groups; retrying");
                sleep(RETRY_DELAY).await;
                continue;
            }
        }
        // A release may have assigned a group to a node that ended meanwhile.
        let mut assignments = hosts.assignments.subscribe();
        if assignments.borrow().version != known.version {
            continue;
        }
        // These cannot fail, because `hosts` and `term` own the senders.
        tokio::select! {
            _ = views.changed() => {}
            _ = catalogs.changed() => {}
            _ = assignments.changed() => {}
        }
    }
}

async fn announce(hosts: &GroupHosts, term: &Term) {
    let mut views = term.watch_view();
    let mut assignments = hosts.assignments.subscribe();
    loop {
        let current = assignments.borrow_and_update().clone();
        let broadcast = async {
            if !current.groups.is_empty() {
                term.broadcast(&NodeRequest::Hosts(HostRequest::Announce(current))).await;
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = broadcast => {}
            _ = views.changed() => {}
            _ = assignments.changed() => {}
        }
    }
}

/// Assigns a released group and those without a live host, and returns the stored assignments.
pub(super) async fn update(hosts: Arc<GroupHosts>, epoch: u64, release: Option<Release>) -> Result<Assignments> {
    // Use a separate task, so that the lock is held until the outcome of the commit is known.
    task::spawn(async move { store(&hosts, epoch, release).await }).await.map_err(|_| term_ended())?
}

async fn store(hosts: &Arc<GroupHosts>, epoch: u64, release: Option<Release>) -> Result<Assignments> {
    let term = hosts.assigning_term().ok_or_else(term_ended)?;
    let _guard = hosts.assignment_lock.lock().await;
    // The branch sees the writes of earlier coordinators and of this node, which are the only writers.
    let branch = term.links().coordinator_home(epoch).begin(BranchOptions::default()).await?;
    let stored: Assignments = persist::read(&*branch, "hosts of replica groups", KEY, FORMAT)?.unwrap_or_default();
    let catalog = hosts.catalog()?;
    let view = term.watch_view().borrow().clone();
    let next = plan(&stored, &catalog, &regions::known_to(&**hosts), &view, release);
    costly_invariant!(is_safe_change(&stored, &next, &view, release), "no group has two hosts: {stored:?}, {next:?}");
    if next != stored {
        delay_point("hosts: before assignments are stored").await;
        persist::write(&*branch, KEY, FORMAT, &next)?;
        branch.commit().await?;
    }
    for (group, assignment) in next.groups.iter().filter(|(_, assignment)| assignment.generation > stored.version) {
        tracing::info!(group = catalog.sites().name_of(*group), node = %assignment.host.node, "assigned a replica group");
    }
    hosts.apply_assignments(next.clone());
    Ok(next)
}

/// Returns true if every reassigned group has a later generation, and was released or has lost its host.
fn is_safe_change(stored: &Assignments, next: &Assignments, view: &View, release: Option<Release>) -> bool {
    stored.groups.iter().all(|(group, old)| {
        let is_released =
            release.is_some_and(|release| release.group == *group && release.generation == old.generation);
        let is_vacant = is_released || !view.members.contains(&old.host);
        next.groups.get(group).is_none_or(|new| new == old || (is_vacant && new.generation > old.generation))
    })
}

fn plan(
    current: &Assignments,
    catalog: &Catalog,
    regions: &Regions,
    view: &View,
    release: Option<Release>,
) -> Assignments {
    let mut next = current.clone();
    let nodes = placement::nodes(view);
    // A higher ID belongs to a group of a catalog that has not arrived here yet.
    next.remove(|group| group.0 < catalog.next_id() && !catalog.sites().is_group(group));
    let available = nodes.available();
    for group in catalog.sites().groups() {
        let mut preferred = placement::preferred_hosts(catalog, group, &available);
        preferred.sort_by_key(|node| !regions::is_in_leader_region(catalog, regions, group.id, *node));
        next.assign(group.id, &preferred, nodes, release);
    }
    next
}

impl GroupHosts {
    /// Prepares hosting. Call it once, before [`GroupHosts::apply_catalog`].
    pub(crate) fn start(self: &Arc<Self>, context: HostContext) {
        let role = &self.context.get_or_init(|| context).role;
        let hosts = Arc::downgrade(self);
        if self.assigning_term().is_some() {
            role.spawn_urgent_while_coordinator("host assignment", move |_, epoch| run(hosts.clone(), epoch));
        }
    }
}
