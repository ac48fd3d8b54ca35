//! Builds the queries that validate existing rows before a constraint is added.
//!
//! Invariant: each query returns a row only if the constraint is violated, and locks the tables that it reads.

use super::{DdlStep, table_name};
use atoll_model::{Catalog, Error, ErrorKind, NewForeignKey, RelationName, Result};
use atoll_sql::syntax::tree::{Expr, FromItem, Query};
use atoll_sql::syntax::{build, parse_expression};

/// Returns a step that fails with `error` if a row of `table` satisfies `filter`.
pub(super) fn no_rows(catalog: &Catalog, table: &RelationName, filter: Option<Expr>, error: Error) -> DdlStep {
    let query = first_row(build::table(table_name(catalog, table)), filter).into();
    DdlStep::Check { locked_tables: vec![table.clone()], query, error }
}

fn first_row(from: FromItem, filter: Option<Expr>) -> Query {
    Query { limit: Some(build::integer(1)), ..build::select([build::integer(1)], from, filter) }
}

pub(super) fn not_null(catalog: &Catalog, table: &RelationName, column: &str) -> DdlStep {
    no_rows(catalog, table, Some(build::is_null(build::column(column))), contains_nulls(table, column))
}

pub(super) fn contains_nulls(table: &str, column: &str) -> Error {
    let message = format!("column \"{column}\" of relation \"{table}\" contains null values");
    Error::new(ErrorKind::NotNullViolation, message).table(table)
}

/// Returns a step that validates a CHECK constraint, given its stored text.
pub(super) fn check(catalog: &Catalog, table: &RelationName, name: &str, expression: &str) -> Result<DdlStep> {
    let message = format!("check constraint \"{name}\" of relation \"{table}\" is violated by some row");
    let error = Error::new(ErrorKind::CheckViolation, message).table(table).constraint(name);
    Ok(no_rows(catalog, table, Some(build::not(parse_expression(expression)?)), error))
}

/// Returns a step that validates a foreign key, which must list its referenced columns.
pub(super) fn foreign_key(catalog: &Catalog, table: &RelationName, key: &NewForeignKey) -> DdlStep {
    let child_column = |name: &String| build::qualified_column("child", name);
    let pairs = key.columns.iter().zip(&key.parent_columns);
    let matches =
        pairs.map(|(child, parent)| build::binary(build::qualified_column("parent", parent), "=", child_column(child)));
    let parent = build::aliased_table(table_name(catalog, &key.parent), "parent");
    let has_parent = build::exists(build::select([build::integer(1)], parent, Some(build::and(matches))));
    let has_key = key.columns.iter().map(child_column).map(build::is_not_null);
    let is_orphan = build::and(has_key.chain([build::not(has_parent)]));

    let name = key.name.clone().unwrap_or_else(|| format!("{table}_{}_fkey", key.columns.join("_")));
    let message = format!("insert or update on table \"{table}\" violates foreign key constraint \"{name}\"");
    DdlStep::Check {
        locked_tables: vec![table.clone(), key.parent.clone()],
        query: first_row(build::aliased_table(table_name(catalog, table), "child"), Some(is_orphan)).into(),
        error: Error::new(ErrorKind::ForeignKeyViolation, message).table(table).constraint(name),
    }
}
