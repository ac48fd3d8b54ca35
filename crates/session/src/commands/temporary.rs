//! TEMPORARY, UNLOGGED and ON COMMIT.
//!
//! Invariant: a temporary object is an ordinary object in its session's schema. This module removes those clauses from
//! a statement before it is bound, and qualifies the object's name instead. The transaction decides whether the object
//! stays private to the session.

use super::steps;
use crate::ddl;
use crate::statement::{SessionState, StatementContext};
use atoll_model::quote::split_identifiers;
use atoll_model::{
    BOOTSTRAP_ROLE, CatalogCommand, Error, ErrorKind, Footprint, NamespaceCommand, ObjectId, Privileges, RelationId,
    RelationName, Result, SchemaId, Securable,
};
use atoll_ports::session::Notice;
use atoll_ports::site::BranchOptions;
use atoll_query::names::{PG_TEMP, SearchPath};
use atoll_query::row::{self, BindOptions, Principal};
use atoll_sql::syntax::build;
use atoll_sql::syntax::tree::{CreateTable, CreateView, ObjectKind, OnCommit, Persistence, QualifiedName, Statement};
use std::time::Duration;

/// The clauses that take effect once a relation has been created.
#[derive(Default)]
pub(super) struct Clauses {
    /// The name as it was written, because its schema can be renamed while the statement waits.
    unlogged: Option<QualifiedName>,
    on_commit: Option<(RelationName, OnCommit)>,
}

impl Clauses {
    pub(super) async fn apply(self, cx: &StatementContext) -> Result<()> {
        if let Some((name, action)) = self.on_commit
            && let (Some(schema), Some(table)) = (cx.view.session.temporary.get(), cx.catalog().table(name))
        {
            schema.on_commit.lock().push((table.id, action));
        }
        let Some(name) = self.unlogged else { return Ok(()) };
        let table = cx.with_binder(|binder| binder.creation_name(&name))?;
        // With IF NOT EXISTS, the relation may be one that another transaction has just created.
        if cx.shared.cluster.catalog().names().get(&table) == cx.catalog().names().get(&table) {
            return Ok(());
        }
        cx.txn.apply(CatalogCommand::Namespace(NamespaceCommand::SetUnlogged { table, unlogged: true })).await
    }
}

/// Prepares a statement for binding. If it creates a temporary object, `cx` gains the temporary schema.
pub(super) async fn prepare(cx: &mut StatementContext, statement: &mut Statement) -> Result<Clauses> {
    let mut permanent = Persistence::Permanent;
    let (name, persistence) = match statement {
        Statement::CreateTable(create) => return prepare_table(cx, create).await,
        Statement::CreateView(create) if create.persistence != Persistence::Unlogged => {
            inherit_persistence(cx, create);
            (&mut create.name, &mut create.persistence)
        }
        Statement::CreateSequence(create) => (&mut create.name, &mut create.persistence),
        Statement::CreateFunction(create) => (&mut create.name, &mut permanent),
        Statement::CreateDomain(create) => (&mut create.name, &mut permanent),
        Statement::CreateType { name, .. } => (name, &mut permanent),
        _ => return Ok(Clauses::default()),
    };
    place(cx, name, persistence).await
}

/// Like [`prepare`], for a table.
pub(super) async fn prepare_table(cx: &mut StatementContext, create: &mut CreateTable) -> Result<Clauses> {
    let is_temporary = is_temporary(cx, &create.name, create.persistence);
    if create.kind != ObjectKind::Table && (is_temporary || create.persistence == Persistence::Unlogged) {
        return Err(Error::unsupported("topics and materialized views cannot be temporary or unlogged"));
    }
    let mut clauses = place(cx, &mut create.name, &mut create.persistence).await?;
    match create.on_commit.take() {
        Some(_) if !is_temporary => return Err(invalid("ON COMMIT can only be used on temporary tables")),
        None | Some(OnCommit::PreserveRows) => {}
        Some(OnCommit::DeleteRows) if create.partition_by.is_some() => {
            return Err(Error::unsupported("ON COMMIT DELETE ROWS is not supported for a partitioned table"));
        }
        Some(_) if create.partition_of.is_some() => {
            return Err(Error::unsupported("ON COMMIT is not supported for a partition"));
        }
        Some(action) => clauses.on_commit = unused_name(cx, &create.name)?.zip(Some(action)),
    }
    let has_placement = !create.options.is_empty() || create.partition_by.is_some() || create.partition_of.is_some();
    if is_temporary && !has_placement && create.tablespace.is_none() {
        let catalog = cx.catalog();
        let node = cx.view.session.temporary.get().and_then(|schema| schema.key.node);
        let mut embedded = catalog.sites().values().filter(|site| site.engine == atoll_model::SiteEngine::Embedded);
        create.tablespace = embedded.find(|site| site.node() == node).map(|site| site.name.as_str().into());
    }
    Ok(clauses)
}

