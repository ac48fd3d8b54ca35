//! Binds ADD PRIMARY KEY. Rows are stored in key order, so the table is rebuilt. `pgbench -i` adds its keys this way.
//!
//! Invariant: one transaction creates the new table, fills it from the old one and swaps it in.

use super::names::column_names;
use super::{BoundDdl, DdlStep, column, constraint, table_name, types, validation};
use atoll_model::{
    Catalog, CatalogCommand, Column, Error, FragmentBounds, Fragmentation, NewColumn, NewFragmentation, NewIndex,
    NewTable, ROW_ID_COLUMN, RelationName, Result, Table, choose_name,
};
use atoll_sql::syntax::build;

pub(super) fn add_primary_key(
    catalog: &Catalog,
    table: &Table,
    name: Option<String>,
    columns: Vec<String>,
    bound: &mut BoundDdl,
) -> Result<()> {
    if table.primary_key.is_some() {
        return Err(constraint::multiple_primary_keys(&table.name));
    }
    for name in &columns {
        column::find(table, name)?;
        bound.steps.push(validation::not_null(catalog, &table.name, name));
    }
    check_can_rebuild(catalog, table)?;
    let free_name =
        |label| choose_name(&table.name, "", label, |name| catalog.names.contains_key(&table.name.sibling(name)));
    let temporary = table.name.sibling(&free_name("with_key"));
    let mut new_table = copy_definition(catalog, table, &temporary)?;
    constraint::set_primary_key(&mut new_table, Some(name.unwrap_or_else(|| free_name("pkey"))), columns)?;
    types::narrow_key(catalog, &mut new_table);
    let names = || column::visible(table).map(|column| column.name.as_str());
    let rows = build::select(names().map(build::column), build::table(table_name(catalog, &table.name)), None);

    bound.apply(CatalogCommand::CreateTable(Box::new(new_table)));
    bound.apply(CatalogCommand::CopyAccess { relation: temporary.clone(), from: table.name.clone() });
    bound.steps.push(DdlStep::Run(build::insert(table_name(catalog, &temporary), names(), rows).into()));
    bound.apply(CatalogCommand::ReplaceTable { table: temporary, from: table.name.clone() });
    for index in &table.indexes {
        let index = NewIndex {
            name: Some(index.name.clone()),
            columns: column_names(table, &index.columns),
            unique: index.unique,
            constraint: index.constraint,
        };
        bound.apply(CatalogCommand::CreateIndex { table: table.name.clone(), index });
    }
    Ok(())
}

fn check_can_rebuild(catalog: &Catalog, table: &Table) -> Result<()> {
    if catalog.endpoints.values().any(|endpoint| endpoint.depends_on.contains(&table.id)) {
        return Err(cannot_rebuild(table, "endpoints depend on it"));
    }
    let has_children = catalog.tables.values().any(|other| {
        other.foreign_keys.iter().any(|key| key.parent == table.id)
            || matches!(&other.fragmentation, Fragmentation::Derived { parent, .. } if *parent == table.id)
    });
    if has_children || !table.foreign_keys.is_empty() {
        return Err(cannot_rebuild(table, "it is involved in a foreign key or co-location"));
    }
    if table.fragments.are_salted() {
        return Err(cannot_rebuild(table, "it has a salted key"));
    }
    Ok(())
}

/// Returns a table named `name` with the columns, CHECK constraints and placement of `table`.
fn copy_definition(catalog: &Catalog, table: &Table, name: &RelationName) -> Result<NewTable> {
    let mut sites: Vec<String> = vec![];
    for site in table.fragments.iter().flat_map(|fragment| &fragment.replicas).filter_map(|id| catalog.sites.get(id)) {
        if !sites.contains(&site.name) {
            sites.push(site.name.clone());
        }
    }
    let copy_column = |original: &Column| NewColumn {
        not_null: original.not_null,
        default: original.default.clone(),
        ..column::plain(&original.name, original.ty.clone())
    };
    let (fragmentation, fragments) = copy_fragmentation(table)?;
    Ok(NewTable {
        checks: table.checks.iter().map(|check| (check.name.clone(), check.expression.clone())).collect(),
        fragmentation,
        sites,
        fragments,
        replicas: table.fragments.first().map_or(1, |fragment| u32::try_from(fragment.replicas.len()).unwrap_or(1)),
        replication: table.replication.clone(),
        read_balance: table.read_balance,
        on_replica_down: table.on_replica_down,
        auto_split: table.repartitioning.auto,
        cache_ttl: catalog.cache_ttls.get(&table.id).copied(),
        ..NewTable::new(name, column::visible(table).map(copy_column).collect())
    })
}

/// Returns the fragmentation of the new table and its number of fragments.
fn copy_fragmentation(table: &Table) -> Result<(NewFragmentation, Option<u32>)> {
    let is_implicit = |bounds: &FragmentBounds| matches!(bounds, FragmentBounds::Hash { .. } | FragmentBounds::All);
    match &table.fragmentation {
        Fragmentation::None if table.fragments.iter().all(|fragment| fragment.replicas.len() > 1) => {
            Ok((NewFragmentation::Replicated, None))
        }
        Fragmentation::None => Ok((NewFragmentation::Default, Some(1))),
        Fragmentation::Hash(columns) if table.fragments.iter().all(|fragment| is_implicit(&fragment.bounds)) => {
            let columns = column_names(table, columns);
            // Hashing by the hidden row ID is the default for a table without a key, so the new table gets the default
            // fragmentation for its key.
            let is_default = columns.iter().any(|name| name == ROW_ID_COLUMN);
            let fragmentation = if is_default { NewFragmentation::Default } else { NewFragmentation::Hash(columns) };
            Ok((fragmentation, Some(u32::try_from(table.fragments.len()).unwrap_or(u32::MAX))))
        }
        _ => Err(cannot_rebuild(table, "its fragments were declared explicitly")),
    }
}

fn cannot_rebuild(table: &Table, reason: &str) -> Error {
    Error::unsupported(format!("cannot add a primary key to table \"{}\" because {reason}", table.name))
        .hint("Create a new table with the key, and copy the rows with INSERT … SELECT.")
}
