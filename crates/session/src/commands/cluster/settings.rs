//! ALTER CLUSTER.
//!
//! Invariant: the settings are read and written under the catalog lock, so concurrent changes do not undo each other.

use atoll_model::{CatalogCommand, ClusterSetting, ClusterSettings, Error, ErrorKind, Result};
use atoll_ports::cluster::{Cluster, NodeInfo};
use atoll_ports::interrupt::uninterruptible;
use atoll_ports::session::Notice;
use atoll_ports::site::BranchOptions;
use std::time::Duration;

/// How long a statement waits for the coordinator to create default groups.
const GROUP_CREATION_TIMEOUT: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Changes the setting `name`, or all but `drained_nodes`. Without a value, restores that of a new cluster.
pub(super) async fn change(
    cluster: &dyn Cluster,
    name: Option<&str>,
    value: Option<&str>,
    notices: &mut Vec<Notice>,
) -> Result<()> {
    let setting = name.map(ClusterSetting::named).transpose()?;
    if cluster.nodes().is_empty() && !setting.is_some_and(|setting| setting.applies_to_standalone()) {
        return Err(Error::new(ErrorKind::NotInPrerequisiteState, "this server is not part of a cluster")
            .hint("Start it with --node-id to found one."));
    }
    let txn = cluster.begin(BranchOptions::default());
    txn.lock_definitions(&[]).await?;
    let mut settings = txn.catalog().cluster_settings().clone();
    let previous_default = settings.default_replication;
    match setting {
        Some(setting) => {
            let initial = setting.get(&ClusterSettings::NEW_CLUSTER);
            setting.set(&mut settings, value.unwrap_or(&initial))?;
        }
        None => {
            let ClusterSettings { drained_nodes, closed_regions, row_id_offset, .. } = settings;
            settings = ClusterSettings { drained_nodes, closed_regions, row_id_offset, ..ClusterSettings::NEW_CLUSTER };
        }
    }
    if let Some(region) = &settings.primary_region
        && settings.primary_region != txn.catalog().cluster_settings().primary_region
        && !cluster.regions().contains(region)
    {
        return Err(Error::new(ErrorKind::UndefinedObject, format!("region \"{region}\" does not exist"))
            .hint("Start a node with --region. The view atoll.nodes shows the region of each node."));
    }
    let changes_default = settings.default_replication != previous_default;
    txn.apply(CatalogCommand::SetClusterSettings(settings)).await?;
    txn.commit().await?;
    drop(txn);
    if changes_default {
        await_default_groups(cluster, notices).await;
    }
    Ok(())
}

/// Waits until each running node has its default group, so that the next table is spread over all of them.
pub(super) async fn await_default_groups(cluster: &dyn Cluster, notices: &mut Vec<Notice>) {
    let are_complete = || {
        let running = cluster.nodes().into_iter().filter(|node| node.state == NodeInfo::ALIVE && !node.is_witness);
        cluster.catalog().placement().default_groups_are_complete(&Vec::from_iter(running.map(|node| node.node)))
    };
    let completion = async {
        while !are_complete() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    // The statement has committed, so it must not fail.
    if uninterruptible(Box::pin(tokio::time::timeout(GROUP_CREATION_TIMEOUT, completion))).await.is_err() {
        let notice = Notice::new("NOTICE", "00000", "the default replica groups are not complete yet".to_owned());
        notices.push(notice.hint("Their progress is shown in atoll.group_members."));
    }
}
