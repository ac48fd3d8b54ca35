//! Binds CREATE INDEX and REINDEX, and the indexes of constraints.
//!
//! Invariant: an index covers all fragments of its table. If it is not built, the statement says so in a notice.

use super::column;
use super::index_method::{self, KeyValues, MAX_GRAPH_BITS, MAX_GRAPH_DIMENSIONS};
use crate::ddl::clauses::options::{pairs, parse_boolean, unrecognized};
use crate::ddl::clauses::{collation, generated, validation};
use crate::ddl::names::wrong_kind;
use crate::ddl::{Binder, BoundDdl, undefined_table};
use atoll_model::{
    CatalogCommand, Deferral, Error, ErrorKind, GLOBAL_PARAMETER, IndexDefinition, IndexKey, KeyEncoding, KeySource,
    NamedObject, NewIndex, NewTable, RelationId, RelationName, Replication, Result, Table,
};
use atoll_query::schema;
use atoll_query::system::{check_operator_class, find_index_copy};
use atoll_sql::algebra;
use atoll_sql::bind::RowUsage;
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::tree::{CreateIndex, Expr, ExprKind, IndexElement, Reindex, ReindexScope, StorageOption};
use atoll_sql::syntax::{build, parse_expression, parse_type};
use atoll_sql::types::Type;
use std::sync::Arc;

const TAG: &str = "CREATE INDEX";

/// Binds the statement. CONCURRENTLY and ONLY do not affect the resulting index.
pub(crate) fn create_index(binder: &Binder<'_>, create: &CreateIndex) -> Result<BoundDdl> {
    let catalog = binder.catalog;
    let table_name = binder.relation_name(&create.table.name)?;
    let name = create.name.as_deref().map(str::to_owned);
    let exists = |name: &&String| catalog.names().contains_key(&table_name.sibling(name));
    if let Some(name) = name.as_ref().filter(|name| create.if_not_exists && exists(name)) {
        return Ok(BoundDdl::skipped_existing(TAG, name));
    }
    catalog.names().get(&table_name).ok_or_else(|| undefined_table(&table_name))?;
    let table = catalog.table(&table_name).ok_or_else(|| {
        Error::new(ErrorKind::WrongObjectType, format!("cannot create index on relation \"{table_name}\""))
    })?;
    let method = create.access_method.as_deref().unwrap_or("btree");
    let definition = IndexDefinition {
        method: method.to_owned(),
        unique: create.unique,
        primary: false,
        without_overlaps: false,
        keys: create.keys.iter().map(key).collect(),
        include: create.include.iter().map(|key| key_column(key, "included columns")).collect::<Result<_>>()?,
        predicate: create.filter.as_ref().map(ToString::to_string),
        nulls_not_distinct: create.nulls_not_distinct,
        deferral: Deferral::Never,
        options: storage_options(method, &create.options, create.tablespace.as_deref())?,
    };
    index_method::check_vector_parameters(&definition.options)?;
    let mut bound = BoundDdl::empty(TAG);
    add(binder, table, NewIndex::declare(name, definition, false), &mut bound)?;
    Ok(bound)
}

/// Translates a key as it was written.
pub(super) fn key(element: &IndexElement) -> IndexKey<String> {
    let IndexElement { expr, collation, operator_class, options, descending, nulls_first } = element;
    let (expr, collation) = match (&expr.kind, collation) {
        (ExprKind::Collate { operand, collation }, None) => (&**operand, Some(&**collation)),
        _ => (expr, collation.as_ref()),
    };
    let source = match &expr.kind {
        ExprKind::Column(names) if names.len() == 1 => KeySource::Column(names[0].to_string()),
        _ => KeySource::Expression { text: expr.to_string(), name: String::new() },
    };
    IndexKey {
        collation: collation.map(ToString::to_string),
        operator_class: operator_class.as_ref().map(|class| class.name.to_string()),
        options: pairs(options),
        descending: *descending == Some(true),
        nulls_first: nulls_first.or(*descending).unwrap_or(false),
        ..IndexKey::new(source)
    }
}

