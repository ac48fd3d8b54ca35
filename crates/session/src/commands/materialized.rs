//! Tables that are populated by a query: CREATE TABLE … AS and materialized views.
//!
//! Invariant: a refresh does not change a view's column types. It converts and rounds the query's values to them.

use super::steps;
use crate::ddl::{self, BoundDdl, DdlStep};
use crate::privileges;
use crate::settings::Settings;
use crate::statement::StatementContext;
use atoll_model::{CatalogCommand, Error, ErrorKind, MaterializedView, RelationName, Result, clock};
use atoll_ports::session::{Execution, Notice};
use atoll_query::access::Identity;
use atoll_query::datums;
use atoll_query::row::{self, AuthorizedPlan, BindOptions, BulkInsert, Principal, QueryResult, RowPlan, RunContext};
use atoll_sql::algebra::OutputColumn;
use atoll_sql::syntax::parse_query;
use atoll_sql::syntax::tree::{CreateTable, ObjectKind, QualifiedName};
use atoll_sql::types::{self, Datum};
use std::sync::Arc;

/// Executes CREATE TABLE … AS or CREATE MATERIALIZED VIEW. `plan` is that of its query, which runs in `run`.
pub(super) async fn create_table_as(
    cx: &StatementContext,
    run: &RunContext,
    create: &CreateTable,
    text: &str,
    plan: AuthorizedPlan<'_>,
    parameters: &[Datum],
) -> Result<Execution> {
    let mut cx = cx.clone();
    let mut create = create.clone();
    let clauses = super::temporary::prepare_table(&mut cx, &mut create).await?;
    let execution = Box::pin(create_and_populate(&cx, run, &create, text, plan, parameters)).await?;
    clauses.apply(&cx).await.map(|()| execution)
}

/// Returns true if IF NOT EXISTS skips the creation of a relation, and tells the client. Fails if it exists otherwise.
pub(super) fn skips_existing(cx: &StatementContext, name: &RelationName, if_not_exists: bool) -> Result<bool> {
    if !cx.catalog().names().contains_key(name) {
        return Ok(false);
    }
    let message = format!("relation \"{name}\" already exists");
    if !if_not_exists {
        return Err(Error::new(ErrorKind::DuplicateTable, message));
    }
    cx.notice(Notice::new("NOTICE", "42P07", message + ", skipping"));
    Ok(true)
}

async fn create_and_populate(
    cx: &StatementContext,
    run: &RunContext,
    create: &CreateTable,
    text: &str,
    plan: AuthorizedPlan<'_>,
    parameters: &[Datum],
) -> Result<Execution> {
    cx.with_binder(|binder| privileges::check_like_clauses(create, &cx.authorization(), binder))?;
    let query = create.query.as_ref().ok_or_else(|| Error::internal("CREATE TABLE AS has no query"))?;
    let name = cx.with_binder(|binder| binder.new_relation_name(&create.name, create.if_not_exists))?;
    let is_view = create.kind == ObjectKind::MaterializedView;
    let tag = if is_view { "CREATE MATERIALIZED VIEW" } else { "CREATE TABLE AS" };
    if skips_existing(cx, &name, create.if_not_exists)? {
        return Ok(Execution::Done { tag, rows: None });
    }
    if plan.writes() {
        return Err(Error::unsupported(format!("{tag} must not use data-modifying statements in WITH")));
    }
    let define = |binder: &ddl::Binder<'_>| -> Result<BoundDdl> {
        let columns = ddl::columns_from_query(binder, output(&plan), &query.columns)?;
        ddl::create_table(binder, create, Some(columns))
    };
    // An invalid statement must fail before its query runs. The catalog can change in the meantime.
    let provisional = steps::bind_once(cx, text, &define)?;
    privileges::check_steps(&provisional.steps, &cx.catalog(), cx.identity())?;
    let rows = if query.with_data { QueryResult::compute(plan, run, parameters).await? } else { QueryResult::empty() };
    let mut bound = steps::bind_with(cx, text, &define).await?;
    // The name of the schema may now stand for another one.
    let name = cx.with_binder(|binder| binder.new_relation_name(&create.name, create.if_not_exists))?;
    super::large_load::choose_layout(&mut bound, rows.stored_bytes(), &cx.catalog());
    // With IF NOT EXISTS, the table may be one that another transaction has just created.
    let is_skipped = bound.steps.is_empty();
    steps::execute(cx, BoundDdl { tag: "CREATE TABLE", ..bound }).await?;
    if !is_skipped {
        warn_of_object_names(cx, &name, output(&plan));
    }
    if is_skipped || !query.with_data {
        return Ok(Execution::Done { tag, rows: None });
    }
    Ok(Execution::Done { tag: "SELECT", rows: Some(populate(cx, cx.identity(), &name, output(&plan), rows).await?) })
}

/// Warns of each new column that has the type `text` instead of `regrole` or another alias of `oid`.
fn warn_of_object_names(cx: &StatementContext, table: &RelationName, columns: &[OutputColumn]) {
    let catalog = cx.catalog();
    let stored = catalog.table(table).into_iter().flat_map(|table| &table.columns).filter(|column| !column.hidden);
    for (stored, OutputColumn { ty, .. }) in stored.zip(columns) {
        if stored.declared.is_none() && ty.id.element().unwrap_or(ty.id).info().name.starts_with("reg") {
            let message = format!("column \"{}\" of type {ty} is stored as text", stored.name);
            let warning = Notice::new("WARNING", "01000", message)
                .detail("It holds the names of the objects, and does not change when they are renamed.")
                .hint("Cast the value to oid or text.");
            cx.notice(warning);
        }
    }
}

