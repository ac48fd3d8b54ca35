//! `atoll.vector_indexes`: the graph that each embedded replica has for each vector index.
//!
//! Invariant: the view shows only sizes, which every role may see. Sites that do not respond are omitted.

use super::table::{Context, Declaration, async_table, t};
use crate::rows::number;
use atoll_model::vector_search::GraphStatus;
use atoll_model::{Catalog, Row, SiteId, Table};
use atoll_ports::cluster::Cluster;
use atoll_ports::join::join_all;
use futures::FutureExt as _;
use std::collections::BTreeSet;

const COLUMNS: &str = "table_name:text index_name:text fragment:text site:text state:text linked_vectors:int8 \
                       pending_vectors:int8 bytes:int8";

pub(super) fn definition() -> Declaration {
    async_table("vector_indexes", COLUMNS, |s| rows(s).boxed())
}

/// Returns the graphs of a table on the sites that respond.
pub async fn graph_statuses(cluster: &dyn Cluster, catalog: &Catalog, table: &Table) -> Vec<(SiteId, GraphStatus)> {
    let mut sites = BTreeSet::new();
    for fragment in &table.fragments {
        sites.extend(fragment.all_replicas().flat_map(|site| catalog.sites().storage_sites(site)));
    }
    let info = cluster.sites();
    let requests: Vec<_> = sites.iter().map(|site| info.graph_statuses(*site)).collect();
    let responses = join_all(requests).await;
    let mut found = Vec::new();
    for (site, statuses) in sites.iter().zip(responses) {
        let own = statuses.into_iter().filter(|status| table.fragment_position(status.fragment).is_some());
        found.extend(own.map(|status| (*site, status)));
    }
    found
}

async fn rows(s: Context<'_>) -> Vec<Row> {
    let tables: Vec<&Table> =
        s.catalog.tables().values().map(|table| &**table).filter(|own| own.vector_indexes().next().is_some()).collect();
    let mut rows = vec![];
    for table in tables {
        for (site, status) in graph_statuses(&**s.cluster, s.catalog, table).await {
            let Some((index, site)) = table.index(status.index).zip(s.catalog.sites().get(&site)) else { continue };
            let position = table.fragment_position(status.fragment);
            let Some(position) = position.filter(|_| !table.is_hidden_index(index.id)) else { continue };
            let mut row = vec![t(s.catalog.display_name(&table.name)), t(&index.name)];
            row.extend([t(&table.fragments[position].name), t(&site.name), t(status.state.name())]);
            row.extend([status.linked, status.pending, status.bytes].map(number));
            rows.push(row);
        }
    }
    rows
}
