//! Builds the column segments on a new leader that [another member had](crate::sites::member_segments).
//!
//! It builds one fragment at a time, so that those which queries scan meanwhile go next. The build stops with the
//! leadership, which may be short.

use super::supervised::SupervisedGroup;
use crate::sites::groups::replication::member_handle::MemberHandle;
use crate::sites::groups::transactions::leader::Leader;
use crate::sites::member_segments::large_replicas;
use atoll_model::probes;
use atoll_ports::site::Replica;

/// Runs for as long as the leader serves. Never returns.
pub(super) async fn run(group: &SupervisedGroup, leader: &Leader) {
    build_missing(group, &leader.handle).await;
    std::future::pending().await
}

async fn build_missing(group: &SupervisedGroup, handle: &MemberHandle) {
    let MemberHandle { driver, member, .. } = handle;
    let Some(store) = member.site.local_store() else { return };
    let mut replicas = large_replicas(&group.catalog(), member.group(), &*member.site);
    replicas.retain(|replica| lacks_segments(handle, replica));
    for replica in replicas {
        // The table may have changed during the earlier builds.
        let Some(table) = group.catalog().tables().get(&replica.table.id).cloned() else { continue };
        if table.fragment_position(replica.fragment).is_none() {
            continue;
        }
        probes::rare("groups: a new leader builds column segments");
        let replica = member.replica(&Replica { table, ..replica });
        if let Err(error) = store.build_segments(&replica).await {
            tracing::debug!(group = driver.name(), %error, "could not build column segments");
        }
    }
}

/// Returns true if another member had more of a replica's rows in segments, and at least half of them. Fewer are what
/// writes have left of segments that no query needed again.
fn lacks_segments(handle: &MemberHandle, replica: &Replica) -> bool {
    let MemberHandle { driver, member, .. } = handle;
    let elsewhere = driver.setup.node.member_segments.covered_rows(replica.fragment);
    if elsewhere < member.site.statistics(replica.fragment).rows / 2 {
        return false;
    }
    let here = member.site.scan_advisor(&member.replica(replica)).map_or(0, |advisor| advisor.segment_rows());
    here < elsewhere
}
