//! Binds changes of a table's fragmentation, allocation and replication.
//!
//! Invariant: the request has only what the statement says. The catalog derives the rest from the current layout.

use super::{bpchar_keys, object_names};
use crate::ddl::admin::dependents;
use crate::ddl::clauses::options::{self, invalid};
use crate::ddl::clauses::validation;
use crate::ddl::steps::CatalogPreview;
use crate::ddl::table_parts::{column, fragment, index, partition_key, placement};
use crate::ddl::{Binder, BoundDdl, names, object, undefined_table, user_relation_name};
use atoll_model::table_options::{Scope, TableOption, TableOptions};
use atoll_model::{
    BLOBS_TABLE, CatalogCommand, Conflict, Error, ErrorKind, Fragmentation, KeyEncoding, LayoutRequest, NewFragment,
    NewFragmentation, ObjectId, Replication, Result, SYSTEM_SCHEMA, Table, TableChange, choose_name,
};
use atoll_query::references;
use atoll_query::schema::{self, CatalogSchema, DEFINITION_SETTINGS, Definitions};
use atoll_sql::algebra::Expr;
use atoll_sql::bind::{Context, RowUsage, row_expression};
use atoll_sql::syntax::parse_expression;
use atoll_sql::syntax::tree::{
    ChangeLayout, ObjectKind, ObjectName, PartitionBy, PartitionDefinition, PartitionStrategy, Partitioning,
    QualifiedName,
};
use std::sync::Arc;

/// Resolves a table whose layout the current role may change.
pub(crate) fn owned_table(binder: &Binder<'_>, kind: ObjectKind, name: &QualifiedName) -> Result<Arc<Table>> {
    let is_named = |table: &&Arc<Table>| is_internal(table) && *name == names::public_name(&table.name);
    if let Some(table) = binder.catalog.tables().values().find(is_named).filter(|_| kind == ObjectKind::Table) {
        return object::check_owner(binder, &ObjectId::Relation(table.id)).map(|()| table.clone());
    }
    let resolved = user_relation_name(binder, name)?;
    let table = binder.catalog.table(&resolved);
    let object = match kind {
        ObjectKind::Table if resolved.as_str() == BLOBS_TABLE => {
            ObjectId::Relation(table.ok_or_else(|| undefined_table(&resolved))?.id)
        }
        ObjectKind::Table => object::relation(binder, name)?,
        _ => object::resolve(binder, kind, &ObjectName::Plain(name.clone()))?,
    };
    object::check_owner(binder, &object)?;
    table.cloned().ok_or_else(|| match object {
        ObjectId::Fragment(..) => {
            Error::unsupported("cannot alter a fragment separately from its table").hint("Use MOVE FRAGMENT.")
        }
        _ => Error::new(ErrorKind::WrongObjectType, format!("\"{resolved}\" is not a table")),
    })
}

/// Returns true for a system table whose only valid layout change is to become a default table.
fn is_internal(table: &Table) -> bool {
    table.name.starts_with(SYSTEM_SCHEMA) && table.name.as_str() != BLOBS_TABLE
}

/// Binds the conversion of what the new layout cannot hold: some types of columns, and the hidden columns of indexes.
pub(crate) fn convert_storage(binder: &Binder<'_>, change: &ChangeLayout) -> Result<BoundDdl> {
    let table = owned_table(binder, change.kind, &change.table)?;
    let mut bound = BoundDdl::empty("ALTER TABLE");
    let is_leaderless = options::pairs(&change.options)
        .iter()
        .any(|(name, value)| name == "replication" && value.eq_ignore_ascii_case("leaderless"));
    let key = match &change.partitioning {
        Some(Partitioning::By(key, _)) if key.strategy != PartitionStrategy::Hash => placement::partition_columns(key)?,
        _ => vec![],
    };
    // The query of a materialized view decides the types of its columns.
    if !binder.catalog.materialized().contains_key(&table.id) {
        let columns = column::visible(&table).filter(|own| is_leaderless || key.contains(&own.name));
        object_names::convert(binder, columns.map(|own| (&*table, own)).collect(), &mut bound)?;
    }
    let mut placing = options::pairs(&change.options);
    placing.retain(|(name, _)| matches!(name.as_str(), "colocate_with" | "colocate_on" | "region_column"));
    // The binding of the request reports invalid options.
    let placing = options::parse_table_options(binder.catalog, Scope::Table, &placing, None).unwrap_or_default();
    bpchar_keys::convert_existing(binder, &table.name, key, &placing, &mut bound)?;
    // Converting a column can create the table's indexes again, so they come last.
    if is_leaderless {
        let mut preview = CatalogPreview::new(binder, &BoundDdl::empty(bound.tag));
        let (binder, table) = preview.table_after(&bound, &table.name)?;
        record_indexes(&binder, table, &mut bound);
    }
    Ok(bound)
}

