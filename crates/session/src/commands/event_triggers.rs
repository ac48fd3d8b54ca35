//! Fires the event triggers of a DDL statement.
//!
//! Invariant: the triggers of one event fire in the order of their names, in the statement's transaction and as its
//! role. A database without event triggers pays only for the test that it has none.

use crate::ddl::{self, DdlStep};
use crate::statement::ddl_events::RunningDdl;
use crate::statement::{SessionState, SessionView, StatementContext};
use atoll_model::{
    Catalog, CatalogCommand, DatabaseId, DdlEvent, NewColumn, ObjectCommand, ObjectId, RelationId, Result,
};
use atoll_query::access::{FiredEvent, Identity};
use atoll_query::names::SearchPath;
use atoll_query::system::Reader;
use atoll_query::system::ddl_events::{DdlEffect, privilege_command};
use atoll_sql::syntax::tree::Statement;
use atoll_sql::types::Datum;
use std::sync::Arc;

/// The values of `pg_event_trigger_table_rewrite_reason`.
const NEW_DEFAULT: i32 = 2;
const NEW_TYPE: i32 = 4;

/// Returns true if the current database has an event trigger.
pub(super) fn exist(cx: &StatementContext) -> bool {
    exist_in(&cx.catalog(), cx.identity().database)
}

/// Returns true if a database has an event trigger.
pub(super) fn exist_in(catalog: &Catalog, database: DatabaseId) -> bool {
    catalog.auxiliaries().in_database(database).any(|own| own.event_trigger().is_some())
}

/// A statement between its first and its last event. While it exists, the session records the statement's changes.
pub(super) struct Command {
    session: Arc<SessionState>,
    /// Empty for a statement that fires no triggers.
    tag: String,
    targets: Vec<ObjectId>,
    /// The kind of the objects whose privileges the statement changes, if it does.
    granted_kind: Option<&'static str>,
}

impl Command {
    /// Fires `ddl_command_start`.
    pub(super) async fn start(cx: &StatementContext, statement: &Statement) -> Result<Command> {
        let mut command = Command::start_as(cx, ddl::tags::of(statement).unwrap_or_default()).await?;
        command.targets = cx.with_binder(|binder| ddl::targets(binder, statement));
        if let Statement::Grant(grant) | Statement::AlterDefaultPrivileges { grant, .. } = statement {
            command.granted_kind = Some(ddl::tags::granted_kind(grant));
        }
        Ok(command)
    }

    /// Fires `ddl_command_start` for a statement with this tag.
    pub(super) async fn start_as(cx: &StatementContext, tag: String) -> Result<Command> {
        let session = cx.view.session.clone();
        session.running_ddl.lock().push(RunningDdl { tag: tag.clone(), ..RunningDdl::default() });
        let command = Command { session, tag, targets: vec![], granted_kind: None };
        fire(cx, &command.tag, DdlEvent::CommandStart, vec![]).await?;
        Ok(command)
    }

    /// Records that work outside the statement's transactions has changed a table from its state in `before`.
    pub(super) fn record_table(&mut self, table: RelationId, before: &Arc<Catalog>, after: &Catalog) {
        self.targets = Vec::from_iter(before.tables().contains_key(&table).then_some(ObjectId::Relation(table)));
        if let Some(running) = self.session.running_ddl.lock().last_mut() {
            running.initial = Some(before.clone());
            running.changes.add(before, after, [table]);
        }
    }

    /// Fires `sql_drop` and `ddl_command_end`.
    pub(super) async fn end(&self, cx: &StatementContext) -> Result<()> {
        let [dropped, commands] = self.effects(cx);
        if !dropped.is_empty() {
            fire(cx, &self.tag, DdlEvent::Drop, dropped).await?;
        }
        fire(cx, &self.tag, DdlEvent::CommandEnd, commands).await
    }

