//! The parts of DDL that depend on databases, schemas and sessions, and that binding alone cannot handle.
//!
//! Invariant: a database is dropped, renamed or copied only while no reachable node has other clients in it.
//! New clients wait from the last check of a drop or a rename until its transaction ends.

use super::{bind_and_run, temporary};
use crate::ddl;
use crate::settings::Settings;
use crate::statement::StatementContext;
use atoll_model::{DatabaseId, Error, ErrorKind, RelationId, Result, SchemaId};
use atoll_ports::monitor::Signal;
use atoll_ports::session::Execution;
use atoll_query::access::send_signal;
use atoll_sql::syntax::quote_identifier;
use atoll_sql::syntax::tree::{CreateSchema, ObjectAction, ObjectKind, ObjectName, QualifiedName, Statement};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum time to wait for the sessions of a database to end, as in PostgreSQL.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Binds and runs a DDL statement that was parsed from `text`.
///
/// # Errors
/// The statement's error, or `NotSupported` for a statement that is not implemented.
pub(crate) async fn run_ddl(cx: &StatementContext, statement: &Statement, text: &str) -> Result<Execution> {
    let mut cx = cx.clone();
    let (databases, force) = removed_database_names(statement);
    for name in databases {
        wait_for_clients(&cx, statement, name, force).await?;
    }
    match statement {
        Statement::Drop(drop)
            if matches!(drop.kind, ObjectKind::Endpoint | ObjectKind::Consumer)
                && cx.identity().database != DatabaseId::DEFAULT =>
        {
            return Err(Error::unsupported("endpoints and consumers can be dropped only in database \"atoll\""));
        }
        Statement::CreateEndpoint(_) | Statement::CreateConsumer(_) | Statement::AlterConsumer { .. } => {
            if cx.identity().database != DatabaseId::DEFAULT || !cx.catalog().schemas().contains_key(&SchemaId::PUBLIC)
            {
                return Err(Error::unsupported("endpoints and consumers need schema \"public\" of database \"atoll\""));
            }
            let mut settings = Settings::clone(cx.settings());
            settings.use_stored_path();
            cx = cx.with_settings(Arc::new(settings));
        }
        _ => {}
    }
    let execution = run_one(cx.clone(), statement.clone(), text).await?;
    for name in databases {
        wait_for_new_clients(&cx, name, force).await?;
    }
    if let Statement::CreateSchema(create) = statement {
        create_elements(&cx, create, text).await?;
    }
    Ok(execution)
}

async fn run_one(mut cx: StatementContext, mut statement: Statement, text: &str) -> Result<Execution> {
    let clauses = temporary::prepare(&mut cx, &mut statement).await?;
    let result = Box::pin(bind_and_run(&cx, &statement, text)).await;
    let uses_channel = matches!(statement, Statement::Listen(_) | Statement::Unlisten(_) | Statement::Notify { .. });
    if result.is_err() && !uses_channel {
        // Without a majority, the error may stem from an outdated catalog.
        cx.shared.cluster.maintenance().check_majority()?;
    }
    let execution = result?;
    clauses.apply(&cx).await.map(|()| execution)
}

/// Returns the names of the databases that a statement drops or renames, and true if it ends their sessions.
fn removed_database_names(statement: &Statement) -> (&[ObjectName], bool) {
    match statement {
        Statement::Drop(drop) if drop.kind == ObjectKind::Database => (&drop.names[..], drop.force),
        Statement::AlterObject(alter)
            if alter.object.kind == ObjectKind::Database && matches!(alter.action, ObjectAction::Rename(_)) =>
        {
            (std::slice::from_ref(&alter.object.name), false)
        }
        _ => (&[], false),
    }
}

/// Waits until the database that a statement drops or renames has no clients. With `force`, ends their sessions.
async fn wait_for_clients(cx: &StatementContext, statement: &Statement, name: &ObjectName, force: bool) -> Result<()> {
    // Binding checks the privileges.
    cx.with_binder(|binder| ddl::bind(statement, binder))?;
    let name = &ddl::plain_name(name)?.name;
    let database = cx.catalog().databases().named(name).map(|database| database.id);
    let Some(database) = database.filter(|id| *id != DatabaseId::DEFAULT) else { return Ok(()) };
    if matches!(statement, Statement::Drop(_)) {
        super::subscription::check_database_is_unused(cx, database).await?;
    }
    wait_until_unused(cx, database, "database", force).await
}

