//! CREATE INDEX.
//!
//! Invariant: an index that is not unique is validated and reserves its name, but has no contents.

use super::catalog::{Definition, qualified_name};
use super::heap::Heap;
use super::names;
use super::rejection::{reject, unsupported};
use super::scope::Scope;
use super::table_builder::require_ordered;
use atoll_model::Result;
use atoll_sql::algebra::{Table, UniqueKey};
use atoll_sql::functions::Environment;
use atoll_sql::syntax::tree::{CreateIndex, ExprKind, IndexElement, Name};
use std::sync::Arc;

pub(super) fn create(scope: &mut Scope<'_>, statement: &CreateIndex) -> Result<()> {
    let has_options = |key: &IndexElement| key.collation.is_some() || key.operator_class.is_some();
    reject(&[
        (statement.concurrently, "CONCURRENTLY"),
        (statement.access_method.as_ref().is_some_and(|method| method.as_str() != "btree"), "this access method"),
        (statement.keys.iter().any(has_options), "a collation or operator class"),
        (!statement.include.is_empty(), "INCLUDE"),
        (!statement.options.is_empty() || statement.tablespace.is_some(), "an index parameter"),
        (statement.nulls_not_distinct, "NULLS NOT DISTINCT"),
        (statement.unique && statement.filter.is_some(), "a partial unique index"),
    ])?;
    let object = names::require(scope, &statement.table.name)?;
    let (table, heap) = object.table()?;
    let parts = bind_keys(scope, table, statement)?;
    let is_taken = |name: &str| scope.catalog.find(&table.schema, name).is_some();
    let name = match &statement.name {
        Some(name) if statement.if_not_exists && is_taken(name) => return Ok(()),
        Some(name) => name.clone(),
        None => names::generate(&table.name, &parts.iter().map(Name::as_str).collect::<Vec<_>>(), "idx", is_taken),
    };
    scope.catalog.add(&table.schema, name.clone(), Definition::Index { constraint: false }, Some(table.oid))?;
    if statement.unique {
        let columns = statement.keys.iter().map(|key| plain_column(table, key)).collect::<Option<Vec<_>>>();
        let columns = columns.ok_or_else(|| unsupported("a unique index on an expression"))?;
        let mut table = Table::clone(table);
        table.unique_keys.push(UniqueKey { name, columns, primary: false });
        replace_table(scope, table, heap)?;
    }
    Ok(())
}

/// Removes the unique key of an index that is being dropped, if it has one.
pub(super) fn remove_key(scope: &mut Scope<'_>, table: u32, name: &Name) -> Result<()> {
    let object = scope.catalog.get(table)?.clone();
    let (table, heap) = object.table()?;
    let mut table = Table::clone(table);
    table.unique_keys.retain(|key| key.name != *name);
    replace_table(scope, table, heap)
}

/// Stores a table whose unique keys have changed.
fn replace_table(scope: &mut Scope<'_>, table: Table, rows: &Heap) -> Result<()> {
    let heap = Heap::build(&table, rows.to_rows(), scope.settings())?;
    scope.catalog.redefine(table.oid, Definition::Table(Arc::new(table), Arc::new(heap)));
    Ok(())
}

/// Validates the keys and the predicate, and returns a name for each key.
fn bind_keys(scope: &Scope<'_>, table: &Table, statement: &CreateIndex) -> Result<Vec<Name>> {
    let keys: Vec<String> = statement.keys.iter().map(|key| key.expr.to_string()).collect();
    let filter = statement.filter.as_ref().map(|filter| format!(" WHERE {filter}")).unwrap_or_default();
    let query = format!("SELECT {} FROM {}{filter}", keys.join(", "), qualified_name(table));
    let mut names = Vec::new();
    for column in scope.bind_generated(&query, &[])?.output.unwrap_or_default() {
        require_ordered(column.ty.id)?;
        names.push(if column.name == "?column?" { Name::from("expr") } else { column.name });
    }
    Ok(names)
}

fn plain_column(table: &Table, key: &IndexElement) -> Option<usize> {
    match &key.expr.kind {
        ExprKind::Column(path) => table.column_index(path.last()?),
        _ => None,
    }
}
