//! `atoll.under_replicated`: the fragments that have fewer available replicas than they should have.

use super::table::{Context, Declaration, async_table, t, texts};
use crate::rows::number;
use atoll_model::{Catalog, Row};
use atoll_ports::cluster::Cluster;
use atoll_ports::replica_health::ReplicaHealth;
use futures::FutureExt as _;

pub(super) fn table() -> Declaration {
    async_table(
        "under_replicated",
        "table_name:text fragment:text available:int8 desired:int8 unavailable_sites:text[]",
        |Context { cluster, catalog, .. }| rows(&**cluster, catalog).boxed(),
    )
}

async fn rows(cluster: &dyn Cluster, catalog: &Catalog) -> Vec<Row> {
    let groups = cluster.views().groups().await;
    let health = ReplicaHealth::new(cluster, catalog, &groups);
    let mut rows = vec![];
    for table in catalog.tables().values() {
        for fragment in &table.fragments {
            let Some(count) = health.shortfall(fragment) else { continue };
            rows.push(vec![
                t(catalog.display_name(&table.name)),
                t(fragment.name.clone()),
                number(count.available as u64),
                number(count.desired as u64),
                texts(count.unavailable_sites),
            ]);
        }
    }
    rows
}
