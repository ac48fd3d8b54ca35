//! The parameters and the result of a new routine, and the lookup of an existing one by its signature.
//!
//! Invariant: each polymorphic output type can be inferred from the input parameters.

use super::errors::{invalid, with_context};
use crate::ddl::Binder;
use crate::ddl::clauses::{stored, types};
use atoll_model::{
    Error, ErrorKind, ParameterMode, RelationName, Result, Routine, RoutineKind, RoutineParameter, TypeRef,
};
use atoll_query::routines;
use atoll_sql::catalog::{self, TypeId};
use atoll_sql::syntax::tree::{self, FunctionParameter, FunctionResult, FunctionSignature, ObjectKind, ParameterType};
use atoll_sql::types::Type;
use std::sync::Arc;

const MAX_INPUTS: usize = 100;

/// Resolves a type, which may be a pseudo-type. A signature has no modifiers.
pub(super) fn resolve_type(binder: &Binder<'_>, written: &ParameterType) -> Result<Type> {
    let ty = match written {
        ParameterType::Column { column, .. } => with_context(binder, |context| routines::column_type(context, column))?,
        ParameterType::Type(name) => {
            let is_plain =
                name.array_bounds.is_empty() && name.name.qualifiers.iter().all(|schema| schema == "pg_catalog");
            let has_no_values =
                |id: &TypeId| id.is_polymorphic() || matches!(*id, TypeId::TRIGGER | TypeId::EVENT_TRIGGER);
            match catalog::type_named(&name.name.name).filter(|id| is_plain && has_no_values(id)) {
                Some(id) => id.into(),
                None => types::resolve(binder, &tree::TypeName { set_of: false, ..name.clone() })?,
            }
        }
    };
    Ok(ty.without_modifier())
}

fn is_set(written: &ParameterType) -> bool {
    matches!(
        written,
        ParameterType::Column { set_of: true, .. } | ParameterType::Type(tree::TypeName { set_of: true, .. })
    )
}

pub(super) fn add_parameters(binder: &Binder<'_>, routine: &mut Routine, written: &[FunctionParameter]) -> Result<()> {
    written.iter().try_for_each(|parameter| {
        let mode = match parameter.mode {
            None | Some(tree::ParameterMode::In) => ParameterMode::In,
            Some(tree::ParameterMode::Out) => ParameterMode::Out,
            Some(tree::ParameterMode::InOut) => ParameterMode::InOut,
            Some(tree::ParameterMode::Variadic) => ParameterMode::Variadic,
        };
        add_parameter(binder, routine, parameter, mode)
    })
}

fn add_parameter(
    binder: &Binder<'_>,
    routine: &mut Routine,
    written: &FunctionParameter,
    mode: ParameterMode,
) -> Result<()> {
    let ty = resolve_type(binder, &written.ty)?;
    let name = written.name.as_deref().map(str::to_owned);
    let earlier = &routine.parameters;
    let has_default = written.default.is_some();
    let is_passed = mode.is_input() || routine.kind == RoutineKind::Procedure;
    let is_array = ty.element().is_some() || matches!(ty.id, TypeId::ANYARRAY | TypeId::ANYCOMPATIBLEARRAY);
    let follows_variadic = earlier.iter().any(|other| other.mode == ParameterMode::Variadic);
    let lacks_default = !has_default && earlier.iter().any(|other| other.default.is_some());
    let rules = [
        (is_set(&written.ty), "functions cannot accept set arguments"),
        (ty.id == TypeId::TRIGGER, "functions cannot have arguments of type trigger"),
        (ty.id == TypeId::EVENT_TRIGGER, "functions cannot have arguments of type event_trigger"),
        (is_passed && follows_variadic, "VARIADIC parameter must be the last input parameter"),
        (mode == ParameterMode::Variadic && !is_array, "VARIADIC parameter must be an array"),
        (has_default && !mode.is_input(), "only input parameters can have default values"),
        (lacks_default && mode.is_input(), "input parameters after one with a default value must also have defaults"),
        (lacks_default && is_passed, "procedure OUT parameters cannot appear after one with a default value"),
    ];
    if let Some((_, message)) = rules.into_iter().find(|(is_broken, _)| *is_broken) {
        return Err(invalid(message));
    }
    let overlaps =
        |other: ParameterMode| (mode.is_input() && other.is_input()) || (mode.is_output() && other.is_output());
    if let Some(own) = name.as_ref().filter(|_| earlier.iter().any(|other| other.name == name && overlaps(other.mode)))
    {
        return Err(invalid(format!("parameter name \"{own}\" used more than once")));
    }
    if mode.is_input() && routine.inputs().count() >= MAX_INPUTS {
        let message = format!("functions cannot have more than {MAX_INPUTS} arguments");
        return Err(Error::new(ErrorKind::TooManyArguments, message));
    }
    let target = Some(&ty).filter(|ty| !ty.id.is_polymorphic());
    let default = written.default.as_ref().map(|default| {
        binder.plan(|context| context.value(default, target.unwrap_or(&TypeId::TEXT.into())))?;
        stored::expression(binder, default, &[], target)
    });
    routine.parameters.push(RoutineParameter { name, mode, ty: ty.reference(), default: default.transpose()? });
    Ok(())
}

