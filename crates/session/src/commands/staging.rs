//! [Stages](atoll_ports::change_log::StagedChange) the rows that a statement removes from a table in a changefeed, or
//! gives new keys. Side transactions log them in chunks, so the statement need not read them under the table's lock.
//!
//! Invariant: staged rows give no events unless the statement commits, so a failure needs no cleanup.

use super::{blocking, phase};
use crate::ddl::DdlStep;
use crate::statement::StatementContext;
use atoll_model::{Catalog, FragmentBounds, FragmentId, RelationId, RelationName, Result, SiteId, Stamp, Table};
use atoll_ports::cluster::{CopiedRows, Release};
use atoll_ports::progress::WorkKind;
use atoll_ports::scheduler;
use atoll_ports::site::KeyRange;
use atoll_ports::task::delay_point;
use atoll_query::schema;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Returns the large partitions whose rows a statement must publish, and can stage.
pub(super) async fn choose_partitions(
    cx: &StatementContext,
    catalog: &Catalog,
    steps: &[DdlStep],
) -> Vec<RelationName> {
    let mut chosen = vec![];
    // A copy blocks the writers anyway.
    if steps.iter().any(|step| matches!(step, DdlStep::Copy { .. })) {
        return chosen;
    }
    for step in steps {
        for name in blocking::published_by(catalog, step) {
            let Some((table, position)) = catalog.fragment(&name) else { continue };
            if can_stage(cx, catalog, table)
                && is_defined_by_bounds(table, position)
                && blocking::is_large(cx, table, table.fragments.subtree(position)).await
            {
                chosen.push(name);
            }
        }
    }
    chosen
}

fn can_stage(cx: &StatementContext, catalog: &Catalog, table: &Arc<Table>) -> bool {
    let committed = cx.shared.cluster.catalog();
    committed.tables().get(&table.id).is_some_and(|own| Arc::ptr_eq(own, table) || own == table)
        && schema::is_embedded(catalog, table)
        && cx.shared.cluster.maintenance().all_nodes_run(Release::V0_6)
        && !cx.txn.options().read_only
        && cx.txn.can_stage(table.id)
}

/// Returns true if the values of a row show whether it is in a fragment.
fn is_defined_by_bounds(table: &Table, position: usize) -> bool {
    use FragmentBounds::{Default, Hash, List, Range};
    let mut levels = table.fragments.ancestors(position).map(|own| &table.fragments[own].bounds);
    levels.all(|bounds| bounds.is_partition() && matches!(bounds.own(), List(_) | Range { .. } | Hash { .. } | Default))
}

/// Stages the rows of some partitions. The transaction must have locked the definitions of their tables.
pub(super) async fn stage_partitions(cx: &StatementContext, catalog: &Catalog, names: &[RelationName]) -> Result<()> {
    let mut tables: BTreeMap<RelationId, (Arc<Table>, BTreeSet<usize>)> = BTreeMap::new();
    for name in names {
        let Some((table, position)) = catalog.fragment(name) else { continue };
        let (_, positions) = tables.entry(table.id).or_insert_with(|| (Arc::clone(table), BTreeSet::new()));
        positions.extend(table.positions_within(Some(position)));
    }
    for (table, positions) in tables.into_values() {
        // A fragment can vanish only if the transaction has lost its locks, and then it cannot commit.
        stage(cx, &table, positions).await?;
    }
    Ok(())
}

/// Stages the rows of the fragments at some positions. Returns false if the table has lost one of them.
pub(super) async fn stage(cx: &StatementContext, table: &Table, positions: BTreeSet<usize>) -> Result<bool> {
    let mut leaves: Vec<FragmentId> = vec![];
    // The site of another partition may be down.
    let mut sites: BTreeSet<SiteId> = BTreeSet::new();
    for position in positions {
        let fragment = &table.fragments[position];
        if fragment.bounds.partition_key().is_none() {
            leaves.push(fragment.id);
            sites.extend(fragment.replicas.iter().copied());
        }
    }
    let sites: &[SiteId] = &Vec::from_iter(sites);
    let progress = cx.view.session.commands.start_work(WorkKind::SchemaChange, table.id.0);
    let total_rows: u64 = leaves.iter().map(|id| cx.shared.cluster.sites().statistics(table, *id).rows).sum();
    progress.begin_phase("logging rows for changefeeds", total_rows);
    let since = phase::run(cx, |cx: StatementContext| async move { cx.txn.begin_staging(sites).await }).await?;
    for fragment in &leaves {
        let mut remaining = Some(KeyRange::ALL);
        while let Some(range) = remaining {
            let Some(chunk) = stage_chunk(cx, table.id, *fragment, &range, since).await? else { return Ok(false) };
            progress.add_rows(chunk.count);
            remaining = chunk.rest;
            scheduler::yield_now().await;
        }
    }
    delay_point("staging: after the last chunk").await;
    cx.txn.use_staged_rows(&leaves, since);
    Ok(true)
}

async fn stage_chunk(
    cx: &StatementContext,
    id: RelationId,
    fragment: FragmentId,
    range: &KeyRange,
    since: Stamp,
) -> Result<Option<CopiedRows>> {
    let side = |cx: StatementContext| async move {
        let Some(table) = cx.catalog().tables().get(&id).cloned() else { return Ok(None) };
        let Some(position) = table.fragment_position(fragment) else { return Ok(None) };
        cx.txn.stage_rows(&table, position, KeyRange::clone(range), since).await.map(Some)
    };
    phase::run(cx, side).await
}
