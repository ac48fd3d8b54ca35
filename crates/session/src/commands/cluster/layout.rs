//! The statements that start and cancel a change of a table's layout.
//!
//! Invariant: they require the table's owner, and the privileges that creating the table with this layout would.

use super::context::ClusterContext;
use crate::ddl::relations::layout;
use crate::ddl::{Binder, DdlStep};
use crate::privileges;
use atoll_model::{Catalog, CatalogCommand, LayoutStep, NewFragmentation, Result};
use atoll_ports::session::{Execution, Notice};
use atoll_sql::syntax::tree::{ChangeLayout, ObjectKind, QualifiedName};
use std::sync::Arc;

pub(super) async fn change(
    cx: &ClusterContext<'_>,
    catalog: &Arc<Catalog>,
    change: &ChangeLayout,
    notices: &mut Vec<Notice>,
) -> Result<Execution> {
    let tag = match change.kind {
        ObjectKind::Topic => "ALTER TOPIC",
        ObjectKind::MaterializedView => "ALTER MATERIALIZED VIEW",
        _ => "ALTER TABLE",
    };
    let notice = |message: String| Notice::new("NOTICE", "00000", message);
    let ((request, wait), table) = {
        let definitions = cx.shared.definitions(catalog);
        let binder = Binder::new(&definitions, cx.identity, "");
        if change.if_exists && binder.find_relation(&change.table)?.is_none() {
            notices.push(notice(format!("relation \"{}\" does not exist, skipping", change.table.name)));
            return Ok(Execution::Done { tag, rows: None });
        }
        let table = layout::owned_table(&binder, change.kind, &change.table)?;
        (layout::bind(&binder, &table, change)?, table)
    };
    let command =
        CatalogCommand::Layout { table: table.name.clone(), step: LayoutStep::Begin(Box::new(request.clone())) };
    privileges::check_steps(&[DdlStep::Apply(command)], catalog, cx.identity)?;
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

pub(super) async fn cancel(cx: &ClusterContext<'_>, catalog: &Arc<Catalog>, table: &QualifiedName) -> Result<()> {
    let definitions = cx.shared.definitions(catalog);
    let table = layout::owned_table(&Binder::new(&definitions, cx.identity, ""), ObjectKind::Table, table)?;
    let head = catalog.placement().changing_tables(table.id).first().unwrap_or(&table).name.clone();
    let command = CatalogCommand::Layout { table: head.clone(), step: LayoutStep::Cancel };
    privileges::check_steps(&[DdlStep::Apply(command)], catalog, cx.identity)?;
    cx.shared.cluster.splitter().cancel_layout_change(&head).await
}
