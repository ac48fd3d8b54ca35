//! Adds constraints to an existing table.
//!
//! Invariant: a constraint is added only after a query has verified that every row satisfies it, in the same
//! transaction and under the table's exclusive lock.

use super::constraint::TableConstraint;
use super::names::column_names;
use super::steps::CatalogPreview;
use super::{Binder, BoundDdl, column, expression, primary_key, undefined_table, validation};
use atoll_model::{BLOBS_TABLE, Catalog, CatalogCommand, Error, ErrorKind, NewForeignKey, Result, Table, TableChange};
use atoll_sql::syntax::tree::Expr;

/// Returns true if the table has a constraint with this name.
pub(super) fn exists(table: &Table, name: &str) -> bool {
    table.checks.iter().any(|check| check.name == name)
        || table.foreign_keys.iter().any(|key| key.name == name)
        || table.indexes.iter().any(|index| index.constraint && index.name == name)
        || table.primary_key.as_deref() == Some(name)
}

/// Appends the steps that add a constraint. The constraint sees the effects of the steps that `bound` already has.
pub(super) fn add_constraint(
    binder: &Binder<'_>,
    table: &Table,
    constraint: TableConstraint<'_>,
    preview: &mut CatalogPreview,
    bound: &mut BoundDdl,
) -> Result<()> {
    let refers_to_blobs = matches!(&constraint, TableConstraint::ForeignKey(key) if key.parent.as_str() == BLOBS_TABLE);
    if refers_to_blobs && binder.catalog.table(BLOBS_TABLE).is_none() {
        bound.apply(CatalogCommand::CreateBlobs);
    }
    let catalog = preview.after(bound)?;
    let table = catalog.table(&table.name).ok_or_else(|| undefined_table(&table.name))?;
    match constraint {
        TableConstraint::Check { name, expr } => add_check(binder, table, name, expr, bound),
        TableConstraint::ForeignKey(key) => add_foreign_key(catalog, table, key, bound),
        TableConstraint::PrimaryKey { name, columns } => {
            primary_key::add_primary_key(catalog, table, name, columns, bound)
        }
        TableConstraint::Unique(index) => {
            bound.apply(CatalogCommand::CreateIndex { table: table.name.clone(), index });
            Ok(())
        }
    }
}

fn add_check(
    binder: &Binder<'_>,
    table: &Table,
    name: Option<String>,
    expr: &Expr,
    bound: &mut BoundDdl,
) -> Result<()> {
    let columns: Vec<_> = column::visible(table).map(|column| (column.name.as_str(), &column.ty)).collect();
    let check = expression::bind_check(binder, expr, &columns)?;
    let name = name.unwrap_or_else(|| check.default_name(&table.name, |name| exists(table, name)));
    if exists(table, &name) {
        let message = format!("constraint \"{name}\" for relation \"{}\" already exists", table.name);
        return Err(Error::new(ErrorKind::DuplicateObject, message));
    }
    bound.steps.push(validation::check(binder.catalog, &table.name, &name, &check.expression)?);
    bound.alter(table, TableChange::AddCheck { name, expression: check.expression });
    Ok(())
}

fn add_foreign_key(catalog: &Catalog, table: &Table, mut key: NewForeignKey, bound: &mut BoundDdl) -> Result<()> {
    let parent = catalog.table(&key.parent).ok_or_else(|| undefined_table(&key.parent))?;
    if key.parent_columns.is_empty() {
        if parent.has_hidden_key() {
            let message = format!("there is no primary key for referenced table \"{}\"", parent.name);
            return Err(Error::new(ErrorKind::UndefinedObject, message));
        }
        key.parent_columns = column_names(parent, &parent.key);
    }
    if key.parent_columns.len() != key.columns.len() {
        let message = "number of referencing and referenced columns for foreign key disagree";
        return Err(Error::new(ErrorKind::InvalidForeignKey, message));
    }
    bound.steps.push(validation::foreign_key(catalog, &table.name, &key));
    let command = CatalogCommand::AlterTable { table: table.name.clone(), change: TableChange::AddForeignKey(key) };
    // The catalog reports unsuitable columns more clearly than the validation query would.
    catalog.apply(&command)?;
    bound.apply(command);
    Ok(())
}
