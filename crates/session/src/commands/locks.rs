//! Locks what a DDL statement changes and depends on.
//!
//! Invariant: a statement runs only if it was bound against a catalog that is current for all of its footprint. A role
//! locks nothing that it lacks the privileges for.

use crate::ddl::DdlStep;
use crate::statement::StatementContext;
use atoll_model::{
    Catalog, CatalogCommand, DdlScope, Footprint, ObjectId, PreparationStep, RelationId, RelationName, Result, Table,
    TableChange,
};
use atoll_ports::cluster::TableLock;
use atoll_ports::site::Isolation;
use atoll_query::references;
use atoll_query::schema::Definitions;
use atoll_sql::catalog::extension_of;
use atoll_sql::syntax::tree::Statement;
use std::sync::Arc;

/// Locks the footprint of a statement. Returns true if it must be bound again.
pub(super) async fn lock_steps(cx: &StatementContext, steps: &[DdlStep]) -> Result<bool> {
    let commands = steps.iter().filter_map(DdlStep::command).cloned().collect();
    let mut altered = vec![];
    let mut footprint = match cx.txn.preview(commands).await? {
        Some(after) => {
            let before = cx.catalog();
            altered.extend(before.tables().updated_since(after.tables()).map(|(id, _)| *id));
            altered.retain(|id| before.tables().get(id).is_some_and(|table| !is_switched_by(steps, table)));
            footprint_of(&before, after, steps)
        }
        // The statement may depend on any object, including a private one.
        None => Footprint { scope: DdlScope::Catalog, has_temporary: true, ..Footprint::default() },
    };
    // In an old catalog, REVOKE would do nothing about a later GRANT, and its footprint would not show that.
    let may_be_incomplete = footprint.changed.is_empty() || footprint.changes_privileges();
    if may_be_incomplete && cx.txn.options().isolation != Isolation::ReadCommitted {
        footprint.scope = footprint.scope.max(DdlScope::Placement);
    }
    lock_after_preparations(cx, &footprint, &altered).await
}

/// Returns true if the steps end the preparation of a table.
fn is_switched_by(steps: &[DdlStep], table: &Table) -> bool {
    steps.iter().filter_map(DdlStep::command).any(|command| match command {
        CatalogCommand::AlterTable {
            table: name,
            change: TableChange::Preparation(_) | TableChange::Shadows(_) | TableChange::Rekey(_),
        } => *name == table.name,
        _ => false,
    })
}

/// Locks a footprint once the online schema changes of the `altered` tables have ended. Returns true if the statement
/// must be bound again.
async fn lock_after_preparations(cx: &StatementContext, footprint: &Footprint, altered: &[RelationId]) -> Result<bool> {
    let latest = cx.txn.latest_catalog();
    for id in altered {
        if latest.tables().get(id).is_some_and(|table| table.preparation.is_some()) {
            cx.txn.lock_preparation(*id, TableLock::Write).await?;
        }
    }
    let mut has_changed = cx.txn.lock_footprint(footprint).await?;
    // Such a preparation is abandoned, or has only just begun. Waiting for it now would be a deadlock.
    for id in altered {
        has_changed |= discard_preparation(cx, *id).await?;
    }
    Ok(has_changed)
}

/// Removes the hidden parts of a table whose definition is locked. Returns false if it has none.
pub(super) async fn discard_preparation(cx: &StatementContext, id: RelationId) -> Result<bool> {
    let table = cx.catalog().tables().get(&id).filter(|table| table.preparation.is_some()).cloned();
    let Some(table) = table else { return Ok(false) };
    let change = TableChange::Preparation(PreparationStep::Discard { kept: vec![] });
    cx.txn.apply(CatalogCommand::AlterTable { table: table.name.clone(), change }).await.map(|()| true)
}

/// Returns the footprint of the steps that turn `before` into `after`.
pub(super) fn footprint_of(before: &Catalog, after: Catalog, steps: &[DdlStep]) -> Footprint {
    let mut footprint = Footprint::between(before, &after);
    let mut used = vec![];
    for table in footprint.changed.iter().filter_map(|id| after.tables().get(id)) {
        let database = after.schemas().database_of(table.name.schema());
        let extensions = table.columns.iter().filter_map(|column| extension_of(column.declared?.ty.oid));
        used.extend(extensions.filter_map(|extension| Some(after.extension(database, extension.name)?.id)));
    }
    if !footprint.texts.is_empty() {
        let after = Arc::new(after);
        let are_expressions = footprint.texts.iter().all(|(object, _)| {
            matches!(
                object,
                ObjectId::Column(..) | ObjectId::Default(..) | ObjectId::Index(..) | ObjectId::Constraint(..)
            )
        });
        let definitions = if are_expressions { Definitions::without_computed(after) } else { Definitions::new(after) };
        for (object, texts) in &footprint.texts {
            used.extend(
                references::dependencies_of_texts(&definitions, object, texts).iter().filter_map(ObjectId::root),
            );
        }
    }
    used.into_iter().for_each(|id| footprint.require(before, id));
    for step in steps {
        let scanned = match step {
            DdlStep::Check { locked_tables, .. } => locked_tables.as_slice(),
            DdlStep::Copy { source: name, .. } | DdlStep::CheckBounds { table: name, .. } => std::slice::from_ref(name),
            _ => continue,
        };
        scanned
            .iter()
            .filter_map(|name| before.names().secured_relation(name))
            .for_each(|id| footprint.alter(before, id));
    }
    footprint
}

/// Locks the definitions of relations. Returns true if the transaction has switched to a newer catalog.
pub(super) async fn lock_relations(cx: &StatementContext, ids: &[RelationId]) -> Result<bool> {
    cx.txn.lock_footprint(&alteration_of(&cx.catalog(), ids)).await
}

/// Like [`lock_relations`], for a change that must not meet the hidden parts of another one.
pub(super) async fn lock_for_change(cx: &StatementContext, tables: &[RelationId]) -> Result<bool> {
    lock_after_preparations(cx, &alteration_of(&cx.catalog(), tables), tables).await
}

fn alteration_of(catalog: &Catalog, ids: &[RelationId]) -> Footprint {
    let mut footprint = Footprint::default();
    ids.iter().for_each(|id| footprint.alter(catalog, *id));
    footprint
}

/// Locks the table of ALTER TABLE or CREATE INDEX before the statement is bound, because it may name a column that the
/// lock's holder is adding. Returns true if the name must be resolved again.
pub(super) async fn lock_target(cx: &StatementContext, statement: &Statement) -> Result<bool> {
    match altered_table(cx, statement).map(|table| table.id) {
        Some(table) if !cx.txn.options().read_only => lock_for_change(cx, &[table]).await,
        _ => Ok(false),
    }
}

/// Returns the table of ALTER TABLE or CREATE INDEX.
pub(super) fn target(cx: &StatementContext, statement: &Statement) -> Option<Arc<Table>> {
    cx.catalog().table(target_name(cx, statement)?).cloned()
}

/// Like [`target`], and also returns the table of a partition.
pub(super) fn altered_table(cx: &StatementContext, statement: &Statement) -> Option<Arc<Table>> {
    let name = target_name(cx, statement)?;
    let catalog = cx.catalog();
    catalog.table(&name).or_else(|| catalog.fragment(&name).map(|(table, _)| table)).cloned()
}

fn target_name(cx: &StatementContext, statement: &Statement) -> Option<RelationName> {
    let name = match statement {
        Statement::AlterTable(alter) => &alter.table.name,
        Statement::CreateIndex(create) => &create.table.name,
        _ => return None,
    };
    cx.with_binder(|binder| binder.relation_name(name)).ok()
}
