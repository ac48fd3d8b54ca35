//! Binds SET (…), RESET (…), and the actions of ALTER TABLE that tune PostgreSQL's storage.
//!
//! Invariant: an action is accepted without effect only if it cannot change the result of a statement.

use crate::ddl::clauses::{leaderless, options};
use crate::ddl::table_parts::{column, index, index_method};
use crate::ddl::{Binder, BoundDdl};
use atoll_model::{
    Catalog, CatalogCommand, Error, ErrorKind, GLOBAL_PARAMETER, ObjectId, Result, Table, TableChange, TableProperties,
};
use atoll_query::system::definitions::has_declared_fragments;
use atoll_sql::syntax::tree::{ColumnAction, TableAction, TableToggle};

/// Returns true for an action that has no effect here. Fails if it names something that does not exist.
pub(super) fn is_tuning(table: &Table, action: &TableAction) -> Result<bool> {
    use ColumnAction::{ResetOptions, SetCompression, SetOptions, SetStatistics, SetStorage};
    use TableToggle::{SetWithoutCluster, SetWithoutOids};
    match action {
        TableAction::AlterColumn { name, action, .. } => {
            column::find(table, &name.name)?;
            Ok(matches!(
                **action,
                SetStatistics(_) | SetOptions(_) | ResetOptions(_) | SetStorage(_) | SetCompression(_)
            ))
        }
        TableAction::ClusterOn(index) => {
            let message = format!("index \"{index}\" for table \"{}\" does not exist", table.name);
            let exists = table.index_names().any(|name| name == index);
            exists.then_some(true).ok_or_else(|| Error::new(ErrorKind::UndefinedObject, message))
        }
        TableAction::SetTablespace(name) => Ok(name == "pg_default"),
        TableAction::SetAccessMethod(name) => Ok(name == "heap"),
        TableAction::SetKeyStatistics { .. } | TableAction::Toggle(SetWithoutCluster | SetWithoutOids) => Ok(true),
        _ => Ok(false),
    }
}

/// Changes a property that only the system catalogs show. PostgreSQL's partitioned tables cannot have these.
pub(super) fn record(
    binder: &Binder<'_>,
    table: &Table,
    bound: &mut BoundDdl,
    change: impl FnOnce(&mut TableProperties),
) {
    if !has_declared_fragments(binder.catalog, table) {
        let mut properties = binder.catalog.annotations().properties_of(table.id);
        change(&mut properties);
        bound.alter(table, TableChange::SetProperties(properties));
    }
}

/// Binds SET (…) or RESET (…) for a table, or for one of its indexes or fragments.
pub(super) fn set_options(
    catalog: &Catalog,
    table: &Table,
    object: &ObjectId,
    action: &TableAction,
    bound: &mut BoundDdl,
) -> Result<()> {
    let (TableAction::SetOptions(changes) | TableAction::ResetOptions(changes)) = action else { return Ok(()) };
    let is_reset = matches!(action, TableAction::ResetOptions(_));
    let index = if let ObjectId::Index(_, name) = object { Some(name) } else { None };
    let mut pairs = options::pairs(changes);
    let old = match table.declared_indexes().find(|other| Some(&other.name) == index) {
        Some(index) => {
            pairs = index::storage_options(&index.declared().method, changes, None)?;
            index.declared().options.clone()
        }
        None => catalog.annotations().storage_parameters(table.id).to_vec(),
    };
    let mut parameters = old.clone();
    for (name, value) in pairs {
        if index.is_some() || options::is_storage_parameter(&name) {
            parameters.retain(|(other, _)| *other != name);
            parameters.extend((!is_reset).then_some((name, value)));
        } else if object.parent().is_some() {
            return Err(Error::unsupported("cannot alter a fragment separately from its table"));
        } else {
            bound.apply(set_option(catalog, table, &name, (!is_reset).then_some(&value))?);
        }
    }
    match object {
        // A primary key stores no parameters, but this one has an effect.
        ObjectId::Index(_, index) if table.primary_key.as_ref() == Some(index) => {
            if let Some((name, value)) = parameters.iter().find(|(name, _)| name == GLOBAL_PARAMETER) {
                let parameters = vec![(name.clone(), options::parse_boolean(name, value)?.to_string())];
                bound.alter(table, TableChange::SetIndexParameters { index: index.clone(), parameters });
            }
        }
        _ if parameters == old => {}
        ObjectId::Relation(_) => bound.alter(table, TableChange::SetParameters(parameters)),
        ObjectId::Index(_, index) => {
            index_method::check_vector_parameters(&parameters)?;
            bound.alter(table, TableChange::SetIndexParameters { index: index.clone(), parameters });
        }
        _ => {}
    }
    Ok(())
}

/// Sets one of Atoll's options, or resets it if there is no value.
fn set_option(catalog: &Catalog, table: &Table, name: &str, value: Option<&str>) -> Result<CatalogCommand> {
    let is_materialized = catalog.materialized().contains_key(&table.id);
    let seconds = || options::parse_seconds(name, value.unwrap_or("none"));
    let change = match (name, value) {
        ("refresh", _) if is_materialized => {
            return Ok(CatalogCommand::SetRefresh { name: table.name.clone(), refresh: seconds()? });
        }
        ("on_replica_down", _) => TableChange::SetOnReplicaDown(options::on_replica_down(value.unwrap_or("refuse"))?),
        ("auto_split", _) => TableChange::SetAutoSplit(options::parse_boolean(name, value.unwrap_or("false"))?),
        ("cache_ttl", _) => TableChange::SetCacheTtl(seconds()?),
        (_, Some(value)) if options::OPTIONS.contains(&name) => {
            TableChange::SetLeaderless(leaderless::parse_change(name, value, catalog)?)
        }
        _ if is_materialized => return Err(options::unrecognized(name)),
        (_, None) => return Err(Error::unsupported(format!("ALTER TABLE … RESET ({name}) is not supported"))),
        _ => {
            return Err(Error::unsupported(format!("ALTER TABLE … SET ({name} = …) is not supported")).hint(
                "Valid options are on_replica_down, auto_split, cache_ttl, write_quorum, read_quorum, sloppy_quorum \
                 and topology, and those of the layout: fragments, replicas, sites, replication and colocate_with.",
            ));
        }
    };
    Ok(CatalogCommand::AlterTable { table: table.name.clone(), change })
}
