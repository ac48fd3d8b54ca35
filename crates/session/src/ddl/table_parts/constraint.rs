//! Binds CHECK, UNIQUE, PRIMARY KEY and FOREIGN KEY, and adds them to a new table.
//!
//! Invariant: every accepted constraint is enforced. NOT VALID exempts only the rows that exist when it is added.

use super::index_constraint;
use super::table_constraint::{TableConstraint, deferral};
use crate::ddl::clauses::expression::BoundCheck;
use crate::ddl::clauses::{expression, generated};
use crate::ddl::names::strings;
use crate::ddl::{Binder, public_name};
use atoll_model::{
    BLOBS_TABLE, Deferral, Error, ErrorKind, ForeignKeyOptions, NewColumn, NewForeignKey, NewIndex, NewTable,
    ReferentialAction, RelationName, Result,
};
use atoll_query::user_types::ColumnType;
use atoll_sql::syntax::tree::{self, ConstraintKind, Expr, Name};

/// Validates the clauses of a constraint, which is part of the definition of `column` if that is given. Returns `None`
/// for a property of the column, such as NOT NULL.
pub(crate) fn resolve<'a>(
    binder: &Binder<'_>,
    table: &RelationName,
    constraint: &'a tree::Constraint,
    column: Option<&str>,
) -> Result<Option<TableConstraint<'a>>> {
    let deferral = deferral(constraint.attributes);
    let name = constraint.name.as_deref().map(str::to_owned);
    let columns = |listed: &[Name]| column.map_or_else(|| strings(listed), |column| vec![column.to_owned()]);
    Ok(Some(match &constraint.kind {
        ConstraintKind::PrimaryKey(key) | ConstraintKind::Unique(key) if key.existing_index.is_some() => {
            return Err(Error::unsupported("cannot use an existing index in CREATE TABLE"));
        }
        ConstraintKind::PrimaryKey(key) => {
            index_constraint::primary_key(index_constraint::unique(name, columns(&key.columns), key, deferral)?)
        }
        ConstraintKind::Unique(key) => {
            TableConstraint::Unique(index_constraint::unique(name, columns(&key.columns), key, deferral)?)
        }
        ConstraintKind::Check(expr) => TableConstraint::Check { name, expr },
        ConstraintKind::ForeignKey(key) => TableConstraint::ForeignKey(foreign_key(
            key,
            referenced_table(binder, table, &key.table)?,
            name,
            columns(&key.columns),
            deferral,
        )?),
        ConstraintKind::Exclude(key) => TableConstraint::Unique(index_constraint::exclusion(name, key, deferral)?),
        ConstraintKind::Null
        | ConstraintKind::NotNull
        | ConstraintKind::NotNullColumn(_)
        | ConstraintKind::Default(_)
        | ConstraintKind::Identity(_)
        | ConstraintKind::Generated(_) => return Ok(None),
    }))
}

fn foreign_key(
    key: &tree::ForeignKey,
    parent: RelationName,
    name: Option<String>,
    columns: Vec<String>,
    deferral: Deferral,
) -> Result<NewForeignKey> {
    let tree::ForeignKey {
        columns: _,
        table: _,
        referenced_columns,
        match_full,
        on_update,
        on_delete,
        on_delete_columns,
    } = key;
    let position = |name: &Name| {
        columns.iter().position(|column| column == name).ok_or_else(|| {
            let message = format!("column \"{name}\" referenced in ON DELETE SET action must be part of foreign key");
            Error::new(ErrorKind::InvalidColumnReference, message)
        })
    };
    let options = ForeignKeyOptions {
        not_valid: false,
        compared: None,
        rank: 0,
        match_full: *match_full,
        restricts_delete: *on_delete == tree::ReferentialAction::Restrict,
        restricts_update: *on_update == tree::ReferentialAction::Restrict,
        delete_columns: on_delete_columns.iter().map(position).collect::<Result<_>>()?,
    };
    Ok(NewForeignKey {
        name,
        columns,
        parent,
        parent_columns: strings(referenced_columns),
        on_delete: referential_action(*on_delete),
        on_update: referential_action(*on_update),
        options,
        deferral,
    })
}

