//! RESTORE: resolves its names and options, and does the parts of a restore that need the binder.
//!
//! Invariants:
//! - Every stored text of a restored object can be bound in the target.
//! - The entries of a restored index are those that its expressions have in the target.

use super::context::ClusterContext;
use crate::ddl::relations::object_names::restore_index;
use crate::ddl::{self, Binder, DdlStep};
use crate::shared::EngineShared;
use atoll_backup::log::LogEnd;
use atoll_backup::replay::ReplayContext;
use atoll_backup::restore::{Restore, RestoreSource, RestoreTarget, SourceOptions, StandbyCopy};
use atoll_backup::{Progress, RepositoryStore};
use atoll_model::{
    BOOTSTRAP_ROLE, Catalog, CatalogCommand, ClusterId, Column, DatabaseId, Error, ErrorKind, ObjectId, RelationId,
    RestorePlan, RestoreScope, Result, Schema, SchemaId, SiteMapping, SqlType, Table, Value, text,
};
use atoll_ports::backup::has_backed_up_rows;
use atoll_ports::session::{Execution, Notice, ObjectStoreRef, ResultColumn};
use atoll_query::access::Identity;
use atoll_query::interrupt::Interrupt;
use atoll_query::schema::Definitions;
use atoll_query::{object_names, references, rows};
use atoll_sql::catalog::extension_of;
use atoll_sql::syntax::tree::{self, QualifiedName};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::runtime::Handle;

pub(super) fn columns() -> Vec<ResultColumn> {
    let time = SqlType::TimestampTz(None);
    [("backup", SqlType::Text), ("as_of", time), ("tables", SqlType::Int8), ("rows", SqlType::Int8)]
        .map(|(name, ty)| ResultColumn::new(name, ty))
        .into()
}

pub(super) async fn run(
    cx: &ClusterContext<'_>,
    store: &RepositoryStore,
    statement: &tree::Restore,
    progress: &Arc<Progress>,
    notices: &mut Vec<Notice>,
) -> Result<Execution> {
    let (options, sites) = options(cx, statement)?;
    let cluster = &cx.shared.cluster;
    let mut source = Box::pin(RestoreSource::open(store, &**cluster, options, progress)).await?;
    source.catalog = without_temporary_objects(source.catalog, &cx.ddl.interrupt)?;
    let scope = match &statement.table {
        Some(table) => table_scope(cx, &source.catalog, table, statement.new_name.as_ref())?,
        None => RestoreScope::Cluster,
    };
    let node = cluster.nodes().into_iter().find(|node| node.is_local).map(|node| node.node);
    // Once this is dropped, a background job removes the staging tables that remain.
    let schema = cx.shared.temporary_schemas.register(node);
    let backup = source.backup.clone();
    let time = source.time;
    let staging = (schema.name.to_string(), schema.key);
    let definitions = definitions_of(&source.catalog);
    let mut omitted_indexes = vec![];
    if let RestoreScope::Table(id, name) = &scope {
        omitted_indexes = outdated_indexes(&definitions, *id, &cluster.catalog(), name.schema());
        if !omitted_indexes.is_empty() {
            source.omit_indexes(*id, &omitted_indexes);
        }
    }
    let restored_scope = scope.clone();
    let adapt_texts = |plan: &RestorePlan, before: &Catalog, after: &Catalog| -> Result<CatalogCommand> {
        let RestoreScope::Table(id, name) = &restored_scope else { return Ok(CatalogCommand::ReplaceTexts(vec![])) };
        let renamed = with_new_sequence_names(definitions.catalog(), plan, before, after);
        let table = after.table(name).ok_or_else(|| ddl::undefined_table(name))?;
        let command = translate_defaults(&definitions, &renamed, *id, table)?;
        check_extensions(before, after, table)?;
        let target = Definitions::new(Arc::new(after.apply(&command)?));
        check_new_texts(before, &target)?;
        for (object, texts) in definitions.catalog().texts().of(*id) {
            if let ObjectId::Index(_, index) = object
                && omitted_indexes.contains(&index)
            {
                check_texts(&target, &ObjectId::Index(table.id, index), &texts)?;
            }
        }
        Ok(command)
    };
    let objects = definitions_of(&source.catalog);
    let name_objects = Arc::new(move |table: &Table, column: &Column, value: Value| {
        object_names::to_names(&objects, table, column, value)
    });
    let restore = Restore {
        source,
        target: target(cx, progress),
        scope,
        sites,
        staging,
        adapt_texts: &adapt_texts,
        name_objects,
    };
    let restored = Box::pin(restore.run()).await?;
    omitted_indexes.extend(restored.omitted_indexes);
    notices.extend(Box::pin(build_indexes(cx, definitions.catalog(), &restored_scope, &omitted_indexes)).await);

    let warnings = backup.salvage.into_iter().flatten().chain(restored.warnings);
    notices.extend(warnings.map(|message| Notice::new("WARNING", "01000", message)));
    if backup.log.is_some() && statement.as_of.is_none() {
        let notice = Notice::new("NOTICE", "00000", "the change log was not applied");
        notices.push(notice.hint("AS OF 'latest' also restores the commits that were archived after the backup."));
    }
    let tables = rows::number(restored.tables);
    let count = rows::number(restored.rows);
    let row = vec![Value::Text(backup.id), Value::TimestampTz(time), tables, count];
    Ok(Execution::Rows { columns: columns().into(), rows: vec![row], tag: "RESTORE" })
}

