//! CREATE TABLE, SELECT INTO, ALTER TABLE and TRUNCATE.

use super::catalog::{Definition, qualified_name};
use super::rejection::{reject, unsupported};
use super::scope::Scope;
use super::select_into::add_result_columns;
use super::session::Output;
use super::table_builder::{NewKey, TableBuilder};
use super::{execute, names};
use atoll_model::{Error, ErrorKind, Result};
use atoll_sql::algebra::{Column, ColumnDefault};
use atoll_sql::syntax::quote_identifier;
use atoll_sql::syntax::tree::{
    AlterTable, ColumnDefinition, Constraint, ConstraintKind, CreateTable, Dml, LikeOption, ObjectKind, OnCommit,
    QualifiedName, TableAction, TableElement, TableQuery, TableReference, TableSource,
};
use std::sync::Arc;

pub(super) fn create(scope: &mut Scope<'_>, statement: &CreateTable) -> Result<Output> {
    reject(&[
        (statement.kind != ObjectKind::Table, "a materialized view or topic"),
        (statement.of_type.is_some(), "a typed table"),
        (statement.partition_of.is_some() || statement.partition_by.is_some(), "partitioning"),
        (!statement.inherits.is_empty(), "inheritance"),
        (statement.access_method.is_some() || statement.tablespace.is_some(), "an access method or tablespace"),
        (!statement.options.is_empty() || !statement.site_options.is_empty(), "a table option"),
        (statement.on_commit.is_some_and(|action| action != OnCommit::PreserveRows), "ON COMMIT"),
        (statement.query.is_some() && !statement.elements.is_empty(), "AS with column definitions"),
    ])?;
    let schema = names::schema_for(scope, &statement.name, statement.persistence)?;
    if statement.if_not_exists && scope.catalog.find(&schema, &statement.name.name).is_some() {
        return Ok(Output::command(if statement.query.is_some() { "CREATE TABLE AS" } else { "CREATE TABLE" }));
    }
    let mut builder = TableBuilder::create(scope.catalog.allocate_oid(), schema, statement.name.name.clone());
    if let Some(query) = &statement.query {
        return create_from_query(scope, builder, query);
    }
    for element in &statement.elements {
        match element {
            TableElement::Column(column) => builder.add_column(scope, column)?,
            TableElement::Constraint(constraint) => builder.add_constraint(constraint, None)?,
            TableElement::Like { table, options } => copy_definition(scope, &mut builder, table, options)?,
        }
    }
    builder.finish(scope, Vec::new())?;
    Ok(Output::command("CREATE TABLE"))
}

fn create_from_query(scope: &mut Scope<'_>, mut builder: TableBuilder, query: &TableQuery) -> Result<Output> {
    let (columns, rows) = match &query.source {
        TableSource::Query(source) => {
            let plan = scope.bind(scope.text, &Dml::Query(source.clone()), &[])?;
            reject(&[(!plan.parameters.is_empty(), "a parameter in CREATE TABLE AS")])?;
            let rows = if query.with_data { scope.run(&plan, &[Vec::new()])? } else { Vec::new() };
            (execute::result_columns(&plan), rows)
        }
        TableSource::Execute(execute) => {
            reject(&[(!query.with_data, "EXECUTE with NO DATA")])?;
            let output = execute::run_execute(scope, execute)?;
            (output.columns.filter(|_| output.tag.starts_with("SELECT")), output.rows)
        }
    };
    let columns =
        columns.ok_or_else(|| Error::new(ErrorKind::WrongObjectType, "prepared statement is not a SELECT"))?;
    add_result_columns(&mut builder, columns, &query.columns)?;
    let tag = if query.with_data { format!("SELECT {}", rows.len()) } else { "CREATE TABLE AS".to_owned() };
    builder.finish(scope, rows)?;
    Ok(Output::command(tag))
}

