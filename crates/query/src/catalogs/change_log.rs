//! The view of the change log's archiver. It has one row while the log is on, which only superusers see.

use super::table::{Context, Declaration, async_table, optional_text, t, time};
use atoll_model::Row;
use atoll_ports::cluster::Cluster;
use futures::FutureExt as _;

pub(super) fn tables() -> Vec<Declaration> {
    vec![async_table(
        "change_log",
        "repository:text started_at:timestamptz archived_until:timestamptz last_gap_at:timestamptz error:text",
        |Context { rights, cluster, user, .. }| {
            async move { row(&**cluster).await.filter(|_| rights.roles().is_superuser(user)).into_iter().collect() }
                .boxed()
        },
    )]
}

async fn row(cluster: &dyn Cluster) -> Option<Row> {
    let repository = t(cluster.catalog().repositories().logged()?.name.clone());
    let (times, error) = match cluster.change_log().status().await.transpose()? {
        Ok(status) => {
            let gap = (status.last_gap != status.archived.log).then_some(status.last_gap.time);
            ([Some(status.archived.log.time), Some(status.archived.stamp.time), gap], status.error)
        }
        Err(error) => ([None; 3], Some(error.message().to_owned())),
    };
    Some([repository].into_iter().chain(times.map(time)).chain([optional_text(error)]).collect())
}