/// Returns the indexes of a table whose entries were computed with routines, collations or text search objects that may
/// be different in the target. `schema` is that of the new table.
fn outdated_indexes(definitions: &Definitions, id: RelationId, target: &Catalog, schema: SchemaId) -> Vec<String> {
    let source = definitions.catalog();
    let Some(table) = source.tables().get(&id) else { return vec![] };
    // The body of a routine can use any of these objects, so all of them are compared.
    if source.schemas().database_of(table.name.schema()) == target.schemas().database_of(schema)
        && source.routines() == target.routines()
        && source.collations() == target.collations()
        && source.auxiliaries() == target.auxiliaries()
    {
        return vec![];
    }
    let mut names = vec![];
    for index in table.declared_indexes().filter(|index| !index.invalid) {
        let used = references::dependencies(definitions, &ObjectId::Index(id, index.name.clone()));
        if used.iter().any(|own| matches!(own, ObjectId::Routine(_) | ObjectId::Collation(_) | ObjectId::Auxiliary(_)))
        {
            names.push(index.name.clone());
        }
    }
    names
}

/// Builds the named indexes of a restored table. The table has already committed, so a failure is only a warning.
async fn build_indexes(
    cx: &ClusterContext<'_>,
    source: &Catalog,
    scope: &RestoreScope,
    names: &[String],
) -> Vec<Notice> {
    let mut notices = vec![];
    if let RestoreScope::Table(id, target) = scope
        && let Some(table) = source.tables().get(id)
    {
        for name in names {
            if let Err(error) = cx.run_ddl(|binder| restore_index(binder, table, name, target)).await {
                let message = format!("index \"{name}\" is not restored: {}", error.message());
                notices.push(Notice::new("WARNING", "01000", message));
            }
        }
    }
    notices
}

fn options(cx: &ClusterContext<'_>, statement: &tree::Restore) -> Result<(SourceOptions, SiteMapping)> {
    let mut options = SourceOptions {
        backup: None,
        cluster: None,
        as_of: statement.as_of.as_deref().map(|time| log_end(cx, time)).transpose()?,
        salvaged: false,
        prefers_own: statement.table.is_some(),
        spill_dir: cx.shared.read_engine.spill_dir(),
    };
    let mut sites = SiteMapping::default();
    let mut seen = BTreeSet::new();
    for (name, value) in &statement.options {
        match name.as_str() {
            name if !seen.insert(name) => {
                return Err(Error::new(ErrorKind::Syntax, format!("option \"{name}\" provided more than once")));
            }
            "backup" => options.backup = Some(value.clone()),
            "cluster" => options.cluster = Some(cluster_id(value)?),
            "salvaged" => options.salvaged = text::parse_bool(value)?,
            "sites" => sites = SiteMapping::parse(value)?,
            _ => {
                return Err(Error::invalid_value(format!("unrecognized option \"{name}\""))
                    .detail("Valid options for RESTORE are: backup, cluster, salvaged, sites, wait."));
            }
        }
    }
    Ok((options, sites))
}

fn cluster_id(text: &str) -> Result<ClusterId> {
    u64::from_str_radix(text, 16).map(ClusterId).map_err(|_| {
        Error::invalid_value(format!("invalid value for option \"cluster\": \"{text}\""))
            .hint("SHOW BACKUPS lists the cluster of each backup.")
    })
}

pub(super) fn log_end(cx: &ClusterContext<'_>, time: &str) -> Result<LogEnd> {
    if time.eq_ignore_ascii_case("latest") {
        return Ok(LogEnd::Latest);
    }
    match text::parse_in(&SqlType::TimestampTz(None), time, &cx.identity.zone)? {
        Value::TimestampTz(micros) => Ok(LogEnd::Time(micros)),
        _ => Err(text::invalid_text("timestamp with time zone", time)),
    }
}