/// Applies a LIKE clause.
fn copy_definition(
    scope: &Scope<'_>,
    builder: &mut TableBuilder,
    name: &QualifiedName,
    options: &[(LikeOption, bool)],
) -> Result<()> {
    let source = scope.context().table(name)?;
    let includes = |wanted: LikeOption| {
        let last = options.iter().rfind(|(option, _)| *option == wanted || *option == LikeOption::All);
        last.is_some_and(|(_, including)| *including)
    };
    for column in &source.columns {
        let keeps_default = match &column.default {
            Some(ColumnDefault::Expression(_)) => includes(LikeOption::Defaults),
            Some(ColumnDefault::Generated(_)) => includes(LikeOption::Generated),
            Some(ColumnDefault::Identity { .. }) if includes(LikeOption::Identity) => {
                return Err(unsupported("INCLUDING IDENTITY"));
            }
            _ => false,
        };
        builder.push_column(Column { default: column.default.clone().filter(|_| keeps_default), ..column.clone() })?;
    }
    if includes(LikeOption::Constraints) {
        builder.checks.extend(source.checks.iter().map(|(name, expr)| (Some(name.clone()), expr.clone())));
    }
    if includes(LikeOption::Indexes) {
        for key in &source.unique_keys {
            let columns = key.columns.iter().map(|&index| source.columns[index].name.clone()).collect();
            builder.keys.push(NewKey { name: None, columns, primary: key.primary });
        }
    }
    Ok(())
}

pub(super) fn alter(scope: &mut Scope<'_>, statement: &AlterTable) -> Result<()> {
    reject(&[(statement.kind != ObjectKind::Table, "ALTER of this kind of object")])?;
    if statement.if_exists && names::find(scope, &statement.table.name)?.is_none() {
        return Ok(());
    }
    let oid = names::require(scope, &statement.table.name)?.oid;
    statement.actions.iter().try_for_each(|action| match action {
        TableAction::AddColumn { column, if_not_exists, .. } => add_column(scope, oid, column, *if_not_exists),
        TableAction::AddConstraint(constraint) => add_constraint(scope, oid, constraint),
        _ => Err(unsupported("this form of ALTER TABLE")),
    })
}

fn add_column(scope: &mut Scope<'_>, oid: u32, column: &ColumnDefinition, if_not_exists: bool) -> Result<()> {
    let object = scope.catalog.get(oid)?.clone();
    let (table, heap) = object.table()?;
    let name = &column.name.name;
    if table.column_index(name).is_some() {
        let message = format!("column \"{name}\" of relation \"{}\" already exists", table.name);
        return if if_not_exists { Ok(()) } else { Err(Error::new(ErrorKind::DuplicateColumn, message)) };
    }
    // A view is stored as written, so the new column could change the meaning of `*` or of a name in it.
    let has_view = scope.catalog.objects().any(|other| other.kind() == ObjectKind::View && other.uses.contains(&oid));
    reject(&[(has_view, "adding a column to a table that a view uses")])?;
    let mut builder = TableBuilder::alter(table);
    builder.add_column(scope, column)?;
    builder.finish(scope, heap.to_rows())?;
    // The update computes the new values, checks their constraints, and keeps the order of the rows.
    let update = format!("UPDATE {} SET {} = DEFAULT", qualified_name(table), quote_identifier(name));
    let plan = scope.bind_generated(&update, &[])?;
    scope.run(&plan, &[Vec::new()])?;
    Ok(())
}

fn add_constraint(scope: &mut Scope<'_>, oid: u32, constraint: &Constraint) -> Result<()> {
    let object = scope.catalog.get(oid)?.clone();
    let (table, heap) = object.table()?;
    reject(&[(matches!(constraint.kind, ConstraintKind::Check(_)), "adding a CHECK constraint")])?;
    if let ConstraintKind::PrimaryKey(key) = &constraint.kind {
        let has_null = |index: usize| heap.rows().any(|row| row.values[index].is_null());
        if let Some(name) = key.columns.iter().find(|name| table.column_index(name).is_some_and(has_null)) {
            let message = format!("column \"{name}\" of relation \"{}\" contains null values", table.name);
            return Err(Error::new(ErrorKind::NotNullViolation, message));
        }
    }
    let mut builder = TableBuilder::alter(table);
    builder.add_constraint(constraint, None)?;
    builder.finish(scope, heap.to_rows())
}

/// Runs TRUNCATE. CASCADE makes no difference, because there are no foreign keys.
pub(super) fn truncate(scope: &mut Scope<'_>, tables: &[TableReference], restart_identity: bool) -> Result<()> {
    for reference in tables {
        let object = names::require(scope, &reference.name)?;
        let (table, _) = object.table()?;
        let mut changes = vec![(object.oid, Definition::Table(Arc::clone(table), Arc::default()))];
        for owned in scope.catalog.objects().filter(|other| restart_identity && other.owner == Some(object.oid)) {
            if let Definition::Sequence(sequence) = &owned.definition {
                changes.push((owned.oid, Definition::Sequence(Arc::new(sequence.restarted()))));
            }
        }
        for (oid, definition) in changes {
            scope.catalog.redefine(oid, definition);
        }
    }
    Ok(())
}