/// Like [`wait_for_clients`], after the statement has run. Clients may have connected while it waited for its locks.
async fn wait_for_new_clients(cx: &StatementContext, name: &ObjectName, force: bool) -> Result<()> {
    let name = &ddl::plain_name(name)?.name;
    let database = cx.shared.cluster.catalog().databases().named(name).map(|database| database.id);
    // IF EXISTS may have skipped a database that another transaction has created since.
    let is_removed = cx.txn.latest_catalog().databases().named(name).is_none();
    let Some(database) = database.filter(|_| is_removed) else { return Ok(()) };
    // A login checks this lock after it has registered its session, so at least one of the two sees the other.
    cx.txn.exclude_readers(login_lock(database), false).await?;
    wait_until_unused(cx, database, "database", force).await
}

/// Returns the ID under which a transaction blocks the logins to a database. No relation has the ID of a database.
pub(crate) fn login_lock(database: DatabaseId) -> RelationId {
    RelationId(database.0)
}

/// Waits until no other session is in a database, which messages call `noun`. With `force`, ends those sessions.
pub(super) async fn wait_until_unused(
    cx: &StatementContext,
    database: DatabaseId,
    noun: &str,
    force: bool,
) -> Result<()> {
    let started_at = Instant::now();
    loop {
        let mut clients = match cx.shared.cluster.monitor().find_sessions(None).await {
            // A node that has failed soon leaves the term.
            Err(_) if started_at.elapsed() < DISCONNECT_TIMEOUT => {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            sessions => sessions?,
        };
        clients.retain(|client| client.database == database && client.process_id >= 0);
        clients.retain(|client| client.process_id != cx.view.session.process_id);
        let detail = match clients.len() {
            0 => return Ok(()),
            1 => "There is 1 other session using the database.".to_owned(),
            count => format!("There are {count} other sessions using the database."),
        };
        if started_at.elapsed() > DISCONNECT_TIMEOUT {
            let name = cx.shared.cluster.catalog().databases().name_of(database).to_owned();
            let message = format!("{noun} \"{name}\" is being accessed by other users");
            return Err(Error::new(ErrorKind::ObjectInUse, message).detail(detail));
        }
        if force {
            for client in &clients {
                send_signal(&*cx.view, client, Signal::Terminate).await?;
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Runs the statements within CREATE SCHEMA as the schema's owner, with the schema at the front of the search path.
async fn create_elements(cx: &StatementContext, create: &CreateSchema, text: &str) -> Result<()> {
    let (schema, owner) = ddl::schema_and_owner(create, cx.identity())?;
    let mut settings = Settings::clone(cx.settings());
    let path = format!("{}, {}", quote_identifier(&schema), cx.identity().search_path);
    settings.set("search_path", Some(path.trim_end_matches([',', ' '])))?;
    settings.act_as(&owner, cx.catalog().roles().is_superuser(&owner));
    let cx = cx.with_settings(Arc::new(settings));
    let mut elements = vec![];
    for mut element in create.elements.iter().cloned() {
        let (rank, name) = rank_and_name(&mut element);
        if let Some(name) = name {
            if let Some(other) = name.qualifiers.pop().filter(|other| *other != schema) {
                let message =
                    format!("CREATE specifies a schema ({other}) different from the one being created ({schema})");
                return Err(Error::new(ErrorKind::InvalidSchemaDefinition, message));
            }
            name.qualifiers.push(schema.as_str().into());
        }
        elements.push((rank, element));
    }
    elements.sort_by_key(|(rank, _)| *rank);
    for (_, element) in elements {
        run_one(cx.clone(), element, text).await?;
    }
    Ok(())
}

/// Returns the order in which an element of CREATE SCHEMA runs, and the name that must be in the new schema.
fn rank_and_name(element: &mut Statement) -> (u8, Option<&mut QualifiedName>) {
    match element {
        Statement::CreateSequence(create) => (0, Some(&mut create.name)),
        Statement::CreateTable(create) => (1, Some(&mut create.name)),
        Statement::CreateView(create) => (2, Some(&mut create.name)),
        Statement::CreateIndex(create) => (3, Some(&mut create.table.name)),
        _ => (4, None),
    }
}