/// Resolves the parent of a foreign key of `child`, which may not be in the catalog yet.
fn referenced_table(binder: &Binder<'_>, child: &RelationName, name: &tree::QualifiedName) -> Result<RelationName> {
    if *name == public_name(BLOBS_TABLE) || name.name == BLOBS_TABLE {
        return Ok(BLOBS_TABLE.into());
    }
    let mut candidates = binder.schemas_for(name)?.into_iter().map(|schema| RelationName::new(schema, &name.name));
    let found = candidates.find(|candidate| candidate == child || binder.catalog.names().contains_key(candidate));
    found.map_or_else(|| binder.relation_name(name), Ok)
}

fn referential_action(action: tree::ReferentialAction) -> ReferentialAction {
    use tree::ReferentialAction::{Cascade, NoAction, Restrict, SetDefault, SetNull};
    match action {
        NoAction | Restrict => ReferentialAction::NoAction,
        Cascade => ReferentialAction::Cascade,
        SetNull => ReferentialAction::SetNull,
        SetDefault => ReferentialAction::SetDefault,
    }
}

/// Adds a constraint to a new table, which already has all its columns.
pub(crate) fn add(binder: &Binder<'_>, table: &mut NewTable, constraint: TableConstraint<'_>) -> Result<()> {
    match constraint {
        TableConstraint::PrimaryKey { name, columns } => set_primary_key(table, name, columns)?,
        TableConstraint::Unique(index) => {
            check_columns_exist(table, &index.columns, "named in key")?;
            table.uniques.push(index);
        }
        TableConstraint::ForeignKey(key) => {
            check_columns_exist(table, &key.columns, "referenced in foreign key constraint")?;
            table.foreign_keys.push(key);
        }
        TableConstraint::Check { name, expr } => {
            let check = bind_check(binder, &table.name, &table.columns, expr)?;
            let is_taken = |name: &str| table.checks.iter().any(|(other, _)| other == name);
            let name = name.unwrap_or_else(|| check.default_name(&table.name, is_taken));
            if is_taken(&name) {
                let message = format!("check constraint \"{name}\" already exists");
                return Err(Error::new(ErrorKind::DuplicateObject, message));
            }
            table.checks.push((name, check.expression));
        }
    }
    Ok(())
}

/// Adds the indexes whose sort keys the foreign keys of a new table compare.
pub(crate) fn add_supporting_indexes(binder: &Binder<'_>, table: &mut NewTable) {
    for column in &table.columns {
        let is_referencing = table.foreign_keys.iter().any(|key| key.columns.contains(&column.name));
        if is_referencing && binder.catalog.objects().needs_sort_key(&generated::draft_column(column, 0)) {
            table.uniques.push(NewIndex::new(vec![column.name.clone()]));
        }
    }
}

/// Binds the condition of a CHECK constraint over the columns of a table.
pub(crate) fn bind_check(
    binder: &Binder<'_>,
    table: &RelationName,
    columns: &[NewColumn],
    expr: &Expr,
) -> Result<BoundCheck> {
    let mut typed = Vec::with_capacity(columns.len());
    for column in columns {
        typed.push((column.name.as_str(), ColumnType::of(binder.catalog, &column.ty, column.declared)?.ty));
    }
    expression::bind_check(binder, table, expr, &typed)
}

/// Sets the primary key of a new table, and makes its columns NOT NULL.
pub(crate) fn set_primary_key(table: &mut NewTable, name: Option<String>, columns: Vec<String>) -> Result<()> {
    if table.primary_key.is_some() {
        return Err(multiple_primary_keys(&table.name));
    }
    check_columns_exist(table, &columns, "named in key")?;
    for (position, column) in columns.iter().enumerate() {
        if columns[..position].contains(column) {
            let message = format!("column \"{column}\" appears twice in primary key constraint");
            return Err(Error::new(ErrorKind::DuplicateColumn, message));
        }
    }
    for column in &mut table.columns {
        column.not_null |= columns.contains(&column.name);
    }
    table.primary_key = Some((name, columns));
    Ok(())
}

pub(super) fn multiple_primary_keys(table: &str) -> Error {
    let message = format!("multiple primary keys for table \"{table}\" are not allowed");
    Error::new(ErrorKind::InvalidTableDefinition, message)
}

/// Checks that a new table has the given columns. `usage` describes them in the error.
pub(super) fn check_columns_exist(table: &NewTable, names: &[String], usage: &str) -> Result<()> {
    match names.iter().find(|name| table.columns.iter().all(|column| column.name != **name)) {
        Some(name) => Err(Error::new(ErrorKind::UndefinedColumn, format!("column \"{name}\" {usage} does not exist"))),
        None => Ok(()),
    }
}
