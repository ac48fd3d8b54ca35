//! CREATE AGGREGATE.
//!
//! Invariant: the transition function returns the type of the state.

use super::{invalid, options, signature, with_context};
use crate::ddl::Binder;
use atoll_model::{
    AggregateDefinition, Error, ErrorKind, Result, Routine, RoutineBody, RoutineKind, RoutineVolatility,
};
use atoll_query::schema::DEFINITION_SETTINGS;
use atoll_sql::algebra::Callee;
use atoll_sql::bind::procedural;
use atoll_sql::syntax::build;
use atoll_sql::syntax::tree::{CreateAggregate, FunctionParameter, OptionValue, ParameterType, TypeName};
use atoll_sql::types::{Datum, Type};

const OPTIONS: [&str; 7] = ["sfunc", "stype", "initcond", "finalfunc", "finalfunc_extra", "basetype", "parallel"];

/// The options that only offer faster ways to the same result. They are ignored.
#[rustfmt::skip]
const OPTIMIZATIONS: [&str; 14] = [
    "sspace", "sortop", "finalfunc_modify", "combinefunc", "serialfunc", "deserialfunc", "msfunc", "minvfunc", "mstype",
    "msspace", "mfinalfunc", "mfinalfunc_extra", "mfinalfunc_modify", "minitcond",
];

/// Returns the value of an option that names a type or a function.
pub(super) fn as_name(value: &OptionValue) -> TypeName {
    match value {
        OptionValue::Type(name) => TypeName::clone(name),
        word => {
            TypeName { name: build::name(&options::text(word)), modifiers: vec![], array_bounds: vec![], set_of: false }
        }
    }
}

pub(super) fn create(binder: &Binder<'_>, create: &CreateAggregate) -> Result<Routine> {
    // `sfunc1`, `stype1` and `initcond1` are older spellings.
    let given = || create.options.iter().map(|option| (option.name.trim_end_matches('1'), option.value.as_ref()));
    if let Some((name, _)) = given().find(|(name, _)| !OPTIONS.contains(name) && !OPTIMIZATIONS.contains(name)) {
        return Err(Error::unsupported(format!("aggregate attribute \"{name}\" is not supported")));
    }
    let get = |name: &str| given().rfind(|(own, _)| *own == name).and_then(|(_, value)| value);
    let required = |name: &str| get(name).ok_or_else(|| invalid(format!("aggregate {name} must be specified")));
    let parameters = match &create.signature.parameters {
        Some(parameters) => parameters.clone(),
        None => {
            let ty = Some(as_name(required("basetype")?)).filter(|ty| !ty.name.name.eq_ignore_ascii_case("any"));
            Vec::from_iter(ty.map(|ty| FunctionParameter {
                mode: None,
                name: None,
                ty: ParameterType::Type(ty),
                default: None,
            }))
        }
    };
    let state = signature::resolve_type(binder, &ParameterType::Type(as_name(required("stype")?)))?;
    let inputs = parameters.iter().map(|parameter| signature::resolve_type(binder, &parameter.ty));
    let types = [Ok(state.clone())].into_iter().chain(inputs).collect::<Result<Vec<_>>>()?;
    let support = |name: &OptionValue, types: &[Type]| {
        with_context(binder, |context| procedural::support_function(context, &as_name(name).name, types))
    };

    let (transition, next_state) = support(required("sfunc")?, &types)?;
    if !next_state.is_same(&state) {
        let name = options::text(required("sfunc")?);
        let message = format!("return type of transition function {name} is not {}", state.name());
        return Err(Error::new(ErrorKind::DatatypeMismatch, message));
    }
    let initial = get("initcond").map(options::text);
    match &initial {
        Some(text) if !state.id.is_polymorphic() => drop(Datum::parse(text, &state, &DEFINITION_SETTINGS)?),
        None if transition.function().strict && !types.get(1).is_some_and(|first| first.is_same(&state)) => {
            return Err(invalid(
                "must not omit initial value when transition function is strict and transition type is not compatible \
                 with input type",
            ));
        }
        _ => {}
    }
    let is_on = |value: &OptionValue| matches!(options::text(value).as_str(), "true" | "on" | "1");
    let finish_extra = given().any(|(name, value)| name == "finalfunc_extra" && value.is_none_or(is_on));
    let finish = get("finalfunc").map(|name| support(name, &types[..if finish_extra { types.len() } else { 1 }]));
    let (finish, result) = finish.transpose()?.unzip();

    let (transition, finish, state) =
        (transition.reference(), finish.as_ref().map(Callee::reference), state.reference());
    let body = RoutineBody::Aggregate(AggregateDefinition { transition, finish, finish_extra, state, initial });
    let (name, result) = (binder.new_name(&create.signature.name)?, result.map_or(state, |ty| ty.reference()));
    let mut routine = Routine::new(name, RoutineKind::Aggregate, result, body);
    routine.volatility = RoutineVolatility::Immutable;
    if let Some(mode) = get("parallel") {
        routine.parallel = options::parallel_safety(&options::text(mode))?;
    }
    signature::add_parameters(binder, &mut routine, &parameters)?;
    if routine.parameters.iter().any(|parameter| parameter.mode.is_output()) {
        return Err(Error::unsupported("aggregates cannot have output arguments"));
    }
    signature::check_inferable(&routine, state, "transition")?;
    signature::check_inferable(&routine, result, "result").map(|()| routine)
}
