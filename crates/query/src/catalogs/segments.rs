//! `atoll.segments`: the column segments of each replica on an embedded site.
//!
//! Invariant: the view shows only sizes, which every role may see. Sites that do not respond are omitted.

use super::table::{Context, Declaration, async_table, t};
use crate::rows::number;
use atoll_model::Row;
use atoll_ports::join::join_all;
use futures::FutureExt as _;
use std::collections::HashMap;

const COLUMNS: &str = "table_name:text fragment:text site:text segments:int8 rows:int8 bytes:int8 changed_rows:int8";

pub(super) fn definition() -> Declaration {
    async_table("segments", COLUMNS, |s| rows(s).boxed())
}

async fn rows(s: Context<'_>) -> Vec<Row> {
    let sites = s.cluster.sites();
    let requests: Vec<_> = s.catalog.sites().values().map(|site| sites.segment_usage(site.id)).collect();
    let responses = join_all(requests).await;
    let mut names = HashMap::new();
    for table in s.catalog.tables().values() {
        for fragment in &table.fragments {
            let stored_ids = fragment.all_replicas().map(|site| table.stored_id(fragment.id, site));
            names.extend(stored_ids.map(|id| (id, (&table.name, &fragment.name))));
        }
    }
    let mut rows = vec![];
    for (site, replicas) in s.catalog.sites().values().zip(responses) {
        for usage in replicas {
            let Some(&(table, fragment)) = names.get(&usage.fragment) else { continue };
            let mut row = vec![t(s.catalog.display_name(table)), t(fragment), t(&site.name)];
            row.extend([usage.segments, usage.rows, usage.bytes, usage.changed_rows].map(number));
            rows.push(row);
        }
    }
    rows
}
