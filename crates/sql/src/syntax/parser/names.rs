//! Qualified names and lists of names.
//!
//! Invariant: any keyword is a valid name after a dot.

use super::{Parser, primary};
use crate::syntax::tree::{Name, PathStep, Position, QualifiedName};
use atoll_model::{ErrorKind, Result};

/// Parses the name of a relation, which has at most three parts.
pub(in crate::syntax) fn qualified_name(p: &mut Parser) -> Result<QualifiedName> {
    let position = p.position();
    let mut name = unqualified(p.col_id()?, position);
    // PostgreSQL reads subscripts and stars here too, and rejects them at the following token.
    for step in primary::path(p)? {
        let PathStep::Field(part) = step else { return Err(p.unexpected()) };
        append(&mut name, part);
    }
    if name.qualifiers.len() > 2 {
        let message =
            format!("improper qualified name (too many dotted names): {}.{}", name.qualifiers.join("."), name.name);
        return Err(p.error_at(ErrorKind::Syntax, message, position));
    }
    Ok(name)
}

/// Parses a name with any number of qualifiers, such as that of a collation or operator class.
pub(in crate::syntax) fn any_name(p: &mut Parser) -> Result<QualifiedName> {
    let position = p.position();
    let first = p.col_id()?;
    remaining_parts(p, unqualified(first, position))
}

/// Parses the name of a function.
pub(in crate::syntax) fn function_name(p: &mut Parser) -> Result<QualifiedName> {
    if p.at_col_id() && p.at_nth(1, '.') {
        return any_name(p);
    }
    if p.at_col_id() && !p.at_type_function_name() {
        // This keyword is valid only as a qualifier, so the error is the missing dot.
        p.advance();
        return Err(p.unexpected());
    }
    let position = p.position();
    Ok(unqualified(p.type_function_name()?, position))
}

/// Parses the `.part`s that follow the first part of a name.
pub(super) fn remaining_parts(p: &mut Parser, mut name: QualifiedName) -> Result<QualifiedName> {
    while p.eat('.') {
        append(&mut name, p.col_label()?);
    }
    Ok(name)
}

/// Parses `(name, …)` if it is present.
pub(in crate::syntax) fn optional_column_names(p: &mut Parser) -> Result<Vec<Name>> {
    if p.at('(') { p.parenthesized_list(Parser::col_id) } else { Ok(Vec::new()) }
}

pub(super) fn unqualified(name: Name, position: Position) -> QualifiedName {
    QualifiedName { qualifiers: Vec::new(), name, position }
}

/// Returns `pg_catalog.name`.
pub(super) fn system_name(name: &'static str, position: Position) -> QualifiedName {
    QualifiedName { qualifiers: vec![Name::new_static("pg_catalog")], name: Name::new_static(name), position }
}

fn append(name: &mut QualifiedName, part: Name) {
    let qualifier = std::mem::replace(&mut name.name, part);
    name.qualifiers.push(qualifier);
}
