//! Binds CREATE TABLE, CREATE TOPIC and CREATE MATERIALIZED VIEW.
//!
//! Invariant: binding produces the final definition of every column, constraint and sequence of the new table.
//! [`atoll_model::Catalog::apply`] adds only IDs and fragments.

use super::{alter_constraint, bpchar_keys, object_names, topic, view};
use crate::ddl::clauses::{not_null, only, options, types, validation};
use crate::ddl::steps::CatalogPreview;
use crate::ddl::table_parts::{
    column, constraint, fragment, index, index_constraint, like, partition_key, placement, typed,
};
use crate::ddl::{Binder, BoundDdl, own_name};
use atoll_model::table_options::{Scope, TableOptions};
use atoll_model::{
    BLOBS_TABLE, CatalogCommand, EVENT_AT, EVENT_ID, Error, ErrorKind, NewColumn, NewFragmentation, NewTable,
    ObjectCommand, RelationName, Replication, Result, SiteEngine, SqlType, TableChange, TableProperties,
};
use atoll_sql::syntax::tree::{
    Constraint, ConstraintKind, CreateTable, LikeOption, ObjectKind, PartitionStrategy, TableElement,
};

/// Binds the statement. If it has a query, `columns` holds the query's result columns.
pub(crate) fn create_table(
    binder: &Binder<'_>,
    create: &CreateTable,
    columns: Option<Vec<NewColumn>>,
) -> Result<BoundDdl> {
    reject_unsupported_clauses(create)?;
    let mut conversions = BoundDdl::empty("CREATE TABLE");
    let mut bound = define(binder, create, columns, &mut conversions)?;
    bound.steps.splice(..0, conversions.steps);
    bound.notices.extend(conversions.notices);
    if let Some(method) = create.access_method.as_deref().filter(|method| *method != "heap") {
        bound.warning("01000", format!("table access method \"{method}\" has no effect"));
    }
    for (constraint, _) in constraints(&create.elements).filter(|_| create.partition_of.is_none()) {
        index_constraint::warn_of_immediate_primary_key(constraint, &mut bound);
    }
    if let Some(clause) = &create.partition_by {
        partition_key::check_collations(binder, clause, &mut bound)?;
    }
    Ok(bound)
}

