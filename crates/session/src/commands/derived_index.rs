//! Creates an index with hidden columns while writers wait, without writing the rows. As in an online build, sites
//! [derive](derived_values) the hidden values, and write only the entries.
//!
//! A small table stores the values instead. That takes little time, and its rows stay cheaper to read.

use crate::ddl::DdlStep;
use crate::statement::{StatementContext, large_tables};
use atoll_model::{
    Catalog, CatalogCommand, ErrorKind, Index, NewIndex, PartitionMember, RelationName, Result, Table, TableChange,
    derived_values,
};
use atoll_ports::cluster::Release;
use atoll_ports::counters::{Event, Subject};
use atoll_query::schema::{self, Definitions};
use std::sync::Arc;

/// Like [`try_create`], for the step of a statement at `position`. Returns false if that creates no index.
pub(super) async fn try_step(cx: &StatementContext, steps: &[DdlStep], position: usize) -> Result<bool> {
    let DdlStep::Apply(CatalogCommand::CreateIndex { table, index }) = &steps[position] else { return Ok(false) };
    if steps.iter().any(moves_rows) {
        return Ok(false);
    }
    let member = steps[position..].iter().filter_map(added_member).find(|own| index.name.as_ref() == Some(&own.name));
    try_create(cx, table, index, member).await
}

/// Returns true for a step that gives rows to another table or layout. Its statement was bound for stored values.
fn moves_rows(step: &DdlStep) -> bool {
    matches!(step, DdlStep::Copy { .. })
        || step.ends_rekey()
        || matches!(step.command(), Some(CatalogCommand::Transfer(_)))
}

fn added_member(step: &DdlStep) -> Option<&PartitionMember> {
    match step.command()? {
        CatalogCommand::AlterTable { change: TableChange::AddPartitionMember(member), .. } => Some(member),
        _ => None,
    }
}

/// Applies the command that creates an index, and asks for derived values. The caller passes the `member` that will
/// assign the index to a partition. Returns false if the caller must apply the ordinary command instead.
///
/// The catalog can still decide to store the values, so [`backfill`](super::computed::backfill) follows either way.
pub(super) async fn try_create(
    cx: &StatementContext,
    table: &RelationName,
    new: &NewIndex,
    member: Option<&PartitionMember>,
) -> Result<bool> {
    let Some(index) = with_derived_values(cx, table, new, member).await else { return Ok(false) };
    let trackers = &cx.view.session.nesting.trackers;
    let savepoint = trackers.savepoint(&*cx.txn);
    let result = match cx.txn.apply(CatalogCommand::CreateIndex { table: table.clone(), index }).await {
        // A site knows a duplicate only by its hidden columns, and limits the work for one row. A build that stores the
        // values reports the declared key, and has no such limit.
        Err(error) if matches!(error.kind(), ErrorKind::UniqueViolation | ErrorKind::ProgramLimit) => {
            trackers.rollback_to(&*cx.txn, savepoint);
            Ok(false)
        }
        result => result.map(|()| true),
    };
    cx.txn.release(savepoint);
    result
}

/// Returns the declaration that asks for derived values, if the index can have them and has many rows.
async fn with_derived_values(
    cx: &StatementContext,
    name: &RelationName,
    new: &NewIndex,
    member: Option<&PartitionMember>,
) -> Option<NewIndex> {
    let catalog = cx.catalog();
    if new.concurrently
        || new.definition.is_none()
        || catalog.schemas().is_temporary(name.schema())
        || !cx.shared.cluster.maintenance().all_nodes_run(Release::V0_6)
    {
        return None;
    }
    let after = Arc::new(preview(&catalog, name, new, member)?);
    let table = after.table(name)?;
    let index = table.indexes.last()?;
    if !derived_values::can_mark_rows(table, index) || !has_many_rows(cx, table, index).await {
        return None;
    }
    let bound = Definitions::new(after.clone()).relation(name).ok()??;
    let form = schema::derivable_form(table, index, &bound.computed, &schema::DEFINITION_SETTINGS)?;
    Some(NewIndex { is_derivable: true, case_locale: form.case_locale, ..new.clone() })
}

/// Returns the catalog in which the index is the last of its table. The ordinary command reports any error.
fn preview(
    catalog: &Catalog,
    name: &RelationName,
    new: &NewIndex,
    member: Option<&PartitionMember>,
) -> Option<Catalog> {
    let created = catalog.apply(&CatalogCommand::CreateIndex { table: name.clone(), index: new.clone() }).ok()?;
    let Some(member) = member else { return Some(created) };
    let index = created.table(name)?.indexes.last()?;
    let change = TableChange::AddPartitionMember(PartitionMember { name: index.name.clone(), ..member.clone() });
    created.apply(&CatalogCommand::AlterTable { table: name.clone(), change }).ok()
}

async fn has_many_rows(cx: &StatementContext, table: &Table, index: &Index) -> bool {
    // The sizes of fragments lack the rows that the transaction has loaded.
    let inserted = cx.txn.counters().get(Subject::Table(table.id)).map_or(0, |counts| counts.get(Event::Insert));
    inserted >= large_tables::large_change_rows(cx.settings())
        || large_tables::is_large(cx, table, table.indexed_fragments(index)).await
}
