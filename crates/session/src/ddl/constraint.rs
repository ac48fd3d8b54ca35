//! Binds CHECK, UNIQUE, PRIMARY KEY and FOREIGN KEY, and adds them to a new table.
//!
//! Invariant: every accepted constraint is enforced. Modifiers that Atoll cannot honor, such as NOT VALID, MATCH FULL
//! or a deferred unique constraint, are rejected.

use super::names::strings;
use super::{Binder, expression, index, public_name};
use atoll_model::{
    BLOBS_TABLE, Deferral, Error, ErrorKind, NewForeignKey, NewIndex, NewTable, ReferentialAction, RelationName, Result,
};
use atoll_sql::syntax::tree::{self, ConstraintAttributes, ConstraintKind, Expr, IndexParameters, Name, UniqueKey};

/// A supported constraint that belongs to a table, even if it was written in a column's definition.
pub(super) enum TableConstraint<'a> {
    PrimaryKey { name: Option<String>, columns: Vec<String> },
    Unique(NewIndex),
    Check { name: Option<String>, expr: &'a Expr },
    ForeignKey(NewForeignKey),
}

/// Validates the clauses of a constraint, which is part of the definition of `column` if that is given. Returns `None`
/// for a property of the column, such as NOT NULL.
pub(super) fn resolve<'a>(
    binder: &Binder<'_>,
    table: &RelationName,
    constraint: &'a tree::Constraint,
    column: Option<&str>,
) -> Result<Option<TableConstraint<'a>>> {
    let ConstraintAttributes { deferrable, initially_deferred, not_valid, no_inherit } = constraint.attributes;
    if not_valid {
        return Err(Error::unsupported("NOT VALID constraints are not supported"));
    }
    if no_inherit {
        return Err(Error::unsupported("NO INHERIT constraints are not supported"));
    }
    let deferral = match (deferrable, initially_deferred) {
        (_, true) => Deferral::Deferred,
        (true, false) => Deferral::Immediate,
        (false, false) => Deferral::Never,
    };
    let name = constraint.name.as_deref().map(str::to_owned);
    let columns = |listed: &[Name]| column.map_or_else(|| strings(listed), |column| vec![column.to_owned()]);
    Ok(Some(match &constraint.kind {
        ConstraintKind::PrimaryKey(key) => {
            TableConstraint::PrimaryKey { name, columns: columns(key_columns(key, deferral)?) }
        }
        ConstraintKind::Unique(key) => {
            let columns = columns(key_columns(key, deferral)?);
            TableConstraint::Unique(NewIndex { name, columns, unique: true, constraint: true })
        }
        ConstraintKind::Check(expr) => TableConstraint::Check { name, expr },
        ConstraintKind::ForeignKey(key) => TableConstraint::ForeignKey(foreign_key(
            key,
            referenced_table(binder, table, &key.table)?,
            name,
            columns(&key.columns),
            deferral,
        )?),
        ConstraintKind::Exclude(_) => return Err(Error::unsupported("exclusion constraints are not supported")),
        ConstraintKind::Null
        | ConstraintKind::NotNull
        | ConstraintKind::Default(_)
        | ConstraintKind::Identity(_)
        | ConstraintKind::Generated(_) => return Ok(None),
    }))
}

/// Validates a primary key or unique constraint, and returns the columns that it lists.
fn key_columns(key: &UniqueKey, deferral: Deferral) -> Result<&[Name]> {
    let UniqueKey { columns, nulls_not_distinct, index, existing_index } = key;
    let IndexParameters { include, options, tablespace } = index;
    // Keys are checked after each statement, which also satisfies plain DEFERRABLE.
    if deferral == Deferral::Deferred {
        return Err(Error::unsupported("INITIALLY DEFERRED is not supported for primary key and unique constraints")
            .hint("Only foreign keys can be deferred."));
    }
    if existing_index.is_some() {
        return Err(Error::unsupported("USING INDEX is not supported in constraints"));
    }
    index::check_clauses(*nulls_not_distinct, include, options, tablespace.as_deref())?;
    Ok(columns)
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
    if *match_full {
        return Err(Error::unsupported("MATCH FULL and MATCH PARTIAL are not supported"));
    }
    if !on_delete_columns.is_empty() {
        return Err(Error::unsupported("a column list in ON DELETE is not supported"));
    }
    Ok(NewForeignKey {
        name,
        columns,
        parent,
        parent_columns: strings(referenced_columns),
        on_delete: referential_action(*on_delete, deferral)?,
        on_update: referential_action(*on_update, deferral)?,
        deferral,
    })
}

/// Resolves the parent of a foreign key of `child`, which may not be in the catalog yet.
fn referenced_table(binder: &Binder<'_>, child: &RelationName, name: &tree::QualifiedName) -> Result<RelationName> {
    if *name == public_name(BLOBS_TABLE) || name.name == BLOBS_TABLE {
        return Ok(BLOBS_TABLE.into());
    }
    let mut candidates = binder.schemas_for(name)?.into_iter().map(|schema| RelationName::new(schema, &name.name));
    let found = candidates.find(|candidate| candidate == child || binder.catalog.names.contains_key(candidate));
    found.map_or_else(|| binder.relation_name(name), Ok)
}

fn referential_action(action: tree::ReferentialAction, deferral: Deferral) -> Result<ReferentialAction> {
    use tree::ReferentialAction::{Cascade, NoAction, Restrict, SetDefault, SetNull};
    match action {
        Restrict if deferral != Deferral::Never => {
            Err(Error::unsupported("RESTRICT is not supported in a deferrable foreign key")
                .hint("Use NO ACTION, which rejects the same changes when the constraint is checked."))
        }
        NoAction | Restrict => Ok(ReferentialAction::NoAction),
        Cascade => Ok(ReferentialAction::Cascade),
        SetNull => Ok(ReferentialAction::SetNull),
        SetDefault => Err(Error::unsupported("foreign key action SET DEFAULT is not supported")),
    }
}

/// Adds a constraint to a new table, which already has all its columns.
pub(super) fn add(binder: &Binder<'_>, table: &mut NewTable, constraint: TableConstraint<'_>) -> Result<()> {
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
            let columns: Vec<_> = table.columns.iter().map(|column| (column.name.as_str(), &column.ty)).collect();
            let check = expression::bind_check(binder, expr, &columns)?;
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

/// Sets the primary key of a new table, and makes its columns NOT NULL.
pub(super) fn set_primary_key(table: &mut NewTable, name: Option<String>, columns: Vec<String>) -> Result<()> {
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
