//! Routes each statement to its implementation, and runs those that need no module of their own.

use super::configuration::Configuration;
use super::scope::Scope;
use super::{CopyInput, Output, Prepared, copy, drop, index, names, reject, sequence, table, unsupported, view};
use atoll_model::{Error, ErrorKind, Result};
use atoll_sql::algebra::{Command, Plan};
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::tree::{
    CreateSchema, Dml, Execute, Name, OptionValue, Prepare, Query, QueryBody, SelectInto, Setting, Statement,
};
use atoll_sql::types::{Datum, Field, Settings, Type};
use std::slice;

/// Determines the parameter types and result columns of a statement of the client's request.
pub(super) fn prepare(
    scope: &Scope<'_>,
    statement: Option<Statement>,
    declared_types: Vec<Option<TypeId>>,
) -> Result<Prepared> {
    let (parameters, columns) = match &statement {
        Some(Statement::Dml(dml)) => {
            let (plan, into) = bind(scope, scope.text, dml, &declared_types)?;
            let columns = result_columns(&plan).filter(|_| into.is_none());
            (plan.parameters, columns)
        }
        Some(Statement::Execute(execute)) => (Vec::new(), scope.session.prepared(&execute.name)?.columns.clone()),
        Some(Statement::Show(Some(name))) => (Vec::new(), show(scope, name)?.columns),
        _ => (Vec::new(), None),
    };
    Ok(Prepared { text: scope.text.into(), statement, declared_types, parameters, columns })
}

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
        (Some(columns), Some(into)) => table::select_into(scope, &into, columns, rows).map(|()| Output::command(tag)),
        (None, _) => Ok(Output::command(tag)),
        (columns, None) => Ok(Output { columns, rows, tag }),
    }
}

/// Runs a statement other than a query, a change or transaction control.
pub(super) fn run_utility(scope: &mut Scope<'_>, statement: &Statement, input: CopyInput<'_>) -> Result<Output> {
    let (result, tag) = match statement {
        Statement::Show(Some(name)) => return show(scope, name),
        Statement::Execute(execute) => return run_execute(scope, execute),
        Statement::CreateTable(create) => return table::create(scope, create),
        Statement::Drop(objects) => return drop::objects(scope, objects),
        Statement::Copy(statement) => return copy::load(scope, statement, input),
        Statement::Set { local, setting } => (set(scope, setting, *local), "SET"),
        Statement::Reset(Some(name)) => (configure(scope, false, |values| values.reset(name)), "RESET"),
        Statement::Reset(None) => {
            scope.configuration = Configuration::default();
            scope.session_configuration = Configuration::default();
            (Ok(()), "RESET")
        }
        Statement::Prepare(statement) => (run_prepare(scope, statement), "PREPARE"),
        Statement::Deallocate(Some(name)) => (deallocate(scope, name), "DEALLOCATE"),
        Statement::Deallocate(None) => {
            scope.session.prepared.lock().clear();
            (Ok(()), "DEALLOCATE ALL")
        }
        Statement::Analyze(analyze) => {
            (analyze.tables.iter().try_for_each(|(name, _)| names::require(scope, name).map(|_| ())), "ANALYZE")
        }
        Statement::AlterTable(alter) => (table::alter(scope, alter), "ALTER TABLE"),
        Statement::Truncate { tables, restart_identity, .. } => {
            (table::truncate(scope, tables, *restart_identity), "TRUNCATE TABLE")
        }
        Statement::CreateIndex(create) => (index::create(scope, create), "CREATE INDEX"),
        Statement::CreateView(create) => (view::create(scope, create), "CREATE VIEW"),
        Statement::CreateSequence(create) => (sequence::create(scope, create), "CREATE SEQUENCE"),
        Statement::CreateSchema(create) => (create_schema(scope, create), "CREATE SCHEMA"),
        _ => return Err(unsupported("this statement")),
    };
    result.map(|()| Output::command(tag))
}