/// Executes REFRESH MATERIALIZED VIEW. Readers see the old rows until it commits. The view is locked only while the
/// new rows are written.
pub(crate) async fn refresh(cx: &StatementContext, name: &QualifiedName, with_data: bool) -> Result<Execution> {
    while !try_refresh(cx, name, with_data).await? {}
    Ok(Execution::Done { tag: "REFRESH MATERIALIZED VIEW", rows: None })
}

/// Checks the privileges for a refresh, both in the transaction's catalog and in the latest one.
fn check_refresh(cx: &StatementContext, command: &CatalogCommand) -> Result<()> {
    let steps = [DdlStep::Apply(command.clone())];
    privileges::check_steps(&steps, &cx.catalog(), cx.identity())?;
    privileges::check_steps(&steps, cx.authorization().current(), cx.identity())
}

/// Returns false if the view has got another name or owner before it was locked. The refresh must then start again.
async fn try_refresh(cx: &StatementContext, name: &QualifiedName, with_data: bool) -> Result<bool> {
    let name = cx.with_binder(|binder| binder.relation_name(name))?;
    let catalog = cx.catalog();
    let (Some(table), Some(view)) = (catalog.table(&name), catalog.materialized_view(&name)) else {
        return Err(match catalog.names().contains_key(&name) {
            true => Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is not a materialized view")),
            false => Error::new(ErrorKind::UndefinedTable, format!("relation \"{name}\" does not exist")),
        });
    };
    let command = CatalogCommand::Refresh { name: name.clone(), as_of: with_data.then(clock::now) };
    check_refresh(cx, &command)?;
    let owner = catalog.security().owner_of(table.id);
    let truncate = async {
        super::locks::lock_relations(cx, &[table.id]).await?;
        let locked = cx.catalog();
        let is_same_view = locked.table(&name).is_some_and(|current| current.id == table.id);
        if !is_same_view || locked.security().owner_of(table.id) != owner {
            return Ok(false);
        }
        check_refresh(cx, &command)?;
        cx.txn.apply(command).await.map(|()| true)
    };
    if !with_data {
        return truncate.await;
    }
    let (owner_cx, plan) = bind_view(cx, owner, view)?;
    let plan = owner_cx.authorize(&plan)?;
    let rows = view_rows(&owner_cx, plan).await?;
    if !truncate.await? {
        return Ok(false);
    }
    populate(&owner_cx, owner_cx.identity(), &name, output(&plan), rows).await?;
    Ok(true)
}

/// Binds a view's query, and returns it with the context in which it runs. That context has the role of the view's
/// owner, so the query never gains the privileges of the role that refreshes the view.
pub(crate) fn bind_view(
    cx: &StatementContext,
    owner: &str,
    view: &MaterializedView,
) -> Result<(StatementContext, Arc<RowPlan>)> {
    let mut settings = Settings::clone(cx.settings());
    settings.restrict_to(owner, cx.authorization().current().roles().is_superuser(owner));
    settings.use_stored_path();
    // A view with automatic refresh uses its stored settings, so that manual and automatic refreshes produce the same
    // rows. Other views use the session's settings, as in PostgreSQL.
    if let Some(stored) = view.settings.as_ref().filter(|_| view.refresh.is_some()) {
        settings.set("TimeZone", Some(stored.time_zone.as_str()))?;
        settings.set("DateStyle", Some(stored.date_style.as_str()))?;
    }
    let cx = cx.with_settings(Arc::new(settings));
    let options = BindOptions { text: &view.query, ..BindOptions::default() };
    let plan = parse_query(&view.query).and_then(|query| cx.bind(&query.into(), options));
    Ok((cx, plan.map_err(Error::without_position)?))
}

/// Runs a view's query. Aggregates only read the fragments that have changed since the last refresh.
async fn view_rows(cx: &StatementContext, plan: AuthorizedPlan<'_>) -> Result<QueryResult> {
    plan.lock_for_reading(&*cx.txn).await?;
    let partials = plan.dependencies().map(|_| cx.shared.partial_aggregates.clone());
    QueryResult::compute(plan, &RunContext { partials, ..cx.run_context() }, &[]).await
}

fn output(plan: &RowPlan) -> &[OutputColumn] {
    plan.algebra.output.as_deref().unwrap_or_default()
}

/// Inserts a query's result into a table that this transaction has created or emptied. Returns the number of rows.
/// The table's name is resolved for `caller`.
async fn populate(
    cx: &StatementContext,
    caller: &Identity,
    name: &RelationName,
    columns: &[OutputColumn],
    result: QueryResult,
) -> Result<u64> {
    let definitions = cx.definitions();
    let table =
        definitions.catalog().table(name).ok_or_else(|| Error::internal("new table is missing from the catalog"))?;
    let mut positions = datums::visible_positions(table);
    if columns.len() > positions.len() {
        let message = format!("the query of materialized view \"{name}\" returns more columns than the view has");
        return Err(Error::new(ErrorKind::DatatypeMismatch, message).hint("Drop the view and create it again."));
    }
    positions.truncate(columns.len());
    let settings = types::Settings::with_zone(&cx.identity().zone);
    let run = cx.run_context();
    let progress = run.start_work(table.id);
    progress.begin_phase("writing rows", result.row_count());
    let plan = BulkInsert::server_plan(&definitions, caller, table)?;
    let plan = row::authorize(&plan, Principal::Server)?;
    let mut insert = BulkInsert::new(run, plan, positions).await?;
    result.write(columns, settings, &mut insert, &progress).await?;
    Ok(insert.rows())
}
