//! Tells this node's store which row versions the retention period and the open snapshots of all nodes need.
//!
//! Invariant: a snapshot is reported within two rounds, which is less than the time for which a store keeps every
//! version. Short transactions therefore cause no messages. A lost report can fail a read, but not falsify it.

use crate::cluster::term::NodeRequest;
use crate::shared::context::NodeContext;
use crate::shared::private_storage;
use atoll_model::CommitTime;
use atoll_ports::join::join_all;
use atoll_ports::ticks;
use std::sync::Weak;
use std::time::Duration;
use tokio::time::Instant;

const INTERVAL: Duration = Duration::from_secs(2);

/// Time after its start during which a cluster node waits for the reports of the others.
const STARTUP_DELAY: Duration = Duration::from_secs(6);

/// Returns the oldest time that AS OF SYSTEM TIME accepts.
pub(super) fn start_of_period(node: &NodeContext) -> CommitTime {
    ago(node, node.catalog.latest().cluster_settings().snapshots.retention)
}

fn ago(node: &NodeContext, age: Duration) -> CommitTime {
    CommitTime::at(node.role.cluster_time().saturating_sub(u64::try_from(age.as_micros()).unwrap_or(u64::MAX)))
}

/// Runs until the node is dropped or its term ends.
pub(crate) async fn run(node: Weak<NodeContext>) {
    let started_at = Instant::now();
    let mut previous = None;
    let mut has_reported = false;
    loop {
        ticks::pause(INTERVAL).await;
        let Some(node) = node.upgrade().filter(|node| !node.coordinator.has_ended()) else { return };
        let chosen_by_leaders = node.role.term.as_ref().and_then(|term| term.oldest_held());
        let oldest = node.active.all().iter().filter_map(|txn| txn.oldest_snapshot()).chain(chosen_by_leaders).min();
        let horizon = oldest.into_iter().chain(node.snapshots.oldest_hold()).fold(start_of_period(&node), Ord::min);
        let Some(term) = &node.role.term else {
            retain(&node, horizon);
            node.active.all().iter().for_each(|txn| txn.release_store_snapshot());
            continue;
        };
        let knows_all = node.role.minority.is_none() && started_at.elapsed() >= STARTUP_DELAY;
        retain(&node, if knows_all { horizon } else { CommitTime::default() });

        let held = oldest.filter(|at| previous == oldest || *at < ago(&node, INTERVAL));
        if held.is_some() || has_reported {
            let request = NodeRequest::HoldSnapshot(held);
            join_all(term.other_members().into_iter().map(|peer| term.call::<()>(peer.node, &request))).await;
        }
        (previous, has_reported) = (oldest, held.is_some());
    }
}

fn retain(node: &NodeContext, horizon: CommitTime) {
    let catalog = node.catalog.latest();
    if let Some(open) = private_storage::site(node, &catalog).and_then(|id| node.sites.get(id).ok())
        && let Some(store) = open.site.local_store()
    {
        store.retain(horizon, Some(catalog.cluster_settings().snapshots.disk_limit));
    }
}