/// Rejects any tablespace but the default one.
pub(crate) fn check_index_tablespace(tablespace: Option<&str>) -> Result<()> {
    if tablespace.is_some_and(|name| name != "pg_default") {
        return Err(Error::unsupported("TABLESPACE is not supported in indexes")
            .detail("An index is stored with the rows of its table."));
    }
    Ok(())
}

/// Validates WITH and TABLESPACE, and returns the parameters.
pub(crate) fn storage_options(
    method: &str,
    options: &[StorageOption],
    tablespace: Option<&str>,
) -> Result<Vec<(String, String)>> {
    check_index_tablespace(tablespace)?;
    let known = index_method::parameters(method)?;
    let mut options = pairs(options);
    for (name, value) in &mut options {
        if !known.contains(&name.as_str()) {
            return Err(unrecognized(name));
        }
        if name == GLOBAL_PARAMETER {
            *value = parse_boolean(name, value)?.to_string();
        }
    }
    Ok(options)
}

/// Binds an index of an existing table, and appends the step that creates it.
pub(crate) fn add(binder: &Binder<'_>, table: &Table, mut index: NewIndex, bound: &mut BoundDdl) -> Result<()> {
    bind(binder, table, &mut index)?;
    let IndexDefinition { method, keys, primary, .. } = index.declared();
    for column in table.columns.iter().filter(|own| primary && !own.not_null && index.columns.contains(&own.name)) {
        bound.steps.push(validation::not_null(binder.catalog, &table.name, &column.name));
    }
    let needs_embedded_sites = keys
        .iter()
        .any(|key| key.encoding == KeyEncoding::Graph || (key.encoding.has_terms() && key.operator.is_none()));
    if keys.iter().all(|key| key.encoding == KeyEncoding::Omitted) {
        let reason = if matches!(method.as_str(), "hnsw" | "ivfflat") && allows_all_forms(binder, table) {
            format!(
                "{method} needs a type that declares up to {MAX_GRAPH_DIMENSIONS} dimensions or {MAX_GRAPH_BITS} bits"
            )
        } else {
            format!("{method} is not implemented for its keys")
        };
        bound.notice("00000", format!("the index is recorded but not built: {reason}"));
    } else if needs_embedded_sites && !schema::is_embedded(binder.catalog, table) {
        bound.notice("00000", "the index is not used while an external database stores rows of the table".to_owned());
    }
    bound.apply(CatalogCommand::CreateIndex { table: table.name.clone(), index });
    Ok(())
}

/// Binds the generated columns and the indexes of a new table.
pub(crate) fn bind_new_table(binder: &Binder<'_>, new: &mut NewTable) -> Result<()> {
    let table = draft(binder, new);
    let row = schema::row_of(binder.catalog, &table)?;
    new.columns.iter_mut().try_for_each(|column| generated::bind_in(binder, &row, column))?;
    new.uniques.iter_mut().try_for_each(|index| bind(binder, &table, index))
}

/// Binds the indexes of a new table again if its placement has made it leaderless, which limits how keys are stored.
pub(crate) fn bind_placed_table(binder: &Binder<'_>, new: &mut NewTable) -> Result<()> {
    if !matches!(new.replication, Replication::Leaderless(_)) {
        return Ok(());
    }
    let table = Table { replication: new.replication.clone(), ..draft(binder, new) };
    new.uniques.iter_mut().filter(|index| index.definition.is_some()).try_for_each(|index| bind(binder, &table, index))
}

fn draft(binder: &Binder<'_>, new: &NewTable) -> Table {
    let columns = new.columns.iter().zip(1..).map(|(column, id)| generated::draft_column(column, id));
    Table::new(RelationId(binder.catalog.next_id()), new.name.clone(), columns.collect())
}

