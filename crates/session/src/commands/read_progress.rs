//! Reports in `atoll.progress` how many rows a step of DDL has read, on any node and with either executor.

use crate::statement::StatementContext;
use atoll_model::{Catalog, RelationName};
use atoll_ports::progress::WorkKind;
use atoll_ports::work::{self, Chain};
use futures::future::BoxFuture;
use tokio::time::timeout;

/// Runs a phase that makes one pass over each of these tables or partitions. The view names the first.
pub(super) async fn scan<T>(
    cx: &StatementContext,
    phase: &'static str,
    relations: &[RelationName],
    reading: BoxFuture<'_, T>,
) -> T {
    let catalog = cx.catalog();
    let table = relations.first().and_then(|name| catalog.relation(name)).map_or(0, |(table, _)| table.id.0);
    let progress = cx.view.session.commands.start_work(WorkKind::SchemaChange, table);
    progress.begin_phase(phase, 0);
    let chain = Chain::default();
    let mut counted = chain.count(reading);
    loop {
        if let Ok(output) = timeout(work::REPORT_INTERVAL, &mut counted).await {
            // The statement may be part of one under EXPLAIN ANALYZE.
            chain.finish();
            return output;
        }
        let rows = chain.take_rows();
        work::receive_rows(rows);
        progress.add_rows(rows);
        // A node learns the size of a remote fragment only some time after it has asked.
        let total_rows = estimated_rows(cx, &catalog, relations);
        progress.update(|state| state.total_rows = total_rows);
    }
}

fn estimated_rows(cx: &StatementContext, catalog: &Catalog, relations: &[RelationName]) -> u64 {
    let sites = cx.shared.cluster.sites();
    let mut rows = 0;
    for (table, partition) in relations.iter().filter_map(|name| catalog.relation(name)) {
        for position in table.positions_within(partition) {
            rows += sites.statistics(table, table.fragments[position].id).rows;
        }
    }
    rows
}
