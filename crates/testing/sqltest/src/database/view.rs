//! CREATE VIEW.
//!
//! Invariant: a view records the objects that its query names, and no view uses itself.

use super::catalog::{Definition, Object, TEMPORARY_SCHEMA};
use super::rejection::reject;
use super::scope::Scope;
use super::table_builder::TableBuilder;
use super::{execute, functions, names, select_into};
use atoll_model::{Error, ErrorKind, Result};
use atoll_sql::algebra::{Relation, Table};
use atoll_sql::syntax::tree::{CreateView, Dml, Persistence, Query};
use atoll_sql::syntax::{parse_query, quote_identifier};
use std::sync::Arc;

pub(super) fn create(scope: &mut Scope<'_>, statement: &CreateView) -> Result<()> {
    reject(&[
        (!statement.options.is_empty() || statement.check_option.is_some(), "a view option"),
        (statement.persistence == Persistence::Unlogged, "an unlogged view"),
    ])?;
    let query = if statement.recursive { recursive_query(statement)? } else { statement.query.clone() };
    let plan = scope.bind(scope.text, &Dml::Query(Box::new(query.clone())), &[])?;
    let mut modifies = false;
    plan.root.walk(&mut |relation| modifies |= matches!(relation, Relation::Modify(..)));
    if modifies {
        return Err(Error::unsupported("views must not contain data-modifying statements in WITH"));
    }
    if !plan.parameters.is_empty() {
        return Err(Error::new(ErrorKind::UndefinedParameter, "there is no parameter $1"));
    }

    let is_temporary = plan.accesses.iter().any(|access| access.table.schema == TEMPORARY_SCHEMA);
    let persistence = if is_temporary { Persistence::Temporary } else { statement.persistence };
    let schema = names::schema_for(scope, &statement.name, persistence)?;
    let name = statement.name.name.clone();
    let replaced = scope.catalog.find(&schema, &name).filter(|_| statement.or_replace).cloned();
    let oid = replaced.as_ref().map_or_else(|| scope.catalog.allocate_oid(), |object| object.oid);
    reject(&[(plan.accesses.iter().any(|access| access.table.oid == oid), "a view that uses itself")])?;

    let mut builder = TableBuilder::create(oid, schema.clone(), name.clone());
    select_into::add_result_columns(
        &mut builder,
        execute::result_columns(&plan).unwrap_or_default(),
        &statement.columns,
    )?;
    let view = Table { view: Some(query), ..builder.table };
    if let Some(replaced) = &replaced {
        check_replacement(scope, replaced, &view)?;
    }
    let mut uses = functions::named_objects(scope, &plan)?;
    uses.extend(plan.accesses.iter().filter(|access| access.view.is_none()).map(|access| access.table.oid));
    scope.catalog.put(Object { oid, schema, name, definition: Definition::View(Arc::new(view)), owner: None, uses })
}

/// Returns the query that CREATE RECURSIVE VIEW stands for.
fn recursive_query(statement: &CreateView) -> Result<Query> {
    let name = quote_identifier(&statement.name.name);
    let columns = statement.columns.iter().map(|column| quote_identifier(column)).collect::<Vec<_>>().join(", ");
    parse_query(&format!("WITH RECURSIVE {name} ({columns}) AS ({}) SELECT {columns} FROM {name}", statement.query))
        .map_err(Error::without_position)
}

/// Checks that a new definition only appends columns.
fn check_replacement(scope: &Scope<'_>, replaced: &Object, new: &Table) -> Result<()> {
    let Definition::View(old) = &replaced.definition else { return Err(replaced.wrong_kind("a view")) };
    let mut pairs = old.columns.iter().zip(&new.columns);
    if new.columns.len() < old.columns.len() || pairs.any(|(old, new)| old.name != new.name || old.ty != new.ty) {
        return Err(Error::new(ErrorKind::InvalidTableDefinition, "cannot drop or change columns of a view"));
    }
    let is_used = scope.catalog.objects().any(|other| other.uses.contains(&replaced.oid));
    reject(&[(is_used && new.columns.len() > old.columns.len(), "adding a column to a view that another uses")])
}
