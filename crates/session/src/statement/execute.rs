//! The statements that run a prepared one: EXECUTE, EXPLAIN EXECUTE and CREATE TABLE AS EXECUTE.
//!
//! Invariant: the name is resolved each time such a statement runs, so it has no plan of its own.

use atoll_model::{Error, ErrorKind, Result};
use atoll_sql::syntax::tree::{Dml, Execute, Statement, TableQuery, TableSource};

/// Returns the EXECUTE that a statement is or contains.
pub(crate) fn find(statement: &Statement) -> Option<&Execute> {
    match statement {
        Statement::Execute(execute) => Some(execute),
        Statement::Explain { statement, .. } => find(statement),
        Statement::CreateTable(create) => match &create.query {
            Some(TableQuery { source: TableSource::Execute(execute), .. }) => Some(execute),
            _ => None,
        },
        _ => None,
    }
}

/// Checks that EXECUTE can run a `prepared` statement, and has an argument for each of its parameters.
pub(crate) fn check(execute: &Execute, prepared: &Statement, expected: usize) -> Result<()> {
    // The client protocol can prepare any statement, even one that executes itself.
    if find(prepared).is_some() {
        return Err(Error::unsupported("EXECUTE of a statement that contains EXECUTE is not supported"));
    }
    let given = execute.arguments.len();
    if expected != given {
        let message = format!("wrong number of parameters for prepared statement: expected {expected}, got {given}");
        return Err(Error::new(ErrorKind::Syntax, message));
    }
    Ok(())
}

/// Returns `outer` with the `prepared` statement in place of its EXECUTE.
pub(crate) fn substitute(mut outer: Statement, prepared: &Statement) -> Result<Statement> {
    match (&mut outer, prepared) {
        (Statement::Execute(_), _) => return Ok(prepared.clone()),
        (Statement::Explain { statement, .. }, _) => **statement = substitute(Statement::clone(statement), prepared)?,
        (Statement::CreateTable(create), Statement::Dml(Dml::Query(query))) => {
            create.query.iter_mut().for_each(|own| own.source = TableSource::Query(query.clone()));
        }
        _ => return Err(Error::new(ErrorKind::WrongObjectType, "prepared statement is not a SELECT")),
    }
    Ok(outer)
}
