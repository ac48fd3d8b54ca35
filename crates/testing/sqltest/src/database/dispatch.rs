//! Routes each statement to its implementation, and runs those that need no module of their own.

use super::configuration::Configuration;
use super::execute::{bind, result_columns, run_execute};
use super::rejection::{reject, unsupported};
use super::scope::Scope;
use super::session::{CopyInput, Output, Prepared};
use super::{copy, create_sequence, drop, index, names, table, view};
use atoll_model::{Error, ErrorKind, Result};
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::tree::{CreateSchema, Name, OptionValue, Prepare, Setting, Statement};
use atoll_sql::types::{Field, Settings, Type};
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
        Statement::CreateSequence(create) => (create_sequence::create(scope, create), "CREATE SEQUENCE"),
        Statement::CreateSchema(create) => (create_schema(scope, create), "CREATE SCHEMA"),
        _ => return Err(unsupported("this statement")),
    };
    result.map(|()| Output::command(tag))
}

fn run_prepare(scope: &Scope<'_>, statement: &Prepare) -> Result<()> {
    let mut types = Vec::new();
    for name in &statement.parameter_types {
        types.push(Some(scope.context().type_name(name)?.id).filter(|id| *id != TypeId::UNKNOWN));
    }
    let prepared = prepare(scope, Some(Statement::Dml(statement.statement.clone())), types)?;
    scope.session.add_prepared(&statement.name, prepared)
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