/// Replaces the indexes with hidden columns or graphs that a leaderless table would only record, such as GiST on ranges.
fn record_indexes(binder: &Binder<'_>, table: &Table, bound: &mut BoundDdl) {
    let target = Table { replication: Replication::Leaderless(Box::default()), ..table.clone() };
    let is_taken = |name: &str| binder.catalog.names().contains_key(&table.name.sibling(name));
    let mut catalog = binder.catalog.clone();
    for old in table.valid_indexes().filter(|own| !own.hidden.is_empty() || own.vector_index().is_some()) {
        let mut recorded = table.new_index(old);
        let is_bound =
            validation::with_stored_path(binder, |binder| index::bind(binder, &target, &mut recorded)).is_ok();
        if !is_bound || recorded.declared().keys.iter().any(|key| key.encoding != KeyEncoding::Omitted) {
            continue;
        }
        recorded.name = Some(choose_name(&old.name, "", "ccnew", is_taken));
        let create = CatalogCommand::CreateIndex { table: table.name.clone(), index: recorded };
        let Ok(next) = catalog.apply(&create) else { continue };
        catalog = next;
        let Some(new) = catalog.table(&table.name).and_then(|own| own.indexes.last()) else { continue };
        bound.cascade(create);
        bound.alter(table, TableChange::ReplaceIndex { old: old.id, new: new.id });
        bound.notice("00000", format!("index \"{}\" is only recorded while its table is leaderless", old.name));
    }
}

/// Returns the request, and whether the statement waits for the change.
pub(crate) fn bind(binder: &Binder<'_>, table: &Table, change: &ChangeLayout) -> Result<(LayoutRequest, bool)> {
    let mut wait = true;
    let mut detaches = false;
    let mut common = vec![];
    let mut own = vec![];
    let mut on_default_groups = false;
    for (name, value) in options::pairs(&change.options) {
        let definition = TableOptions::definition(&name).filter(|option| option.is_valid_in_layout_change());
        match name.as_str() {
            "replication" if value.eq_ignore_ascii_case("default") => on_default_groups = true,
            "wait" => wait = options::parse_boolean(&name, &value)?,
            "colocate_with" if value.trim_matches('"').eq_ignore_ascii_case("none") => detaches = true,
            _ if definition.is_some_and(TableOption::is_leaderless) => own.push((name, value)),
            _ if definition.is_some() => common.push((name, value)),
            _ => {
                options::parse_table_options(binder.catalog, Scope::Table, &[(name.clone(), value)], None)?;
                return Err(invalid(format!("option \"{name}\" cannot be combined with a layout change"))
                    .hint("Set it in a separate statement."));
            }
        }
    }
    let options = options::parse_table_options(binder.catalog, Scope::Table, &common, None)?;
    let mut request = LayoutRequest {
        replication: replication(binder, table, &options, &own)?,
        on_default_groups,
        ..options.layout_request()
    };
    let is_derived = matches!(table.fragmentation, Fragmentation::Derived { .. });
    request.fragmentation = match (options.colocate_with.zip(options.colocate_on), &change.partitioning) {
        (Some((parent, _)), _) if parent.starts_with(SYSTEM_SCHEMA) => {
            return Err(invalid("cannot co-locate with a system table"));
        }
        (Some((parent, column)), None) if !detaches && request == LayoutRequest::default() => {
            Some(NewFragmentation::Derived { parent: table.name.sibling(&parent), column })
        }
        (Some(_), _) => return Err(invalid("cannot specify a layout for a co-located table, which has its parent's")),
        (None, Some(Partitioning::By(key, partitions))) => {
            let (scheme, declared) = partitioning(binder, table, key, partitions)?;
            request.declared = declared;
            Some(scheme)
        }
        (None, Some(Partitioning::None)) => Some(NewFragmentation::Replicated),
        (None, None) if request.replication == Some(Replication::Global) => Some(NewFragmentation::Replicated),
        (None, None) => (detaches && is_derived).then_some(NewFragmentation::Default),
    };
    if is_internal(table) && request != (LayoutRequest { on_default_groups: true, ..LayoutRequest::default() }) {
        let message = format!("permission denied: \"{}\" is a system table", table.name);
        return Err(Error::new(ErrorKind::InsufficientPrivilege, message)
            .hint("The only valid layout change is SET (replication = 'default')."));
    }
    if request.fragmentation.is_some() || matches!(request.regions.source, Some(atoll_model::RegionSource::Column(_))) {
        check_partitions_unused(binder, table)?;
    }
    Ok((request, wait))
}