/// Resolves the name of a new table, without creating the session's temporary schema. Returns `None` if it needs that.
pub(super) fn name_of_new_table(cx: &StatementContext, create: &CreateTable) -> Result<Option<RelationName>> {
    let mut name = create.name.clone();
    if is_temporary(cx, &name, create.persistence) {
        if own_schema(cx).is_none() {
            return Ok(None);
        }
        name.qualifiers.pop();
        name.qualifiers.push(PG_TEMP.into());
    }
    cx.with_binder(|binder| binder.new_relation_name(&name, create.if_not_exists)).map(Some)
}

/// Makes a view temporary if it reads a temporary relation.
fn inherit_persistence(cx: &StatementContext, create: &mut CreateView) {
    let reads_temporary = |binder: &ddl::Binder<'_>| {
        let relations = binder.statement(&create.query.clone().into()).map(|plan| binder.dependencies(&plan.accesses));
        relations.iter().flatten().any(|name| binder.catalog.schemas().is_temporary(name.schema()))
    };
    if create.persistence == Persistence::Permanent && own_schema(cx).is_some() && cx.with_binder(reads_temporary) {
        create.persistence = Persistence::Temporary;
        cx.notice(Notice::new("NOTICE", "00000", format!("view \"{}\" will be a temporary view", create.name.name)));
    }
}

fn is_temporary(cx: &StatementContext, name: &QualifiedName, persistence: Persistence) -> bool {
    let identity = cx.identity();
    let is_own = |schema: &str| schema == PG_TEMP || identity.temporary_schema.as_deref() == Some(schema);
    let is_first_in_path =
        || split_identifiers(&identity.search_path).iter().flatten().take(1).any(|name| is_own(name));
    name.qualifiers
        .last()
        .map_or_else(|| persistence == Persistence::Temporary || is_first_in_path(), |name| is_own(name))
}

async fn place(cx: &mut StatementContext, name: &mut QualifiedName, persistence: &mut Persistence) -> Result<Clauses> {
    let persistence = std::mem::replace(persistence, Persistence::Permanent);
    match (is_temporary(cx, name, persistence), persistence) {
        (false, Persistence::Permanent) => Ok(Clauses::default()),
        (false, Persistence::Unlogged) => {
            let is_unused = unused_name(cx, name)?.is_some();
            Ok(Clauses { unlogged: is_unused.then(|| name.clone()), on_commit: None })
        }
        (false, Persistence::Temporary) => {
            unused_name(cx, name)?;
            Err(invalid("cannot create temporary relation in non-temporary schema"))
        }
        (true, Persistence::Unlogged) => Err(invalid("only temporary relations may be created in temporary schemas")),
        (true, _) => {
            name.qualifiers.pop();
            name.qualifiers.push(PG_TEMP.into());
            create_schema(cx).await.map(|()| Clauses::default())
        }
    }
}

/// Resolves the name of a new relation. Returns `None` if it is taken, which IF NOT EXISTS allows.
fn unused_name(cx: &StatementContext, name: &QualifiedName) -> Result<Option<RelationName>> {
    cx.with_binder(|binder| Ok(Some(binder.new_name(name)?).filter(|name| !binder.catalog.names().contains_key(name))))
}

fn invalid(message: &'static str) -> Error {
    Error::new(ErrorKind::InvalidTableDefinition, message)
}

fn own_schema(cx: &StatementContext) -> Option<SchemaId> {
    SearchPath::new(&cx.catalog(), cx.identity()).temporary_schema()
}