/// Validates an index against its table, and chooses how its keys are stored.
pub(crate) fn bind(binder: &Binder<'_>, table: &Table, index: &mut NewIndex) -> Result<()> {
    let row = schema::row_of(binder.catalog, table)?;
    let declared = index.declared();
    index_method::check_clauses(&declared)?;
    if let Some(name) = declared.columns().find(|name| row.column_index(name).is_none()) {
        let usage = if index.constraint { " named in key" } else { "" };
        return Err(Error::new(ErrorKind::UndefinedColumn, format!("column \"{name}\"{usage} does not exist")));
    }
    let mut definition = declared.clone();
    if let Some(predicate) = &mut definition.predicate {
        generated::bind_text(binder, &row, predicate, RowUsage::IndexPredicate)?;
    }
    let allows_all_forms = allows_all_forms(binder, table);
    for key in &mut definition.keys {
        let values = bind_key(binder, table, &row, key)?;
        if declared.without_overlaps && key.operator.as_deref() == Some("&&") {
            check_period(key, &values.ty)?;
        }
        if let Some(class) = &key.operator_class {
            check_operator_class(binder.catalog, binder.identity.database, &declared.method, class, &values.ty)?;
        }
        key.operator_class.take_if(|class| key.options.is_empty() && index_method::is_default_class(class, &values.ty));
        key.encoding = index_method::encoding(&declared, key, &values, allows_all_forms)?;
        // Other keys store the strings themselves, and can get a collated order.
        let names_default = key.collation.as_deref().is_some_and(|name| name.ends_with("\"default\""));
        let only_sorts = declared.method == "btree" && !declared.unique && !declared.is_exclusion();
        let needs_column = values.ty.id.info().collatable && !can_have_collated_order(binder, table, &values.ty);
        if names_default && only_sorts && needs_column && collation::has_icu_default(binder) {
            key.encoding = KeyEncoding::DefaultOrder;
        }
    }
    *index = NewIndex::declare(index.name.take(), definition, index.constraint);
    Ok(())
}

/// Checks the column before WITHOUT OVERLAPS.
fn check_period(key: &IndexKey<String>, ty: &Type) -> Result<()> {
    if ty.subtype().is_some() || ty.range().is_some() {
        return Ok(());
    }
    let column = key.column().map_or("", String::as_str);
    let message = format!("column \"{column}\" in WITHOUT OVERLAPS is not a range or multirange type");
    Err(Error::new(ErrorKind::DatatypeMismatch, message))
}

/// Returns true if the indexes of a table may have all forms, also those that need hidden columns or graphs.
fn allows_all_forms(binder: &Binder<'_>, table: &Table) -> bool {
    table.leaderless().is_none()
        && !binder.catalog.topics().contains_key(&table.id)
        && table.fragments.iter().all(|fragment| fragment.adopted.is_empty())
}

/// Returns true if a key of this type can be part of a [collated order](atoll_model::CollatedOrder).
pub(super) fn can_have_collated_order(binder: &Binder<'_>, table: &Table, ty: &Type) -> bool {
    matches!(ty.id, TypeId::TEXT | TypeId::VARCHAR | TypeId::CITEXT)
        && table.leaderless().is_none()
        && schema::is_embedded(binder.catalog, table)
}

fn bind_key<'t>(
    binder: &Binder<'_>,
    table: &'t Table,
    row: &Arc<algebra::Table>,
    key: &mut IndexKey<String>,
) -> Result<KeyValues<'t>> {
    let mut text = match &key.source {
        KeySource::Column(name) => build::column(name).to_string(),
        KeySource::Expression { text, .. } => text.clone(),
    };
    let (expr, name) = generated::bind_text(binder, row, &mut text, RowUsage::IndexKey)?;
    let name = if name == "?column?" { "expr".to_owned() } else { name.to_string() };
    let columns: Vec<_> = column::visible(table).collect();
    // Under an explicit collation, only the binder knows which strings are equal.
    let has_collate = key.column().is_none() && text.contains(" COLLATE ");
    let reads_loose_column =
        expr.reads(|read| !binder.catalog.collations().is_deterministic(columns[read.index()].collation.as_ref()));
    let is_deterministic = !(expr.ty.id.info().collatable && (has_collate || reads_loose_column));
    if let Some(collation) = key.collation.as_deref().map(parse_type).transpose()?.map(|parsed| parsed.name) {
        let resolved = collation::resolve(binder, Some(&collation), expr.ty.id)?;
        if !(is_deterministic && binder.catalog.collations().is_deterministic(resolved.as_ref())) {
            // The collation affects equality, so it becomes part of the expression.
            let collated =
                ExprKind::Collate { operand: Box::new(parse_expression(&text)?), collation: Box::new(collation) };
            (key.source, key.collation) =
                (KeySource::Expression { text: Expr::from(collated).to_string(), name }, None);
            return bind_key(binder, table, row, key);
        }
    }
    let column = expr.as_column().filter(|_| !has_collate).map(|read| columns[read.index()]);
    key.source = column.map_or(KeySource::Expression { text, name }, |column| KeySource::Column(column.name.clone()));
    Ok(KeyValues { ty: expr.ty.clone(), column, is_deterministic })
}

