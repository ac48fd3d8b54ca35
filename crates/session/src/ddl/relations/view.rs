//! Binds views and the queries of materialized views.
//!
//! Invariant: a stored query has no parameters, and neither changes nor locks rows.

use crate::ddl::clauses::stored;
use crate::ddl::names::duplicate_column;
use crate::ddl::table_parts::column::repeated_name;
use crate::ddl::{Binder, BoundDdl, rules};
use atoll_model::{CatalogCommand, Error, ErrorKind, NewTable, RefreshSettings, Result, clock};
use atoll_sql::algebra::{self, OutputColumn, Plan, Relation};
use atoll_sql::syntax::tree::{CreateView, Dml, Name, Persistence, TableQuery, TableSource};

pub(crate) fn create_view(binder: &Binder<'_>, create: &CreateView) -> Result<BoundDdl> {
    let CreateView { name, or_replace, if_not_exists, persistence, columns, .. } = create;
    let query = &rules::with_recursion(create);
    let name = binder.new_name(name)?;
    if *persistence == Persistence::Unlogged {
        return Err(Error::new(ErrorKind::Syntax, "views cannot be unlogged because they do not have storage"));
    }
    if *if_not_exists && binder.catalog.names().contains_key(&name) {
        return Ok(BoundDdl::skipped_existing("CREATE VIEW", &name));
    }
    let statement = Dml::from(query.clone());
    let plan = binder.plan(|context| context.statement(&statement, &[]))?;
    check_query(&plan)?;
    let columns = rename_columns(plan.output.unwrap_or_default(), columns)?;
    // A view whose stored query has become invalid can be replaced by any query.
    if *or_replace
        && binder.catalog.view(&name).is_some()
        && let Ok(Some(old)) = binder.definitions.relation(&name)
    {
        check_replacement(&old.columns, &columns)?;
    }
    let command = CatalogCommand::CreateView {
        name: name.clone(),
        columns: columns.iter().map(|column| column.name.to_string()).collect(),
        query: stored::query(binder, query)?,
        depends_on: binder.dependencies(&plan.accesses),
        replace: *or_replace,
    };
    let mut bound = BoundDdl::single("CREATE VIEW", command);
    rules::set_view_options(binder, &name, create, &mut bound)?;
    Ok(bound)
}

/// Returns the command that creates a materialized view, which is refreshed every `refresh` seconds.
pub(super) fn create_materialized(
    binder: &Binder<'_>,
    table: Box<NewTable>,
    clause: &TableQuery,
    refresh: Option<u64>,
) -> Result<CatalogCommand> {
    let TableSource::Query(query) = &clause.source else {
        return Err(Error::internal("materialized view has no query"));
    };
    let plan = binder.statement(&Dml::Query(query.clone()))?;
    check_query(&plan)?;
    Ok(CatalogCommand::CreateMaterialized {
        table,
        query: stored::query(binder, query)?,
        depends_on: binder.dependencies(&plan.accesses),
        refresh,
        as_of: clause.with_data.then(clock::now),
        settings: Some(RefreshSettings::from_zone(&binder.identity.zone)),
    })
}

/// Rejects a query that has parameters, locks rows or changes them.
fn check_query(plan: &Plan) -> Result<()> {
    if !plan.parameters.is_empty() {
        return Err(Error::new(ErrorKind::UndefinedParameter, "views cannot have parameters"));
    }
    plan.root.operators().into_iter().try_for_each(|operator| match operator {
        Relation::Lock(..) => Err(Error::unsupported("FOR UPDATE in a view is not supported")),
        Relation::Modify(..) => Err(Error::unsupported("views must not contain data-modifying statements in WITH")),
        _ => Ok(()),
    })
}

fn rename_columns(mut columns: Vec<OutputColumn>, names: &[Name]) -> Result<Vec<OutputColumn>> {
    if names.len() > columns.len() {
        return Err(Error::new(ErrorKind::Syntax, "CREATE VIEW specifies more column names than columns"));
    }
    for (column, name) in columns.iter_mut().zip(names) {
        column.name = name.clone();
    }
    match repeated_name(&columns) {
        Some(name) => Err(duplicate_column(name)),
        None => Ok(columns),
    }
}

/// Checks that a view's new columns start with its old ones.
fn check_replacement(old: &[algebra::Column], new: &[OutputColumn]) -> Result<()> {
    let changed = old.iter().zip(new).find(|(old, new)| old.name != new.name || old.ty != new.ty);
    let message = match changed {
        _ if old.len() > new.len() => "cannot drop columns from view".to_owned(),
        Some((old, new)) if old.name != new.name => {
            format!("cannot change name of view column \"{}\" to \"{}\"", old.name, new.name)
        }
        Some((old, new)) => {
            format!("cannot change data type of view column \"{}\" from {} to {}", old.name, old.ty, new.ty)
        }
        None => return Ok(()),
    };
    Err(Error::new(ErrorKind::InvalidTableDefinition, message))
}
