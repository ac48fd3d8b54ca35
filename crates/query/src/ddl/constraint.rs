//! Binds CHECK, UNIQUE, PRIMARY KEY and FOREIGN KEY as column constraints, table constraints and ADD CONSTRAINT.
//!
//! Invariant: every accepted constraint is enforced. Modifiers that Atoll cannot honor, such as NOT ENFORCED, MATCH
//! FULL or a deferred unique constraint, are rejected.

use super::create::{constraint_name, find_key_column};
use super::{Binder, expression, relation_name};
use crate::syntax::fold;
use atoll_model::{
    BLOBS_TABLE, Deferral, Error, ErrorKind, NewForeignKey, NewIndex, NewTable, ReferentialAction, Result, SqlType,
};
use datafusion::sql::sqlparser::ast::{
    self, ColumnOption, ColumnOptionDef, ConstraintCharacteristics, ConstraintReferenceMatchKind, ForeignKeyConstraint,
    IndexColumn, NullsDistinctOption, ObjectName, TableConstraint,
};

impl Binder<'_> {
    /// Binds a column constraint.
    pub(super) fn column_constraint(&self, table: &mut NewTable, column: &str, def: &ColumnOptionDef) -> Result<()> {
        let name = def.name.as_ref().map(fold);
        match &def.option {
            ColumnOption::PrimaryKey(key) => {
                check_characteristics(key.characteristics.as_ref())?;
                set_primary_key(table, name, vec![column.to_string()])
            }
            ColumnOption::Unique(unique) => {
                check_characteristics(unique.characteristics.as_ref())?;
                check_nulls_distinct(unique.nulls_distinct)?;
                table.uniques.push(NewIndex {
                    name,
                    columns: vec![column.to_string()],
                    unique: true,
                    constraint: true,
                });
                Ok(())
            }
            ColumnOption::Check(check) => self.add_check(table, name, &check.expr, check.enforced),
            ColumnOption::ForeignKey(key) => {
                let mut new_key = foreign_key(key)?;
                new_key.name = name.or(new_key.name);
                new_key.columns = vec![column.to_string()];
                table.foreign_keys.push(new_key);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Binds a table constraint in CREATE TABLE.
    pub(super) fn table_constraint(&self, table: &mut NewTable, constraint: &TableConstraint) -> Result<()> {
        let name = constraint_name(constraint);
        match constraint {
            TableConstraint::PrimaryKey(key) => {
                check_characteristics(key.characteristics.as_ref())?;
                set_primary_key(table, name, index_columns(&key.columns)?)
            }
            TableConstraint::Unique(unique) => {
                check_characteristics(unique.characteristics.as_ref())?;
                check_nulls_distinct(unique.nulls_distinct)?;
                let columns = index_columns(&unique.columns)?;
                for column in &columns {
                    find_key_column(&mut table.columns, column)?;
                }
                table.uniques.push(NewIndex { name, columns, unique: true, constraint: true });
                Ok(())
            }
            TableConstraint::ForeignKey(key) => {
                let new_key = foreign_key(key)?;
                for column in &new_key.columns {
                    if !table.columns.iter().any(|c| c.name == *column) {
                        return Err(Error::new(
                            ErrorKind::UndefinedColumn,
                            format!("column \"{column}\" referenced in foreign key constraint does not exist"),
                        ));
                    }
                }
                table.foreign_keys.push(new_key);
                Ok(())
            }
            TableConstraint::Check(check) => self.add_check(table, name, &check.expr, check.enforced),
            other => Err(Error::unsupported(format!("constraint {other} is not supported"))),
        }
    }

    fn add_check(
        &self,
        table: &mut NewTable,
        name: Option<String>,
        expr: &ast::Expr,
        enforced: Option<bool>,
    ) -> Result<()> {
        if enforced == Some(false) {
            return Err(Error::unsupported("NOT ENFORCED constraints are not supported"));
        }
        let columns: Vec<(String, SqlType)> = table.columns.iter().map(|c| (c.name.clone(), c.ty.clone())).collect();
        self.validate_check(expr, &columns)?;
        let taken: Vec<&str> = table.checks.iter().map(|(n, _)| n.as_str()).collect();
        let name = match name {
            Some(name) if taken.contains(&name.as_str()) => {
                return Err(Error::new(
                    ErrorKind::DuplicateObject,
                    format!("check constraint \"{name}\" already exists"),
                ));
            }
            Some(name) => name,
            None => default_check_name(&table.name, expr, |n| taken.contains(&n)),
        };
        table.checks.push((name, expr.to_string()));
        Ok(())
    }
}

/// Returns PostgreSQL's default name for a CHECK constraint. The name includes the column name if the expression
/// references exactly one column.
pub(super) fn default_check_name(table: &str, expr: &ast::Expr, taken: impl Fn(&str) -> bool) -> String {
    match expression::referenced_columns(expr).as_slice() {
        [column] => atoll_model::choose_name(table, column, "check", taken),
        _ => atoll_model::choose_name(table, "", "check", taken),
    }
}

fn set_primary_key(table: &mut NewTable, name: Option<String>, columns: Vec<String>) -> Result<()> {
    if table.primary_key.is_some() {
        return Err(Error::new(
            ErrorKind::InvalidTableDefinition,
            format!("multiple primary keys for table \"{}\" are not allowed", table.name),
        ));
    }
    for (position, column) in columns.iter().enumerate() {
        if columns[..position].contains(column) {
            return Err(Error::new(
                ErrorKind::DuplicateColumn,
                format!("column \"{column}\" appears twice in primary key constraint"),
            ));
        }
        find_key_column(&mut table.columns, column)?;
    }
    table.primary_key = Some((name, columns));
    Ok(())
}

/// Returns the column names of an index or key.
///
/// # Errors
/// `NotSupported` for expressions, DESC, and NULLS FIRST or LAST.
pub(super) fn index_columns(columns: &[IndexColumn]) -> Result<Vec<String>> {
    columns
        .iter()
        .map(|column| {
            if column.column.options.asc == Some(false) || column.column.options.nulls_first.is_some() {
                return Err(Error::unsupported("DESC, NULLS FIRST and NULLS LAST are not supported in indexes")
                    .detail("Indexes are in ascending order with NULLs last, and can be scanned backward."));
            }
            // Operator classes are ignored, because each type has only one ordering.
            match &column.column.expr {
                ast::Expr::Identifier(name) => Ok(fold(name)),
                ast::Expr::Nested(_) | ast::Expr::Function(_) => {
                    Err(Error::unsupported("indexes on expressions are not supported")
                        .hint("Store the value in a separate column and index that column."))
                }
                other => Err(Error::unsupported(format!("index on {other} is not supported"))),
            }
        })
        .collect()
}

/// Resolves the referenced table of a foreign key. The blobs table is the only system table that can be referenced.
fn parent_name(name: &ObjectName) -> Result<String> {
    let parts: Vec<String> = name.0.iter().filter_map(|part| part.as_ident()).map(fold).collect();
    if parts.join(".") == BLOBS_TABLE { Ok(BLOBS_TABLE.to_owned()) } else { relation_name(name) }
}

/// Binds a foreign key. For a column's REFERENCES clause, the list of referencing columns is empty.
pub(super) fn foreign_key(key: &ForeignKeyConstraint) -> Result<NewForeignKey> {
    let deferral = deferral(key.characteristics.as_ref())?;
    let restricts = [&key.on_delete, &key.on_update].contains(&&Some(ast::ReferentialAction::Restrict));
    if restricts && deferral != Deferral::Never {
        return Err(Error::unsupported("RESTRICT is not supported in a deferrable foreign key")
            .hint("Use NO ACTION, which rejects the same changes when the constraint is checked."));
    }
    if matches!(key.match_kind, Some(ConstraintReferenceMatchKind::Full | ConstraintReferenceMatchKind::Partial)) {
        return Err(Error::unsupported("MATCH FULL and MATCH PARTIAL are not supported"));
    }
    let action = |a: &Option<ast::ReferentialAction>| {
        Ok(match a {
            None | Some(ast::ReferentialAction::NoAction | ast::ReferentialAction::Restrict) => {
                ReferentialAction::NoAction
            }
            Some(ast::ReferentialAction::Cascade) => ReferentialAction::Cascade,
            Some(ast::ReferentialAction::SetNull) => ReferentialAction::SetNull,
            Some(ast::ReferentialAction::SetDefault) => {
                return Err(Error::unsupported("foreign key action SET DEFAULT is not supported"));
            }
        })
    };
    Ok(NewForeignKey {
        name: key.name.as_ref().map(fold),
        columns: key.columns.iter().map(fold).collect(),
        parent: parent_name(&key.foreign_table)?,
        parent_columns: key.referred_columns.iter().map(fold).collect(),
        on_delete: action(&key.on_delete)?,
        on_update: action(&key.on_update)?,
        deferral,
    })
}

fn deferral(characteristics: Option<&ConstraintCharacteristics>) -> Result<Deferral> {
    let Some(characteristics) = characteristics else { return Ok(Deferral::Never) };
    if characteristics.enforced == Some(false) {
        return Err(Error::unsupported("NOT ENFORCED constraints are not supported"));
    }
    match (characteristics.deferrable, &characteristics.initially) {
        (Some(false), Some(ast::DeferrableInitial::Deferred)) => {
            Err(Error::new(ErrorKind::Syntax, "constraint declared INITIALLY DEFERRED must be DEFERRABLE"))
        }
        (_, Some(ast::DeferrableInitial::Deferred)) => Ok(Deferral::Deferred),
        (Some(true), _) => Ok(Deferral::Immediate),
        _ => Ok(Deferral::Never),
    }
}

/// Validates the deferral options of a primary key or unique constraint. These are checked after each statement, which
/// also satisfies plain DEFERRABLE.
pub(super) fn check_characteristics(characteristics: Option<&ConstraintCharacteristics>) -> Result<()> {
    match deferral(characteristics)? {
        Deferral::Deferred => {
            Err(Error::unsupported("INITIALLY DEFERRED is not supported for primary key and unique constraints")
                .hint("Only foreign keys can be deferred."))
        }
        Deferral::Never | Deferral::Immediate => Ok(()),
    }
}

pub(super) fn check_nulls_distinct(option: NullsDistinctOption) -> Result<()> {
    match option {
        NullsDistinctOption::NotDistinct => Err(Error::unsupported("NULLS NOT DISTINCT is not supported")),
        _ => Ok(()),
    }
}