/// Returns the column of a key that can only be a column. `usage` names the kind of key in errors, in the plural.
pub(crate) fn key_column(key: &IndexElement, usage: &str) -> Result<String> {
    // The operator class has no effect, because each type has only one ordering. The caller checks the collation.
    let IndexElement { expr, collation: _, operator_class: _, options, descending, nulls_first } = key;
    if *descending == Some(true) || nulls_first.is_some() || !options.is_empty() {
        return Err(Error::unsupported(format!("sort orders and parameters are not supported in {usage}")));
    }
    match &expr.kind {
        ExprKind::Column(names) if names.len() == 1 => Ok(names[0].to_string()),
        _ => Err(Error::unsupported(format!("{usage} on expressions are not supported"))
            .hint("Store the value in a separate column and use that column.")),
    }
}

/// Returns the tables and the names of the indexes and primary keys that REINDEX names. The role must own the tables.
pub(crate) fn reindex_targets(binder: &Binder<'_>, reindex: &Reindex) -> Result<Vec<(RelationId, String)>> {
    let catalog = binder.catalog;
    let name = reindex.name.name.as_str();
    let database = binder.identity.database;
    let mut index_name = name.to_owned();
    let tables: Vec<&Arc<Table>> = match reindex.scope {
        ReindexScope::Index | ReindexScope::Table => {
            match (reindex.scope, catalog.names().get(&binder.relation_name(&reindex.name)?)) {
                // A partition's copy of an index stands for that index.
                (ReindexScope::Index, None) => {
                    let mut schemas = binder.schemas_for(&reindex.name)?.into_iter();
                    let found = schemas.find_map(|schema| find_index_copy(catalog, &RelationName::new(schema, name)));
                    let (id, stored) = found.ok_or_else(|| undefined_table(name))?;
                    index_name = stored;
                    catalog.tables().get(&id).into_iter().collect()
                }
                (_, None) => return Err(undefined_table(name)),
                (ReindexScope::Index, Some(NamedObject::Index(id)))
                | (ReindexScope::Table, Some(NamedObject::Table(id) | NamedObject::Fragment(id))) => {
                    catalog.tables().get(id).into_iter().collect()
                }
                (ReindexScope::Index, _) => {
                    return Err(Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is not an index")));
                }
                _ => return Err(wrong_kind(name, "table or materialized view")),
            }
        }
        ReindexScope::Schema => {
            let schema = binder.schema_named(name)?;
            catalog.tables().values().filter(|table| table.name.schema() == schema).collect()
        }
        _ if catalog.databases().name_of(database) != name => {
            return Err(Error::unsupported("can only reindex the currently open database"));
        }
        ReindexScope::Database => catalog
            .tables()
            .values()
            .filter(|table| catalog.schemas().database_of(table.name.schema()) == database)
            .collect(),
        ReindexScope::System => Vec::new(),
    };
    let mut targets = Vec::new();
    for table in tables.into_iter().filter(|table| table.name.system_name().is_none()) {
        if !catalog.security().may_maintain(&binder.identity.current_user, table.id) {
            binder.check_owner(table.id, "table", &table.name)?;
        }
        let indexes = table.index_names().filter(|index| reindex.scope != ReindexScope::Index || **index == index_name);
        targets.extend(indexes.map(|index| (table.id, index.clone())));
    }
    Ok(targets)
}
