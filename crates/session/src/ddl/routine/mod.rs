//! CREATE and ALTER of functions, procedures, aggregates, operators and casts.
//!
//! Invariants:
//! - Replacing a routine changes neither its signature nor its result, so its dependents stay valid.
//! - A new overload does not change which functions the existing definitions call.

mod aggregate;
mod body;
mod errors;
mod operator;
mod options;
mod signature;

pub(crate) use body::body_in;
pub(crate) use errors::needs_c;
pub(super) use operator::{find_cast, find_operator};
pub(crate) use options::setting_value;
pub(super) use signature::find;

use super::{Binder, BoundDdl};
use atoll_model::{
    CatalogCommand, Error, ErrorKind, ObjectId, Result, Routine, RoutineKind, RoutineParameter, TypeRef,
};
use atoll_query::{references, routines};
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::tree::{AlterFunction, CreateFunction, ObjectKind, ObjectName, Statement};
use errors::invalid;

pub(super) fn bind(statement: &Statement, binder: &Binder<'_>) -> Result<Option<BoundDdl>> {
    let (tag, routine, replace) = match statement {
        Statement::CreateFunction(create) => {
            let tag = if create.procedure { "CREATE PROCEDURE" } else { "CREATE FUNCTION" };
            (tag, create_function(binder, create)?, create.or_replace)
        }
        Statement::CreateAggregate(create) => {
            ("CREATE AGGREGATE", aggregate::create(binder, create)?, create.or_replace)
        }
        Statement::CreateOperator { name, options } => {
            ("CREATE OPERATOR", operator::create_operator(binder, name, options)?, false)
        }
        Statement::CreateCast(create) => ("CREATE CAST", operator::create_cast(binder, create)?, false),
        Statement::AlterFunction(alter) => {
            let tag = match alter.function.kind {
                ObjectKind::Procedure => "ALTER PROCEDURE",
                ObjectKind::Routine => "ALTER ROUTINE",
                _ => "ALTER FUNCTION",
            };
            (tag, alter_function(binder, alter)?, true)
        }
        _ => return Ok(None),
    };
    if let Some(old) = binder.catalog.routines().values().find(|old| replace && old.has_signature_of(&routine)) {
        binder.check_owner(old.id, old.kind.noun(), &old.name)?;
        check_replacement(binder, old, &routine)?;
    }
    let command = CatalogCommand::DefineRoutine { routine: Box::new(routine.clone()), replace };
    let after = binder.catalog.apply(&command)?;
    let mut bound = BoundDdl::single(tag, command);
    let id = after.routines().values().find(|new| new.has_signature_of(&routine)).map(|new| new.id);
    if let Some(id) = id
        && let Some(command) = references::keep_resolutions(binder.definitions, after, &ObjectId::Routine(id))?
    {
        bound.apply(command);
    }
    Ok(Some(bound))
}

fn create_function(binder: &Binder<'_>, create: &CreateFunction) -> Result<Routine> {
    let kind = if create.procedure { RoutineKind::Procedure } else { RoutineKind::Function };
    let name = binder.new_name(&create.name)?;
    body::check_script_needs_no_library(binder, create)?;
    let void = TypeRef::new(TypeId::VOID.oid());
    let mut routine = Routine::new(name, kind, void, body::as_written(create)?);
    signature::add_parameters(binder, &mut routine, &create.parameters)?;
    signature::set_result(binder, &mut routine, create.returns.as_ref())?;
    options::apply(binder, &mut routine, &create.options)?;
    body::validate(binder, &routine, create)?;
    if let Some(standard) = &create.body {
        routine.body = body::stored(binder, &routine, standard.clone())?;
    }
    Ok(routine)
}

fn alter_function(binder: &Binder<'_>, alter: &AlterFunction) -> Result<Routine> {
    let ObjectName::Function(signature) = &alter.function.name else {
        return Err(Error::internal("ALTER FUNCTION has no signature"));
    };
    let mut routine = Routine::clone(&*find(binder, alter.function.kind, signature)?);
    if routine.kind == RoutineKind::Aggregate {
        return Err(Error::new(ErrorKind::WrongObjectType, format!("\"{}\" is an aggregate function", routine.name)));
    }
    options::apply(binder, &mut routine, &alter.options).map(|()| routine)
}

fn check_replacement(binder: &Binder<'_>, old: &Routine, new: &Routine) -> Result<()> {
    if old.kind != new.kind {
        let article = if old.kind == RoutineKind::Aggregate { "an" } else { "a" };
        return Err(Error::new(ErrorKind::WrongObjectType, "cannot change routine kind").detail(format!(
            "\"{}\" is {article} {}.",
            old.name,
            old.kind.noun()
        )));
    }
    let before = routines::signature(binder.definitions, old)?;
    let after = routines::signature(binder.definitions, new)?;
    let renamed =
        old.inputs().zip(new.inputs()).find_map(|(old, new)| old.name.as_ref().filter(|_| old.name != new.name));
    let loses_default =
        |(old, new): (&RoutineParameter, &RoutineParameter)| old.default.is_some() && new.default.is_none();
    let error = if before.result != after.result || old.returns_set != new.returns_set {
        invalid("cannot change return type of existing function")
    } else if let Some(name) = renamed {
        invalid(format!("cannot change name of input parameter \"{name}\""))
    } else if old.inputs().zip(new.inputs()).any(loses_default) {
        invalid("cannot remove parameter defaults from existing function")
    } else {
        return Ok(());
    };
    Err(error.hint(format!("Use DROP {} {before} first.", old.kind.noun().to_uppercase())))
}
