//! CREATE TABLE.

use super::columns::check_indexable;
use super::numbering::Model;
use super::{columns, foreign_keys, fragments, indexes};
use crate::catalog::apply::errors::{duplicate_constraint_error, missing_key_column_error};
use crate::catalog::objects::{limits, names};
use crate::{
    Allocation, Catalog, Check, Column, ColumnId, Conflict, Error, ErrorKind, Fragmentation, NamedObject, NewColumn,
    NewFragmentation, NewTable, ROW_ID_COLUMN, RelationId, Result, SIBLINGS_COLUMN, SqlType, Table,
};
use std::sync::Arc;

pub(super) fn set_cache_ttl(catalog: &mut Catalog, table: RelationId, seconds: Option<u64>) {
    match seconds {
        Some(seconds) => catalog.cache_ttls.insert(table, seconds),
        None => catalog.cache_ttls.remove(&table),
    };
}

pub(crate) fn create_table(catalog: &mut Catalog, new: &NewTable) -> Result<()> {
    names::check(&new.name)?;
    catalog.names.check_unused(&new.name)?;
    limits::check("tables", catalog.tables.len(), limits::MAX_RELATIONS)?;
    let mut table = Table {
        replication: new.replication.clone(),
        read_balance: new.read_balance,
        on_replica_down: new.on_replica_down,
        ..Table::new(RelationId(catalog.fresh_id()?), new.name.clone(), vec![])
    };
    catalog.names.insert(new.name.clone(), NamedObject::Table(table.id));
    let model = Model::of(catalog, new);
    for column in &new.columns {
        if table.position_of(&column.name).is_some() {
            return Err(Error::new(
                ErrorKind::DuplicateColumn,
                format!("column \"{}\" specified more than once", column.name),
            ));
        }
        match &model {
            Some(model) => model.number_column(&mut table, column, |own| columns::add_column(catalog, own, column))?,
            None => columns::add_column(catalog, &mut table, column)?,
        }
    }
    if let Some(model) = &model {
        model.skip_numbers(&mut table);
    }
    add_siblings_column(catalog, &mut table)?;
    add_key(catalog, &mut table, new.primary_key.as_ref())?;
    for unique in &new.uniques {
        indexes::add_index(&mut catalog.names, &mut table, unique)?;
    }
    if let Some(model) = &model {
        model.number_hidden_parts(&mut table);
    }
    let sites = catalog.placement().sites_named(&new.sites)?;
    let allocation = if catalog.placement().places_on_default_groups(new) {
        let may_spread = new.may_start_unspread && catalog.placement().starts_tables_together();
        let family = (new.may_start_unspread && !may_spread).then_some(table.id);
        Allocation { may_spread, family, ..Allocation::DEFAULT_GROUPS }
    } else {
        Allocation::new(sites, new.replicas)
    };
    let allocation = super::regions::allocation(catalog, new, allocation)?;
    match &new.regions.source {
        Some(crate::RegionSource::Column(column)) => super::regions::fragment_table(catalog, &mut table, new, column)?,
        _ => fragments::fragment_table(catalog, &mut table, new, &allocation)?,
    }
    set_auto_split(catalog, &mut table, new.auto_split)?;
    // A detached partition or a changefeed's progress table inherits a default group, but is not bound to it.
    let inherits_default = new.fragmentation == NewFragmentation::Replicated
        && !new.has_explicit_replication
        && matches!(allocation.sites[..], [site] if catalog.sites.is_default_group(site));
    let allocation = match allocation.sites.first() {
        Some(group) if inherits_default => Allocation::in_locality(catalog.sites.locality_of(*group)),
        _ => allocation,
    };
    catalog.allocations.insert(table.id, allocation);
    set_cache_ttl(catalog, table.id, new.cache_ttl);
    for (name, expression) in &new.checks {
        add_check(&mut table, name, expression)?;
    }
    for key in &new.foreign_keys {
        let key = foreign_keys::bind_foreign_key(catalog, &table, key)?;
        table.foreign_keys.push(key);
    }
    foreign_keys::add_derivation_constraints(catalog, &mut table)?;
    catalog.tables.insert(table.id, Arc::new(table));
    Ok(())
}

/// Adds the primary key, or a hidden row ID column if the table declares none.
pub(super) fn add_key(
    catalog: &mut Catalog,
    table: &mut Table,
    key: Option<&(Option<String>, Vec<String>)>,
) -> Result<()> {
    let Some((name, columns)) = key else {
        let id = ColumnId(table.next_column);
        table.next_column += 1;
        table.columns.push(Column { not_null: true, hidden: true, ..Column::new(id, ROW_ID_COLUMN, SqlType::Int8) });
        table.key = vec![id];
        return Ok(());
    };
    if columns.is_empty() {
        return Err(Error::new(ErrorKind::Syntax, "a primary key must have at least one column"));
    }
    table.key = table.bind(columns, missing_key_column_error)?;
    for id in &table.key {
        check_indexable(table, *id)?;
    }
    for column in &mut table.columns {
        column.not_null |= table.key.contains(&column.id);
    }
    let name = match name {
        Some(name) => name.clone(),
        None => catalog.names.choose(&table.name, "", "pkey"),
    };
    indexes::register_index_name(&mut catalog.names, table, &name)?;
    table.primary_key = Some(name);
    indexes::enforce_primary_key(&catalog.collations, table)
}

/// Adds a CHECK constraint.
pub(super) fn add_check(table: &mut Table, name: &str, expression: &str) -> Result<()> {
    names::check(name)?;
    limits::check("constraints on a table", table.checks.len() + table.foreign_keys.len(), limits::MAX_CONSTRAINTS)?;
    if table.has_constraint(name) {
        return Err(duplicate_constraint_error(table, name));
    }
    table.checks.push(Check::new(name, expression));
    Ok(())
}

/// Adds the siblings column, which holds a row's concurrent versions, to a new table with `conflict = 'vector'`,
/// unless the table declares that column.
pub(crate) fn add_siblings_column(catalog: &mut Catalog, table: &mut Table) -> Result<()> {
    let has_siblings = table.leaderless().is_some_and(|options| options.conflict == Conflict::Vector);
    if !has_siblings {
        return Ok(());
    }
    if let Some(position) = table.position_of(SIBLINGS_COLUMN) {
        // Replicas write this column themselves, in the base type.
        table.columns[position].ty = table.columns[position].ty.base();
        return Ok(());
    }
    columns::add_column(
        catalog,
        table,
        &NewColumn { not_null: false, ..NewColumn::required(SIBLINGS_COLUMN, SqlType::Jsonb) },
    )
}

/// Validates and sets the `auto_split` option.
pub(super) fn set_auto_split(catalog: &Catalog, table: &mut Table, auto: bool) -> Result<()> {
    match table.fragmentation {
        _ if !auto => {}
        Fragmentation::Hash(_)
        | Fragmentation::Range(_)
        | Fragmentation::Regional(_)
        | Fragmentation::Nested { .. } => catalog.placement().check_may_be_split(table)?,
        Fragmentation::Derived { .. } => {
            return Err(Error::unsupported(format!("cannot set auto_split on derived table \"{}\"", table.name))
                .hint("Set auto_split on the parent table. It applies to all co-located tables."));
        }
        Fragmentation::None | Fragmentation::List(_) => {
            return Err(Error::unsupported(
                "auto_split is only supported for tables that are fragmented by hash or range",
            ));
        }
    }
    table.repartitioning.auto = auto;
    Ok(())
}
