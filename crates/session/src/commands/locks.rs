//! Locks what a DDL statement changes and depends on.
//!
//! Invariant: a statement runs only if it was bound against a catalog that is current for all of its footprint. A role
//! locks nothing that it lacks the privileges for.

use crate::ddl::DdlStep;
use crate::statement::StatementContext;
use atoll_model::{Catalog, DdlScope, Footprint, ObjectId, RelationId, Result, Table};
use atoll_ports::site::Isolation;
use atoll_query::references;
use atoll_query::schema::Definitions;
use atoll_sql::catalog::extension_of;
use atoll_sql::syntax::tree::Statement;
use std::sync::Arc;

/// Locks the footprint of a statement. Returns true if it must be bound again.
pub(super) async fn lock_steps(cx: &StatementContext, steps: &[DdlStep]) -> Result<bool> {
    let commands = steps.iter().filter_map(DdlStep::command).cloned().collect();
    let mut footprint = match cx.txn.preview(commands).await? {
        Some(after) => footprint_of(&cx.catalog(), after, steps),
        // The statement may depend on any object, including a private one.
        None => Footprint { scope: DdlScope::Catalog, has_temporary: true, ..Footprint::default() },
    };
    // In an old catalog, REVOKE would do nothing about a later GRANT, and its footprint would not show that.
    let may_be_incomplete = footprint.changed.is_empty() || footprint.changes_privileges();
    if may_be_incomplete && cx.txn.options().isolation != Isolation::ReadCommitted {
        footprint.scope = footprint.scope.max(DdlScope::Placement);
    }
    cx.txn.lock_footprint(&footprint).await
}

fn footprint_of(before: &Catalog, after: Catalog, steps: &[DdlStep]) -> Footprint {
    let mut footprint = Footprint::between(before, &after);
    let mut used = vec![];
    for table in footprint.changed.iter().filter_map(|id| after.tables().get(id)) {
        let database = after.schemas().database_of(table.name.schema());
        let extensions = table.columns.iter().filter_map(|column| extension_of(column.declared?.ty.oid));
        used.extend(extensions.filter_map(|extension| Some(after.extension(database, extension.name)?.id)));
    }
    if !footprint.texts.is_empty() {
        let definitions = Definitions::new(Arc::new(after));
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
            DdlStep::Copy { source: name, .. } | DdlStep::TruncatePartition { name, .. } => std::slice::from_ref(name),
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
    let catalog = cx.catalog();
    let mut footprint = Footprint::default();
    ids.iter().for_each(|id| footprint.alter(&catalog, *id));
    cx.txn.lock_footprint(&footprint).await
}

/// Locks the table of ALTER TABLE or CREATE INDEX before the statement is bound, because it may name a column that the
/// lock's holder is adding. Returns true if the name must be resolved again.
pub(super) async fn lock_target(cx: &StatementContext, statement: &Statement) -> Result<bool> {
    match target(cx, statement).map(|table| table.id) {
        Some(table) if !cx.txn.options().read_only => lock_relations(cx, &[table]).await,
        _ => Ok(false),
    }
}

/// Returns the table of ALTER TABLE or CREATE INDEX.
pub(super) fn target(cx: &StatementContext, statement: &Statement) -> Option<Arc<Table>> {
    let name = match statement {
        Statement::AlterTable(alter) => &alter.table.name,
        Statement::CreateIndex(create) => &create.table.name,
        _ => return None,
    };
    let name = cx.with_binder(|binder| binder.relation_name(name)).ok()?;
    cx.catalog().table(name).cloned()
}
