//! Recognizes the NOT NULL constraints of single partitions.
//!
//! Columns belong to the table, so such a constraint is stored as a CHECK constraint of the partition:
//! `(bounds) IS NOT TRUE OR FALSE OR column IS DISTINCT FROM NULL`.
//!
//! Invariant: a declared CHECK constraint has one guard, so the second one marks a NOT NULL whatever its name is.

use atoll_model::{Check, Table};
use atoll_sql::syntax::tree::{Expr, ExprKind, Literal};
use atoll_sql::syntax::{build, parse_expression};

/// The number of guards of a CHECK constraint that stores a NOT NULL.
pub const GUARDS: usize = 2;

/// The start of the name of a constraint that was declared without one. No catalog shows that name, so it must not be
/// one that a user would choose.
pub const UNNAMED: &str = "atoll.partition";

/// Returns the condition that follows the guards. IS NOT NULL would also test the fields of a composite value.
pub fn condition(column: &str) -> Expr {
    let left = Box::new(build::column(column));
    let right = Box::new(Expr::from(ExprKind::Literal(Literal::Null)));
    Expr::from(ExprKind::Distinct { left, right, negated: false })
}

/// Returns true if a CHECK constraint stores a NOT NULL.
pub fn is_stored_in(table: &Table, check: &Check) -> bool {
    table.partition_member(&check.name).is_some_and(|member| member.guards == GUARDS)
}

/// Returns the name of the column, if a CHECK constraint stores a NOT NULL.
pub fn column_of(table: &Table, check: &Check) -> Option<String> {
    if !is_stored_in(table, check) {
        return None;
    }
    let ExprKind::Or(mut operands) = parse_expression(&check.expression).ok()?.kind else { return None };
    let ExprKind::Distinct { left, .. } = operands.pop()?.kind else { return None };
    let ExprKind::Column(names) = &left.kind else { return None };
    names.last().map(|name| name.as_str().to_owned())
}

/// Returns the stored name and the column of each NOT NULL constraint that a fragment has itself.
pub fn own_constraints<'t>(table: &'t Table, fragment: &str) -> Vec<(&'t str, String)> {
    let members = table.partition_members.iter().filter(|member| {
        member.guards == GUARDS && member.fragment == fragment && !table.is_hidden_constraint(&member.name)
    });
    let checks = members.filter_map(|member| table.checks.iter().find(|check| check.name == member.name));
    checks.filter_map(|check| Some((check.name.as_str(), column_of(table, check)?))).collect()
}

/// Returns the columns that are NOT NULL by a constraint of the partition at `position`, or of a partition above it.
pub fn columns(table: &Table, position: Option<usize>) -> Vec<String> {
    let members = table.partition_members.iter().filter(|member| {
        member.guards == GUARDS
            && table.is_within(position, &member.fragment)
            && !table.is_hidden_constraint(&member.name)
    });
    let checks = members.filter_map(|member| table.checks.iter().find(|check| check.name == member.name));
    checks.filter_map(|check| column_of(table, check)).collect()
}
