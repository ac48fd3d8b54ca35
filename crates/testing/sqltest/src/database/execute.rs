//! Runs prepared statements.

use atoll_model::{Error, ErrorKind, Result};
use atoll_sql::algebra::{Command, Plan};
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::tree::{Dml, Execute, Query, QueryBody, SelectInto, Statement};
use atoll_sql::types::{Datum, Field};

use super::rejection::unsupported;
use super::scope::Scope;
use super::session::{Output, Prepared};

/// Runs a query or a change.
pub(super) fn run_prepared(scope: &mut Scope<'_>, prepared: &Prepared, parameters: &[Datum]) -> Result<Output> {
    let Some(Statement::Dml(dml)) = &prepared.statement else { return Err(unsupported("EXECUTE of this statement")) };
    let (plan, into) = bind(scope, &prepared.text, dml, &prepared.declared_types)?;
    if plan.parameters.len() > parameters.len() {
        let message = format!("there is no parameter ${}", plan.parameters.len());
        return Err(Error::new(ErrorKind::UndefinedParameter, message));
    }
    let columns = result_columns(&plan);
    if plan.parameters != prepared.parameters || (prepared.columns.is_some() && prepared.columns != columns) {
        return Err(Error::unsupported("cached plan must not change result type"));
    }
    let rows = scope.run(&plan, &[parameters.to_vec()])?;
    let command = match plan.command {
        Command::Select => "SELECT",
        Command::Insert => "INSERT 0",
        Command::Update => "UPDATE",
        Command::Delete => "DELETE",
        Command::Merge => "MERGE",
    };
    let tag = format!("{command} {}", rows.len());
    match (columns, into) {
        (Some(columns), Some(into)) => {
            super::select_into::select_into(scope, &into, columns, rows).map(|()| Output::command(tag))
        }
        (None, _) => Ok(Output::command(tag)),
        (columns, None) => Ok(Output { columns, rows, tag }),
    }
}

pub(super) fn run_execute(scope: &mut Scope<'_>, execute: &Execute) -> Result<Output> {
    let prepared = scope.session.prepared(&execute.name)?;
    let expected = prepared.parameters.len();
    let actual = execute.arguments.len();
    // PostgreSQL ignores the arguments of a statement without parameters.
    if expected > 0 && expected != actual {
        let message = format!("wrong number of parameters for prepared statement \"{}\"", execute.name);
        let detail = format!("Expected {expected} parameters but got {actual}.");
        return Err(Error::new(ErrorKind::Syntax, message).detail(detail));
    }
    let arguments = execute.arguments.iter().zip(&prepared.parameters);
    let values = arguments.map(|(argument, ty)| scope.evaluate(argument, ty)).collect::<Result<Vec<_>>>()?;
    run_prepared(scope, &prepared, &values).map_err(Error::without_position)
}

pub(super) fn result_columns(plan: &Plan) -> Option<Vec<Field>> {
    let columns = plan.output.as_ref()?.iter();
    Some(columns.map(|column| Field { name: column.name.clone(), ty: column.ty.clone() }).collect())
}

/// Binds a statement. The INTO clause of a query is removed first, and returned with the plan.
pub(super) fn bind(
    scope: &Scope<'_>,
    text: &str,
    dml: &Dml,
    types: &[Option<TypeId>],
) -> Result<(Plan, Option<SelectInto>)> {
    let mut dml = dml.clone();
    let into = match &mut dml {
        Dml::Query(query) => take_into(query),
        _ => None,
    };
    Ok((scope.bind(text, &dml, types)?, into))
}

fn take_into(mut query: &mut Query) -> Option<SelectInto> {
    loop {
        match &mut query.body {
            QueryBody::Select(select) => return select.into.take(),
            QueryBody::Values(_) => return None,
            QueryBody::SetOperation { left, .. } => query = left.as_mut(),
        }
    }
}
