//! Fires the event triggers of the cluster operations that create a table or change its layout.
//!
//! Such an operation has no transaction that a trigger could roll back. The triggers on `ddl_command_end` therefore
//! also have a trial run before it, whose effects are rolled back.
//!
//! Invariant: the operation does not begin if a trigger refuses its command tag or its table.

use super::context::ClusterContext;
use crate::commands::event_triggers::{self, Command};
use crate::commands::phase;
use crate::ddl::tags;
use crate::statement::StatementContext;
use atoll_model::{Catalog, RelationId, Result};
use atoll_sql::syntax::tree::{BackupAction, ClusterOperation, FragmentName, QualifiedName};
use std::sync::Arc;

/// An operation between its first and its last event.
pub(super) struct OperationEvents {
    command: Command,
    /// The client's session. Its transaction has ended.
    session: StatementContext,
    before: Arc<Catalog>,
    /// The existing table that the operation changes.
    table: Option<RelationId>,
}

impl OperationEvents {
    /// Fires the triggers that precede an operation. Returns `None` if it has no events.
    pub(super) async fn start(
        cx: &ClusterContext<'_>,
        operation: &ClusterOperation,
        new_context: &(dyn Fn() -> StatementContext + Sync),
    ) -> Result<Option<OperationEvents>> {
        let has_triggers = || event_triggers::exist_in(&cx.shared.cluster.catalog(), cx.identity.database);
        let Some(tag) = tags::of_operation(operation).filter(|_| has_triggers()) else { return Ok(None) };
        let session = new_context();
        let start = move |cx: StatementContext| async move { Command::start_as(&cx, tag.to_owned()).await };
        let mut command = phase::run(&session, start).await?;
        let before = cx.shared.cluster.catalog();
        let table = changed_table(cx, &before, operation);
        if let Some(table) = table {
            command.record_table(table, &before, &before);
        }
        try_end(&command, &session).await?;
        Ok(Some(OperationEvents { command, session, before, table }))
    }

    /// Fires the triggers that follow an operation.
    pub(super) async fn end(mut self, cx: &ClusterContext<'_>, operation: &ClusterOperation) -> Result<()> {
        let after = cx.shared.cluster.catalog();
        if let Some(table) = self.table.or_else(|| restored_table(cx, &after, operation)) {
            self.command.record_table(table, &self.before, &after);
        }
        let command = &self.command;
        let end = move |cx: StatementContext| async move { command.end(&cx).await };
        phase::run(&self.session, end).await
    }
}

/// Runs the triggers on `ddl_command_end` in the transaction of `cx`, and discards everything but their error.
async fn try_end(command: &Command, cx: &StatementContext) -> Result<()> {
    let earlier_notices = cx.view.session.notices.lock().len();
    cx.txn.begin_statement().await?;
    let result = command.end(cx).await;
    cx.txn.rollback();
    result?;
    cx.view.session.notices.lock().truncate(earlier_notices);
    Ok(())
}

/// Returns the table that an operation changes. The operation itself reports an invalid name.
fn changed_table(cx: &ClusterContext<'_>, catalog: &Catalog, operation: &ClusterOperation) -> Option<RelationId> {
    use ClusterOperation as Op;
    let owner_of = |table: Option<&str>, fragment: &str| {
        let table = table.map(|table| cx.table_name(table));
        let found = catalog.placement().fragment_named(table.as_ref(), fragment).ok().map(|(table, _)| table);
        found.or_else(|| catalog.placement().unspread_table_of(table.as_ref(), fragment)).map(|table| table.id)
    };
    match operation {
        Op::ChangeLayout(change) => table_named(cx, catalog, &change.table),
        Op::SaltKey { table, .. } | Op::UnsaltKey { table, .. } | Op::SplitHotFragments(Some(table)) => {
            table_named(cx, catalog, table)
        }
        Op::MoveFragment { fragment: FragmentName { name, table }, .. }
        | Op::SplitFragment { fragment: FragmentName { name, table }, .. }
        | Op::MergeFragments { first: name, table, .. } => owner_of(table.as_deref(), name),
        _ => None,
    }
}

fn restored_table(cx: &ClusterContext<'_>, catalog: &Catalog, operation: &ClusterOperation) -> Option<RelationId> {
    let ClusterOperation::Backup(BackupAction::Restore(restore), _) = operation else { return None };
    table_named(cx, catalog, restore.new_name.as_ref().or(restore.table.as_ref())?)
}

fn table_named(cx: &ClusterContext<'_>, catalog: &Catalog, name: &QualifiedName) -> Option<RelationId> {
    catalog.table(cx.relation_name(name).ok()?).map(|table| table.id)
}