/// Returns the requested protocol. A leaderless table keeps the options that are not in `own`.
fn replication(
    binder: &Binder<'_>,
    table: &Table,
    options: &TableOptions,
    own: &[(String, String)],
) -> Result<Option<Replication>> {
    if !matches!(options.replication.as_ref().unwrap_or(&table.replication), Replication::Leaderless(_)) {
        options::reject_leaderless(own)?;
        return Ok(options.replication.clone());
    }
    if own.is_empty() && options.replication.is_none() {
        return Ok(None);
    }
    let mut changes = TableOptions::default();
    own.iter().try_for_each(|(name, value)| changes.set(name, value, binder.catalog))?;
    let mut settings = changes.leaderless(table.leaderless().cloned().unwrap_or_default());
    if settings.conflict != Conflict::Crdt {
        settings.merged.clear();
    }
    let target = Table { replication: Replication::Leaderless(Box::new(settings)), ..table.clone() };
    check_mergeable(binder.definitions, &target)?;
    target.check_object_ids(binder.catalog)?;
    Ok(Some(target.replication))
}

/// Rejects the CHECK constraints of a leaderless table that merged writes could violate.
pub(crate) fn check_mergeable(definitions: &Arc<Definitions>, table: &Table) -> Result<()> {
    table.checks.iter().try_for_each(|check| {
        let read = references::dependencies(definitions, &ObjectId::Constraint(table.id, check.name.clone()));
        let mut columns: Vec<_> = table.columns.iter().map(|column| column.id).collect();
        columns.retain(|column| read.contains(&ObjectId::Column(table.id, *column)));
        // A whole-row reference reads the columns without depending on them.
        if let Ok(expr) = bind_condition(definitions, table, &check.expression) {
            let visible = table.columns.iter().filter(|column| !column.hidden).enumerate();
            let used = visible.filter(|(position, _)| expr.reads(|column| column.index() == *position));
            columns.extend(used.map(|(_, column)| column.id));
        }
        atoll_model::check_mergeable(table, &check.name, &columns)
    })
}

/// Binds a stored condition over a row of `table`.
fn bind_condition(definitions: &Definitions, table: &Table, text: &str) -> Result<Expr> {
    let catalog = definitions.catalog();
    let row = schema::row_of(catalog, table)?;
    let schema = CatalogSchema::stored(definitions, catalog.schemas().database_of(table.name.schema()));
    let context = Context { schema: &schema, settings: &DEFINITION_SETTINGS, text: "" };
    let (expr, _) = row_expression(context, &row, &parse_expression(text)?, RowUsage::IndexPredicate)?;
    Ok(expr)
}

fn partitioning(
    binder: &Binder<'_>,
    table: &Table,
    key: &PartitionBy,
    partitions: &[PartitionDefinition],
) -> Result<(NewFragmentation, Vec<NewFragment>)> {
    if key.keys.iter().any(|key| key.collation.is_some()) {
        return Err(Error::unsupported("COLLATE is not supported in partition keys, which use the collation C"));
    }
    partition_key::check_order(table, &[], key)?;
    let names = placement::partition_columns(key)?;
    let ids = names.iter().map(|name| Ok(column::find(table, name)?.id)).collect::<Result<Vec<_>>>()?;
    let scheme = placement::partitioning(key)?;
    let fragmentation = match key.strategy {
        PartitionStrategy::Hash => Fragmentation::Hash(ids),
        PartitionStrategy::Range => Fragmentation::Range(ids),
        PartitionStrategy::List => Fragmentation::List(ids[0]),
    };
    let target = Table { fragmentation, ..table.clone() };
    target.check_object_ids(binder.catalog)?;
    let declare = |PartitionDefinition { name, bound, options, tablespace }: &PartitionDefinition| {
        binder.check_create(table.name.schema())?;
        // The name enters the catalog only when the change completes, after this statement's checks.
        if name.starts_with(SYSTEM_SCHEMA) {
            return Err(names::reserved_name(name));
        }
        let options = options::pairs(options);
        if options.iter().any(|(option, _)| !matches!(option.as_str(), "sites" | "region" | "survive")) {
            return Err(invalid("only the options \"sites\", \"region\" and \"survive\" are valid for a partition"));
        }
        let options = options::parse_table_options(binder.catalog, Scope::Partition, &options, tablespace.as_deref())?;
        let bounds = fragment::bounds(binder, &target, bound)?;
        Ok(NewFragment { regions: options.regions(), ..NewFragment::new(name, bounds, options.sites().to_vec()) })
    };
    Ok((scheme, partitions.iter().map(declare).collect::<Result<_>>()?))
}

/// Checks that nothing refers to a declared fragment, because the change drops them all.
fn check_partitions_unused(binder: &Binder<'_>, table: &Table) -> Result<()> {
    for own in table.fragments.iter().filter(|own| binder.catalog.fragment(table.name.sibling(&own.name)).is_some()) {
        if let Some(dependent) = dependents::of(binder, &ObjectId::Fragment(table.id, own.name.clone())).first() {
            let message = format!("cannot replace partition \"{}\" because other objects depend on it", own.name);
            return Err(Error::new(ErrorKind::DependentObjects, message).detail(format!(
                "{} depends on table {}",
                object::describe(binder, dependent),
                own.name
            )));
        }
    }
    Ok(())
}