    /// Returns the rows for the dropped objects, and those for the commands.
    fn effects(&self, cx: &StatementContext) -> [Vec<Vec<Datum>>; 2] {
        let in_extension = self.session.extension_script.get().is_some();
        if let Some(kind) = self.granted_kind {
            return [vec![], vec![privilege_command(&self.tag, kind, in_extension)]];
        }
        let running = self.session.running_ddl.lock().last().map(|own| (own.initial.clone(), own.changes.clone()));
        let (initial, changes) = running.unwrap_or_default();
        let after = cx.definitions();
        let before = initial.map_or_else(|| after.clone(), |catalog| cx.shared.definitions(&catalog));
        let identity = Identity { search_path: "".into(), ..cx.identity().clone() };
        let effect = DdlEffect {
            tag: &self.tag,
            before: Reader::new(&*before, SearchPath::new(before.catalog(), &identity)),
            after: Reader::new(&*after, SearchPath::new(after.catalog(), &identity)),
            targets: &self.targets,
            changes: &changes,
            in_extension,
        };
        [effect.dropped_objects(), effect.commands()]
    }
}

impl Drop for Command {
    fn drop(&mut self) {
        self.session.running_ddl.lock().pop();
    }
}

/// Fires `table_rewrite` for each table whose values the steps of the running statement will change.
pub(super) async fn before_rewrites(cx: &StatementContext, steps: &[DdlStep]) -> Result<()> {
    let tag = cx.view.session.running_ddl.lock().last().map(|running| running.tag.clone());
    let Some(tag) = tag.filter(|tag| ddl::tags::can_fire(tag, DdlEvent::TableRewrite)) else { return Ok(()) };
    let catalog = cx.catalog();
    for step in steps {
        let (table, columns) = match step.command() {
            Some(CatalogCommand::Object(ObjectCommand::BeginRebuild { table, layout, .. })) => {
                (table, layout.columns.as_slice())
            }
            Some(CatalogCommand::AlterTable { table, .. }) => (table, step.published_columns()),
            _ => continue,
        };
        let Some(table) = catalog.table(table) else { continue };
        let is_retyped = columns.iter().any(|new| table.columns.iter().any(|old| old.name == new.name));
        if is_retyped || columns.iter().any(is_computed) {
            let row = vec![Datum::Oid(table.id.0), Datum::Int4(if is_retyped { NEW_TYPE } else { NEW_DEFAULT })];
            fire(cx, &tag, DdlEvent::TableRewrite, vec![row]).await?;
        }
    }
    Ok(())
}

/// Returns false for a new column with a constant value. A large table can fill one for the sake of an index.
fn is_computed(column: &NewColumn) -> bool {
    // A domain can supply the default.
    let has_default = column.default.is_some() || column.declared.is_some();
    column.identity.is_some() || column.expression.is_some() || (has_default && column.missing.is_null())
}

async fn fire(cx: &StatementContext, tag: &str, event: DdlEvent, rows: Vec<Vec<Datum>>) -> Result<()> {
    let functions = functions(cx, tag, event);
    if functions.is_empty() {
        return Ok(());
    }
    set_event(cx, Some(Arc::new(FiredEvent { event, rows })));
    for function in functions {
        let view = SessionView::clone(&cx.view);
        let result = cx.view.routines.event_trigger(view, function, [event.name(), tag]).await;
        result.inspect_err(|_| set_event(cx, None))?;
    }
    set_event(cx, None);
    Ok(())
}

fn set_event(cx: &StatementContext, event: Option<Arc<FiredEvent>>) {
    if let Some(running) = cx.view.session.running_ddl.lock().last_mut() {
        running.event = event;
    }
}

/// Returns the functions of the triggers that fire for an event of a statement.
fn functions(cx: &StatementContext, tag: &str, event: DdlEvent) -> Vec<RelationId> {
    if tag.is_empty() || cx.settings().get("event_triggers").is_ok_and(|value| value == "off") {
        return vec![];
    }
    let catalog = cx.catalog();
    let mut found = vec![];
    for object in catalog.auxiliaries().in_database(cx.identity().database) {
        if let Some(trigger) = object.event_trigger().filter(|own| own.event == event)
            && trigger.firing.includes(cx.identity().is_replica)
            && (trigger.tags.is_empty() || trigger.tags.iter().any(|own| own == tag))
        {
            found.push((&object.name, trigger.function));
        }
    }
    found.sort();
    found.into_iter().map(|(_, function)| function).collect()
}
