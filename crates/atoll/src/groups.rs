//! The replica groups, for those who watch a process.
//!
//! Invariant: every group of the catalog is shown, and soon, whatever its driver does.

use std::time::Duration;

use atoll_model::Site;
use atoll_ports::cluster::Cluster;
use atoll_ports::group::GroupInfo;

/// How long the drivers are waited for.
const PATIENCE: Duration = Duration::from_secs(1);

/// What the drivers say now.
pub async fn of(cluster: &dyn Cluster) -> Vec<GroupInfo> {
    let catalog = cluster.catalog();
    if catalog.groups().next().is_none() {
        return vec![];
    }
    let told = tokio::time::timeout(PATIENCE, cluster.groups()).await;
    told.unwrap_or_else(|_| catalog.groups().filter_map(silent).collect())
}

/// What the catalog alone knows of a group.
fn silent(site: &Site) -> Option<GroupInfo> {
    let options = site.group()?;
    let commit_quorum = options.quorum.size(options.members.len());
    Some(GroupInfo {
        site: site.id,
        name: site.name.clone(),
        problem: Some("its driver does not answer".to_owned()),
        leader: None,
        leader_since: None,
        elections: 0,
        epoch: 0,
        committed: 0,
        quorum: options.quorum.name().to_owned(),
        commit_quorum,
        seal_quorum: options.members.len() - commit_quorum + 1,
        election: options.election,
        in_doubt: 0,
        members: vec![],
    })
}