fn define(
    binder: &Binder<'_>,
    create: &CreateTable,
    columns: Option<Vec<NewColumn>>,
    conversions: &mut BoundDdl,
) -> Result<BoundDdl> {
    let name = if create.kind == ObjectKind::Topic {
        own_name(binder, &create.name)?
    } else {
        binder.new_relation_name(&create.name, create.if_not_exists)?
    };
    let tag = match create.kind {
        ObjectKind::Topic => "CREATE TOPIC",
        ObjectKind::MaterializedView => "CREATE MATERIALIZED VIEW",
        _ => "CREATE TABLE",
    };
    if create.if_not_exists && binder.catalog.names().contains_key(&name) {
        return Ok(BoundDdl::skipped_existing(tag, &name));
    }
    let relation = match create.kind {
        _ if create.partition_of.is_some() => Scope::Partition,
        ObjectKind::Topic => Scope::Topic,
        ObjectKind::MaterializedView => Scope::MaterializedView,
        _ => Scope::Table,
    };
    let written = options::pairs(&create.options);
    let options = options::parse_table_options(binder.catalog, relation, &written, create.tablespace.as_deref())?;
    let adopted = options::adopted_table(&create.site_options)?;
    if let Some(partition) = &create.partition_of {
        let bound =
            fragment::create_fragment(binder, &name, partition, create.partition_by.as_ref(), &options, adopted)?;
        let (table, _) = fragment::find(binder.catalog, &binder.relation_name(&partition.table)?)?;
        return constrain_fragment(binder, &name, &table.name, &create.elements, bound);
    }
    let broker = topic::broker_topic_definition(binder, create, &options)?;
    check_options(relation, &options)?;
    // The columns of an existing MySQL table cannot hold more than the base types do.
    let is_mysql =
        |name: &String| binder.catalog.sites().named(name).is_some_and(|site| site.engine == SiteEngine::Mysql);
    let is_mysql_table = adopted.is_some() && options.sites().iter().any(is_mysql);
    let binder = &Binder { exact_types: binder.exact_types && !is_mysql_table, ..*binder };
    let mut table = NewTable::new(&name, columns.unwrap_or_default());
    let mut properties = TableProperties::default();
    match &create.of_type {
        Some(ty) => properties.of_type = Some(typed::add_columns(binder, &mut table, ty, &create.elements)?),
        None => add_columns(binder, &mut table, create)?,
    }
    store_object_names(binder, &mut table, create, &options, conversions)?;
    bpchar_keys::convert_new(binder, &mut table, create.partition_by.as_ref(), &options, conversions)?;
    if table.numbered_like.is_none() && create.kind == ObjectKind::Table && create.partition_by.is_none() {
        table.numbered_like = like::likely_parent(binder, &table);
    }
    // With options of its own, PARTITION BY HASH only distributes a table.
    if create
        .partition_by
        .as_ref()
        .is_some_and(|by| by.strategy != PartitionStrategy::Hash || create.options.is_empty())
    {
        only::reject_no_inherit(constraints(&create.elements).map(|(constraint, _)| constraint), name.as_str())?;
    }
    let no_inherit = add_constraints(binder, &mut table, &create.elements)?;
    // A table with the option `fragments` has no partitions that could inherit.
    if create.partition_by.is_none() || options.fragments.is_some() {
        properties.no_inherit = no_inherit;
    }
    for (constraint, _) in constraints(&create.elements) {
        properties.key_include.extend(index_constraint::included_in_key(binder, constraint));
    }
    types::narrow_key(binder.catalog, &mut table);
    constraint::add_supporting_indexes(binder, &mut table);
    index::bind_new_table(binder, &mut table)?;
    let retention = options.retention.flatten();
    let refresh = options.refresh.flatten();
    if let Some(broker) = broker {
        return Ok(topic::create_broker_topic(table, broker, retention));
    }
    let has_options = create.kind == ObjectKind::Topic || !create.options.is_empty();
    let key = create.partition_by.as_ref().map(|key| partition_key::resolve_new(binder, &mut table, key, has_options));
    let key = key.transpose()?;
    placement::apply_placement(&mut table, key.as_ref(), &options, binder.catalog)?;
    if adopted.is_none() {
        placement::apply_default_region(binder, &mut table);
    }
    index::bind_placed_table(binder, &mut table)?;
    table.may_start_unspread &= create.kind != ObjectKind::Topic;
    if let Some(adopted) = adopted {
        let mut bound = adopt(binder, table, adopted, create.query.is_some())?;
        options.expiry_commands(&name).into_iter().for_each(|command| bound.cascade(command));
        return Ok(bound);
    }
    let mut bound = BoundDdl::empty(tag);
    if table.foreign_keys.iter().any(|key| key.parent.as_str() == BLOBS_TABLE) {
        bound.apply(CatalogCommand::CreateBlobs);
    }
    let table = Box::new(table);
    bound.apply(match (create.kind, &create.query) {
        (ObjectKind::Topic, _) => CatalogCommand::CreateTopic { table, retention, broker: None },
        (ObjectKind::MaterializedView, Some(query)) => view::create_materialized(binder, table, query, refresh)?,
        _ => CatalogCommand::CreateTable(table),
    });
    options.expiry_commands(&name).into_iter().for_each(|command| bound.cascade(command));
    annotate(binder, &name, create, properties, &mut bound)?;
    Ok(bound)
}

/// Adds the constraints of PARTITION OF to the steps that create the fragment.
fn constrain_fragment(
    binder: &Binder<'_>,
    fragment: &str,
    table: &RelationName,
    elements: &[TableElement],
    mut bound: BoundDdl,
) -> Result<BoundDdl> {
    let mut preview = CatalogPreview::new(binder, &BoundDdl::empty(bound.tag));
    for element in elements {
        if let TableElement::Column(own) = element {
            column::find(preview.table_after(&bound, table)?.1, &own.name.name)?;
        }
    }
    for (constraint, name) in constraints(elements) {
        let (binder, table) = preview.table_after(&bound, table)?;
        match (&constraint.kind, name.map(|name| column::find(table, name)).transpose()?) {
            (ConstraintKind::NotNull, Some(own)) if own.not_null => {}
            (ConstraintKind::NotNull, Some(own)) => {
                alter_constraint::add_not_null(&binder, table, Some(fragment), constraint, &own.name, &mut bound)?;
            }
            _ => alter_constraint::add(&binder, table, Some(fragment), constraint, name, &mut bound)?,
        }
    }
    Ok(bound)
}

