//! The statements that start and cancel a change of a table's layout.
//!
//! Invariant: they require the table's owner, and the privileges that creating the table with this layout would.

use super::context::ClusterContext;
use crate::ddl::relations::layout;
use crate::ddl::{Binder, BoundDdl, CatalogPreview, DdlStep, tags};
use crate::privileges;
use atoll_model::{Catalog, CatalogCommand, LayoutRequest, LayoutStep, NewFragmentation, RelationName, Result, Table};
use atoll_ports::session::{Execution, Notice};
use atoll_sql::syntax::tree::{ChangeLayout, ObjectKind, QualifiedName};
use std::sync::Arc;

pub(super) async fn change(
    cx: &ClusterContext<'_>,
    catalog: &Arc<Catalog>,
    change: &ChangeLayout,
    notices: &mut Vec<Notice>,
) -> Result<Execution> {
    let tag = tags::of_layout_change(change);
    let notice = |message: String| Notice::new("NOTICE", "00000", message);
    let partition_move = {
        let definitions = cx.shared.definitions(catalog);
        let binder = cx.binder(&definitions);
        if change.if_exists && binder.find_relation(&change.table)?.is_none() {
            notices.push(notice(format!("relation \"{}\" does not exist, skipping", change.table.name)));
            return Ok(Execution::Done { tag, rows: None });
        }
        super::partition_region::bind(&binder, change)?
    };
    if let Some(partition_move) = partition_move {
        Box::pin(super::partition_region::run(cx, partition_move)).await?;
        return Ok(Execution::Done { tag, rows: None });
    }
    let conversion = bind_conversion(&cx.binder(&cx.shared.definitions(catalog)), change)?;
    let mut catalog = catalog.clone();
    if !conversion.steps.is_empty() {
        notices.extend(Box::pin(cx.run_ddl(|binder| bind_conversion(binder, change))).await?);
        catalog = cx.shared.cluster.catalog();
    }
    let (table, request, wait) = bind(&cx.binder(&cx.shared.definitions(&catalog)), change)?;
    let blocked = blocked_tables(&catalog, &table, &request);
    if !blocked.is_empty() {
        Box::pin(cx.check_blocking(&blocked)).await?;
    }
    if let Some(NewFragmentation::Derived { parent, .. }) = &request.fragmentation
        && let Some(parent) =
            catalog.table(parent).filter(|parent| parent.id != table.id && catalog.placement().can_spread(parent))
    {
        super::spread::run(cx, parent.id, notices).await?;
    }
    let started = cx.shared.cluster.splitter().begin_layout_change(&table, request).await?;
    if wait {
        cx.shared.cluster.splitter().await_layout_change(&started).await?;
    }
    let description = cx.shared.cluster.catalog().placement().describe_layout(&started.with_target_layout());
    notices.push(notice(format!("table \"{}\" {} {description}", table.name, if wait { "has" } else { "will have" })));
    if !started.target_fragments().is_empty() {
        for adopted in table.fragments.iter().flat_map(|fragment| fragment.adopted.values()) {
            notices
                .push(notice(format!("adopted table {adopted} stays at its site, but the new layout does not use it")));
        }
    }
    Ok(Execution::Done { tag, rows: None })
}

/// Returns the table, the authorized request, and whether the statement waits for the change.
fn bind(binder: &Binder<'_>, change: &ChangeLayout) -> Result<(Arc<Table>, LayoutRequest, bool)> {
    let table = layout::owned_table(binder, change.kind, &change.table)?;
    let (request, wait) = layout::bind(binder, &table, change)?;
    privileges::check_steps(
        &[DdlStep::Apply(begin_command(&table, request.clone()))],
        binder.catalog,
        binder.identity,
    )?;
    Ok((table, request, wait))
}

/// Returns the tables whose writers would wait for the whole copy. The start of the change reports any error.
fn blocked_tables(catalog: &Catalog, table: &Table, request: &LayoutRequest) -> Vec<RelationName> {
    let Ok(begun) = preview_start(catalog, table, request.clone()) else { return vec![] };
    let changed = begun.tables().updated_since(catalog.tables()).map(|(_, table)| table);
    let blocked = changed.filter(|table| table.target_layout().is_some_and(|layout| layout.blocks_writers));
    blocked.map(|table| table.name.clone()).collect()
}

/// Returns the catalog in which a change has begun.
fn preview_start(catalog: &Catalog, table: &Table, request: LayoutRequest) -> Result<Catalog> {
    let mut command = begin_command(table, request);
    let groups = atoll_model::allocate_to_groups(catalog, &mut command)?;
    groups.iter().chain([&command]).try_fold(catalog.clone(), |catalog, next| catalog.apply(next))
}

fn begin_command(table: &Table, request: LayoutRequest) -> CatalogCommand {
    CatalogCommand::Layout { table: table.name.clone(), step: LayoutStep::Begin(Box::new(request)) }
}

/// Binds the conversion of columns and indexes. It commits before the layout changes, so the layout must be valid.
fn bind_conversion(binder: &Binder<'_>, change: &ChangeLayout) -> Result<BoundDdl> {
    let bound = layout::convert_storage(binder, change)?;
    if !bound.steps.is_empty() {
        let mut preview = CatalogPreview::new(binder, &BoundDdl::empty(bound.tag));
        let converted = preview.after(&bound)?;
        let (table, request, _) = bind(&converted, change)?;
        preview_start(converted.catalog, &table, request)?;
    }
    Ok(bound)
}

pub(super) async fn cancel(cx: &ClusterContext<'_>, catalog: &Arc<Catalog>, table: &QualifiedName) -> Result<()> {
    let definitions = cx.shared.definitions(catalog);
    let table = layout::owned_table(&cx.binder(&definitions), ObjectKind::Table, table)?;
    let head = catalog.placement().changing_tables(table.id).first().unwrap_or(&table).name.clone();
    let command = CatalogCommand::Layout { table: head.clone(), step: LayoutStep::Cancel };
    privileges::check_steps(&[DdlStep::Apply(command)], catalog, cx.identity)?;
    cx.shared.cluster.splitter().cancel_layout_change(&head).await
}