pub(super) fn result_columns(plan: &Plan) -> Option<Vec<Field>> {
    let columns = plan.output.as_ref()?.iter();
    Some(columns.map(|column| Field { name: column.name.clone(), ty: column.ty.clone() }).collect())
}

/// Binds a statement. The INTO clause of a query is removed first, and returned with the plan.
fn bind(scope: &Scope<'_>, text: &str, dml: &Dml, types: &[Option<TypeId>]) -> Result<(Plan, Option<SelectInto>)> {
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

fn run_prepare(scope: &Scope<'_>, statement: &Prepare) -> Result<()> {
    let mut types = Vec::new();
    for name in &statement.parameter_types {
        types.push(Some(scope.context().type_name(name)?.id).filter(|id| *id != TypeId::UNKNOWN));
    }
    let prepared = prepare(scope, Some(Statement::Dml(statement.statement.clone())), types)?;
    scope.session.add_prepared(&statement.name, prepared)
}

pub(super) fn run_execute(scope: &mut Scope<'_>, execute: &Execute) -> Result<Output> {
    let prepared = scope.session.prepared(&execute.name)?;
    let (expected, actual) = (prepared.parameters.len(), execute.arguments.len());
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

fn deallocate(scope: &Scope<'_>, name: &str) -> Result<()> {
    scope.session.prepared(name)?;
    scope.session.prepared.lock().remove(name);
    Ok(())
}

fn show(scope: &Scope<'_>, name: &str) -> Result<Output> {
    let (name, value) = scope.configuration.show(name)?;
    let column = Field { name: name.into(), ty: TypeId::TEXT.into() };
    Ok(Output { columns: Some(vec![column]), rows: vec![vec![value.into()]], tag: "SHOW".to_owned() })
}

fn set(scope: &mut Scope<'_>, setting: &Setting, local: bool) -> Result<()> {
    match setting {
        Setting::Value { name, values } => {
            let texts = values.iter().map(option_text).collect::<Result<Vec<_>>>()?;
            configure(scope, local, |configuration| configuration.set(name, &texts))
        }
        Setting::Default(name) => configure(scope, local, |configuration| configuration.reset(name)),
        Setting::TimeZoneInterval(expr) => {
            let offset = scope.evaluate(expr, &Type::from(TypeId::INTERVAL))?;
            let text = Name::from(format!("INTERVAL '{}'", offset.to_text(&Settings::default())));
            configure(scope, local, |configuration| configuration.set("timezone", slice::from_ref(&text)))
        }
        _ => Err(unsupported("this form of SET")),
    }
}

fn option_text(value: &OptionValue) -> Result<Name> {
    match value {
        OptionValue::String(text) | OptionValue::Number(text) => Ok(text.clone()),
        OptionValue::Integer(number) => Ok(number.to_string().into()),
        _ => Err(unsupported("this value of a parameter")),
    }
}

/// Changes the configuration until the end of the transaction if `local`, and otherwise for the session.
fn configure(scope: &mut Scope<'_>, local: bool, change: impl Fn(&mut Configuration) -> Result<()>) -> Result<()> {
    change(&mut scope.configuration)?;
    if local { Ok(()) } else { change(&mut scope.session_configuration) }
}

fn create_schema(scope: &mut Scope<'_>, create: &CreateSchema) -> Result<()> {
    reject(&[(!create.elements.is_empty(), "CREATE SCHEMA with elements")])?;
    let (Some(name), None) = (&create.name, &create.owner) else { return Err(unsupported("AUTHORIZATION")) };
    if name.starts_with("pg_") {
        return Err(Error::new(ErrorKind::ReservedName, format!("unacceptable schema name \"{name}\"")));
    }
    if !scope.catalog.schemas.insert(name.clone()) && !create.if_not_exists {
        return Err(Error::new(ErrorKind::DuplicateSchema, format!("schema \"{name}\" already exists")));
    }
    Ok(())
}