/// Returns true if an element only restricts rows. The other properties of a column belong to the whole table.
fn has_only_constraints(element: &TableElement) -> bool {
    use ConstraintKind as K;
    match element {
        TableElement::Column(own) => {
            // As in PostgreSQL, COLLATE has no effect here.
            !own.constraints
                .iter()
                .any(|clause| matches!(clause.kind, K::Default(_) | K::Generated(_) | K::Identity(_)))
        }
        TableElement::Constraint(_) => true,
        TableElement::Like { .. } => false,
    }
}

/// Records the properties, storage parameters and NOT NULL names of a new table, and the comments that it copies.
fn annotate(
    binder: &Binder<'_>,
    name: &RelationName,
    create: &CreateTable,
    properties: TableProperties,
    bound: &mut BoundDdl,
) -> Result<()> {
    if properties != TableProperties::default() {
        bound.cascade(CatalogCommand::AlterTable {
            table: name.clone(),
            change: TableChange::SetProperties(properties),
        });
    }
    for change in constraints(&create.elements).filter_map(|(syntax, column)| not_null::naming(syntax, column)) {
        bound.cascade(CatalogCommand::AlterTable { table: name.clone(), change });
    }
    let mut parameters = options::pairs(&create.options);
    parameters.retain(|(name, _)| options::is_storage_parameter(name));
    if !parameters.is_empty() {
        bound.cascade(CatalogCommand::AlterTable {
            table: name.clone(),
            change: TableChange::SetParameters(parameters),
        });
    }
    for element in &create.elements {
        if let TableElement::Like { table, options } = element
            && like::includes(options, LikeOption::Comments)
            && let Some(source) = binder.catalog.table(binder.relation_name(table)?)
        {
            bound.object(ObjectCommand::CopyComments { from: source.name.clone(), to: name.clone() });
        }
    }
    Ok(())
}

fn reject_unsupported_clauses(create: &CreateTable) -> Result<()> {
    let CreateTable {
        kind,
        name: _,
        persistence: _,
        if_not_exists: _,
        of_type,
        partition_of,
        elements,
        inherits,
        partition_by: _,
        access_method: _,
        options: _,
        on_commit: _,
        tablespace: _,
        site_options,
        query,
    } = create;
    Err(if of_type.is_some() && (*kind != ObjectKind::Table || query.is_some() || !site_options.is_empty()) {
        Error::unsupported("OF is supported only for a new, empty table")
    } else if !inherits.is_empty() {
        Error::unsupported("table inheritance is not supported").hint("Use PARTITION BY to split a table.")
    } else if partition_of.is_some() && !elements.iter().all(has_only_constraints) {
        Error::unsupported("a fragment cannot have its own column options other than constraints")
            .hint("Declare them on its table.")
    } else if *kind == ObjectKind::Topic && (query.is_some() || !site_options.is_empty()) {
        Error::unsupported("cannot create a topic from a query or an existing table")
    } else {
        return Ok(());
    })
}

/// Rejects an option that applies only to another kind of relation.
fn check_options(relation: Scope, options: &TableOptions) -> Result<()> {
    let Some(option) = options.given().find(|option| !option.is_valid_for(relation)) else { return Ok(()) };
    let valid = match option.scopes[0] {
        Scope::Table | Scope::LeaderlessTable => "tables",
        Scope::Partition => "a partition",
        Scope::Topic | Scope::KafkaTopic => "topics",
        Scope::MaterializedView => "materialized views",
    };
    Err(Error::invalid_value(format!("option \"{}\" is valid only for {valid}", option.name)))
}

fn add_columns(binder: &Binder<'_>, table: &mut NewTable, create: &CreateTable) -> Result<()> {
    for element in &create.elements {
        match element {
            TableElement::Column(definition) => {
                column::append(&mut table.columns, column::define(binder, &table.name, definition)?)?;
            }
            TableElement::Like { table: source, options } => {
                let source = binder.relation_name(source)?;
                like::copy_definition(binder, table, &source, options)?;
                // The source may become the first partition of its partitioned copy.
                if binder.is_upgraded && create.partition_by.is_some() {
                    table.numbered_like.get_or_insert(source);
                }
            }
            TableElement::Constraint(_) => {}
        }
    }
    if create.kind == ObjectKind::Topic { add_event_columns(table) } else { Ok(()) }
}