fn target(cx: &ClusterContext<'_>, progress: &Arc<Progress>) -> RestoreTarget {
    let catalog = cx.shared.cluster.catalog();
    let site = catalog.services().object_store();
    RestoreTarget {
        cluster: cx.shared.cluster.clone(),
        blobs: cx.shared.objects(ObjectStoreRef::Site(site)).map(|store| (store, site.map(|site| site.name.clone()))),
        workers: cx.shared.workers.get().cloned().unwrap_or_else(Handle::current),
        progress: progress.clone(),
        standby: None,
    }
}

/// Restores the backup from which a standby starts.
pub(crate) async fn copy_for_standby(
    shared: &EngineShared,
    cx: &ReplayContext,
    mut source: RestoreSource,
    copy: Arc<dyn StandbyCopy>,
    progress: &Arc<Progress>,
) -> Result<()> {
    let reduced = without_temporary_objects(source.catalog.clone(), &Interrupt::new(Arc::default()))?;
    // The standby gets the temporary objects back when it follows, so it needs the values that depend on them.
    let keeps_tables = source.catalog.tables().values().all(|table| {
        !has_backed_up_rows(&source.catalog, table) || reduced.tables().get(&table.id).is_some_and(|own| own == table)
    });
    if keeps_tables {
        source.catalog = reduced;
    }
    let node = shared.cluster.nodes().into_iter().find(|node| node.is_local).map(|node| node.node);
    let schema = shared.temporary_schemas.register(node);
    let target = RestoreTarget {
        cluster: shared.cluster.clone(),
        blobs: cx.blobs.clone(),
        workers: shared.workers.get().cloned().unwrap_or_else(Handle::current),
        progress: progress.clone(),
        standby: Some(copy),
    };
    let keep_texts = |_: &RestorePlan, _: &Catalog, _: &Catalog| -> Result<CatalogCommand> {
        Ok(CatalogCommand::ReplaceTexts(vec![]))
    };
    let restore = Restore {
        source,
        target,
        scope: RestoreScope::Cluster,
        sites: cx.sites()?,
        staging: (schema.name.to_string(), schema.key),
        adapt_texts: &keep_texts,
        name_objects: Arc::new(|_: &Table, _: &Column, value: Value| -> Result<Value> { Ok(value) }),
    };
    Box::pin(restore.run()).await.map(drop)
}

fn definitions_of(catalog: &Catalog) -> Arc<Definitions> {
    Arc::new(Definitions::new(Arc::new(catalog.clone())))
}

fn superuser_in(database: DatabaseId) -> Identity {
    Identity { database, ..Identity::of(BOOTSTRAP_ROLE) }
}

/// Drops the temporary schemas of a backup and what depends on them, as the end of their sessions would. A schema that
/// cannot be dropped here is restored with empty tables, and the target treats it as that of an ended session.
fn without_temporary_objects(mut catalog: Catalog, interrupt: &Interrupt) -> Result<Catalog> {
    for schema in catalog.schemas().clone().values().filter(|schema| schema.temporary.is_some()) {
        match without_schema(&catalog, schema, interrupt) {
            Ok(next) => catalog = next,
            Err(error) => {
                interrupt.check()?;
                tracing::info!(%error, schema = %schema.name, "keeping a temporary schema of the backup");
            }
        }
    }
    Ok(catalog)
}

/// Drops a schema from the catalog of a backup. Fails if that would rewrite a table, because the backup and the log
/// identify its rows by their old key.
fn without_schema(catalog: &Catalog, schema: &Schema, interrupt: &Interrupt) -> Result<Catalog> {
    let definitions = definitions_of(catalog);
    let identity = superuser_in(schema.database);
    let binder = Binder::new(&definitions, &identity, "", interrupt);
    let bound = ddl::drop_silently(&binder, &[ObjectId::Schema(schema.id)], "RESTORE")?;
    let mut next = catalog.clone();
    for step in &bound.steps {
        let command = DdlStep::command(step).ok_or_else(|| Error::unsupported("cannot rewrite a table of a backup"))?;
        next = next.apply(command)?;
    }
    Ok(next)
}

