//! Binds SET (…), RESET (…), and the actions of ALTER TABLE that tune PostgreSQL's storage.
//!
//! Invariant: an action is accepted without effect only if it cannot change the result of a statement.

use crate::ddl::clauses::options;
use crate::ddl::table_parts::{column, index, index_method};
use crate::ddl::{Binder, BoundDdl};
use atoll_model::table_options::{Alteration, Scope, TableOption, TableOptions};
use atoll_model::{Catalog, Error, ErrorKind, GLOBAL_PARAMETER, ObjectId, Result, Table, TableChange, TableProperties};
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
    if !binder.catalog.placement().has_declared_fragments(table) {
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
    // The interval belongs to the column.
    pairs.sort_by_key(|(name, _)| name != "ttl_column");
    for (name, value) in pairs {
        if index.is_some() || options::is_storage_parameter(&name) {
            parameters.retain(|(other, _)| *other != name);
            parameters.extend((!is_reset).then_some((name, value)));
        } else if object.parent().is_some() {
            return Err(Error::unsupported("cannot alter a fragment separately from its table"));
        } else {
            let option = parse_option(catalog, table, &name, (!is_reset).then_some(&value))?;
            option.commands(&table.name).into_iter().for_each(|command| bound.apply(command));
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

/// Parses one of Atoll's options. Without a value, it gets the one that RESET sets.
fn parse_option(catalog: &Catalog, table: &Table, name: &str, value: Option<&str>) -> Result<TableOptions> {
    let is_materialized = catalog.materialized().contains_key(&table.id);
    let relation = if is_materialized { Scope::MaterializedView } else { Scope::Table };
    let definition = TableOptions::definition(name).filter(|option| option.is_valid_for(relation));
    if let Some(Alteration::InPlace { reset, .. }) = definition.map(|option| option.alteration)
        && let Some(text) = value.or(reset)
    {
        let mut parsed = TableOptions::default();
        parsed.set(name, text, catalog)?;
        return Ok(parsed);
    }
    if is_materialized {
        return Err(options::unrecognized(name));
    }
    if value.is_none() {
        return Err(Error::unsupported(format!("ALTER TABLE … RESET ({name}) is not supported")));
    }
    let is_in_place = |option: &TableOption| matches!(option.alteration, Alteration::InPlace { .. });
    let in_place = options::enumerate(&options::names(|option| is_in_place(option) && option.is_valid_for(relation)));
    let layout = options::enumerate(&options::names(|option| option.alteration == Alteration::Layout));
    Err(Error::unsupported(format!("ALTER TABLE … SET ({name} = …) is not supported"))
        .hint(format!("Valid options are {in_place}, and those of the layout: {layout}.")))
}