/// Gives the type `text` to the columns that cannot hold object IDs, and converts the columns that they reference.
/// A column that references text also gets that type, because its parent may have been declared as `regclass`.
fn store_object_names(
    binder: &Binder<'_>,
    table: &mut NewTable,
    create: &CreateTable,
    options: &TableOptions,
    conversions: &mut BoundDdl,
) -> Result<()> {
    let affects_all =
        create.kind == ObjectKind::Topic || matches!(options.replication, Some(Replication::Leaderless(_)));
    let with_bounds = create.partition_by.as_ref().filter(|by| by.strategy != PartitionStrategy::Hash);
    let keys = with_bounds.into_iter().flat_map(|by| &by.keys);
    let key: Vec<_> = keys.filter_map(|key| index::key_column(key, "partition keys").ok()).collect();
    let referenced: Vec<_> = constraints(&create.elements)
        .flat_map(|(syntax, column)| object_names::referenced_columns(binder, &table.name, syntax, column))
        .collect();
    let mut converted = vec![];
    for column in &mut table.columns {
        let parents: Vec<_> =
            referenced.iter().filter(|(name, _)| *name == column.name).map(|(_, parent)| *parent).collect();
        let is_restricted = affects_all || key.contains(&column.name);
        if (is_restricted || parents.iter().any(|(_, parent)| parent.ty == SqlType::Text))
            && let Some(message) = types::store_names(binder, column)?
        {
            // The caller warns of the columns of a query.
            if create.query.is_none() {
                conversions.warning("01000", message);
            }
            converted.extend(parents.into_iter().filter(|_| is_restricted));
        }
    }
    object_names::convert(binder, converted, conversions)
}

/// Adds the columns that every topic has. They come last, so that an INSERT without a column list can omit them.
fn add_event_columns(table: &mut NewTable) -> Result<()> {
    for (name, ty, default) in [(EVENT_ID, SqlType::Uuid, "uuidv7()"), (EVENT_AT, SqlType::TimestampTz(None), "now()")]
    {
        let column = NewColumn { not_null: true, default: Some(default.to_owned()), ..column::plain(name, ty) };
        column::append(&mut table.columns, column)?;
    }
    constraint::set_primary_key(table, None, vec![EVENT_ID.to_owned()])
}

/// Returns each constraint, with the column in whose definition it was written.
fn constraints(elements: &[TableElement]) -> impl Iterator<Item = (&Constraint, Option<&str>)> {
    elements.iter().flat_map(|element| {
        let (constraints, column) = match element {
            TableElement::Column(column) => (column.constraints.as_slice(), Some(column.name.name.as_str())),
            TableElement::Constraint(constraint) => (std::slice::from_ref(&**constraint), None),
            TableElement::Like { .. } => ([].as_slice(), None),
        };
        constraints.iter().map(move |constraint| (constraint, column))
    })
}

/// Returns the names of the CHECK constraints with NO INHERIT.
fn add_constraints(binder: &Binder<'_>, table: &mut NewTable, elements: &[TableElement]) -> Result<Vec<String>> {
    let mut no_inherit = vec![];
    for (constraint, column) in constraints(elements) {
        if let ConstraintKind::NotNullColumn(name) = &constraint.kind {
            not_null::declare(table, name)?;
        }
        if let Some(constraint) = constraint::resolve(binder, &table.name, constraint, column)? {
            constraint::add(binder, table, constraint)?;
        }
        if constraint.attributes.no_inherit && matches!(constraint.kind, ConstraintKind::Check(_)) {
            no_inherit.extend(table.checks.last().map(|(name, _)| name.clone()));
        }
    }
    Ok(no_inherit)
}

/// Binds the adoption of a table that already exists at its site, as a single fragment.
fn adopt(binder: &Binder<'_>, mut table: NewTable, adopted: String, has_query: bool) -> Result<BoundDdl> {
    let reject = |message: &'static str| Err(Error::new(ErrorKind::InvalidTableDefinition, message));
    if has_query {
        return reject("cannot create an adopted table from a query");
    }
    if table.fragments.is_some() || table.replicas != 1 {
        return reject("adopted table must have exactly one fragment and one replica");
    }
    if table.fragmentation == NewFragmentation::Default {
        table.fragmentation = NewFragmentation::Replicated;
    }
    table.adopted = Some(adopted);
    // The external database has not enforced these constraints on the existing rows.
    let checks = table.checks.iter().map(|(name, expression)| {
        validation::check(binder.catalog, &table.name, &binder.identity.current_user, name, expression)
    });
    let checks = checks.collect::<Result<Vec<_>>>()?;
    let mut bound = BoundDdl::single("CREATE TABLE", CatalogCommand::CreateTable(Box::new(table)));
    bound.steps.extend(checks);
    Ok(bound)
}