/// Creates the session's temporary schema, unless it exists.
async fn create_schema(cx: &mut StatementContext) -> Result<()> {
    if cx.settings().restricted_to().is_some() {
        let message = "cannot create temporary table within security-restricted operation";
        return Err(Error::new(ErrorKind::InsufficientPrivilege, message));
    }
    let catalog = cx.authorization().current().clone();
    let database = cx.identity().database;
    if !catalog
        .security()
        .privileges_of(&cx.identity().current_user, Securable::Database(database))
        .contains(Privileges::TEMPORARY)
    {
        let name = catalog.databases().name_of(database);
        let message = format!("permission denied to create temporary tables in database \"{name}\"");
        return Err(Error::new(ErrorKind::InsufficientPrivilege, message));
    }
    let node = || cx.shared.cluster.nodes().into_iter().find(|node| node.is_local).map(|node| node.node);
    let schema = cx.view.session.temporary.get_or_init(|| cx.shared.temporary_schemas.register(node()));
    let name = schema.name.to_string();
    let temporary = Some(schema.key);
    cx.txn.attach_private(&schema.objects);
    // A new context has the schema in its identity.
    *cx = cx.with_settings(cx.settings().clone());
    if own_schema(cx).is_some() {
        return Ok(());
    }
    let command = NamespaceCommand::CreateSchema { database, name, owner: BOOTSTRAP_ROLE.into(), temporary };
    // No other session uses the name, so there is nothing to lock.
    super::locks::lock_relations(cx, &[]).await?;
    cx.txn.apply(CatalogCommand::Namespace(command)).await
}

/// Moves the session's private objects to the shared catalog, in a transaction of its own.
pub(crate) async fn share(session: &SessionState, lock_timeout: Duration) -> Result<()> {
    let (Some(schema), shared) = (session.temporary.get(), session.shared.cluster.catalog()) else { return Ok(()) };
    if schema.objects.add_to(shared.clone()).names().len() == shared.names().len() {
        return session.check_private();
    }
    let txn = session.begin(BranchOptions { lock_timeout, ..BranchOptions::default() });
    session.check_private()?;
    txn.lock_footprint(&Footprint { has_temporary: true, has_shared: true, ..Footprint::default() }).await?;
    txn.commit().await.map(drop)
}

/// Drops the session's temporary objects.
pub(crate) async fn discard(cx: &StatementContext) -> Result<()> {
    let Some(schema) = own_schema(cx) else { return Ok(()) };
    drop_schema(cx, schema).await
}

/// Drops a schema with its objects, without a check of privileges.
pub(crate) async fn drop_schema(cx: &StatementContext, schema: SchemaId) -> Result<()> {
    drop_objects(cx, &[ObjectId::Schema(schema)]).await
}

async fn drop_objects(cx: &StatementContext, objects: &[ObjectId]) -> Result<()> {
    let bound = steps::bind_with(cx, "", &|binder| ddl::drop_silently(binder, objects, "DROP TABLE")).await?;
    Box::pin(steps::execute(cx, bound)).await
}

/// Runs the ON COMMIT actions of the session's tables.
pub(crate) async fn before_commit(cx: &StatementContext) -> Result<()> {
    let Some(schema) = cx.view.session.temporary.get() else { return Ok(()) };
    // A table that this transaction has dropped returns if the commit fails.
    let catalog = cx.catalog();
    let committed = cx.view.session.committed_catalog();
    let exists = |id: &RelationId| catalog.tables().contains_key(id) || committed.tables().contains_key(id);
    schema.on_commit.lock().retain(|(id, _)| exists(id));
    let mut actions = schema.on_commit.lock().clone();
    if !actions.is_empty() && cx.txn.has_writes() {
        // The actions would remove the rows that violate a deferred constraint.
        let checked = cx.txn.set_constraints(None, false).await;
        checked.map_err(|error| row::redact_violation(error, &*cx.txn, cx.identity(), &[]))?;
        // They may empty a referenced table first.
        cx.txn.set_constraints(None, true).await?;
    }
    let mut dropped = vec![];
    while let Some((id, action)) = actions.pop() {
        let Some(name) = catalog.relation_name(id) else { continue };
        if action == OnCommit::Drop {
            dropped.push(ObjectId::Relation(id));
        } else if cx.txn.has_writes() {
            cx.txn.begin_statement().await?;
            let delete = build::delete(ddl::table_name(&catalog, name), None).into();
            let plan = cx.bind(&delete, BindOptions { is_internal: true, ..BindOptions::default() })?;
            cx.execute(row::authorize(&plan, Principal::Server)?, vec![]).await?;
        }
    }
    if dropped.is_empty() { Ok(()) } else { drop_objects(cx, &dropped).await }
}
