//! The language and the body of a new function or procedure.
//!
//! Invariant: a body in the SQL standard's form is always bound. A body in a string is checked only while
//! `check_function_bodies` is on, so that a dump can define functions before their tables.

use super::errors::{invalid, needs_c};
use crate::ddl::Binder;
use crate::ddl::clauses::stored;
use atoll_model::{CatalogCommand, Error, ErrorKind, Result, Routine, RoutineBody};
use atoll_query::routines::{self, Code};
use atoll_query::schema::{CatalogSchema, Definitions};
use atoll_sql::algebra;
use atoll_sql::bind::Context;
use atoll_sql::catalog::TypeId;
use atoll_sql::definition::Tree;
use atoll_sql::syntax::tree::{BodyStatement, CreateFunction, Expr, FunctionBody, FunctionOption, Statement};
use atoll_sql::types::Settings;
use std::sync::Arc;

/// Returns the body for code in a language.
pub(crate) fn body_in(language: &str, code: &str) -> Result<RoutineBody> {
    match language {
        "sql" => Ok(RoutineBody::Sql(code.to_owned())),
        "plpgsql" => Ok(RoutineBody::PlPgSql(code.to_owned())),
        "c" | "internal" => Err(Error::unsupported(format!("language \"{language}\" is not supported"))),
        _ => Err(Error::new(ErrorKind::UndefinedObject, format!("language \"{language}\" does not exist"))),
    }
    .map_err(|error| error.hint("The available languages are sql and plpgsql."))
}

/// Rejects a C function that a script creates from a DO block or a routine. The error is PostgreSQL's for a missing
/// library, because a script such as pgTAP's handles that one and continues without the function.
pub(super) fn check_script_needs_no_library(binder: &Binder<'_>, create: &CreateFunction) -> Result<()> {
    let is_c = |option: &FunctionOption| matches!(option, FunctionOption::Language(name) if name == "c");
    if let Some(id) = binder.script_of
        && let Some(extension) = binder.catalog.extensions().get(&id)
        && create.options.iter().any(is_c)
    {
        let detail = format!("Function {} is written in C.", create.name);
        return Err(needs_c(ErrorKind::UndefinedFile, &extension.name).detail(detail));
    }
    Ok(())
}

pub(super) fn as_written(create: &CreateFunction) -> Result<RoutineBody> {
    let mut language = None;
    let mut code = None;
    for option in &create.options {
        match option {
            FunctionOption::Language(name) => language = Some(name.as_str()),
            FunctionOption::As(text, symbol) => code = Some((text, symbol)),
            _ => {}
        }
    }
    match (language, code, &create.body) {
        (None, _, None) => Err(invalid("no language specified")),
        (_, None, None) => Err(invalid("no function body specified")),
        (_, Some(_), Some(_)) => Err(invalid("duplicate function body specified")),
        (None | Some("sql"), None, Some(body)) => Ok(RoutineBody::Standard(body.to_string())),
        (_, None, Some(_)) => Err(invalid("inline SQL function body only valid for language SQL")),
        (Some(language @ ("sql" | "plpgsql")), Some((_, Some(_))), None) => {
            Err(invalid(format!("only one AS item needed for language \"{language}\"")))
        }
        (Some(language), Some((text, _)), None) => body_in(language, text),
    }
}

/// Checks that the language can have the routine's types, and that the body is valid.
pub(super) fn validate(binder: &Binder<'_>, routine: &Routine, create: &CreateFunction) -> Result<()> {
    let signature = routines::signature(binder.definitions, routine)?;
    let is_sql = !matches!(routine.body, RoutineBody::PlPgSql(_));
    let is_trigger = signature.result.id == TypeId::TRIGGER;
    let is_event_trigger = signature.result.id == TypeId::EVENT_TRIGGER;
    let is_standard = create.body.is_some();
    let takes_record = signature.arguments().any(|input| input.ty.id == TypeId::RECORD && input.ty.row.is_none());
    let rules = [
        (is_sql && is_trigger, "SQL functions cannot return type trigger"),
        (is_sql && is_event_trigger, "SQL functions cannot return type event_trigger"),
        (is_event_trigger && !routine.parameters.is_empty(), "event trigger functions cannot have declared arguments"),
        (is_sql && takes_record, "SQL functions cannot have arguments of type record"),
        (is_trigger && !routine.parameters.is_empty(), "trigger functions cannot have declared arguments"),
        (
            is_standard && signature.is_polymorphic(),
            "SQL function with unquoted function body cannot have polymorphic arguments",
        ),
    ];
    if let Some((_, message)) = rules.into_iter().find(|(is_broken, _)| *is_broken) {
        return Err(invalid(message));
    }
    let checks = binder.session.and_then(|session| session.setting("check_function_bodies"));
    if !is_standard && checks.is_some_and(|value| matches!(&*value.to_ascii_lowercase(), "off" | "false" | "0")) {
        return Ok(());
    }
    // The body may call the routine itself.
    let command = CatalogCommand::DefineRoutine { routine: Box::new(routine.clone()), replace: create.or_replace };
    let definitions = Definitions::new(Arc::new(binder.catalog.apply(&command)?));
    let mut identity = binder.identity.clone();
    if let Some((_, path)) = routine.settings.iter().find(|(name, _)| name == "search_path" && !is_standard) {
        identity.search_path = path.as_str().into();
    }
    let schema = CatalogSchema::new(&definitions, &identity).with_variables(&*signature).for_check();
    let context = Context { schema: &schema, settings: &Settings::with_zone(&identity.zone), text: "" };
    check_code(context, &signature, &routine.body).map_err(Error::without_position)
}

fn check_code(context: Context<'_>, signature: &algebra::Routine, body: &RoutineBody) -> Result<()> {
    let statements = match Code::new(context, signature, body)? {
        Code::Sql { statements, .. } if !signature.is_polymorphic() => statements,
        _ => return Ok(()),
    };
    let mut columns = None;
    let within = |error: Error| error.within(format!("SQL function \"{}\"", signature.name));
    for statement in &statements {
        columns = match statement {
            Statement::Dml(dml) => routines::result_row(&context.statement(dml, &[]).map_err(within)?),
            _ => None,
        };
    }
    if signature.result.id == TypeId::VOID {
        return Ok(());
    }
    routines::returns_fields(signature, columns.as_deref()).map(drop).map_err(within)
}

/// Returns a body in the SQL standard's form, with names that do not depend on the session's search path.
pub(super) fn stored(binder: &Binder<'_>, routine: &Routine, mut body: FunctionBody) -> Result<RoutineBody> {
    let signature = routines::signature(binder.definitions, routine)?;
    let schema = CatalogSchema::new(binder.definitions, binder.identity).with_variables(&*signature);
    let qualify = |tree| stored::qualify(binder, &schema, tree, &[], None);
    let qualify_value = |value: &mut Expr| -> Result<()> {
        if let Tree::Expression(qualified) = qualify(Tree::Expression(value.clone()))? {
            *value = qualified;
        }
        Ok(())
    };
    match &mut body {
        FunctionBody::Return(value) => qualify_value(value)?,
        FunctionBody::Atomic(statements) => {
            for statement in statements {
                match statement {
                    BodyStatement::Return(value) => qualify_value(value)?,
                    BodyStatement::Dml(dml) => {
                        if let Tree::Statement(qualified) = qualify(Tree::Statement(dml.clone()))? {
                            *dml = qualified;
                        }
                    }
                }
            }
        }
    }
    Ok(RoutineBody::Standard(body.to_string()))
}