/// Derives the result from the RETURNS clause and the output parameters.
pub(super) fn set_result(binder: &Binder<'_>, routine: &mut Routine, returns: Option<&FunctionResult>) -> Result<()> {
    let mut declared = None;
    match returns {
        Some(FunctionResult::Table(_)) if routine.parameters.iter().any(|parameter| parameter.mode.is_output()) => {
            return Err(Error::new(ErrorKind::Syntax, "OUT and INOUT arguments aren't allowed in TABLE functions"));
        }
        Some(FunctionResult::Table(columns)) => {
            routine.returns_set = true;
            for (name, ty) in columns.iter().cloned() {
                let column = FunctionParameter { mode: None, name: Some(name), ty, default: None };
                add_parameter(binder, routine, &column, ParameterMode::Table)?;
            }
        }
        Some(FunctionResult::Type(ty)) => {
            (routine.returns_set, declared) = (is_set(ty), Some(resolve_type(binder, ty)?.reference()));
        }
        None => {}
    }
    let outputs: Vec<_> = routine.parameters.iter().filter(|p| p.mode.is_output()).map(|p| p.ty).collect();
    routine.result = match (outputs.as_slice(), routine.kind) {
        ([], RoutineKind::Procedure) => TypeRef::new(TypeId::VOID.oid()),
        ([], _) => declared.ok_or_else(|| invalid("function result type must be specified"))?,
        ([only], RoutineKind::Function) => *only,
        _ => TypeRef::new(TypeId::RECORD.oid()),
    };
    if declared.is_some_and(|declared| declared != routine.result) {
        let required = binder.definitions.type_of(routine.result)?.name();
        return Err(invalid(format!("function result type must be {required} because of OUT parameters")));
    }
    outputs.iter().chain([&routine.result]).try_for_each(|ty| check_inferable(routine, *ty, "result"))
}

/// Checks that a type, if it is polymorphic, follows from the types of the arguments.
pub(super) fn check_inferable(routine: &Routine, ty: TypeRef, role: &str) -> Result<()> {
    let polymorphic = |ty: TypeRef| TypeId::from_oid(ty.oid).filter(|id| id.is_polymorphic()).map(|id| id.info().name);
    let Some(name) = polymorphic(ty) else { return Ok(()) };
    let determines = |input: &str| {
        input.contains("compatible") == name.contains("compatible")
            && (input.ends_with("range") || !name.ends_with("range"))
    };
    if routine.inputs().filter_map(|input| polymorphic(input.ty)).any(determines) {
        return Ok(());
    }
    Err(invalid(format!("cannot determine {role} data type"))
        .detail(format!("A result of type {name} requires at least one input of a related polymorphic type.")))
}

/// Finds the routine that DROP, ALTER, GRANT or a similar statement names.
pub(in crate::ddl) fn find(
    binder: &Binder<'_>,
    kind: ObjectKind,
    signature: &FunctionSignature,
) -> Result<Arc<Routine>> {
    let (noun, article) = match kind {
        ObjectKind::Procedure => ("procedure", "a"),
        ObjectKind::Aggregate => ("aggregate", "an"),
        _ => ("function", "a"),
    };
    let has_kind = |routine: &Routine| match kind {
        ObjectKind::Function => routine.kind != RoutineKind::Procedure,
        _ => kind == ObjectKind::Routine || routine.kind.noun() == noun,
    };
    let name = [signature.name.qualifiers.as_slice(), std::slice::from_ref(&signature.name.name)].concat().join(".");
    let schemas = binder.schemas_for(&signature.name)?.into_iter();
    let mut all =
        schemas.flat_map(|schema| binder.catalog.routines().named(&RelationName::new(schema, &signature.name.name)));
    let inputs = |routine: &Routine| routine.inputs().map(|input| input.ty).collect::<Vec<_>>();
    let not_unique = || Error::new(ErrorKind::AmbiguousFunction, format!("{noun} name \"{name}\" is not unique"));

    let Some(parameters) = &signature.parameters else {
        let missing = Error::new(ErrorKind::UndefinedFunction, format!("could not find a {noun} named \"{name}\""));
        let first = all.find(|routine| has_kind(routine)).ok_or(missing)?;
        if all.any(|other| has_kind(other) && inputs(other) != inputs(first)) {
            return Err(not_unique().hint(format!("Specify the argument list to select the {noun} unambiguously.")));
        }
        return Ok(first.clone());
    };
    let written = parameters.iter().filter(|parameter| parameter.mode != Some(tree::ParameterMode::Out));
    let types = written.map(|parameter| resolve_type(binder, &parameter.ty)).collect::<Result<Vec<_>>>()?;
    let references: Vec<_> = types.iter().map(Type::reference).collect();
    let name = format!("{name}({})", types.iter().map(Type::name).collect::<Vec<_>>().join(", "));
    // Without any modes, the list of a procedure may include its output parameters.
    let lists_all = |routine: &Routine| {
        routine.kind == RoutineKind::Procedure
            && has_kind(routine)
            && parameters.iter().all(|parameter| parameter.mode.is_none())
            && routine.parameters.iter().map(|parameter| &parameter.ty).eq(&references)
    };
    let mut matching = all.filter(|routine| inputs(routine) == references || lists_all(routine));
    let first = matching.next();
    // A routine hides those with the same inputs later in the search path.
    if first.is_some_and(|first| matching.any(|other| inputs(other) != inputs(first))) {
        return Err(not_unique());
    }
    match first {
        Some(routine) if has_kind(routine) => Ok(routine.clone()),
        Some(_) => Err(Error::new(ErrorKind::WrongObjectType, format!("{name} is not {article} {noun}"))),
        None => Err(Error::new(ErrorKind::UndefinedFunction, format!("{noun} {name} does not exist"))),
    }
}