/// Resolves `name` in the backup, where it may name another database, and `new_name` in the current database.
fn table_scope(
    cx: &ClusterContext<'_>,
    source: &Catalog,
    name: &QualifiedName,
    new_name: Option<&QualifiedName>,
) -> Result<RestoreScope> {
    let target = cx.shared.cluster.catalog();
    let database = match name.qualifiers.as_slice() {
        [database, _] => database.as_str(),
        _ => target.databases().name_of(cx.identity.database),
    };
    let missing = || {
        Error::new(ErrorKind::UndefinedTable, format!("table \"{name}\" does not exist in the backup"))
            .hint("Choose an earlier state with AS OF or WITH (backup = '…'), or write database.schema.table.")
    };
    let identity = superuser_in(source.databases().named(database).ok_or_else(missing)?.id);
    let user = atoll_sql::syntax::quote_identifier(&cx.identity.current_user).to_string();
    let identity = Identity { search_path: cx.identity.search_path.replace("\"$user\"", &user).into(), ..identity };
    let found = Binder::new(&definitions_of(source), &identity, "", &cx.ddl.interrupt).find_relation(name)?;
    let table = found.and_then(|found| source.table(found)).ok_or_else(missing)?;
    let same_name = ddl::table_name(source, &table.name);
    let definitions = cx.shared.definitions(&target);
    let new_name = cx.binder(&definitions).new_name(new_name.unwrap_or(&same_name))?;
    Ok(RestoreScope::Table(table.id, new_name))
}

/// Returns the backup's definitions, with the restored sequences under the names that they have in `after`.
fn with_new_sequence_names(source: &Catalog, plan: &RestorePlan, before: &Catalog, after: &Catalog) -> Definitions {
    let mut renamed = source.clone();
    let created = after.sequences().values().filter(|new| !before.sequences().contains_key(&new.id));
    for (old, new) in plan.sequences().into_iter().zip(created) {
        let Some(sequence) = source.sequences().get(&old) else { continue };
        let database = source.schemas().database_of(sequence.name.schema());
        let name = after.schemas().name_of(new.name.schema());
        let id = source.schemas().named(database, name).map_or(SchemaId(source.next_id()), |schema| schema.id);
        let schema = Schema { id, database, name: name.to_owned(), temporary: None };
        renamed = renamed.with_sequence_name(old, schema, &new.name);
    }
    Definitions::new(Arc::new(renamed))
}

/// Returns the command that makes the defaults of `table`, which had the ID `old`, use its own sequences.
fn translate_defaults(
    source: &Definitions,
    renamed: &Definitions,
    old: RelationId,
    table: &Table,
) -> Result<CatalogCommand> {
    let mut texts = vec![];
    for column in &table.columns {
        if let Some(text) = &column.default {
            let new = references::translate(source, renamed, &ObjectId::Default(old, column.id), 0, text)?;
            texts.push((ObjectId::Default(table.id, column.id), vec![new]));
        }
    }
    Ok(CatalogCommand::ReplaceTexts(texts))
}

/// Checks that the extensions of a restored table's types are installed. Without its extension, a `citext` column would
/// be compared as `text`.
fn check_extensions(before: &Catalog, after: &Catalog, table: &Table) -> Result<()> {
    let database = after.schemas().database_of(table.name.schema());
    let of_columns = table.columns.iter().filter_map(|column| column.declared).map(|declared| declared.ty);
    let new_types = after.types().values().filter(|new| !before.types().contains_key(&new.id));
    for ty in of_columns.chain(new_types.flat_map(|new| new.components())) {
        if let Some(extension) = extension_of(ty.oid)
            && after.extension(database, extension.name).is_none()
        {
            let message = format!("required extension \"{}\" is not installed", extension.name);
            return Err(Error::new(ErrorKind::UndefinedObject, message)
                .detail("The restored table uses one of its types.")
                .hint("Create the extension first."));
        }
    }
    Ok(())
}

/// Checks the defaults, constraints and index expressions of the objects that `after` adds.
fn check_new_texts(before: &Catalog, after: &Definitions) -> Result<()> {
    let old: BTreeSet<_> = before.texts().all().into_iter().collect();
    for (object, texts) in after.catalog().texts().all().into_iter().filter(|stored| !old.contains(stored)) {
        check_texts(after, &object, &texts)?;
    }
    Ok(())
}

fn check_texts(definitions: &Definitions, object: &ObjectId, texts: &[&String]) -> Result<()> {
    for (index, text) in texts.iter().enumerate() {
        references::translate(definitions, definitions, object, index, text).map_err(|error| {
            error
                .without_position()
                .detail(format!("The restored table needs it for the expression {text}."))
                .hint("Create the missing object first.")
        })?;
    }
    Ok(())
}
